//! A tiered partition on three nodes and a file store: reads of every kind, an unavailable store, a leader that is killed
//! while it copies, an empty disk, and every way to delete remote data. The client (`acceptance/java/TieredClient.java`)
//! compares all that it reads with what it wrote. The same story runs on Apache Kafka, which shows that its checks are fair.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use super::cluster::{Cluster, files_under};
use super::process::Dialogue;
use super::{Env, Side, expect, wait_until, wire};
use crate::batch::Batch;
use crate::tiered::{SHORT_INTERVALS, Store, first_offset, leader_epochs, local_segments, plugin_for};

const TOPIC: &str = "events";
/// The preferred leader of [`TOPIC`].
const FIRST: i32 = 1;
const SETTINGS: &str = "\
    offsets.topic.num.partitions=1\n\
    transaction.state.log.num.partitions=1\n\
    share.coordinator.state.topic.num.partitions=1\n\
    group.share.min.heartbeat.interval.ms=200\n\
    group.share.heartbeat.interval.ms=200\n\
    group.share.assignment.interval.ms=0\n\
    remote.log.manager.task.retry.backoff.max.ms=1000\n";
const LIMIT: Duration = Duration::from_secs(60);
/// An upper bound for the size of the client's records, with their share of the batch header.
const RECORD_BYTES_MAX: i64 = 600;

struct Story<'a> {
    env: &'a Env,
    side: Side,
    cluster: Cluster,
    store: Store,
    client: Dialogue,
    /// The partition's first batch, which is the only one of its idempotent producer.
    first_batch: Vec<u8>,
}

pub fn story(env: &Env, notes: &mut Vec<String>) -> Result<(), String> {
    run(env, Side::Zwirn, notes)
}

pub fn on_kafka(env: &Env, notes: &mut Vec<String>) -> Result<(), String> {
    run(env, Side::Kafka, notes)
}

fn run(env: &Env, side: Side, notes: &mut Vec<String>) -> Result<(), String> {
    let mut story = Story::start(env, side)?;
    story.read_remote_data().map_err(|why| format!("reading remote data: {why}"))?;
    story.lose_store().map_err(|why| format!("without the store: {why}"))?;
    let backlog = story.kill_copying_leader().map_err(|why| format!("after the leader was killed: {why}"))?;
    let tail = story.replace_disk().map_err(|why| format!("after a disk was replaced: {why}"))?;
    story.delete_records().map_err(|why| format!("deleting records: {why}"))?;
    story.expire_by_size().map_err(|why| format!("retention by size: {why}"))?;
    story.expire_by_time().map_err(|why| format!("retention by time: {why}"))?;
    story.delete_topic()?;
    notes.push(format!("the leader was killed with {backlog} segments to copy; an empty broker fetched {tail}"));
    story.cluster.done();
    Ok(())
}

impl<'a> Story<'a> {
    fn start(env: &'a Env, side: Side) -> Result<Story<'a>, String> {
        let plugin = plugin_for(env, side)?;
        let cluster = Cluster::serving(env, side, &format!("tiered-{}", side.name()), 3, &|plan| {
            format!("{}{SHORT_INTERVALS}{SETTINGS}", Store::beside(&plan.log_dir).settings(plugin.as_deref()))
        })?;
        let store = Store::beside(&cluster.node(1).log_dir);
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("java/TieredClient.java");
        let kafka = env.kafka.as_ref().map_err(String::from)?;
        let mut command = kafka.java_source(&source, &["-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-Xmx256m"]);
        command.args([&cluster.bootstrap(), TOPIC]);
        let client = Dialogue::start(command, &cluster.dir.join("client.err"))?;
        let now_ms = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as i64);
        let first_batch = Batch::with(|batch| {
            (batch.producer_id, batch.producer_epoch, batch.base_sequence) = (987_654, 0, 0);
            (batch.base_timestamp, batch.max_timestamp) = (now_ms, now_ms);
        });
        let mut story = Story { env, side, cluster, store, client, first_batch };
        story.create_topic(TOPIC, "local.retention.bytes=1")?;
        story.first_batch_is_at_offset_0()?;
        story.ask("start")?;
        Ok(story)
    }

