//! `cargo xtask record-release NAME`: fills a cluster of the binary under test, and stores its directories. The manifest
//! lists the records, offsets and configurations that were sent, and the events and entries that the release reported.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::manifest::{self, Manifest, Topic};
use super::{
    ARCHIVES, BROKERS, CONTROLLER, SOON, SUFFIX, check_offsets, consume, events, lay_out, produce, quarantine_entries,
    run, wait_for_full_isr,
};
use crate::cluster::Cluster;
use crate::conversations;
use crate::env::{Env, expect, wait_until};
use crate::process;

/// The stored metadata contains these ports. `free_ports` never returns them, so a node that starts on the directories
/// cannot reach another test's cluster at an old address.
const PORTS: [u16; 3] = [11_291, 11_292, 11_293];
/// The archive gets metadata snapshots and a compacted log. A follower fetches one batch at a time,
/// so that a throttle stops it halfway.
const SETTINGS: &str = "\
    metadata.log.max.record.bytes.between.snapshots=4096\n\
    log.cleaner.backoff.ms=200\n\
    replica.fetch.max.bytes=1\n";
/// The records' timestamps are a second apart, so a segment has ten batches.
const SEGMENT_MS: &str = "segment.ms=9500";
const FIRST_TIMESTAMP: u64 = 1_700_000_000_000;
const RECORDS: usize = 35;
/// The topics whose replicas on broker 2 wait for a repair.
const UNCUT: &str = "damaged-uncut";
const CUT: &str = "damaged-cut";
const RANGE: &str = "damaged-range";
/// Each entry is an entity, a key and a value.
const THROTTLE: [(&str, &str, &str); 2] = [
    ("--topic damaged-cut", "leader.replication.throttled.replicas", "*"),
    ("--entity-type brokers --entity-name 1", "leader.replication.throttled.rate", "1"),
];

struct Recorder<'a> {
    root: &'a Path,
    env: &'a Env,
    cluster: Cluster,
    manifest: Manifest,
}

pub fn record_release(root: &Path, name: &str) -> Result<(), String> {
    let mut env = Env::new(root)?;
    // Events and damage files contain paths, which must not depend on the checkout.
    env.stories = std::env::temp_dir();
    let help = env.line("help")?.good()?.stdout;
    let has_command = |command: &str| help.lines().any(|line| line.split_whitespace().next() == Some(command));
    let cluster = lay_out(&env, "zwirn-release", &PORTS, SETTINGS)?;
    let mut recorder = Recorder { root, env: &env, cluster, manifest: Manifest::default() };
    recorder.fill()?;
    let has_repairs = has_command("quarantine");
    if has_repairs {
        recorder.lose_records()?;
        recorder.add_topics_for_damage()?;
        recorder.begin_refill()?;
    }
    if has_command("why") {
        recorder.manifest.events = events(&env, &recorder.cluster, &recorder.manifest.topics)?;
    }
    if has_repairs {
        recorder.interrupt_refill()?;
        recorder.damage_without_leader()?;
    }
    for id in recorder.cluster.running() {
        recorder.cluster.stop(id, SOON)?;
    }
    let archive = Path::new(ARCHIVES).join(format!("{name}{SUFFIX}"));
    recorder.store(&archive)?;
    println!("recorded {}", archive.display());
    Ok(())
}

