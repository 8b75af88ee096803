//! The records that must exist, and where they are found.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use protocol::Offset;
use protocol::api::ApiKey;
use protocol::error::ErrorCode;
use protocol::messages::FetchRequest;
use protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use protocol::records::{Batch, Batches, Scratch};
use storage::mem::MemDisk;
use storage::scan::Scanner;
use storage::{Disk, OpenMode};

use super::rig::{CONTROLLER, Rig, TOPIC};
use crate::client::decoded;

/// A record's value begins with its id, which no other record of any topic has.
pub type RecordId = u32;
pub type RecordIds = BTreeSet<RecordId>;

#[derive(Clone, Copy)]
pub struct Record {
    pub offset: i64,
    pub key: u32,
}

/// The acknowledged records that no user has asked to have deleted, expired or compacted.
#[derive(Clone, Default)]
pub struct Ledger {
    pub records: BTreeMap<RecordId, Record>,
}

impl Ledger {
    /// Forgets the records that the damage itself has destroyed on all disks.
    pub fn keep_intact(&mut self, rig: &Rig) {
        let intact = on_disks(rig, &is_in_log);
        self.records.retain(|id, record| intact.contains(&(*id, record.offset)));
    }

    /// Fetches each record by its offset. Returns those that are not served, each with whether the reader got an error.
    pub fn unserved(&self, rig: &mut Rig) -> BTreeMap<RecordId, bool> {
        let (mut served, mut unserved) = (BTreeSet::new(), BTreeMap::new());
        for (id, record) in &self.records {
            if !served.contains(&(*id, record.offset)) {
                let mut has_error = fetch(rig, record.offset, &mut served).is_none();
                if has_error && rig.leader(TOPIC).is_some() && !served.contains(&(*id, record.offset)) {
                    // The read may have made a damaged leader hand over.
                    has_error = fetch(rig, record.offset, &mut served).is_none();
                }
                if !served.contains(&(*id, record.offset)) {
                    // A flipped bit can move a batch into a gap that compaction has left. Readers still get its records.
                    let has_moved = served.range((*id, i64::MIN)..=(*id, i64::MAX)).next().is_some();
                    unserved.insert(*id, has_error || has_moved);
                }
            }
        }
        unserved
    }

    pub fn check_all_served(&self, rig: &mut Rig) -> Result<(), String> {
        self.check(rig, &|_| false)
    }

    /// Every record must be served. One for which `may_be_withheld` holds can instead be in a quarantine, in a log that was
    /// set aside, or in its segment behind an error.
    pub fn check(&self, rig: &mut Rig, may_be_withheld: &dyn Fn(RecordId) -> bool) -> Result<(), String> {
        let unserved = self.unserved(rig);
        if unserved.is_empty() {
            return Ok(());
        }
        let set_aside =
            on_disks(rig, &|path| path.ends_with(".records") || (path.contains("-stray/") && path.ends_with(".log")));
        let (set_aside, in_logs): (RecordIds, _) = (set_aside.into_iter().map(|(id, _)| id).collect(), in_logs(rig));
        let offsets = |is_wrong: &dyn Fn(&RecordId, bool) -> bool| -> Vec<i64> {
            unserved
                .iter()
                .filter(|(id, has_error)| is_wrong(id, **has_error))
                .map(|(id, _)| self.records[id].offset)
                .collect()
        };
        let problems = [
            ("destroyed", offsets(&|id, _| !set_aside.contains(id) && !in_logs.contains(id))),
            ("hidden without an error", offsets(&|id, has_error| !set_aside.contains(id) && !has_error)),
            ("kept, but not served", offsets(&|id, _| !may_be_withheld(*id))),
        ];
        match problems.iter().find(|(_, offsets)| !offsets.is_empty()) {
            Some((what, offsets)) => {
                Err(format!("{} records from offset {} on are {what}; {}", offsets.len(), offsets[0], describe(rig)))
            }
            None => Ok(()),
        }
    }
}

pub fn describe(rig: &Rig) -> String {
    let state =
        rig.partition(TOPIC).map(|(_, p)| format!("leader {}, replicas {:?}, ISR {:?}", p.leader, p.replicas, p.isr));
    let stopped = rig.cluster.fatal.iter().flatten().last().map(|(id, error)| format!("; node {id} stopped: {error}"));
    format!("{}{}", state.as_deref().unwrap_or("no topic"), stopped.unwrap_or_default())
}

/// Returns `None` if a consumer would report an error or offsets that go back.
fn fetch(rig: &mut Rig, fetch_offset: i64, served: &mut BTreeSet<(RecordId, i64)>) -> Option<()> {
    let partitions = vec![FetchPartition { fetch_offset, partition_max_bytes: 1 << 20, ..Default::default() }];
    let topics = vec![FetchTopic { topic: TOPIC.into(), partitions, ..Default::default() }];
    let request = FetchRequest { max_bytes: 1 << 20, session_epoch: -1, topics, ..Default::default() };
    let answer = rig.ask(rig.leader(TOPIC)?, ApiKey::Fetch, 12, &request)?;
    let response = decoded::<FetchRequest<'_>>(&answer, 12).ok()?;
    let part = response.responses.first()?.partitions.first()?;
    if part.error_code != 0 {
        // A consumer silently resets its position after this error.
        return (part.error_code == ErrorCode::OffsetOutOfRange as i16).then_some(());
    }
    let mut next_offset = Offset::MIN;
    for batch in Batches::new(part.records.as_ref().map_or(&[][..], |records| records.bytes())) {
        let batch = batch.ok().filter(|batch| batch.verify_crc().is_ok() && batch.header.base_offset >= next_offset)?;
        next_offset = batch.header.next_offset();
        served.extend(records_of(&batch));
    }
    Some(())
}

fn records_of(batch: &Batch<'_>) -> Vec<(RecordId, i64)> {
    let mut scratch = Scratch::default();
    let records = batch.records(&mut scratch).into_iter().flatten().flatten().filter(|_| !batch.header.is_control());
    records
        .filter_map(|record| Some((RecordId::from_be_bytes(*record.value?.first_chunk()?), record.offset.0)))
        .collect()
}

/// The records of the intact batches in a file, each with the offset that it has there.
pub fn in_file(disk: &MemDisk, path: &Path) -> Vec<(RecordId, i64)> {
    let Ok(file) = disk.open(path, OpenMode::Read) else { return Vec::new() };
    let (mut scanner, mut from, mut found) = (Scanner::new(file.clone(), file.len().expect("memory")), 0, Vec::new());
    while let Some((at, header)) = scanner.next_intact(from).expect("memory") {
        found.extend(records_of(&Batch::parse(scanner.bytes_at(at, header.size()).expect("memory")).expect("intact")));
        from = at + header.size() as u64;
    }
    found
}

/// The records that are intact in a segment of the topic on any machine.
pub fn in_logs(rig: &Rig) -> RecordIds {
    on_disks(rig, &is_in_log).into_iter().map(|(id, _)| id).collect()
}

fn is_in_log(path: &str) -> bool {
    path.contains("/t-0/") && path.ends_with(".log")
}

fn on_disks(rig: &Rig, is_wanted: &dyn Fn(&str) -> bool) -> BTreeSet<(RecordId, i64)> {
    let mut found = BTreeSet::new();
    // A copy can be read whatever faults are planted.
    for disk in (1..=CONTROLLER).map(|id| rig.disk(id).copy()) {
        for path in disk.paths().iter().filter(|path| is_wanted(&path.to_string_lossy())) {
            found.extend(in_file(&disk, path));
        }
    }
    found
}