    fn read_remote_data(&mut self) -> Result<(), String> {
        self.ask("write 20")?;
        self.wait_until_offloaded()?;
        ["read 0", "search 0", "share"].into_iter().try_for_each(|command| self.ask(command))
    }

    /// Leaves the store unavailable, a backlog of segments to copy, and a consumer that waits for remote records.
    fn lose_store(&mut self) -> Result<(), String> {
        let local_start = self.wait_until_offloaded()?;
        let before = self.all_local_segments();
        fs::rename(&self.store.dir, self.store.dir.with_extension("away")).map_err(|e| e.to_string())?;
        if self.side == Side::Kafka {
            // Aiven's plugin would create the directory again and fill it.
            fs::write(&self.store.dir, "").map_err(|e| e.to_string())?;
        }
        self.ask("write 40")?;
        self.ask(&format!("read {local_start}"))?;
        // This takes many rounds of copying and of retention.
        self.ask("begin-read")?;
        let after = self.all_local_segments();
        let is_kept = before.iter().zip(&after).all(|(before, after)| after.starts_with(before));
        expect(is_kept, || format!("the local segments were {before:?} and are {after:?}"))?;
        expect(!self.store.dir.is_dir(), || "a node has created an empty store in its place".to_owned())?;
        let log_start = self.offset(TOPIC, wire::EARLIEST)?;
        expect(log_start == 0, || format!("the log starts at {log_start}"))
    }

    /// Restores the store and kills the leader at its first new object. Returns the number of segments that it left.
    fn kill_copying_leader(&mut self) -> Result<usize, String> {
        let (leader, away) = (self.cluster.leader(TOPIC)?, Store { dir: self.store.dir.with_extension("away") });
        let (count, started) = (away.objects(TOPIC).len(), Instant::now());
        if self.side == Side::Kafka {
            fs::remove_file(&self.store.dir).map_err(|e| e.to_string())?;
        }
        fs::rename(&away.dir, &self.store.dir).map_err(|e| e.to_string())?;
        while self.store.objects(TOPIC).len() <= count {
            expect(started.elapsed() < LIMIT, || "the leader does not resume copying".to_owned())?;
            std::thread::sleep(Duration::from_millis(1));
        }
        self.cluster.kill(leader)?;
        let copied_end = self.store.segments(TOPIC, 0).last().map_or(0, |segment| segment.offsets.end);
        let local = local_segments(self.cluster.node(leader), TOPIC, 0);
        let backlog = local.iter().filter(|base| **base > copied_end).count();
        self.cluster.wait_for_isr(TOPIC, 2, LIMIT)?;
        self.ask("finish-read")?;
        self.ask("write 5")?;
        self.restart(leader)?;
        self.wait_until_offloaded()?;
        self.ask("read 0")?;
        Ok(backlog)
    }

