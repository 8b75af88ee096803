//! Writes the topics, and tracks which records must survive.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::UNIX_EPOCH;

use super::client::{Client, TIMEOUT, join, list};
use super::files::{self, Damage};
use super::records::{self, Record, Records};
use super::{CONTROLLER, PEER, VICTIM};
use crate::cluster::Cluster;
use crate::conversations::codec::Value;
use crate::conversations::conversation::find;
use crate::env::{expect, wait_until};

const HOUR_MS: u128 = 3_600_000;
/// These batches are older than the retention. They end in the middle of the second segment.
const EXPIRED_BATCHES: u32 = 6;
/// The first topics, one for each content and role, stay undamaged.
pub const CONTROLS: usize = 12;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content {
    Plain,
    Compacted,
    /// The topic is compacted, and has committed and aborted transactions.
    Transactional,
    /// After a kill, the checkpoints still describe an earlier topic of the same name.
    Recreated,
}

/// The role of the victim's replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Sole,
    Leader,
    Follower,
}

impl Role {
    fn replicas(self) -> &'static [i32] {
        match self {
            Role::Sole => &[VICTIM],
            Role::Leader => &[VICTIM, PEER],
            Role::Follower => &[CONTROLLER, VICTIM],
        }
    }

    pub fn reassignment_target(self) -> i32 {
        if self == Role::Follower { PEER } else { CONTROLLER }
    }
}

/// A topic with one partition.
pub struct Case {
    pub topic: String,
    pub content: Content,
    pub role: Role,
    pub damage: Option<Damage>,
    /// The acknowledged records that no deletion, retention or compaction may remove.
    pub required: Records,
    /// The next run of retention or compaction removes this record.
    sentinel: Option<Record>,
    latest_by_key: BTreeMap<u32, Record>,
    batches: u32,
}

impl Case {
    pub fn new(index: usize) -> Case {
        Case {
            topic: format!("case-{index:03}"),
            content: [Content::Plain, Content::Compacted, Content::Transactional, Content::Recreated][index % 4],
            role: [Role::Sole, Role::Leader, Role::Follower][index / 4 % 3],
            damage: None,
            required: Records::new(),
            sentinel: None,
            latest_by_key: BTreeMap::new(),
            batches: 0,
        }
    }

    pub fn dir_name(&self) -> String {
        format!("{}-0", self.topic)
    }

    fn is_compacted(&self) -> bool {
        matches!(self.content, Content::Compacted | Content::Transactional)
    }

    pub fn check_cleaned(&self, log_dir: &Path) -> Result<(), String> {
        let stored = records::on_disk(&log_dir.join(self.dir_name()), ".log");
        let is_cleaned = self.sentinel.as_ref().is_none_or(|record| !stored.contains(record));
        expect(is_cleaned, || format!("retention or compaction has not run on {}", self.topic))
    }

    fn next_batch(&self, step: u32) -> BatchPlan {
        let is_aborted = self.content == Content::Transactional && is_abort_step(step);
        let first_key = match step {
            // An aborted transaction overwrites the keys of the committed one before it.
            _ if is_aborted => 2 * step,
            // Compaction removes these batches, which leaves gaps inside and between segments.
            _ if step % 4 == 3 => 0,
            _ => 2 * step + 2,
        };
        // The sizes vary, so that another partition's indexes do not fit.
        let width = 56 + 3 * self.role as usize;
        let records = [0, 1].map(|i| (first_key + i, format!("{:x<width$}", format!("{}/{step}/{i}/", self.topic))));
        BatchPlan { records, is_aborted, is_expired: !self.is_compacted() && self.batches < EXPIRED_BATCHES }
    }

    fn topic_data(&self, step: u32, now_ms: u128) -> String {
        let BatchPlan { records: [(key, value), (key2, value2)], is_expired, .. } = self.next_batch(step);
        let time = now_ms - if is_expired { 2 * HOUR_MS } else { 0 };
        let attributes = if self.content == Content::Transactional { 0x10 } else { 0 };
        format!(
            "{{Name:{} PartitionData:[{{Index:0 Records:batch{{keys:[{key} {key2}] values:[{value} {value2}] \
             time:{time} attributes:{attributes} pid:{step} epoch:0 seq:0}}}}]}}",
            self.topic
        )
    }

