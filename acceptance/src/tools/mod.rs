//! `cargo xtask tools [--broker HOST:PORT] [NAME]...`: runs Apache Kafka's and Zwirn's command-line tools with the same
//! arguments and compares their output.
//!
//! The cases are in `acceptance/tools`, one file per subject. A line is a verb and a command line. `$B` is the broker's
//! address and `$C` the controller's. In an ordinary file, both tools use one Apache Kafka broker. `prepare` runs
//! Zwirn's tool once. `before` runs it before each side of the next case. `stdin "text"` is the next case's input.
//! `same` compares every word. `like` treats all numbers as equal, which suits measurements. `wait 2` waits two
//! seconds. `cut 2` runs Zwirn's tool and kills it after two seconds. After `prepare` and `before`, `request` and a
//! step of a conversation take the place of a tool.
//!
//! In a file that starts with `locked`, the broker requires a login. The properties `$A` are an administrator's, `$U`
//! those of a user without rights, and `$W` have a wrong password. `mixed` and `agree` are described below. `secrets`
//! ignores long random words.
//!
//! A file that starts with `pair` or `pair 3` tests tools that change the cluster. Kafka's tools use one or three
//! Apache Kafka nodes and Zwirn's as many Zwirn nodes, so the brokers are compared too. `both` and `alike` correspond
//! to `same` and `like`. `mixed` compares the parts in any order. `agree` compares only the exit code and which streams
//! have output, for errors that each tool words differently. `prepare` runs Zwirn's tool on both clusters. `file NAME
//! TEXT` creates a file in `$T`. `$B1` is the first broker, and `$D` holds the nodes' directories (`node-1`, and its
//! second one `node-1b`). `stop 3` and `start 3` act on a node. `differs "reason"` marks the next case as a deliberate
//! difference.

mod alone;
mod compare;
mod locked;
mod pair;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::cluster::Cluster;
use crate::env::{Env, Side};
use crate::process::Output;
use crate::stages::Outcome;
use alone::Alone;
use pair::Pair;

const CASES: &str = "acceptance/tools";
/// CI runs the files that need neither three nodes nor a JVM per line.
const SHORT: [&str; 7] = ["cluster", "configs", "console-producer", "features", "records", "storage", "topics"];
/// These settings keep things small and intervals short.
pub const SETTINGS: &str = "\
    offsets.topic.num.partitions=5\n\
    transaction.state.log.num.partitions=5\n\
    share.coordinator.state.topic.num.partitions=5\n\
    group.initial.rebalance.delay.ms=100\n\
    group.min.session.timeout.ms=1000\n";
/// A case that takes this long is reported.
const SLOW: Duration = Duration::from_secs(10);

/// Kafka's main classes. Those in `org.apache.kafka.tools` are listed without the package.
const CLASSES: &[(&str, &str)] = &[
    ("acls", "AclCommand"),
    ("broker-api-versions", "BrokerApiVersionsCommand"),
    ("client-metrics", "ClientMetricsCommand"),
    ("cluster", "ClusterTool"),
    ("configs", "ConfigCommand"),
    ("console-consumer", "consumer.ConsoleConsumer"),
    ("console-producer", "ConsoleProducer"),
    ("console-share-consumer", "consumer.ConsoleShareConsumer"),
    ("consumer-groups", "consumer.group.ConsumerGroupCommand"),
    ("consumer-perf-test", "ConsumerPerformance"),
    ("delegation-tokens", "DelegationTokenCommand"),
    ("delete-records", "DeleteRecordsCommand"),
    ("dump-log", "DumpLogSegments"),
    ("e2e-latency", "EndToEndLatency"),
    ("features", "FeatureCommand"),
    ("get-offsets", "GetOffsetShell"),
    ("groups", "GroupsCommand"),
    ("leader-election", "LeaderElectionCommand"),
    ("log-dirs", "LogDirsCommand"),
    ("metadata-quorum", "MetadataQuorumCommand"),
    ("producer-perf-test", "ProducerPerformance"),
    ("reassign-partitions", "reassign.ReassignPartitionsCommand"),
    ("share-consumer-perf-test", "ShareConsumerPerformance"),
    ("share-groups", "consumer.group.ShareGroupCommand"),
    ("storage", "kafka.tools.StorageTool"),
    ("streams-application-reset", "StreamsResetter"),
    ("streams-groups", "streams.StreamsGroupCommand"),
    ("topics", "TopicCommand"),
    ("transactions", "TransactionsCommand"),
    ("verifiable-consumer", "VerifiableConsumer"),
    ("verifiable-producer", "VerifiableProducer"),
    ("verifiable-share-consumer", "VerifiableShareConsumer"),
];

fn class(tool: &str) -> Result<String, String> {
    let class = CLASSES.iter().find(|(name, _)| *name == tool).ok_or_else(|| format!("no class of {tool}"))?.1;
    Ok(if class.starts_with("kafka.") { class.to_owned() } else { format!("org.apache.kafka.tools.{class}") })
}

pub fn run(root: &Path, args: &[&str]) -> Result<(), String> {
    let (broker, names) = match args {
        ["--broker", broker, names @ ..] => (Some((*broker).to_owned()), names),
        names => (None, names),
    };
    println!("{}", compare(root, &Env::new(root)?, broker, names)?);
    Ok(())
}

pub fn stage(root: &Path) -> Result<Outcome, String> {
    stage_of(root, &SHORT)
}

pub fn share_stage(root: &Path) -> Result<Outcome, String> {
    stage_of(root, &["share-groups"])
}

pub fn streams_stage(root: &Path) -> Result<Outcome, String> {
    stage_of(root, &["streams"])
}

