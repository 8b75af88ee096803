//! The current binary starts on the directories that each release has written, and serves everything that they hold.
//!
//! `acceptance/releases` has one archive for each release. It holds the log directories of two brokers and a controller,
//! and a [`Manifest`] of their content. `record.rs` writes such an archive.

mod manifest;
mod record;

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;

use super::disks::http_get;
use super::{Env, expect, wait_until};
use crate::cluster::{Cluster, files_under};
use crate::ports::free_ports;
use crate::process::{self, Output};
use manifest::{Manifest, Topic};
pub use record::record_release;

const ARCHIVES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/releases");
const SUFFIX: &str = ".tar.gz";
const BROKERS: [i32; 2] = [1, 2];
const CONTROLLER: i32 = 3;
const SOON: Duration = Duration::from_secs(90);
/// The story appends this record to each topic, so that a consumer knows when it has read all stored records.
const END: &str = "end\tof the stored records";
/// Nothing that the story checks expires, however old an archive is. Tombstones stay for a century.
const SETTINGS: &str = "\
    log.retention.ms=-1\n\
    log.cleaner.delete.retention.ms=3153600000000\n\
    offsets.retention.minutes=2147483647\n\
    offsets.topic.num.partitions=1\n\
    offsets.topic.replication.factor=2\n\
    transaction.state.log.num.partitions=1\n\
    transaction.state.log.replication.factor=2\n\
    transaction.state.log.min.isr=1\n\
    group.initial.rebalance.delay.ms=0\n";

pub fn story(env: &Env, notes: &mut Vec<String>) -> Result<(), String> {
    let archives = files_under(Path::new(ARCHIVES), SUFFIX);
    expect(!archives.is_empty(), || format!("{ARCHIVES} has no archive"))?;
    let mut names = Vec::new();
    for archive in archives {
        let name = archive.file_name().unwrap_or_default().to_string_lossy().replace(SUFFIX, "");
        check_archive(env, &name, &archive).map_err(|why| format!("release {name}: {why}"))?;
        names.push(name);
    }
    notes.push(format!("directories of {}", names.join(", ")));
    Ok(())
}

/// `ports` has the port of each node. The quorum is static, so the nodes can have other ports at each start.
fn lay_out(env: &Env, name: &str, ports: &[u16], settings: &str) -> Result<Cluster, String> {
    let voters = format!("controller.quorum.voters={CONTROLLER}@127.0.0.1:{}\n", ports[CONTROLLER as usize - 1]);
    let mut cluster = Cluster::lay_out(env, name, ports.len(), &|plan| {
        let (role, listener) =
            if plan.id == CONTROLLER as usize { ("controller", "CONTROLLER") } else { ("broker", "PLAINTEXT") };
        let port = ports[plan.id - 1];
        format!("process.roles={role}\nlisteners={listener}://127.0.0.1:{port}\n{voters}{SETTINGS}{settings}")
    })?;
    cluster.nodes.iter_mut().zip(ports).for_each(|(node, port)| node.port = *port);
    Ok(cluster)
}

fn check_archive(env: &Env, name: &str, archive: &Path) -> Result<(), String> {
    let ports = free_ports(5)?;
    let mut cluster = lay_out(env, &format!("release-{name}"), &ports[..3], "")?;
    let mut tar = Command::new("tar");
    tar.args(["--no-same-owner", "-xzf"]).arg(archive).arg("-C").arg(&cluster.dir);
    process::output(tar)?;
    let manifest = Manifest::read(&cluster.dir)?;
    let stored_entries = file_contents(&cluster.dir, ".records")?;

    let http = |id: i32| format!("127.0.0.1:{}", ports[2 + id as usize]);
    let start = |cluster: &mut Cluster, id: i32| cluster.start_node_with(id, &["--http-listen", &http(id)]);
    let wait_until_healthy = |cluster: &mut Cluster| {
        wait_for_full_isr(cluster, &manifest)?;
        BROKERS.iter().try_for_each(|id| wait_for_repairs(&http(*id)))
    };
    cluster.start_node(CONTROLLER)?;
    BROKERS.iter().try_for_each(|id| start(&mut cluster, *id))?;
    wait_until_healthy(&mut cluster)?;
    check_events(env, &cluster, &manifest)?;
    check_quarantine(env, &cluster, &manifest, &stored_entries)?;
    for topic in &manifest.topics {
        let config = run(env, &cluster, &format!("configs --describe --topic {}", topic.name))?;
        topic.configs.iter().try_fold(config, |config, entry| config.has(&format!("  {entry} ")))?;
        produce(env, &cluster, &topic.name, END)?;
    }
    // An open transaction hides later records. Its timeout depends on the date, so the story aborts it.
    for id in &manifest.open_transactions {
        let line = format!("transactions --bootstrap-server {} forceTerminateTransaction", cluster.bootstrap());
        wait_until(SOON, "the abort", || env.line(&format!("{line} --transactionalId {id}"))?.good().map(drop))?;
    }
    // While one broker is down, the other serves every partition and both coordinators from its own replicas.
    for stopped in BROKERS {
        wait_until_healthy(&mut cluster)?;
        cluster.stop(stopped, SOON)?;
        check_content(env, &cluster, &manifest).map_err(|why| format!("without broker {stopped}: {why}"))?;
        start(&mut cluster, stopped)?;
    }
    wait_until_healthy(&mut cluster)?;
    cluster.done();
    Ok(())
}

