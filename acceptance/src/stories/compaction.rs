//! Tests compaction on a running cluster with small segments and a short cleaner backoff. It covers keyed updates,
//! tombstones and transactions while brokers are killed, coordinators that load compacted logs, and Apache Kafka taking
//! over the directories and handing them back. `acceptance/java/CompactClient.java` knows what must remain.

use std::fs;
use std::path::Path;
use std::time::Duration;

use super::cluster::{Cluster, files_under};
use super::process::Dialogue;
use super::swap::NODES;
use super::{Env, Side, expect, wait_until};

const TOPIC: &str = "latest-0";
const ANSWER_MAX: Duration = Duration::from_secs(150);
const CLEANED_MAX: Duration = Duration::from_secs(60);
/// Every segment rolls after a second, including those of the internal topics.
const SETTINGS: &str = "\
    log.roll.ms=1000\n\
    log.cleaner.backoff.ms=300\n\
    log.cleaner.min.cleanable.ratio=0.01\n\
    log.cleaner.dedupe.buffer.size=4194304\n\
    offsets.topic.num.partitions=1\n\
    transaction.state.log.num.partitions=1\n\
    group.initial.rebalance.delay.ms=0\n\
    log.retention.hours=1000\n\
    log.segment.delete.delay.ms=1000\n";

/// The numbers of records and tombstones that the client read, and of records ever sent.
struct Read {
    records: u64,
    tombstones: u64,
    sent: u64,
}

struct Story<'a> {
    env: &'a Env,
    cluster: Cluster,
    client: Dialogue,
}

impl Story<'_> {
    fn ask(&mut self, line: &str) -> Result<String, String> {
        self.client.ask(line, ANSWER_MAX)
    }

    fn check(&mut self) -> Result<Read, String> {
        let said = self.ask("check")?;
        let number = |name: &str| {
            let mut words = said.split_whitespace().skip_while(|word| *word != name).skip(1);
            words.next().and_then(|word| word.parse().ok()).ok_or_else(|| format!("no {name} in {said}"))
        };
        Ok(Read { records: number("records")?, tombstones: number("tombstones")?, sent: number("sent")? })
    }

    /// Rolls and cleans segments until the client reads what is expected.
    fn until(&mut self, what: &str, mut is_so: impl FnMut(&Read) -> bool) -> Result<Read, String> {
        let mut last = None;
        wait_until(CLEANED_MAX, what, || {
            self.ask("fill")?;
            let read = self.check()?;
            let (is_so, Read { records, tombstones, sent }) = (is_so(&read), &read);
            let told = format!("{records} records, {tombstones} tombstones of {sent} sent");
            last = Some(read);
            expect(is_so, || told)
        })?;
        last.ok_or_else(|| "nothing was read".to_owned())
    }

    /// Returns the offset up to which a node has compacted a log, from the checkpoint file that both implementations
    /// keep.
    fn cleaned(&self, id: i32, log: &str) -> Result<u64, String> {
        let (topic, partition) = log.rsplit_once('-').unwrap_or((log, "0"));
        let path = self.cluster.node(id).log_dir.join("cleaner-offset-checkpoint");
        let text = fs::read_to_string(&path).map_err(|e| format!("{}: {e}", path.display()))?;
        let line = text.lines().find_map(|line| line.strip_prefix(&format!("{topic} {partition} ")));
        let offset = line.and_then(|offset| offset.parse().ok());
        offset.ok_or_else(|| format!("node {id}: {log} is not in {text:?}"))
    }

    fn wait_until_cleaned(&self, log: &str, beyond: &[u64]) -> Result<Vec<u64>, String> {
        let mut seen = Vec::new();
        wait_until(CLEANED_MAX, &format!("{log} to be compacted"), || {
            seen = NODES.iter().map(|id| self.cleaned(*id, log)).collect::<Result<_, _>>()?;
            let is_beyond = seen.iter().zip(beyond).all(|(now, before)| now > before);
            expect(is_beyond, || format!("it is up to {seen:?}, and was {beyond:?}"))
        })?;
        Ok(seen)
    }

    /// Apache Kafka's tool reads every segment of a log, batch by batch.
    fn dump(&self, log: &str, more: &[&str]) -> Result<usize, String> {
        let mut count = 0;
        for id in NODES {
            let files = files_under(&self.cluster.node(id).log_dir.join(log), ".log");
            let names: Vec<String> = files.iter().map(|path| path.to_string_lossy().into_owned()).collect();
            let names = names.join(",");
            let args = [&["--deep-iteration", "--files", &names][..], more].concat();
            let dumped = self.env.kafka("org.apache.kafka.tools.DumpLogSegments", &args, "")?.good()?;
            let is_bad = dumped.stdout.contains("isvalid: false") || dumped.stdout.contains("Could not");
            expect(!is_bad, || dumped.clone().complaint("no damage should be found"))?;
            count += dumped.stdout.matches("baseOffset:").count();
        }
        Ok(count)
    }

    fn nodes_of_kafka(&mut self) -> Result<(), String> {
        let env = self.env;
        NODES.iter().try_for_each(|id| self.cluster.start_as(env, Side::Kafka, *id))
    }

    fn all_in_sync(&mut self) -> Result<(), String> {
        self.cluster.wait_for_brokers(3)?;
        for topic in ["latest", "__consumer_offsets", "__transaction_state"] {
            self.cluster.wait_for_isr(topic, 3, Duration::from_secs(60))?;
        }
        Ok(())
    }
}