fn stage_of(root: &Path, names: &[&str]) -> Result<Outcome, String> {
    let env = Env::new(root)?;
    match &env.kafka {
        Ok(_) => compare(root, &env, None, names).map(Outcome::Note),
        Err(missing) => Ok(Outcome::Skipped(missing.clone())),
    }
}

/// A file of cases.
struct Cases {
    name: String,
    text: String,
    /// The number of nodes on each side, or none if both tools use one broker.
    nodes: Option<usize>,
    is_locked: bool,
}

impl Cases {
    fn read(path: &Path) -> Result<Cases, String> {
        let text = std::fs::read_to_string(path).map_err(|e| format!("{}: {e}", path.display()))?;
        let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        let nodes = match text.lines().next().unwrap_or_default().split_once(' ') {
            None if text.starts_with("pair") => Some(1),
            Some(("pair", nodes)) => Some(nodes.parse().map_err(|e| format!("{name}: {nodes}: {e}"))?),
            _ => None,
        };
        let is_locked = text.lines().next() == Some("locked");
        Ok(Cases { name, text, nodes, is_locked })
    }

    fn lines(&self) -> impl Iterator<Item = &str> {
        let lines = self.text.lines().map(str::trim).skip(usize::from(self.nodes.is_some() || self.is_locked));
        lines.filter(|line| !line.is_empty() && !line.starts_with('#'))
    }
}

/// Runs the lines and adds the differences to `faults`.
fn play(cases: &Cases, faults: &mut Vec<String>, mut line: impl FnMut(&str) -> Result<(), String>) {
    let start = Instant::now();
    println!("    {}", cases.name);
    for text in cases.lines() {
        let started = Instant::now();
        let result = line(text);
        if started.elapsed() > SLOW {
            println!("        {:.1} s: {text}", started.elapsed().as_secs_f64());
        }
        if let Err(fault) = result {
            println!("        DIFFERS: {fault}");
            faults.push(fault);
        }
    }
    println!("        {:.1} s", start.elapsed().as_secs_f64());
}

fn compare(root: &Path, env: &Env, broker: Option<String>, names: &[&str]) -> Result<String, String> {
    let mut files: Vec<PathBuf> = std::fs::read_dir(root.join(CASES))
        .map_err(|e| format!("{CASES}: {e}"))?
        .filter_map(|entry| Some(entry.ok()?.path()))
        .filter(|path| names.is_empty() || path.file_stem().is_some_and(|stem| names.iter().any(|name| stem == *name)))
        .collect();
    files.sort();
    let cases: Vec<Cases> = files.iter().map(|path| Cases::read(path)).collect::<Result<_, _>>()?;
    let mut faults = Vec::new();
    let mut same = 0;
    let shared = |cases: &&Cases| cases.nodes.is_none() && !cases.is_locked;
    if cases.iter().any(|cases| shared(&cases)) {
        let cluster = match broker {
            Some(_) => None,
            None => Some(Cluster::serving(env, Side::Kafka, "tools", 1, &|_| SETTINGS.to_owned())?),
        };
        let address = broker.or(cluster.as_ref().map(Cluster::bootstrap)).unwrap_or_default();
        let mut alone = Alone::new(env, vec![("$B", address)]);
        alone.requests = cluster.as_ref().map(|cluster| (root, cluster.node(1)));
        for cases in cases.iter().filter(shared) {
            play(cases, &mut faults, |line| alone.line(line));
        }
        same += alone.same;
        if let Some(cluster) = cluster.filter(|_| faults.is_empty()) {
            cluster.done();
        }
    }
    if cases.iter().any(|cases| cases.is_locked) {
        let cluster = locked::start(env)?;
        let mut alone = Alone::new(env, locked::words(&cluster)?);
        for cases in cases.iter().filter(|cases| cases.is_locked) {
            play(cases, &mut faults, |line| alone.line(line));
        }
        same += alone.same;
        if faults.is_empty() {
            cluster.done();
        }
    }
    for nodes in [1, 3] {
        let cases: Vec<&Cases> = cases.iter().filter(|cases| cases.nodes == Some(nodes)).collect();
        if cases.is_empty() {
            continue;
        }
        let mut pair = Pair::start(env, nodes)?;
        for cases in cases {
            play(cases, &mut faults, |line| pair.line(line));
        }
        same += pair.same;
        if faults.is_empty() {
            pair.done();
        }
    }
    match faults.len() {
        0 => Ok(format!("{same} command lines have the same output")),
        n => Err(format!("{n} command lines differ, {same} say the same\n{}", faults.join("\n"))),
    }
}

/// Splits a line as a shell does, at spaces and with single and double quotes.
fn words(line: &str) -> Result<Vec<String>, String> {
    let mut out = Vec::new();
    let (mut word, mut quote, mut is_word) = (String::new(), None, false);
    for c in line.chars() {
        match (quote, c) {
            (None, ' ') => {
                if is_word {
                    out.push(std::mem::take(&mut word));
                }
                is_word = false;
                continue;
            }
            (None, '"' | '\'') => quote = Some(c),
            (Some(open), c) if open == c => quote = None,
            _ => word.push(c),
        }
        is_word = true;
    }
    if quote.is_some() {
        return Err(format!("{line}: a quote is not closed"));
    }
    if is_word {
        out.push(word);
    }
    Ok(out)
}

fn ours(env: &Env, words: &[String], stdin: &str) -> Result<Output, String> {
    // Only under the name of Kafka's script does a tool have Kafka's exit codes and messages.
    let script = words.first().filter(|name| class(name).is_ok()).map(|name| format!("kafka-{name}"));
    let words = script.iter().chain(words.iter().skip(usize::from(script.is_some())));
    env.zwirn_with_input(&words.map(String::as_str).collect::<Vec<_>>(), stdin)
}