fn wait_for_full_isr(cluster: &mut Cluster, manifest: &Manifest) -> Result<(), String> {
    cluster.wait_for_brokers(BROKERS.len())?;
    let mut topics =
        manifest.topics.iter().map(|t| t.name.as_str()).chain(["__consumer_offsets", "__transaction_state"]);
    topics.try_for_each(|topic| cluster.wait_for_isr(topic, BROKERS.len(), SOON).map(drop))
}

fn wait_for_repairs(http: &str) -> Result<(), String> {
    wait_until(SOON, "zwirn_damaged_replicas to reach 0", || {
        let metrics = http_get(http, "/metrics")?;
        let gauge = metrics.lines().find(|line| line.starts_with("zwirn_damaged_replicas"));
        expect(gauge.is_some_and(|line| line.ends_with(" 0")), || format!("{http} has {gauge:?}"))
    })
    .map(drop)
}

fn check_content(env: &Env, cluster: &Cluster, manifest: &Manifest) -> Result<(), String> {
    for Topic { name, records, committed, .. } in &manifest.topics {
        cluster.wait_until_served(name)?;
        for (isolation, stored) in [("read_uncommitted", records), ("read_committed", committed)] {
            let read = consume(env, cluster, name, isolation, stored.len() + 1)?;
            let is_right = read.split_last().is_some_and(|(last, rest)| rest == stored && last.ends_with(END));
            expect(is_right, || format!("{name} with {isolation} has {read:?} instead of {stored:?} and {END:?}"))?;
        }
    }
    check_offsets(env, cluster, manifest)
}

fn check_offsets(env: &Env, cluster: &Cluster, manifest: &Manifest) -> Result<(), String> {
    // The tool fails while the coordinator loads.
    let mut table = String::new();
    wait_until(SOON, "the groups' offsets", || {
        run(env, cluster, "consumer-groups --describe --all-groups").map(|output| table = output.stdout)
    })?;
    let rows = table.lines().map(|line| line.split_whitespace().take(4).collect::<Vec<_>>());
    let has_offset = |row: &Vec<&str>| row.get(3).is_some_and(|offset| offset.parse::<u64>().is_ok());
    let mut offsets: Vec<String> = rows.filter(has_offset).map(|row| row.join(" ")).collect();
    offsets.sort();
    expect(offsets == manifest.offsets, || format!("the groups have {offsets:?} instead of {:?}", manifest.offsets))
}

fn check_events(env: &Env, cluster: &Cluster, manifest: &Manifest) -> Result<(), String> {
    if manifest.events.is_empty() {
        return Ok(());
    }
    wait_until(SOON, "the stored events", || {
        let events = events(env, cluster, &manifest.topics)?;
        let missing: Vec<_> = manifest.events.iter().filter(|event| !events.contains(event)).collect();
        expect(missing.is_empty(), || format!("zwirn why lacks {missing:?}"))
    })
    .map(drop)
}

