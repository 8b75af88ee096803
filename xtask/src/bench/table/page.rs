//! Renders docs/benchmarks.md.

use std::collections::BTreeSet;
use std::fmt::Write;

use serde_json::{Map, Value};

use super::super::threads::SLEEPING_THREADS;
use super::super::tls_cost::TlsCost;
use super::results::{Kills, Ratio, Results};
use super::subject::Peer;
use super::workloads::{Figure, WORKLOADS};

const HEAD: &str = "\
# Benchmarks

`cargo xtask bench --write` runs the same load against Apache Kafka 4.4.0, Zwirn and the *floor*, and generates this page. The
floor (`xtask/floor`) is a minimal program that verifies checksums, appends batches to files, replicates them to two followers
and answers. It shows roughly the least that any broker needs on the machine. [benchmarks.json](benchmarks.json) has the raw samples.
";

const RULES: &str = "\
## How it is measured

- Three nodes are each broker and controller, with `min.insync.replicas=2`. Neither broker flushes before it acknowledges.
  Apache Kafka has the G1 options of its operations guide, and the three nodes share the guide's 6 GiB of heap.
- The client (`xtask/load`) is one native thread that sends prepared requests. With `acks=all` its producers are
  idempotent, as Java's are. At a fixed rate, a request's latency counts from when it was due.
- Zwirn and the floor are built with the profile `dist`, like the packages.
- A window is 6 s of load (`--seconds`) on a new topic; the windows of `single` share one. The next window begins after
  the topic's files are deleted and all dirty pages are written.
- Apache Kafka first gets 120 s of small requests. It then runs each workload for at least 60 s and until two consecutive
  windows agree within 5 % in CPU per GB produced, or until 120 s have passed. A JVM that runs for hours may get faster still.
  Zwirn warms up for one window. The floor cannot delete data, so it restarts after each window.
- All three clusters run throughout. In each round they get one window in turn, while the others are idle. In `cold` and
  `partitions`, Zwirn runs all its rounds first.
- Figures are medians of the rounds. *Ahead* is the ratio of the medians, followed by the smallest and largest ratio of any
  two rounds. A range that includes 1 shows no lead.
- Apache Kafka may repeat two rounds of a workload in which it misses the rate. If it keeps missing it in the first round, the
  rate is halved for all. *Too slow* means that a cluster missed the rate all the same; that row has no ratio.
- CPU is the user and system time of all three nodes. GB and MB are powers of ten.
- *Wanted* is Zwirn's goal, and `*` marks a missed goal. An empty cell was not measured.
- `--quick` only tests the harness: its JVM is still cold, which overstates Zwirn's lead several times.

At the fixed rates a node sleeps between requests and wakes with cold processor caches. A byte then costs more than
in `top`. Most of Zwirn's distance from the floor is the protocol's code, spread over hundreds of functions. Zwirn also pays
for its paced writeback, while the floor leaves its dirty pages to the kernel's threads, whose CPU is not counted.
";

const CORES: &str = "
## More processors

One node receives compressed batches of 16 KiB over 200 connections to 100 partitions, and has to decompress them. The
clients run on the same machine, and only while a processor is idle. The figures are medians of rounds in which the nodes take turns.
The gain is the speed per processor that the clients left free, times all processors, relative to one processor.
`client_cores` in [benchmarks.json](benchmarks.json) has the processors that the clients used.
";

const THREADS: &str = "
## Threads that share a node

One cluster whose nodes have a thread and a replica fetcher for each processor takes turns with independent clusters, one for each
processor. Both get one load for each processor at full speed, and all processes run under `SCHED_BATCH`. The figures are medians of
the rounds, and the percentages compare the shared nodes with the independent ones. The goals are 90 %, and pauses of at most 1 %
(`zwirn_node_paused_seconds_total`). A pause includes the wait for the other threads to stop, which is long if another process has preempted one.

| load | MB/s | rate | bytes for each CPU second | time in pauses | without that wait | pauses/s |
|---|--:|--:|--:|--:|--:|--:|
";

const TLS: &str = "
## TLS

Zwirn runs the workload `steady` with and without TLS 1.3, both for producers and for replication. Each byte passes AES five
times, at the speed that `openssl speed` measures. The figures are CPU seconds of all nodes for each GB.

| plain text | TLS | AES alone | TLS without AES, relative to plain text |
|--:|--:|--:|--:|
";

const SUSTAINED: &str = "
## Sustained load