    fn acknowledge(&mut self, step: u32, base_offset: i64) {
        let batch = self.next_batch(step);
        for (offset, (key, value)) in (base_offset..).zip(batch.records).filter(|_| !batch.is_aborted) {
            let record = Record { offset, value: value.into_bytes() };
            if batch.is_expired {
                self.sentinel.get_or_insert(record);
                continue;
            }
            if let Some(old) = self.latest_by_key.insert(key, record.clone()).filter(|_| self.is_compacted()) {
                self.required.remove(&old);
                self.sentinel.get_or_insert(old);
            }
            self.required.insert(record);
        }
        self.batches += 1;
    }
}

struct BatchPlan {
    records: [(u32, String); 2],
    is_aborted: bool,
    is_expired: bool,
}

fn is_abort_step(step: u32) -> bool {
    step % 3 == 2
}

/// Writes the topics over two leader epochs. The victim restarts in between, and its directory is copied to `backup` then.
pub fn fill(cluster: &mut Cluster, client: &Client<'_>, cases: &mut [Case], backup: &Path) -> Result<(), String> {
    let log_dir = cluster.node(VICTIM).log_dir.clone();
    create(client, cases.iter())?;
    (0..14).try_for_each(|step| write(client, cases, step))?;
    delete_records(client, cases, Content::Recreated, 21)?;
    set_cleanup(client, cases.iter().filter(|case| case.is_compacted()), true)?;
    for case in cases.iter_mut().filter(|case| case.is_compacted()) {
        wait_until(TIMEOUT, "the first compaction", || case.check_cleaned(&log_dir))?;
        case.sentinel = None;
    }
    set_cleanup(client, cases.iter(), false)?;
    cluster.stop(VICTIM, TIMEOUT)?;
    files::copy(&log_dir, backup)?;
    cluster.start_node(VICTIM)?;
    restore_roles(client, cases)?;

    let recreated = || cases.iter().filter(|case| case.content == Content::Recreated);
    let names = join(recreated(), |case| case.topic.clone());
    client.call(CONTROLLER, "DeleteTopics", 4, &format!("TopicNames:[{names}] TimeoutMs:60000"))?;
    // A broker that still has the old topic would acknowledge writes to it.
    for node in &cluster.nodes {
        wait_until(TIMEOUT, "the deletion of topics", || {
            let remains = recreated().any(|case| node.log_dir.join(case.dir_name()).exists());
            expect(!remains, || format!("node {} still has one", node.id))
        })?;
    }
    create(client, recreated())?;
    for (index, case) in cases.iter_mut().enumerate().filter(|(_, case)| case.content == Content::Recreated) {
        *case = Case::new(index);
    }
    (14..26).try_for_each(|step| write(client, cases, step))?;
    delete_records(client, cases, Content::Plain, 3)?;
    write(client, cases, 26)?;
    restore_roles(client, cases)
}

fn create<'a>(client: &Client<'_>, cases: impl Iterator<Item = &'a Case>) -> Result<(), String> {
    let topics = join(cases, |case| {
        format!(
            "{{Name:{} NumPartitions:-1 ReplicationFactor:-1 Assignments:[{{PartitionIndex:0 BrokerIds:[{}]}}] Configs:[\
             {{Name:internal.segment.bytes Value:1000}} {{Name:cleanup.policy Value:{}}} \
             {{Name:min.insync.replicas Value:{}}}]}}",
            case.topic,
            join(case.role.replicas(), i32::to_string),
            if case.is_compacted() { "compact" } else { "delete" },
            case.role.replicas().len(),
        )
    });
    client.call(CONTROLLER, "CreateTopics", 4, &format!("Topics:[{topics}] timeoutMs:60000")).map(drop)
}

