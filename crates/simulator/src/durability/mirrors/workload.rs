//! The clients of both clusters, and the ledger of their acknowledged records.

use std::collections::BTreeMap;

use coordinator::OFFSETS_TOPIC;
use protocol::api::ApiKey;
use protocol::messages::*;
use protocol::records::{BatchBuilder, BatchSpec};

use super::*;
use crate::client::decoded;
use crate::durability::pairs::clients;

const GROUP: &str = "g";
/// Half of the records share this many keys. Each other record has its id as its key.
const SHARED_KEYS: u32 = 4;

#[derive(Clone, Copy, Debug)]
pub struct Entry {
    pub partition: TopicPartition,
    pub offset: i64,
    /// The record's value, which no other record has.
    pub id: u32,
    /// The index of the cluster whose log must have the record. After a failback, it is `None` for a record beyond the cut.
    pub home: Option<usize>,
}

/// The producers of one partition in one cluster. Their ids count from 0 again after each promotion, so they collide with the source's.
#[derive(Default)]
pub struct Producers {
    next_id: i64,
    /// The id and the next sequence of an idempotent and of a transactional producer.
    active: [Option<(i64, i32)>; 2],
    /// A new record cannot have a lower offset.
    pub end: i64,
}

impl Producers {
    /// The log has lost its end, so it would refuse the next sequences.
    pub fn restart(&mut self) {
        (self.active, self.end) = ([None; 2], 0);
    }
}

#[derive(Default)]
pub struct Ledger {
    /// The acknowledged records that compaction has to keep.
    pub entries: Vec<Entry>,
    pub producers: BTreeMap<(usize, TopicPartition), Producers>,
    last_id: u32,
}

pub fn key_of(id: u32) -> u32 {
    if id % 8 < 4 { id } else { id / 3 % SHARED_KEYS }
}

