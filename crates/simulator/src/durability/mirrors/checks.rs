//! The checkers. They read the replicas' files, and what clients get.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use metadata::mirror::{MirrorReport, PartitionState};
use protocol::records::{Batches, Scratch};

use super::workload::key_of;
use super::*;
use crate::durability::ledger::in_file;
use crate::durability::pairs::clients::{self, ClientError, Isolation};
use crate::durability::rig::LOG_DIRS;

/// A broker reports the lag for this long after the source's last answer.
const FRESH_MS: i64 = 5_000;

#[derive(Default)]
pub struct ReplicaLog {
    pub offsets: Range<i64>,
    /// The keys are the batches' last offsets.
    pub batches: BTreeMap<i64, Vec<u8>>,
    /// The offset from which a follower's records are not committed. A leader has none.
    uncommitted_from: Option<i64>,
    /// The broker has reported damage, such as first batches that a truncation has left out.
    pub is_repairing: bool,
    /// The id at each offset.
    pub records: BTreeMap<i64, u32>,
}

impl ReplicaLog {
    fn read(rig: &Rig, id: i32, (topic, number): TopicPartition) -> Option<ReplicaLog> {
        let status = rig.cluster.members[&id].node.as_ref()?.status().broker?;
        let is_repairing = status.damaged_replicas > 0;
        let status = status.partitions.iter().find(|p| p.topic == topic && p.partition == number)?;
        let mut log = ReplicaLog { offsets: status.log_start..status.log_end, is_repairing, ..Default::default() };
        log.uncommitted_from = (!status.is_leader).then_some(status.high_watermark);
        let bytes = rig.disk(id).files_with(Path::new(&format!("{}/{topic}-{number}", LOG_DIRS[0])), ".log").concat();
        let (mut rest, mut scratch) = (&bytes[..], Scratch::default());
        for batch in Batches::new(&bytes).map_while(Result::ok) {
            log.batches.insert(batch.header.last_offset().0, rest.split_off(..batch.header.size())?.to_vec());
            let records = batch.records(&mut scratch).into_iter().flatten().flatten();
            let records = records.filter(|record| log.offsets.contains(&record.offset.0));
            log.records
                .extend(records.filter_map(|r| Some((r.offset.0, u32::from_be_bytes(r.value?.try_into().ok()?)))));
        }
        Some(log)
    }

    /// Returns the first offset at which this log is not a prefix of the source. Each replica runs its own cleaner.
    fn difference(&self, source: &ReplicaLog, is_compacted: bool) -> Option<i64> {
        let first = if self.is_repairing { *self.batches.keys().next()? } else { 0 };
        (self.offsets.start.max(source.offsets.start).max(first)..self.offsets.end).find(|at| match is_compacted {
            true => {
                *at >= source.offsets.end
                    || self.records.get(at).zip(source.records.get(at)).is_some_and(|(a, b)| a != b)
            }
            false => self.batches.get(at) != source.batches.get(at),
        })
    }
}

impl Sites {
    pub fn leader_log(&mut self, side: Side, partition: TopicPartition) -> Verdict<ReplicaLog> {
        let leader = self.leader(side, partition)?;
        ReplicaLog::read(&self.rig, leader, partition)
            .ok_or_else(|| format!("broker {leader} has no log of {partition:?}"))
    }

    /// Returns the start offset of each epoch in a replica's `leader-epoch-checkpoint`.
    pub fn epoch_starts(&self, id: i32, (topic, number): TopicPartition) -> BTreeMap<i32, i64> {
        let dir = format!("{}/{topic}-{number}", LOG_DIRS[0]);
        let file = self.rig.disk(id).files_with(Path::new(&dir), "leader-epoch-checkpoint").concat();
        let entry = |(epoch, start): (&str, &str)| Some((epoch.parse().ok()?, start.parse().ok()?));
        String::from_utf8_lossy(&file).lines().filter_map(|line| entry(line.split_once(' ')?)).collect()
    }

    pub fn check_step(&mut self) -> Verdict {
        let fatal = self.rig.cluster.fatal.iter().flatten().next();
        ensure!(fatal.is_none(), "a node has stopped: {fatal:?}");
        let is_silent = self.link_broken_since_ms.is_some_and(|ms| self.rig.cluster.now.mono_ms - ms > FRESH_MS);
        let report = self.report(Destination);
        for partition @ (topic, number) in self.partitions(Destination) {
            let Some(copy) = report.topics.get(topic).and_then(|topic| topic.partitions.get(&number)) else { continue };
            ensure!(
                !is_silent || copy.lag().or(copy.lag_ms).is_none(),
                "a lag is reported without an answer: {copy:?}"
            );
            if copy.state == PartitionState::Mirroring && !self.has_source_loss {
                self.check_prefix(partition)?;
            }
        }
        Ok(())
    }

    fn check_prefix(&mut self, partition @ (topic, number): TopicPartition) -> Verdict {
        let Ok(source) = self.leader_log(Source, partition) else { return Ok(()) };
        let state = self.on(Destination).contact().and_then(|(_, image)| image.topic(topic)?.partitions.get(&number));
        for id in state.map(|state| state.isr.to_vec()).unwrap_or_default() {
            let copy = ReplicaLog::read(&self.rig, id.0, partition).unwrap_or_default();
            // A follower learns of its leader's truncation only with its next fetch.
            let is_settled = |at: &i64| copy.uncommitted_from.is_none_or(|from| *at < from);
            let at = copy.difference(&source, topic == COMPACTED).filter(is_settled);
            ensure!(at.is_none(), "{partition:?} on broker {id} differs from the source at {at:?}");
        }
        Ok(())
    }

