//! Several replicas of a compacted log are damaged at once, and one may lag. Some of the damage is unnoticed at first.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::Path;

use protocol::Offset;
use protocol::records::{BatchSpec, Batches};

use super::histories::{History, PRODUCERS, Records};
use super::{Outcome, RETENTION_MS, Replica, at, batch_of, remove_segment, table};
use crate::damage::HoleKind;
use crate::disk::Disk;
use crate::mem::MemDisk;
use crate::quarantine::Reason;
use crate::segment::base_of;

/// A start reads all of a segment that has no index.
fn remove_index(disk: &MemDisk, file: &Path) {
    let _ = disk.remove_file(&file.with_extension("index"));
}

impl Replica {
    /// Damages a record of this sealed segment's first batch.
    fn flip_in_segment(&mut self, index: usize) {
        let file = self.sealed_files().remove(index);
        self.restart(|disk| {
            disk.flip_bits(&file, 65, 1);
            remove_index(disk, &file);
        });
    }

    fn note_truncation(&mut self) {
        self.log.note_hole(Offset(0)..self.log.end_offset(), HoleKind::Sparse, "was truncated");
    }

    fn keys(&mut self) -> Vec<u8> {
        table(self.records().into_values()).into_keys().collect()
    }

    /// Removes, cuts or changes a sealed segment, and returns the offsets about which the log then knows nothing.
    fn damage(&mut self, rng: &mut fastrand::Rng, may_move: bool) -> Option<Range<Offset>> {
        let file = rng.choice(self.sealed_files())?;
        let base = base_of(&file.file_name()?.to_string_lossy(), "log")?;
        let (bytes, end) = (self.disk.read(&file).expect("memory"), self.log.segment_end(base));
        let headers: Vec<_> = Batches::new(&bytes).flatten().map(|batch| batch.header).collect();
        let index = rng.choice(0..headers.len())?;
        // No checksum covers byte 7, which is the lowest of the base offset.
        let byte = if may_move && rng.bool() { 7 } else { rng.usize(30..61) };
        let position = headers[..index].iter().map(|header| header.size()).sum::<usize>() + byte;
        let bit = 1 << rng.u8(..4);
        let start = index.checked_sub(1).map_or(base, |before| headers[before].next_offset());
        match rng.u8(..4) {
            0 => {
                self.restart(|disk| remove_segment(disk, &file));
                Some(base..end)
            }
            1 => {
                self.restart(|disk| disk.put(&file, &bytes[..position]));
                Some(start..end)
            }
            kind => {
                self.restart(|disk| {
                    disk.flip_bits(&file, position, bit);
                    if kind == 2 {
                        remove_index(disk, &file);
                    }
                });
                Some(start..headers.get(index + 1).map_or(end, |next| next.base_offset))
            }
        }
    }
}

struct Cluster {
    history: History,
    /// It has stopped fetching at some step, and is never repaired.
    lagging: Option<Replica>,
    outcome: Outcome,
}

impl Cluster {
    fn new(seed: u64, replicas: usize, has_lagging: bool) -> Cluster {
        let mut history = History::new(seed, replicas + usize::from(has_lagging));
        let (stops_at, mut lagging) = (history.rng.u8(5..50), None);
        history.cleans_from[1] = u8::MAX;
        for step in 0..60 {
            history.advance(step);
            if has_lagging && step == stops_at {
                lagging = history.replicas.pop();
            }
        }
        (0..PRODUCERS).for_each(|index| history.end_transaction(index));
        history.replicate();
        // One replica drops all tombstones and markers that it can.
        let end_ms = history.now().mono_ms;
        (0..4).for_each(|pass| history.replicas[0].compact_all(at(end_ms + pass * 2 * RETENTION_MS)));
        // A new replica copies its gaps, also into the active segment.
        if history.rng.bool() {
            let mut copy = Replica::new(true);
            copy.log.config.segment_bytes = 900;
            copy.follow(&mut history.replicas[0]);
            history.replicas[0] = copy;
        }
        history.rng.shuffle(&mut history.replicas);
        Cluster { history, lagging, outcome: Outcome::default() }
    }

    fn damage(&mut self, index: usize, may_move: bool) -> Option<Range<Offset>> {
        self.history.replicas[index].damage(&mut self.history.rng, may_move)
    }

