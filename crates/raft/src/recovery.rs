//! The quorum's part of `zwirn metadata recover`: it reads the copies of stopped nodes, and writes the snapshot from which a
//! new quorum starts.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use protocol::enums::kraft_version;
use protocol::time::Now;
use protocol::{LeaderEpoch, Offset};
use storage::DiskRef;

use crate::control::{self, ControlRecord};
use crate::lineage::Lineage;
use crate::memory::{Gap, Memory};
use crate::quorum::Quorum;
use crate::records::read_batches;
use crate::snapshot::{BOOTSTRAP_SNAPSHOT_ID, Snapshots};
use crate::state_file::StateFile;
use crate::state_machine::SnapshotWriter;
use crate::survey::Survey;
use crate::types::OffsetAndEpoch;
use crate::voters::{Voter, VoterHistory, VoterSet};

/// A new quorum starts at a round offset and epoch, at least the margin beyond everything that is known. Runs on several
/// controllers then agree, although their own copies differ.
const OFFSET_STEP: u64 = 1_000_000_000;
const OFFSET_MARGIN: i64 = 1_000_000;
const EPOCH_STEP: u32 = 10_000;
const EPOCH_MARGIN: i32 = 1_000;

/// The intact part of one node's metadata.
pub struct MetadataCopy {
    pub end: OffsetAndEpoch,
    /// The time of its last record.
    pub timestamp: i64,
    /// The node knew that the offsets below this are committed. Damage can put it above `end`.
    pub committed: Offset,
    /// Sentences about damage that has shortened the copy.
    pub problem: Option<String>,
    /// The values of the snapshot's records and of the log's, in order.
    pub records: Vec<Vec<u8>>,
    /// The addresses of a dynamic quorum's voters. A static quorum has none.
    pub voter_addresses: Vec<(String, u16)>,
    /// See [`Memory::changed_end`].
    changed_end: Offset,
    /// The epoch in `quorum-state`, or 0.
    pub quorum_epoch: LeaderEpoch,
    lineage: Lineage,
    /// The checksum of each batch by its offset.
    checksums: BTreeMap<Offset, u32>,
}

fn dynamic_voter_addresses(history: &VoterHistory) -> Vec<(String, u16)> {
    let voters = history.voters().iter().filter(|_| history.kraft_version() >= kraft_version::DYNAMIC_VOTERS);
    voters
        .flat_map(|voter| voter.endpoints.iter())
        .map(|(_, endpoint)| (endpoint.host.clone(), endpoint.port))
        .collect()
}

impl Quorum {
    /// The result is empty in a static quorum.
    pub fn dynamic_voter_addresses(&self) -> Vec<(String, u16)> {
        dynamic_voter_addresses(&self.history)
    }

    pub fn lineage(&self) -> Lineage {
        self.log.lineage(self.committed.max(self.memory.committed))
    }
}

