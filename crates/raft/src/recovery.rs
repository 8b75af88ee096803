//! The quorum's part of `zwirn metadata recover`: it reads the copies of stopped nodes, and writes the snapshot from which a
//! new quorum starts.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use protocol::enums::kraft_version;
use protocol::time::Now;
use storage::DiskRef;

use crate::control::{self, ControlRecord};
use crate::memory::Memory;
use crate::records::read_batches;
use crate::snapshot::{BOOTSTRAP_SNAPSHOT_ID, Snapshots};
use crate::state_machine::SnapshotWriter;
use crate::survey::Survey;
use crate::types::OffsetAndEpoch;
use crate::voters::{Voter, VoterHistory, VoterSet};

/// The new quorum starts this far behind the copy, so that it repeats no offset or epoch of records that the copy lacks.
const OFFSET_JUMP: i64 = 1_000_000;
const EPOCH_JUMP: i32 = 1_000;

/// The intact part of one node's metadata.
pub struct MetadataCopy {
    pub end: OffsetAndEpoch,
    /// The time of its last record.
    pub timestamp: i64,
    /// The node knew that the offsets below this are committed. Damage can put it above `end`.
    pub committed: i64,
    /// Sentences about damage that has shortened the copy.
    pub problem: Option<String>,
    /// The values of the snapshot's records and of the log's, in order.
    pub records: Vec<Vec<u8>>,
    /// A static quorum has none.
    pub voters: Option<VoterSet>,
    /// The checksum of each batch by its offset.
    checksums: BTreeMap<i64, u32>,
}

impl MetadataCopy {
    pub fn read(disk: &DiskRef, dir: &Path) -> io::Result<MetadataCopy> {
        let (mut records, mut checksums, mut timestamp) = (Vec::new(), BTreeMap::new(), 0);
        let mut history = VoterHistory::new(VoterSet::default());
        let survey = Survey::of(&**disk, dir, &mut |batch, survey, is_snapshot| {
            if survey.tail_damage.is_some() {
                return Ok(());
            }
            match is_snapshot {
                true => timestamp = control::snapshot_timestamp(batch.bytes).unwrap_or(timestamp),
                false => {
                    (_, timestamp) =
                        (checksums.insert(batch.header.base_offset, batch.header.crc), batch.header.max_timestamp)
                }
            }
            if !is_snapshot || survey.snapshot != Some(BOOTSTRAP_SNAPSHOT_ID) {
                records.extend(read_batches(batch.bytes)?.into_iter().flat_map(|batch| batch.records));
            }
            control::replay(batch.bytes, is_snapshot.then(|| survey.start() - 1), &mut history)
        })?;
        Ok(MetadataCopy {
            end: survey.end,
            timestamp,
            committed: Memory::read(disk.clone(), dir).changed_end.max(survey.start()),
            problem: survey.loss(storage::Evidence::SameBoot),
            records,
            voters: (history.kraft_version() >= kraft_version::DYNAMIC_VOTERS).then(|| history.voters().clone()),
            checksums,
        })
    }

    /// An offset at which `other` has a committed record that this copy lacks.
    pub fn contradiction(&self, other: &MetadataCopy) -> Option<i64> {
        let committed_end = other.committed.min(other.end.offset);
        let differs = |(offset, crc): &(&i64, &u32)| {
            self.checksums.range(..=**offset).next_back().is_some_and(|ours| ours != (offset, crc))
        };
        let first = other.checksums.range(..committed_end).find(differs).map(|(offset, _)| *offset);
        first.or((committed_end > self.end.offset).then_some(self.end.offset))
    }

    /// The id of the snapshot that continues this copy.
    pub fn successor(&self) -> OffsetAndEpoch {
        OffsetAndEpoch::new(self.end.offset + OFFSET_JUMP, self.end.epoch.saturating_add(EPOCH_JUMP))
    }

    /// Writes that snapshot into an empty directory. In a dynamic quorum, `voter` becomes the only voter.
    pub fn write_successor(
        &self,
        disk: &DiskRef,
        dir: &Path,
        voter: Voter,
        records: Vec<Vec<u8>>,
        now: Now,
    ) -> io::Result<()> {
        let mut head = vec![ControlRecord::recovered_snapshot_header(self.timestamp, self.end.offset)];
        if self.voters.is_some() {
            head.push(ControlRecord::kraft_version(kraft_version::DYNAMIC_VOTERS));
            head.push(ControlRecord::voters(&VoterSet::new([voter])));
        }
        let mut writer =
            SnapshotWriter::new(Snapshots::open(disk.clone(), dir, 0)?.begin(self.successor())?, &head, now)?;
        records.into_iter().try_for_each(|record| writer.append(record, now))?;
        writer.finish(now)?.work.run()
    }
}