Producers write 30 MB/s in batches of 50 KB to six partitions, with three replicas, `acks=all`, segments of 256 MiB and size retention.
Another 4 MB/s go to a compacted topic. Two groups read the end of the log, and a consumer reads it again and again from the
beginning at 60 MB/s. Apache Kafka first runs the load for 60 to 120 s, until two half minutes agree within 5 % in CPU.
`--flush` sets `flush.messages=1`. The run ends with a `kill -9` of all three nodes.
Latency counts from when a request was due, so it grows without bound in a cluster that misses the rate.
";

const KILLED: &str = "
## A killed broker

Clients with default settings repeat one small operation, all at the same time. Then the partition's leader or the coordinator
gets `kill -9`. The table shows the longest time that one operation took, in ms, as the median and the worst of all kills.

With Zwirn, pauses beyond half a second come from the clients. franz-go doubles its backoff with each refused connection, and
KafkaJS keeps asking the old coordinator until its consumer fails and restarts.
";

const MANY: &str = "
## Many partitions, connections and groups

Three nodes hold 5,000 connections and 1,000 groups. Every partition has three replicas, and no client produces. An
empty cell means that this step or an earlier one took too long.
";

const LARGER: &str = "
### A million partitions, a thousand brokers

These limits come first at that scale. They are extrapolated from the figures above, from 100,000 partitions on six
nodes, and from 15 idle nodes:

- **Open files.** A log in use keeps one file open, or two for a few seconds after a roll. An older segment is open only
  while it is read. Idle logs need no open file. A node near its limit (`ulimit -n`) refuses
  new clients. At the limit it refuses operations that need another file, and exits if it cannot persist its
  quorum vote.
- **Replication peers.** An idle node spends 0.07 % of a core on each broker that it shares partitions with. A thousand
  such brokers cost two thirds of a core.
- **Metadata responses.** A partition takes 42 bytes of a response, so each request for all topics returns 42 MB.
- **Memory.** A partition takes 0.3 KB on every node, or 0.3 GB for a million. A replica takes 5 KB more on its broker.
- **The controller** scans all partitions when a broker joins or leaves. The metadata log takes 70 bytes per partition.
";

/// These comments enclose the sections that are written by hand.
const MANUAL_BEGIN: &str =
    "<!-- The sections up to the next comment are written by hand. The generator keeps them. -->";
const MANUAL_END: &str = "<!-- The rest of the page is generated. -->";

/// The rows of `bench scale` appear in the order of these prefixes.
const SCALE_ORDER: &[&str] = &[
    "partitions",
    "groups",
    "memory",
    "with connections",
    "a broker killed",
    "a broker",
    "the active controller killed",
    "the active",
    "rolling",
];

/// Renders the page, and keeps the hand-written sections of the `previous` one.
pub fn page(results: &Results, previous: &str) -> String {
    let mut out = HEAD.to_owned();
    let _ = write!(
        out,
        "\nThe three nodes and the clients shared one machine.\n{}\n\n\
         ![Zwirn beside Apache Kafka](benchmarks-kafka.svg)\n\n",
        results.setup("workloads")
    );
    if super::plot::has_floor(results) {
        out += "![Zwirn beside the floor](benchmarks-floor.svg)\n\n";
    }
    let _ = writeln!(out, "{}\n## Workloads\n", table(results));
    let _ = writeln!(out, "| name | what | Kafka's warm-up | measured by | on |\n|---|---|---|---|---|");
    for workload in WORKLOADS {
        if let Some((command, date)) = results.source(workload.name) {
            let rate = results.rate(workload.name).filter(|rate| workload.rate != Some(*rate));
            let rate = rate.map_or_else(String::new, |rate| format!("; this run lowered the rate to {rate} MB/s"));
            let warm_ups = results.warm_ups(workload.name);
            // The samples in parentheses stay in benchmarks.json.
            let warm_ups: Vec<&str> = warm_ups.iter().filter_map(|text| text.split(" (").next()).collect();
            let warm_ups = warm_ups.join("; ");
            let _ =
                writeln!(out, "| {} | {}{rate} | {warm_ups} | `{command}` | {date} |", workload.name, workload.what);
        }
    }
    let missing: Vec<&str> = WORKLOADS.iter().map(|w| w.name).filter(|name| results.source(name).is_none()).collect();
    if !missing.is_empty() {
        let _ = writeln!(out, "\nThese workloads have no complete run against a warm JVM: {}.", missing.join(", "));
    }
    let _ = write!(out, "\n{RULES}");
    out = out + &processors(results) + &shared_node(results).unwrap_or_default();
    out = out + &encryption(results) + &sustained(results) + &killed_broker(results);
    if let Some((manual, _)) = previous.split_once(MANUAL_BEGIN).and_then(|(_, rest)| rest.split_once(MANUAL_END)) {
        let _ = writeln!(out, "\n{MANUAL_BEGIN}{manual}{MANUAL_END}");
    }
    out + &many(results)
}