    /// Returns the offsets that the empty broker had to fetch.
    fn replace_disk(&mut self) -> Result<String, String> {
        // Local retention would hide a follower that fetches too much.
        let local_start = self.wait_until_offloaded()?;
        self.configure(TOPIC, "local.retention.bytes=-2")?;
        self.ask("write 3")?;
        self.cluster.stop(FIRST, LIMIT)?;
        self.cluster.wait_for_isr(TOPIC, 2, LIMIT)?;
        fs::remove_dir_all(&self.cluster.node(FIRST).log_dir).map_err(|e| e.to_string())?;
        self.cluster.format_as(self.env, self.side, FIRST, &[])?;
        self.restart(FIRST)?;
        let segments = local_segments(self.cluster.node(FIRST), TOPIC, 0);
        // A leader change can lower the local start, because replicas roll at different offsets.
        let oldest = self.all_local_segments()[1..].iter().filter_map(|bases| bases.first().copied()).min();
        expect(segments.first().copied() >= oldest && oldest > Some(0), || {
            format!("the leader's local log began at {local_start}, and the new replica has {segments:?}")
        })?;
        wait_until(LIMIT, "the new replica to lead", || {
            let election = format!("--election-type preferred --topic {TOPIC} --partition 0");
            self.tool("leader-election", &election)?;
            expect(self.cluster.leader(TOPIC)? == FIRST, || "another one leads".to_owned())
        })?;
        self.cluster.wait_until_served(TOPIC)?;
        ["write 3", "read 0", "search 0"].into_iter().try_for_each(|command| self.ask(command))?;
        wait_until(LIMIT, "equal leader epochs", || {
            let [new, old] = [FIRST, 2].map(|id| leader_epochs(self.cluster.node(id), TOPIC, 0));
            expect(new == old && !new.is_empty(), || format!("the new replica has {new:?}, node 2 has {old:?}"))
        })?;
        // Apache Kafka deletes the producer snapshot that it has downloaded for such a replica, and appends the batch again.
        if self.side == Side::Zwirn {
            self.first_batch_is_at_offset_0()?;
        }
        self.configure(TOPIC, "local.retention.bytes=1")?;
        self.wait_until_offloaded()?;
        Ok(format!(
            "{} of {} offsets",
            self.offset(TOPIC, wire::LATEST)? - segments[0],
            self.offset(TOPIC, wire::LATEST)?
        ))
    }