/// Switches retention and compaction on or off.
pub fn set_cleanup<'a>(client: &Client<'_>, cases: impl Iterator<Item = &'a Case>, is_on: bool) -> Result<(), String> {
    let (retention, ratio) = if is_on { (HOUR_MS as i64, 0) } else { (-1, 1) };
    let configs = format!("{{Name:retention.ms Value:{retention}}} {{Name:min.cleanable.dirty.ratio Value:{ratio}}}");
    let resources = join(cases, |case| format!("{{ResourceType:2 ResourceName:{} Configs:[{configs}]}}", case.topic));
    client.call(CONTROLLER, "IncrementalAlterConfigs", 1, &format!("Resources:[{resources}]")).map(drop)
}

/// Waits until all replicas are in sync and the preferred ones lead.
fn restore_roles(client: &Client<'_>, cases: &[Case]) -> Result<(), String> {
    let elect = || {
        client.send(CONTROLLER, "ElectLeaders", 2, "TopicPartitions:null TimeoutMs:60000")?;
        let states = client.partitions()?;
        cases.iter().try_for_each(|case| {
            let state = states.get(&case.topic).filter(|state| state.leader == case.role.replicas()[0]);
            expect(state.is_some_and(|state| state.in_sync == state.replicas), || format!("{} lacks them", case.topic))
        })
    };
    wait_until(TIMEOUT, "preferred leaders and full ISRs", elect).map(drop)
}

/// Sends one request to each leader, and repeats it until it succeeds for all of that leader's partitions.
fn call_leaders(
    client: &Client<'_>,
    cases: &[Case],
    content: Option<Content>,
    request: impl Fn(i32, &[&Case]) -> Result<Value, String>,
) -> Result<Vec<Value>, String> {
    let mut responses = Vec::new();
    for leader in [CONTROLLER, VICTIM] {
        let is_wanted = |case: &&Case| case.role.replicas()[0] == leader && content.is_none_or(|c| c == case.content);
        let group: Vec<&Case> = cases.iter().filter(is_wanted).collect();
        wait_until(TIMEOUT, "a request to a leader", || {
            responses.push(request(leader, &group).or_else(|error| restore_roles(client, cases).and(Err(error)))?);
            Ok(())
        })?;
    }
    Ok(responses)
}

/// Appends one batch to every topic. Each step has its own producer id, so a retry stores nothing twice.
fn write(client: &Client<'_>, cases: &mut [Case], step: u32) -> Result<(), String> {
    let now_ms = UNIX_EPOCH.elapsed().map_err(|e| e.to_string())?.as_millis();
    let responses = call_leaders(client, cases, None, |leader, group| {
        let data = join(group, |case| case.topic_data(step, now_ms));
        client.call(leader, "Produce", 8, &format!("TransactionalId:t Acks:-1 TimeoutMs:30000 TopicData:[{data}]"))
    })?;
    for topic in responses.iter().flat_map(|response| list(response, "Responses")) {
        let name = find(topic, "Name").unwrap_or_default();
        let offset = find(topic, "PartitionResponses[0].BaseOffset").and_then(|offset| offset.parse().ok());
        let case = cases.iter_mut().find(|case| case.topic == name).ok_or("the response has an unknown topic")?;
        case.acknowledge(step, offset.ok_or("the response has no offset")?);
    }
    let end_transaction = |leader, group: &[&Case]| {
        let topics = join(group, |case| format!("{{Name:{} PartitionIndexes:[0]}}", case.topic));
        let marker = format!("ProducerId:{step} TransactionResult:{} Topics:[{topics}]", !is_abort_step(step));
        client.call(leader, "WriteTxnMarkers", 1, &format!("Markers:[{{{marker}}}]"))
    };
    call_leaders(client, cases, Some(Content::Transactional), end_transaction).map(drop)
}

fn delete_records(client: &Client<'_>, cases: &mut [Case], content: Content, below: i64) -> Result<(), String> {
    for case in cases.iter_mut().filter(|case| case.content == content) {
        case.required.retain(|record| record.offset >= below);
    }
    let delete = |leader, group: &[&Case]| {
        let topics = join(group, |case| format!("{{Name:{} Partitions:[{{Offset:{below}}}]}}", case.topic));
        client.call(leader, "DeleteRecords", 1, &format!("Topics:[{topics}] TimeoutMs:30000"))
    };
    call_leaders(client, cases, Some(content), delete).map(drop)
}