/// Formats the results of `bench sustained`.
fn sustained(results: &Results) -> String {
    let Some((runs, date)) = results.sustained() else { return String::new() };
    let table = table_of_runs(
        runs,
        str::to_owned,
        &["`", "rate", "p50", "p99 ", "p99.9", "longest", "CPU", "most", "un", "from"],
    );
    let setup = results.setup("sustained");
    format!("{SUSTAINED}\n{table}\n`cargo xtask bench sustained --write` ran on {date}.\n{setup}\n")
}

/// Formats a column for each run. `order` has the prefixes of the rows.
fn table_of_runs(runs: &Map<String, Value>, head: impl Fn(&str) -> String, order: &[&str]) -> String {
    let heads: Vec<String> = runs.keys().map(|run| head(run)).collect();
    let mut out = format!("| | {} |\n|---|{}\n", heads.join(" | "), "--:|".repeat(heads.len()));
    let names: BTreeSet<&String> = runs.values().filter_map(Value::as_object).flat_map(Map::keys).collect();
    let mut names = Vec::from_iter(names);
    names.sort_by_key(|name| order.iter().position(|prefix| name.starts_with(*prefix)));
    for name in names {
        let cells: Vec<String> = runs.values().map(|run| number(run[name].as_f64())).collect();
        let _ = writeln!(out, "| {name} | {} |", cells.join(" | "));
    }
    out
}

/// Formats the results of `bench cores`.
fn processors(results: &Results) -> String {
    let Some((command, date)) = results.cores_source() else { return String::new() };
    let mut out = format!(
        "{CORES}\n| processors | Kafka, MB/s | Zwirn, MB/s | Zwirn's gain without the clients' share |\n|--:|--:|--:|--:|\n"
    );
    let speeds = |cores: usize| ["kafka", "zwirn"].map(|side| results.speed(side, cores));
    for cores in (0..).map(|power| 1 << power).take_while(|cores| speeds(*cores) != [None, None]) {
        let alone = |cores: usize| {
            results.speed("zwirn", cores).map(|(speed, clients)| speed * cores as f64 / (cores as f64 - clients))
        };
        let gain = alone(cores).zip(alone(1)).map_or_else(String::new, |(speed, one)| format!("{:.2}x", speed / one));
        let [kafka, zwirn] = speeds(cores).map(|figures| number(figures.map(|(speed, _)| speed)));
        let _ = writeln!(out, "| {cores} | {kafka} | {zwirn} | {gain} |");
    }
    out + &format!("\n`{command}` ran on {date}.\n{}\n", results.setup("cores"))
}

/// Formats the results of `bench threads`.
fn shared_node(results: &Results) -> Option<String> {
    let (section, mut out) = (results.threads()?, THREADS.to_owned());
    for row in section["loads"].as_array()? {
        let figure = |at: usize| row[1][at].as_f64();
        let [rate, efficiency, paused, work] =
            [figure(1)?, figure(2)?, figure(3)?, figure(4)?].map(|share| share * 100.0);
        let _ = writeln!(
            out,
            "| {} | {:.0} | {rate:.0} % | {efficiency:.0} % | {paused:.1} % | {work:.1} % | {:.0} |",
            row[0].as_str()?,
            figure(0)?,
            figure(5)?
        );
    }
    let [one, many] = [0, 1].map(|at| section["sleeping_appends_per_s"][at].as_f64());
    let (one, many, command, date) = (one?, many?, section["command"].as_str()?, section["date"].as_str()?);
    Some(format!(
        "{out}\nWith a sleep of 1 ms in every append, under the replica's lock, and requests to 1,000 partitions in random order,\none thread makes {one:.0} appends a second and \
         {SLEEPING_THREADS} threads make {many:.0}, which is\n{:.1} times as many. The goal is 24. The figure tests the locks' independence, and says \
         nothing about caches or the kernel. **Nobody has measured more\nthan two cores.** This command and `bench cores` use all \
         processors of a larger machine.\n\n`{command}` ran on {date}.\n{}\n",
        many / one,
        results.setup("threads")
    ))
}

