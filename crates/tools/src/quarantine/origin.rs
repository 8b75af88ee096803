//! The headers that name a replayed record's origin. They let a later replay recognize the record in its target.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use chronicle::quarantine::EntryInfo;
use metadata::mirror::Cut;
use protocol::records::{Record, Scratch};

use super::remote::LivePartition;
use super::replay::Skip;
use super::target::shape;
use crate::client::{Client, ClientError};

const KEYS: [&str; 4] =
    ["zwirn.quarantine.topic", "zwirn.quarantine.partition", "zwirn.quarantine.offset", "zwirn.quarantine.epoch"];

#[derive(Clone, Copy, Hash)]
pub struct Origin {
    pub partition: i32,
    pub offset: i64,
    pub epoch: i32,
}

impl Origin {
    pub fn headers(self, topic: &str) -> Vec<(&'static str, String)> {
        let values = [topic.to_owned(), self.partition.to_string(), self.offset.to_string(), self.epoch.to_string()];
        KEYS.into_iter().zip(values).collect()
    }

    fn parse(headers: &[(&[u8], Option<&[u8]>)], topic: &str) -> Option<Origin> {
        let text = |i: usize| str::from_utf8(headers[i].1.filter(|_| headers[i].0 == KEYS[i].as_bytes())?).ok();
        text(0).filter(|name| *name == topic)?;
        Some(Origin {
            partition: text(1)?.parse().ok()?,
            offset: text(2)?.parse().ok()?,
            epoch: text(3)?.parse().ok()?,
        })
    }

    /// A record that was quarantined and replayed several times has one set of headers for each time.
    fn all_of(record: &Record<'_>, topic: &str) -> Vec<Origin> {
        let headers = Vec::from_iter(record.headers.clone());
        headers.windows(KEYS.len()).filter_map(|set| Origin::parse(set, topic)).collect()
    }

    /// The content counts too, because another topic of the same name has the same origins.
    fn fingerprint(self, record: &Record<'_>) -> u64 {
        let mut hasher = DefaultHasher::new();
        (self, record.key, record.value).hash(&mut hasher);
        hasher.finish()
    }
}

/// The records of this run that the target has or gets. A later entry can hold the same ones, if the old source had replayed them itself.
#[derive(Default)]
pub struct DeliveredRecords(BTreeSet<u64>);

impl DeliveredRecords {
    /// Returns false for the first replayed copy of a known record. Applications may pass headers on, so a further copy is new.
    pub fn insert(&mut self, origin: Origin, record: &Record<'_>, topic: &str) -> bool {
        let key = |origin: Origin| origin.fingerprint(record) ^ record.timestamp as u64;
        let is_copy = Origin::all_of(record, topic).last().is_some_and(|earlier| self.0.remove(&key(*earlier)));
        self.0.insert(key(origin));
        !is_copy
    }
}

/// The records that earlier replays of the selected entries have left in the target.
#[derive(Default)]
pub struct ReplayIndex {
    fingerprints: BTreeSet<u64>,
    /// The old source has replayed these itself, and the mirror has copied them.
    mirrored: BTreeSet<u64>,
    /// The target has records of these source partitions.
    pub replayed_partitions: BTreeSet<i32>,
    /// Compaction or retention may have removed replayed records of these source partitions.
    pub cleaned_partitions: BTreeSet<i32>,
}

impl ReplayIndex {
    /// Reads each partition of the target from its cut or its first entry on, or all of it if it has no cut.
    pub fn read(
        client: &mut Client,
        target: &str,
        entries: &[EntryInfo],
        cuts: Option<&BTreeMap<i32, Cut>>,
        keeps_partitions: bool,
    ) -> Result<ReplayIndex, String> {
        let (mut index, mut scratch) = (ReplayIndex::default(), Scratch::default());
        for partition in 0..shape(client, target).map_or(0, |shape| shape.0 as i32) {
            let mut live = LivePartition::open(client, target, partition)?
                .ok_or_else(|| format!("{target}-{partition} has no leader"))?;
            let cut = cuts.and_then(|cuts| cuts.get(&partition));
            // The abort markers and the reset of the producers can follow the cut, and their removal does not count.
            let start = cut.map_or(0, |cut| cut.offset.0 + i64::from(cut.aborted_count) + i64::from(cut.offset.0 > 0));
            let (offsets, mut found) = (start..live.offsets.end, 0);
            // An entry from shortly before the failover may have been replayed on the old source.
            let firsts =
                entries.iter().filter(|entry| entry.partition == partition).map(|entry| entry.first_offset.max(0));
            let result = live.scan(cut.map_or(0, |cut| firsts.fold(cut.offset.0, i64::min)), &mut |batch| {
                let records = batch.records(&mut scratch).and_then(Iterator::collect::<Result<Vec<_>, _>>);
                for record in records.map_err(|error| ClientError::Malformed(error.to_string()))? {
                    found += i64::from(offsets.contains(&record.offset.0));
                    index.insert(&record, entries);
                    if cut.is_some_and(|cut| record.offset < cut.stable_offset()) {
                        index
                            .mirrored
                            .extend(Origin::all_of(&record, target).last().map(|origin| origin.fingerprint(&record)));
                    }
                }
                Ok(())
            });
            result.map_err(|error| format!("{target}-{partition} cannot be read: {error}"))?;
            if found < offsets.end - start {
                let sources = entries.iter().map(|entry| entry.partition);
                index.cleaned_partitions.extend(sources.filter(|source| !keeps_partitions || *source == partition));
            }
        }
        Ok(index)
    }

    pub fn insert(&mut self, record: &Record<'_>, entries: &[EntryInfo]) {
        for origin in Origin::all_of(record, &entries[0].topic) {
            self.fingerprints.insert(origin.fingerprint(record));
            let covers = |entry: &EntryInfo| {
                entry.partition == origin.partition
                    && (entry.first_epoch..=entry.last_epoch).contains(&origin.epoch)
                    && (entry.first_offset..=entry.last_offset).contains(&origin.offset)
            };
            if !self.replayed_partitions.contains(&origin.partition) && entries.iter().any(covers) {
                self.replayed_partitions.insert(origin.partition);
            }
        }
    }

    pub fn has_mirrored_replay(&self, origin: Origin, record: &Record<'_>) -> bool {
        self.mirrored.contains(&origin.fingerprint(record))
    }

    pub fn skip(&self, origin: Origin, record: &Record<'_>) -> Option<Skip> {
        if !self.replayed_partitions.contains(&origin.partition) {
            None
        } else if self.fingerprints.contains(&origin.fingerprint(record)) {
            Some(Skip::Replayed)
        } else {
            self.cleaned_partitions.contains(&origin.partition).then_some(Skip::Uncertain)
        }
    }
}