impl Sites {
    pub fn any_topic(&mut self) -> &'static str {
        TOPICS[self.rng.usize(..TOPICS.len())]
    }

    pub fn create(&mut self, topic: &str) {
        let own: &[_] = match topic {
            TRIMMED => &[("retention.bytes", "1500")],
            COMPACTED => &[("cleanup.policy", "compact"), ("min.cleanable.dirty.ratio", "0.01")],
            _ => &[],
        };
        let mut replicas = Vec::from_iter(self.ids(Source));
        self.rng.shuffle(&mut replicas);
        self.on(Source).create(topic, &replicas, &[own, &[("segment.ms", "2000")]].concat());
    }

    pub fn add_partition(&mut self, side: Side) {
        let count = self.partitions(side).iter().filter(|(topic, _)| *topic == TOPIC).count() as i32 + 1;
        let topic = create_partitions_request::CreatePartitionsTopic {
            name: TOPIC.into(),
            count,
            assignments: None,
            ..Default::default()
        };
        let request = CreatePartitionsRequest { topics: vec![topic], timeout_ms: 1_000, ..Default::default() };
        self.on(side).ask_controller(ApiKey::CreatePartitions, 3, &request);
    }

    pub fn producers(&mut self, side: Side, partition: TopicPartition) -> &mut Producers {
        self.ledger.producers.entry((self.index(side), partition)).or_default()
    }

    pub fn write_somewhere(&mut self, side: Side) -> Verdict {
        let partitions = self.partitions(side);
        let Some(partition) = self.rng.choice(partitions) else { return Ok(()) };
        let batches = self.rng.u32(1..7);
        self.write(side, partition, batches)?;
        let offset = (self.producers(side, partition).end - self.rng.i64(0..3).pow(3)).max(0);
        match (partition, self.rng.u32(..4)) {
            (_, 0..=1) => drop(self.end_transactions(side, partition)),
            ((TOPIC, 0), _) => drop(self.commit(side, offset)),
            ((TRIMMED, _), 2) => self.on(side).delete_topic_records(TRIMMED, offset),
            _ => {}
        }
        Ok(())
    }

    /// Returns whether all batches were acknowledged. A new producer replaces one whose write has failed.
    pub fn write(&mut self, side: Side, partition: TopicPartition, batches: u32) -> Verdict<bool> {
        for _ in 0..batches {
            let (transactional, home) = (self.rng.u32(..3) == 0, Some(self.index(side)));
            let producers = self.producers(side, partition);
            let (producer_id, base_sequence) =
                producers.active[usize::from(transactional)].take().unwrap_or((producers.next_id, 0));
            producers.next_id = producers.next_id.max(producer_id + 1);
            let spec = BatchSpec { producer_id, producer_epoch: 0, base_sequence, transactional, ..Default::default() };
            let (mut batch, mut entries, count) = (BatchBuilder::new(spec), Vec::new(), self.rng.i32(1..3));
            for offset in 0..i64::from(count) {
                self.ledger.last_id += 1;
                let id = SHARED_KEYS + self.ledger.last_id;
                let key = key_of(id);
                batch.append(self.rig.cluster.now.wall_ms, Some(&key.to_be_bytes()), Some(&id.to_be_bytes()), &[]);
                let stays = partition.0 != COMPACTED || key == id && !transactional;
                entries.extend(stays.then_some(Entry { partition, offset, id, home }));
            }
            let base = self.on(side).produce_to(partition, batch.build());
            tracing::info!(?side, ?partition, ?base, count, producer_id, transactional, "a write has ended");
            let (Some(base), producers) = (base, self.producers(side, partition)) else { return Ok(false) };
            ensure!(base >= producers.end, "a write to {partition:?} gets the old offset {base}");
            producers.end = base + i64::from(count);
            producers.active[usize::from(transactional)] = Some((producer_id, base_sequence + count));
            self.ledger.entries.extend(entries.into_iter().map(|entry| Entry { offset: base + entry.offset, ..entry }));
        }
        Ok(true)
    }

    pub fn open_transactions(&mut self, side: Side, partition: TopicPartition) -> Verdict<Vec<i64>> {
        let (name, partition_indexes) = (partition.0.into(), vec![partition.1]);
        let topics = vec![describe_producers_request::TopicRequest { name, partition_indexes, ..Default::default() }];
        let (request, leader) =
            (DescribeProducersRequest { topics, ..Default::default() }, self.leader(side, partition)?);
        let answer = self.rig.ask(leader, ApiKey::DescribeProducers, 0, &request).ok_or("a leader does not answer")?;
        let part = &decoded::<DescribeProducersRequest<'_>>(&answer, 0)?.topics[0].partitions[0];
        ensure!(part.error_code == 0, "DescribeProducers gets the error {}", part.error_code);
        Ok(part.active_producers.iter().filter(|p| p.current_txn_start_offset >= 0).map(|p| p.producer_id).collect())
    }

    pub fn end_transactions(&mut self, side: Side, partition: TopicPartition) -> Verdict {
        for id in self.open_transactions(side, partition)? {
            self.rig.write_marker(partition, id, self.rng.bool()).ok_or("a marker is refused")?;
        }
        Ok(())
    }

    pub fn leader(&mut self, side: Side, partition: TopicPartition) -> Verdict<i32> {
        self.on(side).leader_of(partition).ok_or_else(|| format!("{partition:?} has no leader on the {side:?}"))
    }

    /// Commits the group's offset for the first partition of [`TOPIC`].
    pub fn commit(&mut self, side: Side, offset: i64) -> Verdict {
        let request = FindCoordinatorRequest { key: GROUP.into(), ..Default::default() };
        self.on(side).ask_controller(ApiKey::FindCoordinator, 3, &request);
        let broker = self.leader(side, (OFFSETS_TOPIC, 0))?;
        clients::commit_offset(&mut self.rig, broker, GROUP, offset).map_err(|error| format!("a commit gets {error}"))
    }

    pub fn committed(&mut self, side: Side) -> Verdict<Option<i64>> {
        let broker = self.leader(side, (OFFSETS_TOPIC, 0))?;
        Ok(clients::fetch_offsets(&mut self.rig, broker, &[GROUP])
            .map_err(|error| format!("OffsetFetch gets {error}"))?[0])
    }
}