    /// Each replica in turn notices all of its damage and repairs it. Returns what consumers of each one then read.
    fn repair(&mut self) -> Vec<Records> {
        let (now, count) = (self.history.now(), self.history.replicas.len());
        let History { replicas, rng, .. } = &mut self.history;
        let repair_next = |_| {
            let mut replica = replicas.remove(0);
            for _ in 0..2 {
                let mut sources: Vec<_> = replicas.iter().chain(&self.lagging).map(|other| Some(&other.log)).collect();
                rng.shuffle(&mut sources);
                let outcome = replica.swap_in_from(&sources, now);
                assert!(!outcome.is_blocked);
                replica.replay(now);
                self.outcome.has_lost |= outcome.has_lost;
                self.outcome.doubts.extend(outcome.doubts);
                let files = replica.sealed_files();
                replica.restart(|disk| files.iter().for_each(|file| remove_index(disk, file)));
            }
            let records = replica.committed();
            replicas.push(replica);
            records
        };
        (0..count).map(repair_next).collect()
    }

    fn wrong_keys(&self, records: &Records) -> BTreeSet<u8> {
        let (found, expected) = (table(records.values().copied()), table(self.history.committed.values().copied()));
        found.keys().chain(expected.keys()).filter(|key| found.get(key) != expected.get(key)).copied().collect()
    }
}

/// `HISTORIES=5000` runs more of them.
fn seeds(count: u64) -> Range<u64> {
    0..std::env::var("HISTORIES").map_or(count, |n| n.parse().expect("a number"))
}

#[test]
fn one_intact_replica_decides_every_key() {
    for seed in seeds(100) {
        let mut cluster = Cluster::new(seed, 3, seed % 2 == 0);
        let intact = cluster.history.rng.usize(..3);
        [1, 2, 2].into_iter().for_each(|other| _ = cluster.damage((intact + other) % 3, true));
        if seed % 3 == 0 {
            cluster.history.replicas[(intact + 1) % 3].note_truncation();
        }
        for records in cluster.repair() {
            assert_eq!(cluster.wrong_keys(&records), BTreeSet::new(), "seed {seed}");
        }
        assert!(cluster.outcome.doubts.is_empty() && !cluster.outcome.has_lost, "seed {seed}");
    }
}

/// No copy decides a key that has a record in the earlier hole, and a record or a transaction in the later one.
#[test]
fn two_damaged_replicas_decide_every_key_that_one_of_their_copies_decides() {
    for seed in seeds(150) {
        let mut cluster = Cluster::new(seed, 2, seed % 2 == 0);
        let (Some(first), Some(second)) = (cluster.damage(0, false), cluster.damage(1, false)) else { continue };
        let (early, late) = if first.start < second.start { (first, second) } else { (second, first) };
        if early.end > late.start {
            continue;
        }
        for records in cluster.repair() {
            for key in cluster.wrong_keys(&records) {
                let spans = || cluster.history.spans.iter().filter(|(other, _)| *other == key).map(|(_, span)| span);
                let is_undecided = spans().any(|span| early.contains(&span.start))
                    && spans().any(|span| span.start < late.end && late.start < span.end);
                assert!(is_undecided, "seed {seed}, key {key}");
            }
        }
    }
}

#[test]
fn a_rebuild_reports_every_record_that_it_has_kept_wrongly() {
    let mut reported = 0;
    for seed in seeds(150) {
        let replicas = 2 + (seed % 2) as usize;
        let mut cluster = Cluster::new(seed, replicas, seed % 3 == 0);
        (0..replicas + 1).for_each(|index| _ = cluster.damage(index % replicas, false));
        for records in &cluster.repair() {
            for key in cluster.wrong_keys(records) {
                let offset = records.iter().rfind(|(_, record)| record.0 == key).map(|(offset, _)| offset);
                let is_reported = |offset| cluster.outcome.doubts.iter().any(|doubts| doubts.contains(offset));
                assert!(offset.map_or(cluster.outcome.has_lost, is_reported), "seed {seed}, key {key} at {offset:?}");
                reported += usize::from(!cluster.outcome.has_lost);
            }
        }
    }
    assert!(reported > 0);
}

#[test]
fn a_leader_compacts_again_after_its_rebuild() {
    let mut cluster = Cluster::new(1, 2, false);
    let [damaged, source] = &mut cluster.history.replicas[..] else { panic!("two replicas") };
    let first = damaged.sealed_files().remove(0);
    damaged.restart(|disk| remove_segment(disk, &first));
    damaged.rebuild_from(&source.log, at(0));
    assert!(damaged.log.cleanable(damaged.log.end_offset(), at(0)).expect("memory").is_some());
}