    fn delete_records(&mut self) -> Result<(), String> {
        let start = self.store.segments(TOPIC, 0).get(5).ok_or("the store has too few segments")?.offsets.start + 3;
        let path = self.cluster.dir.join("offsets.json");
        let text = format!(r#"{{"version":1,"partitions":[{{"topic":"{TOPIC}","partition":0,"offset":{start}}}]}}"#);
        fs::write(&path, text).map_err(|e| e.to_string())?;
        let (servers, path) = (self.cluster.bootstrap(), path.to_string_lossy());
        self.env.zwirn(&["delete-records", "--bootstrap-server", &servers, "--offset-json-file", &path])?.good()?;
        wait_until(LIMIT, "the deletion of five remote segments", || {
            let oldest = self.store.objects(TOPIC).iter().filter_map(|path| first_offset(path)).min();
            expect(oldest == Some(start - 3), || format!("the oldest object starts at {oldest:?}, the log at {start}"))
        })?;
        let log_start = self.offset(TOPIC, wire::EARLIEST)?;
        expect(log_start == start, || format!("the log starts at {log_start} instead of {start}"))?;
        self.ask(&format!("read {start}"))?;
        self.ask(&format!("search {start}"))
    }

    fn expire_by_size(&mut self) -> Result<(), String> {
        const RETENTION_BYTES: i64 = 100_000;
        let end = self.offset(TOPIC, wire::LATEST)?;
        self.configure(TOPIC, &format!("retention.bytes={RETENTION_BYTES}"))?;
        wait_until(LIMIT, "the store to shrink", || {
            let files = self.store.objects(TOPIC);
            let bytes: u64 = files.iter().filter_map(|path| path.metadata().ok()).map(|file| file.len()).sum();
            expect((bytes as i64) < RETENTION_BYTES * 3 / 2, || format!("it has {bytes} bytes"))
        })?;
        let start = self.offset(TOPIC, wire::EARLIEST)?;
        expect((end - start) * RECORD_BYTES_MAX >= RETENTION_BYTES, || format!("only {start}..{end} is left"))?;
        self.ask(&format!("read {start}"))
    }

    /// Local retention by time also rolls the active segment, so the only record of this topic becomes remote.
    fn expire_by_time(&mut self) -> Result<(), String> {
        const AGING: &str = "aging";
        self.create_topic(AGING, "local.retention.ms=1")?;
        let port = self.cluster.node(self.cluster.leader(AGING)?).port;
        wire::produce(port, AGING, &self.first_batch)?;
        wait_until(LIMIT, "the record to leave the disk", || {
            expect(self.offset(AGING, wire::EARLIEST_LOCAL)? == 1, || "it is local".to_owned())
        })?;
        // The first 16 bytes have the offset and the leader epoch, which the broker sets.
        let fetched = wire::fetch_with(port, AGING, 0, 0, 4_000, 1_000)?;
        expect(fetched.get(16..) == self.first_batch.get(16..), || format!("the fetch returned {fetched:?}"))?;
        self.configure(AGING, "retention.ms=1")?;
        wait_until(LIMIT, "the record to expire", || {
            let (objects, start) = (self.store.objects(AGING), self.offset(AGING, wire::EARLIEST)?);
            expect(objects.is_empty() && start == 1, || format!("the log starts at {start}, the store has {objects:?}"))
        })
        .map(drop)
    }

    fn delete_topic(&self) -> Result<(), String> {
        expect(!self.store.objects(TOPIC).is_empty(), || "the store is empty before the deletion".to_owned())?;
        self.tool("topics", &format!("--delete --topic {TOPIC}"))?;
        wait_until(LIMIT, "an empty store after the topic's deletion", || {
            let left = files_under(&self.store.dir, "");
            expect(left.is_empty(), || format!("{} files are left, such as {:?}", left.len(), left.first()))
        })
        .map(drop)
    }

    /// Sends the first batch. From the second time on, the leader must recognize it as a duplicate.
    fn first_batch_is_at_offset_0(&self) -> Result<(), String> {
        let result = wire::produce(self.cluster.node(self.cluster.leader(TOPIC)?).port, TOPIC, &self.first_batch)?;
        expect(result == (0, 0), || format!("the first batch got the error and the offset {result:?}"))
    }

    /// Waits until every rolled segment is in the store and no replica keeps a segment that the store covers. Returns the
    /// leader's local start.
    fn wait_until_offloaded(&self) -> Result<i64, String> {
        let mut local_start = 0;
        wait_until(LIMIT, "local segments to move to the store", || {
            local_start = self.offset(TOPIC, wire::EARLIEST_LOCAL)?;
            let remote_end = self.offset(TOPIC, wire::LATEST_TIERED)? + 1;
            let (local, leader) = (self.all_local_segments(), self.cluster.leader(TOPIC)?);
            let is_done = local[leader as usize - 1] == [local_start]
                && remote_end >= local_start.max(1)
                && local.iter().all(|bases| bases.get(1).is_none_or(|next| *next > remote_end));
            expect(is_done, || format!("the store ends at {remote_end}, node {leader} leads, and they have {local:?}"))
        })?;
        Ok(local_start)
    }

    fn all_local_segments(&self) -> Vec<Vec<i64>> {
        self.cluster.nodes.iter().map(|node| local_segments(node, TOPIC, 0)).collect()
    }

    fn restart(&mut self, id: i32) -> Result<(), String> {
        self.cluster.start_as(self.env, self.side, id)?;
        self.cluster.wait_for_brokers(3)?;
        self.cluster.wait_for_isr(TOPIC, 3, LIMIT).map(drop)
    }

    fn create_topic(&self, topic: &str, retention: &str) -> Result<(), String> {
        let configs =
            format!("--config remote.storage.enable=true --config internal.segment.bytes=16384 --config {retention}");
        self.tool("topics", &format!("--create --topic {topic} --replica-assignment {FIRST}:2:3 {configs}"))?;
        self.cluster.wait_until_served(topic)
    }

    fn configure(&self, topic: &str, setting: &str) -> Result<(), String> {
        self.tool("configs", &format!("--alter --topic {topic} --add-config {setting}"))
    }

    fn tool(&self, tool: &str, args: &str) -> Result<(), String> {
        self.env.line(&format!("{tool} --bootstrap-server {} {args}", self.cluster.bootstrap()))?.good().map(drop)
    }

    fn offset(&self, topic: &str, timestamp: i64) -> Result<i64, String> {
        wire::list_offset(self.cluster.node(self.cluster.leader(topic)?).port, topic, 0, timestamp)
    }

    fn ask(&mut self, command: &str) -> Result<(), String> {
        self.client.ask(command, LIMIT * 3).map(drop)
    }
}