impl Recorder<'_> {
    fn fill(&mut self) -> Result<(), String> {
        for id in BROKERS.into_iter().chain([CONTROLLER]) {
            self.cluster.format(self.env, id, &[])?;
            self.cluster.start_node(id)?;
        }
        self.cluster.wait_for_brokers(BROKERS.len())?;
        self.send("settle FindCoordinator 3 {Key:any}\nsettle FindCoordinator 3 {Key:any KeyType:1}")?;
        self.add_plain_topic("orders", &[SEGMENT_MS, "max.message.bytes=123456"])?;
        self.add_compacted_topic()?;
        self.create_topic("payments", &[])?;
        wait_for_full_isr(&mut self.cluster, &self.manifest)?;
        // Without broker 2, one connection reaches all leaders and both coordinators.
        self.cluster.stop(2, SOON)?;
        self.commit_offsets()?;
        self.write_transactions()?;
        self.cluster.start_node(2)?;
        wait_for_full_isr(&mut self.cluster, &self.manifest)?;
        check_offsets(self.env, &self.cluster, &self.manifest)
    }

    /// Sends the steps of a conversation to broker 1.
    fn send(&self, steps: &str) -> Result<(), String> {
        conversations::send(self.root, self.cluster.node(1), steps)
    }

    fn run(&self, line: &str) -> Result<(), String> {
        run(self.env, &self.cluster, line).map(drop)
    }

    fn create_topic(&mut self, name: &str, configs: &[&str]) -> Result<(), String> {
        let flags: String = configs.iter().map(|config| format!(" --config {config}")).collect();
        self.run(&format!("topics --create --topic {name} --replica-assignment 1:2{flags}"))?;
        let configs = configs.iter().map(|&config| config.to_owned()).collect();
        self.manifest.topics.push(Topic { name: name.to_owned(), configs, ..Topic::default() });
        self.cluster.wait_for_isr(name, BROKERS.len(), SOON).map(drop)
    }

    /// Adds a record to the manifest's newest topic.
    fn expect_record(&mut self, offset: usize, key: &str, value: &str, is_committed: bool) {
        let topic = self.manifest.topics.last_mut().expect("the topic was created first");
        let line = format!("Offset:{offset}\t{key}\t{value}");
        topic.committed.extend(is_committed.then(|| line.clone()));
        topic.records.push(line);
    }

    fn add_plain_topic(&mut self, name: &str, configs: &[&str]) -> Result<(), String> {
        self.create_topic(name, configs)?;
        for offset in 0..RECORDS {
            let (key, value) = (format!("key-{offset}"), format!("{name}-value-{offset}"));
            let codec = ["none", "gzip", "snappy", "lz4", "zstd"][offset % 5];
            self.send(&produce_step(name, "null", offset, &format!("keys:[{key}] values:[{value}] codec:{codec}")))?;
            self.expect_record(offset, &key, &value, true);
        }
        Ok(())
    }

    /// Three segments overwrite seven keys and end with a tombstone. The active segment has a key of its own, so a later
    /// cleaner finds nothing to remove.
    fn add_compacted_topic(&mut self) -> Result<(), String> {
        const KEYS: usize = 7;
        const SEALED: usize = 30;
        self.create_topic("prices", &[SEGMENT_MS, "cleanup.policy=compact", "min.cleanable.dirty.ratio=0.01"])?;
        for offset in 0..=SEALED {
            let key = format!("key-{}", if offset == SEALED { KEYS } else { offset % KEYS });
            let value = if offset == SEALED - 1 { "null".to_owned() } else { format!("price-{offset}") };
            self.send(&produce_step("prices", "null", offset, &format!("keys:[{key}] values:[{value}]")))?;
            if offset >= SEALED - KEYS {
                self.expect_record(offset, &key, &value, true);
            }
        }
        wait_until(SOON, "the compaction of both replicas", || {
            let last_removed = format!("price-{}", SEALED - KEYS - 1);
            for id in BROKERS {
                let segments = super::file_contents(&self.cluster.node(id).log_dir.join("prices-0"), ".log")?.concat();
                expect(position(&segments, last_removed.as_bytes()).is_none(), || format!("broker {id} has all"))?;
            }
            let read = consume(self.env, &self.cluster, "prices", "read_uncommitted", KEYS + 1)?;
            expect(self.manifest.topics.last().is_some_and(|topic| topic.records == read), || format!("{read:?}"))
        })
        .map(drop)
    }

    /// A classic group, a group of the consumer protocol with a member, and a group without members commit offsets.
    fn commit_offsets(&mut self) -> Result<(), String> {
        self.run("console-consumer --topic orders --group readers --from-beginning --max-messages 12")?;
        let commit = |who: &str, offset: u32| {
            format!(
                "until Topics[0].Partitions[0].ErrorCode=0 OffsetCommit 9 {{{who} \
                 Topics:[{{Name:orders Partitions:[{{PartitionIndex:0 CommittedOffset:{offset}}}]}}]}}"
            )
        };
        self.send(&commit("GroupId:billing GenerationIdOrMemberEpoch:-1", 5))?;
        self.send(&commit("GroupId:billing GenerationIdOrMemberEpoch:-1", 20))?;
        self.send(&format!(
            "ConsumerGroupHeartbeat 0 {{GroupId:shipping MemberId:\"\" MemberEpoch:0 RebalanceTimeoutMs:60000 \
             SubscribedTopicNames:[orders] TopicPartitions:[]}}\n  let m = MemberId\n  let e = MemberEpoch\n{}",
            commit("GroupId:shipping MemberId:$m GenerationIdOrMemberEpoch:$e", 31)
        ))?;
        let offsets = ["audit orders 0 3", "billing orders 0 20", "readers orders 0 12", "shipping orders 0 31"];
        self.manifest.offsets = offsets.map(str::to_owned).to_vec();
        Ok(())
    }

    /// Each transaction writes two records and an offset of the group `audit`. The last one stays open.
    fn write_transactions(&mut self) -> Result<(), String> {
        for (number, outcome) in ["Commit", "Abort", "Commit", "Abort", "Open"].into_iter().enumerate() {
            let id = format!("payer-{number}");
            let who = format!("TransactionalId:{id} ProducerId:$p ProducerEpoch:$e");
            let init = format!("InitProducerId 4 {{TransactionalId:{id} TransactionTimeoutMs:900000}}");
            let values = [0, 1].map(|index| format!("{outcome}-{number}-{index}"));
            let batch = format!("keys:[a b] values:[{}] pid:$p epoch:$e seq:0 attributes:16", values.join(" "));
            let mut steps = format!(
                "settle {init}\n{init}\n  let p = ProducerId\n  let e = ProducerEpoch\n\
                 until ResultsByTopicV3AndBelow[0].ResultsByPartition[0].PartitionErrorCode=0 AddPartitionsToTxn 3 \
                 {{V3AndBelowTransactionalId:{id} V3AndBelowProducerId:$p V3AndBelowProducerEpoch:$e \
                 V3AndBelowTopics:[{{Name:payments Partitions:[0]}}]}}\n{}\n",
                produce_step("payments", &id, number, &batch)
            );
            if outcome == "Open" {
                self.manifest.open_transactions.push(id);
            } else {
                steps += &format!(
                    "settle AddOffsetsToTxn 3 {{{who} GroupId:audit}}\n\
                     until Topics[0].Partitions[0].ErrorCode=0 TxnOffsetCommit 3 {{{who} GroupId:audit \
                     Topics:[{{Name:orders Partitions:[{{PartitionIndex:0 CommittedOffset:{}}}]}}]}}\n\
                     settle EndTxn 3 {{{who} Committed:{}}}\n\
                     until TransactionStates[0].TransactionState=Complete{outcome} DescribeTransactions 0 \
                     {{TransactionalIds:[{id}]}}",
                    number + 1,
                    outcome == "Commit"
                );
            }
            self.send(&steps)?;
            self.expect_record(3 * number, "a", &values[0], outcome == "Commit");
            self.expect_record(3 * number + 1, "b", &values[1], outcome == "Commit");
        }
        Ok(())
    }

    /// An unclean election makes broker 1 quarantine two acknowledged records.
    fn lose_records(&mut self) -> Result<(), String> {
        const TOPIC: &str = "unclean";
        self.create_topic(TOPIC, &[])?;
        produce(self.env, &self.cluster, TOPIC, "key\tkept")?;
        self.expect_record(0, "key", "kept", true);
        self.cluster.stop(2, SOON)?;
        for value in ["lost-1", "lost-2"] {
            produce(self.env, &self.cluster, TOPIC, &format!("key\t{value}"))?;
            self.manifest.quarantined_values.push(value.to_owned());
        }
        self.cluster.stop(1, SOON)?;
        self.cluster.start_node(2)?;
        self.cluster.wait_for_brokers(1)?;
        self.run(&format!("leader-election --election-type unclean --topic {TOPIC} --partition 0"))?;
        produce(self.env, &self.cluster, TOPIC, "key\tnew")?;
        self.expect_record(1, "key", "new", true);
        self.cluster.start_node(1)?;
        wait_for_full_isr(&mut self.cluster, &self.manifest)
    }

    fn add_topics_for_damage(&mut self) -> Result<(), String> {
        [UNCUT, CUT, RANGE].into_iter().try_for_each(|topic| self.add_plain_topic(topic, &[SEGMENT_MS]))
    }

    /// Broker 2 loses a segment and cuts its log. A throttle keeps it from catching up.
    fn begin_refill(&mut self) -> Result<(), String> {
        self.cluster.stop(2, SOON)?;
        self.remove_second_segment(CUT)?;
        for (entity, key, value) in THROTTLE {
            self.run(&format!("configs --alter {entity} --add-config {key}={value}"))?;
        }
        self.cluster.start_node(2)?;
        wait_until(SOON, "the cut", || {
            let entries = quarantine_entries(self.env, &self.cluster)?;
            expect(entries.iter().any(|entry| entry.contains(CUT)), || format!("the quarantine has {entries:?}"))?;
            expect(!self.segment(CUT, 30).exists(), || "the last segment exists".to_owned())
        })?;
        for topic in [UNCUT, RANGE] {
            self.cluster.wait_for_isr(topic, BROKERS.len(), SOON)?;
        }
        self.manifest.quarantine_entries = quarantine_entries(self.env, &self.cluster)?;
        self.manifest.quarantined_values.push(format!("{CUT}-value-{}", RECORDS - 1));
        Ok(())
    }

    fn interrupt_refill(&mut self) -> Result<(), String> {
        self.cluster.stop(2, SOON)?;
        expect(!self.segment(CUT, 30).exists(), || format!("{CUT} has caught up"))?;
        THROTTLE
            .iter()
            .try_for_each(|(entity, key, _)| self.run(&format!("configs --alter {entity} --delete-config {key}")))
    }

    /// Broker 2 finds a missing segment and a flipped bit while the only other replica is down.
    fn damage_without_leader(&mut self) -> Result<(), String> {
        self.cluster.stop(1, SOON)?;
        self.remove_second_segment(UNCUT)?;
        let segment = self.segment(RANGE, 10);
        let mut bytes = fs::read(&segment).map_err(|e| format!("{}: {e}", segment.display()))?;
        let at = position(&bytes, b"value-15").ok_or_else(|| format!("{} lacks offset 15", segment.display()))?;
        bytes[at] ^= 4;
        fs::write(&segment, bytes).map_err(|e| format!("{}: {e}", segment.display()))?;
        self.cluster.start_node_with(2, &["--override", "zwirn.scrub.interval.ms=200"])?;
        let dir = self.cluster.node(2).log_dir.clone();
        let are_pending = || {
            let scrub = fs::read_to_string(dir.join("zwirn-scrub")).unwrap_or_default();
            expect(scrub.contains("damaged "), || "zwirn-scrub lists no damage".to_owned())?;
            expect(dir.join(format!("{UNCUT}-0/zwirn-damage")).exists(), || format!("{UNCUT} has no zwirn-damage"))
        };
        wait_until(SOON, "pending repairs", are_pending)?;
        self.cluster.stop(2, SOON)?;
        are_pending()?;
        expect(self.segment(UNCUT, 30).exists(), || format!("{UNCUT} was cut"))
    }

    /// Returns the path of a segment on broker 2.
    fn segment(&self, topic: &str, base_offset: u64) -> PathBuf {
        self.cluster.node(2).log_dir.join(format!("{topic}-0/{base_offset:020}.log"))
    }

    fn remove_second_segment(&self, topic: &str) -> Result<(), String> {
        for extension in ["log", "index", "timeindex"] {
            let path = self.segment(topic, 10).with_extension(extension);
            fs::remove_file(&path).map_err(|e| format!("{}: {e}", path.display()))?;
        }
        Ok(())
    }

    fn store(self, archive: &Path) -> Result<(), String> {
        self.manifest.write(&self.cluster.dir)?;
        fs::create_dir_all(ARCHIVES).map_err(|e| format!("{ARCHIVES}: {e}"))?;
        let mut tar = Command::new("tar");
        tar.args(["--owner=0", "--group=0", "--numeric-owner", "--sort=name", "-czf"]).arg(archive);
        tar.arg("-C").arg(&self.cluster.dir).args([manifest::FILE, "node-1", "node-2", "node-3"]);
        process::output(tar)?;
        self.cluster.done();
        Ok(())
    }
}

/// Returns a step that appends one batch, with a timestamp `second` seconds after the first.
fn produce_step(topic: &str, transactional_id: &str, second: usize, batch: &str) -> String {
    let time = FIRST_TIMESTAMP + 1000 * second as u64;
    format!(
        "until PartitionResponses[0].ErrorCode=0 Produce 9 {{TransactionalId:{transactional_id} Acks:-1 TimeoutMs:9000 \
         TopicData:[{{Name:{topic} PartitionData:[{{Index:0 Records:batch{{time:{time} {batch}}}}}]}}]}}"
    )
}

fn position(bytes: &[u8], part: &[u8]) -> Option<usize> {
    bytes.windows(part.len()).position(|window| window == part)
}