#[test]
fn a_lagging_replica_fills_no_hole_while_another_one_is_down() {
    let mut cluster = Cluster::new(1, 1, true);
    let (damaged, lagging) = (&mut cluster.history.replicas[0], cluster.lagging.as_ref().map(|replica| &replica.log));
    let first = damaged.sealed_files().remove(0);
    damaged.restart(|disk| remove_segment(disk, &first));
    assert!(lagging.is_some_and(|log| damaged.log.missing_offsets().iter().all(|hole| hole.end <= log.end_offset())));
    assert!(damaged.swap_in_from(&[lagging, None], at(0)).is_blocked);
    assert!(!damaged.swap_in_from(&[lagging], at(0)).is_blocked);
}

/// Two followers have compacted half of each batch away, in favour of records that an unclean election has then dropped.
#[test]
fn a_thinned_batch_fills_only_the_hole_of_the_source_that_has_whole_ones() {
    let [mut leader, mut first, mut second] = [(); 3].map(|()| Replica::new(true));
    let batch =
        |keys: &[u8]| batch_of(BatchSpec::default(), &Vec::from_iter(keys.iter().map(|key| (*key, Some(1)))), at(0));
    for replica in [&mut leader, &mut first, &mut second] {
        [[0, 1], [2, 3], [4, 5]].iter().for_each(|keys| replica.append(&batch(keys)));
        replica.log.roll(Offset(6), at(0)).expect("memory");
    }
    for follower in [&mut first, &mut second] {
        (0..12).for_each(|_| follower.append(&batch(&[0, 2, 4])));
        follower.restart(|_| {});
        follower.compact(at(0));
        follower.log.truncate_to(Offset(6), Reason::LostByLeader, at(0)).expect("memory");
        follower.restart(|_| {});
    }
    leader.flip_in_segment(0);
    first.swap_in_from(&[Some(&leader.log), Some(&second.log)], at(0));
    assert_eq!(first.keys(), [1, 2, 3, 4, 5]);
}

/// Two logs with one batch in each segment. Key 0 is deleted at offset 2, and only the second log's cleaner has run.
fn with_expired_tombstone(later: &[&[(u8, Option<u8>)]]) -> [Replica; 2] {
    let mut pair = [(); 2].map(|()| Replica::new(true));
    for replica in &mut pair {
        for records in [&[(0, Some(1)), (1, Some(1))][..], &[(0, None), (2, Some(1))]].iter().chain(later) {
            replica.append(&batch_of(BatchSpec::default(), records, at(0)));
            replica.log.roll(replica.log.end_offset(), at(0)).expect("memory");
        }
        replica.restart(|_| {});
    }
    (0..3).for_each(|pass| pair[1].compact_all(at(pass * 2 * RETENTION_MS)));
    pair
}

#[test]
fn a_truncated_log_drops_the_value_whose_tombstone_it_has_lost() {
    let [mut damaged, source] = with_expired_tombstone(&[&[(3, Some(1))]]);
    damaged.flip_in_segment(1);
    damaged.note_truncation();
    damaged.rebuild_from(&source.log, at(0));
    assert_eq!(damaged.keys(), [1, 2, 3]);
}

#[test]
fn a_truncated_log_keeps_its_tombstone_if_the_source_has_a_hole_in_place_of_the_value() {
    let [mut truncated, mut source] = with_expired_tombstone(&[&[(3, Some(1))], &[(3, Some(2))], &[(4, Some(1))]]);
    source.flip_in_segment(0);
    truncated.note_truncation();
    truncated.log.note_hole(Offset(4)..Offset(5), HoleKind::Suspect, "has fetched a gap");
    truncated.rebuild_from(&source.log, at(0));
    assert_eq!(truncated.keys(), [1, 2, 3, 4]);
}

#[test]
fn a_value_is_in_doubt_if_only_a_truncated_source_lacks_it() {
    let [mut damaged, mut source] = with_expired_tombstone(&[&[(3, Some(1))]]);
    damaged.flip_in_segment(1);
    source.note_truncation();
    let doubts = damaged.swap_in_from(&[Some(&source.log)], at(0)).doubts;
    assert!(doubts.iter().any(|offsets| offsets.contains(&Offset(0))), "{doubts:?}");
}

#[test]
fn a_truncated_log_replaces_a_batch_that_has_moved_to_the_offset_of_another() {
    let [mut truncated, mut source] = [(); 2].map(|()| Replica::new(true));
    truncated.append(&batch_of(BatchSpec::default(), &[(0, Some(1))], at(0)));
    source.append(&batch_of(BatchSpec::default(), &[(1, Some(1))], at(0)));
    truncated.log.roll(Offset(1), at(0)).expect("memory");
    truncated.restart(|_| {});
    truncated.note_truncation();
    truncated.rebuild_from(&source.log, at(0));
    assert_eq!(truncated.keys(), [1]);
}