impl MetadataCopy {
    pub fn read(disk: &DiskRef, dir: &Path) -> io::Result<MetadataCopy> {
        let (mut records, mut checksums, mut timestamp) = (Vec::new(), BTreeMap::new(), 0);
        let mut lineage = Lineage::default();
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
            if is_snapshot && batch.header.base_offset == Offset::ZERO {
                lineage = control::snapshot_lineage(batch.bytes);
            }
            if !is_snapshot || survey.snapshot != Some(BOOTSTRAP_SNAPSHOT_ID) {
                records.extend(read_batches(batch.bytes)?.into_iter().flat_map(|batch| batch.records));
            }
            control::replay(batch.bytes, is_snapshot.then(|| survey.start() - 1), &mut history)
        })?;
        let Memory { changed_end, gap, .. } = Memory::read(disk.clone(), dir);
        let committed = changed_end.max(survey.start());
        let first = checksums.get_key_value(&lineage.recovered_start()).filter(|(offset, _)| **offset < committed);
        lineage.ids.extend(first);
        let earlier_loss =
            gap.filter(|gap| *gap != Gap::Superseded).map(|_| "its node had lost records, and had not caught up yet");
        Ok(MetadataCopy {
            end: survey.end,
            timestamp,
            committed,
            changed_end,
            quorum_epoch: StateFile::new(disk.clone(), dir)
                .read()
                .ok()
                .flatten()
                .map_or(LeaderEpoch::ZERO, |state| state.epoch),
            lineage,
            problem: survey.loss(storage::Evidence::SameBoot).or(earlier_loss.map(str::to_owned)),
            records,
            voter_addresses: dynamic_voter_addresses(&history),
            checksums,
        })
    }

    /// The copy that a backup holds.
    pub fn of_snapshot(
        (end, timestamp): (OffsetAndEpoch, i64),
        records: Vec<Vec<u8>>,
        voter_addresses: Vec<(String, u16)>,
        lineage: Lineage,
    ) -> MetadataCopy {
        let (committed, checksums) = (end.offset, BTreeMap::new());
        MetadataCopy {
            end,
            timestamp,
            committed,
            problem: None,
            records,
            voter_addresses,
            changed_end: Offset::ZERO,
            quorum_epoch: LeaderEpoch::ZERO,
            lineage,
            checksums,
        }
    }

    pub fn is_dynamic(&self) -> bool {
        !self.voter_addresses.is_empty()
    }

    /// An offset at which `other` has a committed record that this copy lacks.
    pub fn contradiction(&self, other: &MetadataCopy) -> Option<Offset> {
        let committed_end = other.committed.min(other.end.offset);
        let differs = |(offset, crc): &(&Offset, &u32)| {
            self.checksums.range(..=**offset).next_back().is_some_and(|ours| ours != (offset, crc))
        };
        let first = other.checksums.range(..committed_end).find(differs).map(|(offset, _)| *offset);
        let skipped = self.lineage.gap_at(other.changed_end - 1);
        // Logs that do not overlap have no batch to compare. In one history, the later offset also has the later time.
        let start = self.checksums.keys().next().map_or(self.end.offset, |offset| *offset);
        let is_apart = (Offset(1)..start).contains(&other.end.offset) && other.timestamp > self.timestamp;
        (first.or(skipped.map(|range| range.start)))
            .or(self.lineage.fork(&other.lineage))
            .or((committed_end > self.end.offset).then_some(self.end.offset))
            .or(is_apart.then_some(other.end.offset))
    }

    /// Whether a recovery has written this copy, and no quorum has run on it yet. A node that has downloaded the same snapshot knows
    /// of an election.
    pub fn is_unused_recovery(&self) -> bool {
        let is_at_start = !self.lineage.skipped.is_empty() && self.end.offset == self.lineage.recovered_start();
        is_at_start && self.quorum_epoch <= self.end.epoch
    }

    /// The id of the snapshot that continues this copy. It lies beyond the controller's `own` copy, which may have run after an earlier
    /// recovery. A repeated run goes as far as the first one. It also lies beyond `known_epoch`, because a node follows no leader of an
    /// earlier epoch than it knows.
    pub fn successor(&self, own: Option<&MetadataCopy>, known_epoch: LeaderEpoch) -> OffsetAndEpoch {
        let other_end = match own {
            Some(own) if own.is_unused_recovery() => {
                OffsetAndEpoch::new(own.end.offset - OFFSET_STEP as i64, own.end.epoch.saturating_sub(EPOCH_MARGIN))
            }
            own => own.map(|own| own.end).unwrap_or_default(),
        };
        let offset = self.end.offset.max(other_end.offset).saturating_add(OFFSET_MARGIN).0.unsigned_abs();
        let epoch = self.end.epoch.max(known_epoch).max(other_end.epoch).saturating_add(EPOCH_MARGIN).0.unsigned_abs();
        // A later epoch would win an election, and only a later offset shows the others that it has a separate history.
        let offset = offset.max(u64::from(epoch.div_ceil(EPOCH_STEP)) * OFFSET_STEP);
        let offset = i64::try_from(offset.next_multiple_of(OFFSET_STEP)).map_or(Offset::MAX, Offset);
        OffsetAndEpoch::new(
            offset,
            i32::try_from(epoch.next_multiple_of(EPOCH_STEP)).map_or(LeaderEpoch::MAX, LeaderEpoch),
        )
    }

    /// The number of recoveries that can lie between this copy and that snapshot, including the one that writes it.
    pub fn recoveries_until(&self, successor: OffsetAndEpoch) -> i64 {
        (successor.offset - self.end.offset).unsigned_abs().div_ceil(OFFSET_STEP) as i64
    }

    /// Writes that snapshot into an empty directory. In a dynamic quorum, `voter` becomes the only voter.
    pub fn write_successor(
        &self,
        disk: &DiskRef,
        (dir, id): (&Path, OffsetAndEpoch),
        voter: Voter,
        records: Vec<Vec<u8>>,
        now: Now,
    ) -> io::Result<()> {
        let mut lineage = self.lineage.clone();
        lineage.skipped.push(self.end.offset..id.offset - 1);
        let mut head = vec![ControlRecord::snapshot_header(id, self.timestamp, &lineage)];
        if self.is_dynamic() {
            head.push(ControlRecord::kraft_version(kraft_version::DYNAMIC_VOTERS));
            head.push(ControlRecord::voters(&VoterSet::new([voter])));
        }
        let mut writer = SnapshotWriter::new(Snapshots::open(disk.clone(), dir, Offset::ZERO)?.begin(id)?, &head, now)?;
        records.into_iter().try_for_each(|record| writer.append(record, now))?;
        writer.finish(now)?.work.run()
    }
}