    pub fn check_promotion(&mut self, report: &MirrorReport) -> Verdict {
        for partition in self.partitions(Destination) {
            let open = self.insist(Destination, |sites| sites.open_transactions(Destination, partition))?;
            ensure!(open.is_empty(), "the transactions of {open:?} stay open in {partition:?}");
        }
        let cut = report.topics[TOPIC].cuts[&0].offset.0;
        let committed = self.insist(Destination, |sites| sites.committed(Destination))?;
        ensure!(committed <= Some(cut), "the group's offset {committed:?} is above the cut {cut}");
        Ok(())
    }

    pub fn check_nothing_is_cut(&self, promoted: &MirrorReport) -> Verdict {
        let cut = |(topic, number): TopicPartition| promoted.topics[topic].cuts[&number].offset.0;
        let lost =
            self.ledger.entries.iter().find(|entry| entry.home.is_some() && entry.offset >= cut(entry.partition));
        ensure!(lost.is_none(), "the switchover loses {lost:?}");
        Ok(())
    }

    pub fn check_converged(&mut self) -> Verdict {
        self.check_step()?;
        self.check_ledger()?;
        // docs/mirroring.md names this limit: the cleaner may have dropped a key's old value for one that is now in the quarantine.
        let keys =
            BTreeSet::from_iter(self.quarantined(COMPACTED).iter().map(|(id, _)| key_of(*id).to_be_bytes().to_vec()));
        for topic in TOPICS {
            // A new copy knows nothing of an open transaction whose records were deleted.
            self.eventually(|sites| sites.end_transactions(Source, (topic, 0)))?;
            self.within(5_000, |sites| {
                let from = sites.leader_log(Destination, (topic, 0))?.offsets.start;
                let (source, copy) = (sites.consume(Source, topic, from)?, sites.consume(Destination, topic, from)?);
                let odd = Vec::from_iter(
                    source.symmetric_difference(&copy).filter(|(key, _)| topic != COMPACTED || !keys.contains(key)),
                );
                ensure!(odd.is_empty(), "only one cluster's consumers get {odd:?} of {topic}");
                Ok(())
            })?;
        }
        let offset = self.leader_log(Source, (TOPIC, 0))?.offsets.end;
        self.eventually(|sites| sites.commit(Source, offset))?;
        self.await_group(offset)
    }

    pub fn await_group(&mut self, offset: i64) -> Verdict {
        self.eventually(|sites| {
            let copied = sites.committed(Destination)?;
            ensure!(copied == Some(offset), "the group's offset {offset} is copied as {copied:?}");
            Ok(())
        })
    }

    /// Returns the offset of each key's last committed record.
    fn consume(&mut self, side: Side, topic: &'static str, mut position: i64) -> Verdict<BTreeSet<(Vec<u8>, i64)>> {
        let (leader, mut records) = (self.leader(side, (topic, 0))?, Vec::new());
        loop {
            match clients::poll(&mut self.rig, (leader, topic), (position, Isolation::ReadCommitted), &mut records) {
                Ok(next) => position = next,
                Err(ClientError::NoProgress { .. }) => break,
                Err(error) => return Err(format!("a consumer of {topic} on the {side:?} gets {error}")),
            }
        }
        Ok(BTreeMap::from_iter(records.into_iter().map(|record| (record.key, record.offset))).into_iter().collect())
    }

    /// Returns the ids and offsets of the records that a replay would deliver.
    fn quarantined(&self, topic: &str) -> BTreeSet<(u32, i64)> {
        let (mut found, prefix) = (BTreeSet::new(), format!("/quarantine.{topic}."));
        for disk in (1..=6).map(|id| self.rig.disk(id)) {
            let is_wanted = |path: &str| path.contains(&prefix) && path.contains("lost-by-leader");
            let paths = disk.paths().into_iter().filter(|path| is_wanted(&path.to_string_lossy()));
            found.extend(paths.flat_map(|path| in_file(&disk, &path)));
        }
        found
    }

    /// Both logs have every acknowledged record. One that was beyond a cut can be in a quarantine instead.
    pub fn check_ledger(&mut self) -> Verdict {
        for (side, partition) in self.partitions(Source).into_iter().flat_map(|p| [(Source, p), (Destination, p)]) {
            let (log, quarantined) = (self.leader_log(side, partition)?, self.quarantined(partition.0));
            for entry in self.ledger.entries.iter().filter(|entry| entry.partition == partition) {
                let is_trimmed = partition.0 == TRIMMED && (entry.offset < log.offsets.start || entry.home.is_none());
                let is_quarantined = entry.home.is_none() && quarantined.contains(&(entry.id, entry.offset));
                let is_in_log = log.records.get(&entry.offset) == Some(&entry.id);
                ensure!(is_in_log || is_quarantined || is_trimmed, "the {side:?} has lost {entry:?}");
            }
        }
        Ok(())
    }
}