/// Formats the results of `bench tls`.
fn encryption(results: &Results) -> String {
    let Some((TlsCost { plain, encrypted, aes }, date)) = results.tls() else { return String::new() };
    format!(
        "{TLS}| {plain:.2} | {encrypted:.2} | {aes:.2} | {:.2}x |\n\n`cargo xtask bench tls --write` ran on {date}.\n{}\n",
        (encrypted - aes) / plain,
        results.setup("tls")
    )
}

/// Formats the results of `bench scale`.
fn many(results: &Results) -> String {
    let Some((runs, date)) = results.scale() else { return String::new() };
    let table = table_of_runs(runs, |run| run.trim().replacen(' ', " partitions, ", 1), SCALE_ORDER);
    let mut out = format!("{MANY}\n{table}");
    let _ = writeln!(out, "\n`cargo xtask bench scale --write` ran on {date}.\n{}", results.setup("scale"));
    out + LARGER
}

/// Formats the results of `bench failover`.
fn killed_broker(results: &Results) -> String {
    let Some(date) = results.costs_date() else { return String::new() };
    let mut out = format!(
        "{KILLED}\n| operation | client | Kafka, median | worst | kills | Zwirn, median | worst | kills |\n\
         |---|---|--:|--:|--:|--:|--:|--:|\n"
    );
    let shown = |kills: Option<Kills>| {
        kills.map_or_else(
            || " |  | ".to_owned(),
            |kills| format!("{} | {} | {}", kills.median_ms, kills.worst_ms, kills.count),
        )
    };
    for row in results.costs() {
        let (what, client) = (row.what.replace(", 1 partitions", ", 1 partition"), row.client);
        let _ = writeln!(out, "| {what} | {client} | {} | {} |", shown(row.kafka), shown(row.zwirn));
    }
    let _ = writeln!(out, "\n`cargo xtask bench failover --write` ran on {date}.\n{}", results.setup("failover"));
    out
}

pub fn table(results: &Results) -> String {
    let mut out = "| workload | figure | Kafka | Zwirn | floor | Zwirn ahead of Kafka | floor ahead of Zwirn \
                   | wanted |\n\
                   |---|---|--:|--:|--:|--:|--:|--:|\n"
        .to_owned();
    for workload in WORKLOADS {
        for figure in workload.figures {
            let median = |peer: Peer| results.median(workload.name, figure, peer);
            if Peer::ALL.iter().all(|peer| median(*peer).is_none()) {
                continue;
            }
            let shown = |peer: Peer| match results.was_too_slow(workload.name, figure, peer) {
                true => "too slow".to_owned(),
                false => number(median(peer)),
            };
            let ahead = |one: Peer, other: Peer| results.ahead(workload.name, figure, one, other);
            let _ = writeln!(
                out,
                "| {} | {} | {} | {} | {} | {} | {} | {} |",
                workload.name,
                label(figure),
                shown(Peer::Kafka),
                shown(Peer::Zwirn),
                shown(Peer::Floor),
                ratio(ahead(Peer::Zwirn, Peer::Kafka), None),
                ratio(ahead(Peer::Floor, Peer::Zwirn), figure.goal_floor),
                figure.goal_floor.map_or_else(String::new, |goal| format!("≤ {}", times(goal))),
            );
        }
    }
    out
}

pub fn label(figure: &Figure) -> String {
    format!("{}, {}", figure.what, figure.unit)
}

fn number(value: Option<f64>) -> String {
    match value {
        None => String::new(),
        Some(value) if value >= 100.0 => format!("{value:.0}"),
        Some(value) if value >= 10.0 => format!("{value:.1}"),
        Some(value) => format!("{value:.2}"),
    }
}

pub fn times(ratio: f64) -> String {
    let decimals = if ratio >= 10.0 || ratio.fract() == 0.0 {
        0
    } else if ratio >= 2.0 {
        1
    } else {
        2
    };
    format!("{ratio:.decimals$}x")
}

fn ratio(ratio: Option<Ratio>, goal_max: Option<f64>) -> String {
    let Some(ratio) = ratio else { return String::new() };
    let missed = goal_max.is_some_and(|goal| ratio.median > goal);
    let mark = if missed { " \\*" } else { "" };
    match ratio.min == ratio.max {
        true => format!("**{}**{mark}", times(ratio.median)),
        false => format!("**{}**{mark} ({} to {})", times(ratio.median), times(ratio.min), times(ratio.max)),
    }
}