pub fn story(env: &Env, notes: &mut Vec<String>) -> Result<(), String> {
    let cluster = Cluster::start(env, "compaction", SETTINGS)?;
    let kafka = env.kafka.as_ref().map_err(String::from)?;
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("java/CompactClient.java");
    let mut command = kafka.java_source(&source, &["-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-Xmx256m"]);
    command.arg(cluster.bootstrap());
    let client = Dialogue::start(command, &cluster.dir.join("client.err"))?;
    let mut story = Story { env, cluster, client };
    story.ask("topic")?;
    story.ask("update 10")?;
    killed(&mut story, notes)?;
    coordinators(&mut story, notes)?;
    taken_over(&mut story, notes)?;
    story.cluster.stop_all(Duration::from_secs(20))?;
    story.cluster.done();
    Ok(())
}

/// Brokers die while a producer writes and the cleaner runs.
fn killed(story: &mut Story<'_>, notes: &mut Vec<String>) -> Result<(), String> {
    story.ask("flow")?;
    story.wait_until_cleaned(TOPIC, &[0, 0, 0])?;
    for _ in 0..3 {
        let leader = story.cluster.leader("latest")?;
        story.cluster.kill(leader)?;
        std::thread::sleep(Duration::from_millis(300));
        story.cluster.start_node(leader)?;
        story.cluster.wait_for_isr("latest", 3, Duration::from_secs(40))?;
    }
    story.ask("stop-flow")?;
    let read = story.until("old values to go", |read| read.records * 3 < read.sent)?;
    notes.push(format!("three leaders killed: {} of {} records left, all the latest", read.records, read.sent));
    let read = story.until("tombstones to go", |read| read.tombstones == 0)?;
    notes.push(format!("no tombstones among {} records after delete.retention.ms", read.records));
    let batches = story.dump(TOPIC, &[])?;
    notes.push(format!("Kafka's dump-log reads {batches} batches of the three replicas"));
    Ok(())
}

/// New coordinators load offsets and transactions from compacted logs.
fn coordinators(story: &mut Story<'_>, notes: &mut Vec<String>) -> Result<(), String> {
    for _ in 0..3 {
        story.ask("commit 4")?;
        story.ask("transactions 3")?;
        std::thread::sleep(Duration::from_millis(1_100));
    }
    story.ask("open")?;
    for log in ["__consumer_offsets-0", "__transaction_state-0"] {
        story.wait_until_cleaned(log, &[0, 0, 0])?;
    }
    for id in NODES {
        story.cluster.kill(id)?;
    }
    for id in NODES {
        story.cluster.start_node(id)?;
    }
    story.all_in_sync()?;
    story.ask("close")?;
    story.ask("committed")?;
    story.ask("transactions 6")?;
    story.check()?;
    story.dump("__consumer_offsets-0", &["--offsets-decoder"])?;
    story.dump("__transaction_state-0", &["--transaction-log-decoder"])?;
    notes.push("offsets and transactions as they were after kill -9 of all, from compacted logs".to_owned());
    Ok(())
}

/// Each implementation continues compacting where the other stopped.
fn taken_over(story: &mut Story<'_>, notes: &mut Vec<String>) -> Result<(), String> {
    for by_kafka in [true, false] {
        let name = if by_kafka { "Kafka" } else { "Zwirn" };
        story.ask("open")?;
        let before = NODES.iter().map(|id| story.cleaned(*id, TOPIC)).collect::<Result<Vec<u64>, _>>()?;
        story.cluster.stop_all(Duration::from_secs(60))?;
        match by_kafka {
            true => story.nodes_of_kafka()?,
            false => NODES.iter().try_for_each(|id| story.cluster.start_node(*id))?,
        }
        story.all_in_sync()?;
        story.ask("close")?;
        story.ask("committed")?;
        story.check()?;
        story.ask("commit 2")?;
        story.ask("transactions 3")?;
        story.ask("update 5")?;
        story.ask("fill")?;
        std::thread::sleep(Duration::from_millis(1_100));
        story.ask("fill")?;
        let after = story.wait_until_cleaned(TOPIC, &before)?;
        let read = story.check()?;
        notes.push(format!("taken over by {name}: cleaned up to {after:?}, {} records, all the latest", read.records));
    }
    for id in NODES {
        let dir = story.cluster.node(id).log_dir.to_string_lossy().into_owned();
        story.env.zwirn(&["storage", "check", &dir]).map(drop)?;
    }
    Ok(())
}