/// Returns the node, the time and the kind of each event behind the answers of `zwirn why`.
fn events(env: &Env, cluster: &Cluster, topics: &[Topic]) -> Result<Vec<String>, String> {
    let mut events = Vec::new();
    let others = ["--broker 1", "--broker 2", "--group readers"].map(str::to_owned);
    for subject in topics.iter().map(|topic| format!("--topic {}", topic.name)).chain(others) {
        for sentence in json_lines(&run(env, cluster, &format!("why {subject} --json --last 10000"))?)? {
            let describe = |seen: &Value| {
                format!("{} {} {}", seen["node"], seen["at_ms"], seen["event"]["kind"].as_str().unwrap_or_default())
            };
            events.extend(sentence["events"].as_array().into_iter().flatten().map(describe));
        }
    }
    // A node records the quorum's leader again when it starts, and the clocks decide which copy the tool shows.
    events.retain(|event| !event.ends_with("QuorumLeader"));
    events.sort();
    events.dedup();
    Ok(events)
}

/// Each entry is listed, shows its records, and is exported with the bytes of its stored file.
fn check_quarantine(env: &Env, cluster: &Cluster, manifest: &Manifest, files: &[Vec<u8>]) -> Result<(), String> {
    if manifest.quarantine_entries.is_empty() {
        return Ok(());
    }
    let listed = quarantine_entries(env, cluster)?;
    let missing: Vec<_> = manifest.quarantine_entries.iter().filter(|entry| !listed.contains(entry)).collect();
    expect(missing.is_empty(), || format!("the quarantine lacks {missing:?}, and has {listed:?}"))?;
    let saved = cluster.dir.join("saved");
    let (servers, output) = (cluster.bootstrap(), saved.to_string_lossy());
    let mut shown = String::new();
    for Topic { name, .. } in &manifest.topics {
        if listed.iter().any(|entry| entry.contains(&format!("topic={name} "))) {
            shown += &run(env, cluster, &format!("quarantine show --topic {name}"))?.stdout;
            let export = ["quarantine", "export", "--topic", name, "--bootstrap-server", &servers, "--output", &output];
            env.zwirn(&export)?.good()?;
        }
    }
    let hidden = manifest.quarantined_values.iter().find(|value| !shown.contains(&format!("value=\"{value}\"")));
    expect(hidden.is_none(), || format!("the quarantine does not show {hidden:?}: {shown}"))?;
    let exported = file_contents(&saved, ".log")?;
    expect(files.iter().all(|file| exported.contains(file)), || format!("{output} lacks the bytes of a stored entry"))
}

fn quarantine_entries(env: &Env, cluster: &Cluster) -> Result<Vec<String>, String> {
    const FIELDS: [&str; 10] = [
        "broker",
        "topic",
        "partition",
        "reason",
        "first_offset",
        "last_offset",
        "first_epoch",
        "last_epoch",
        "bytes",
        "time_ms",
    ];
    let describe = |entry: &Value| FIELDS.map(|field| format!("{field}={}", entry[field]).replace('"', "")).join(" ");
    Ok(json_lines(&run(env, cluster, "quarantine list --json")?)?.iter().map(describe).collect())
}

fn file_contents(dir: &Path, suffix: &str) -> Result<Vec<Vec<u8>>, String> {
    files_under(dir, suffix).iter().map(|path| fs::read(path).map_err(|e| format!("{}: {e}", path.display()))).collect()
}

fn json_lines(output: &Output) -> Result<Vec<Value>, String> {
    output.stdout.lines().map(|line| serde_json::from_str(line).map_err(|e| format!("{line}: {e}"))).collect()
}

/// Returns the first `count` records as the console consumer prints them, with offsets and keys.
fn consume(env: &Env, cluster: &Cluster, topic: &str, isolation: &str, count: usize) -> Result<Vec<String>, String> {
    let line = format!(
        "console-consumer --topic {topic} --partition 0 --offset earliest --isolation-level {isolation} \
         --max-messages {count} --timeout-ms 45000 \
         --formatter-property print.offset=true --formatter-property print.key=true"
    );
    Ok(run(env, cluster, &line)?.stdout.lines().map(str::to_owned).collect())
}

/// `record` is a key, a tab and a value.
fn produce(env: &Env, cluster: &Cluster, topic: &str, record: &str) -> Result<(), String> {
    let servers = cluster.bootstrap();
    let line =
        format!("console-producer --topic {topic} --sync --property parse.key=true --bootstrap-server {servers}");
    env.zwirn_with_input(&line.split(' ').collect::<Vec<_>>(), &format!("{record}\n"))?.good().map(drop)
}

fn run(env: &Env, cluster: &Cluster, line: &str) -> Result<Output, String> {
    env.line(&format!("{line} --bootstrap-server {}", cluster.bootstrap()))?.good()
}
