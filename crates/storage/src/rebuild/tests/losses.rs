//! Offsets that both logs have lost.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use protocol::records::{BatchHeader, BatchSpec, Batches, ControlRecordType, end_txn_marker};
use protocol::{LeaderEpoch, Offset};

use super::{DIR, RETENTION_MS, Replica, at, batch_of, remove_segment};
use crate::disk::Disk;
use crate::mem::MemDisk;
use crate::placeholder::is_placeholder;
use crate::rebuild::{RebuildInput, RebuildScope, RebuildStep};
use crate::{Evidence, Log, OpenOptions};

impl Replica {
    pub(super) fn bytes_from(&mut self, offset: Offset) -> Vec<u8> {
        self.log.read(offset, 1 << 20, true, None).expect("readable").bytes().expect("memory").to_vec()
    }

    pub(super) fn follow(&mut self, leader: &mut Replica) {
        while self.log.end_offset() < leader.log.end_offset() {
            let bytes = leader.bytes_from(self.log.end_offset());
            self.log
                .append_as_follower(&bytes[..], LeaderEpoch(0), at(0))
                .expect("it continues the log")
                .expect("progress");
        }
    }

    /// Each batch, with the outcome if it is a marker.
    pub(super) fn batches(&mut self) -> Vec<(BatchHeader, Option<ControlRecordType>)> {
        let (mut batches, mut offset) = (Vec::new(), Offset(0));
        while offset < self.log.end_offset() {
            for batch in Batches::new(&self.bytes_from(offset)).flatten() {
                let marker = Log::marker_of(batch.bytes).filter(|_| batch.header.is_control());
                batches.push((batch.header, marker.map(|(kind, _)| kind)));
                offset = batch.header.next_offset();
            }
        }
        batches
    }

    /// The outcome of each transactional batch that a marker follows, by its offset.
    fn outcomes(&mut self) -> BTreeMap<Offset, ControlRecordType> {
        let (mut next_markers, mut outcomes) = (BTreeMap::new(), BTreeMap::new());
        for (header, marker) in self.batches().into_iter().rev() {
            match marker {
                Some(kind) => _ = next_markers.insert(header.producer_id, kind),
                None => outcomes.extend(next_markers.get(&header.producer_id).map(|kind| (header.base_offset, *kind))),
            }
        }
        outcomes
    }

    fn ask_for_rebuild(&mut self) {
        self.restart(|disk| disk.put(PathBuf::from(DIR).join("zwirn-damage"), b""));
    }
}

fn give_up(pair: &mut [Replica; 2]) {
    let [first, second] = pair;
    assert!(first.rebuild_from(&second.log, at(0)) && second.rebuild_from(&first.log, at(0)));
    assert_eq!((first.log.damage(), second.log.damage()), (None, None));
}

fn plain_pair(compact: bool) -> [Replica; 2] {
    let mut pair = [Replica::new(compact), Replica::new(compact)];
    for key in 0..40 {
        pair.iter_mut().for_each(|replica| replica.append(&batch_of(BatchSpec::default(), &[(key, Some(0))], at(0))));
    }
    pair
}

/// Three producers commit and abort at random. The last batches end all transactions.
fn transactional_pair(rng: &mut fastrand::Rng, compact: bool) -> [Replica; 2] {
    let (mut pair, mut sequences, mut open) = ([Replica::new(compact), Replica::new(compact)], [0; 3], BTreeSet::new());
    let stops = [rng.u8(..60), 60, 60];
    for key in 0..70 {
        let id = rng.usize(..3);
        let id = if key >= 60 { usize::from(key) % 3 } else { id };
        let batch = if key >= stops[id] || rng.bool() {
            if !open.remove(&id) {
                continue;
            }
            let kind = if rng.bool() { ControlRecordType::Commit } else { ControlRecordType::Abort };
            end_txn_marker(id as i64, 0, kind, 0, at(0).wall_ms)
        } else {
            let (producer_id, base_sequence) = (id as i64, sequences[id]);
            (sequences[id], _) = (base_sequence + 1, open.insert(id));
            let spec =
                BatchSpec { producer_id, producer_epoch: 0, base_sequence, transactional: true, ..Default::default() };
            batch_of(spec, &[(key, Some(0))], at(0))
        };
        pair.iter_mut().for_each(|replica| replica.append(&batch));
    }
    pair
}

/// Flips a bit in the batch at this offset.
fn flip(replica: &mut Replica, offset: Offset) {
    let path = replica.log.segment_path(replica.log.base_of_segment(offset));
    let bytes = replica.disk.read(&path).expect("memory");
    let before = Batches::new(&bytes).flatten().take_while(|batch| batch.header.base_offset < offset);
    replica.disk.flip_bits(&path, before.map(|batch| batch.bytes.len()).sum::<usize>() + 66, 1);
}

#[test]
fn transactions_keep_their_outcomes_on_every_replica_when_their_markers_are_lost() {
    for seed in 0..400 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut pair = transactional_pair(&mut rng, seed % 4 == 0);
        let (expected, end) = (pair[0].outcomes(), pair[0].log.end_offset());
        let producers = Vec::from_iter(pair[0].log.producers.entries());
        let mut markers: Vec<_> = pair[0].batches().into_iter().filter(|(_, marker)| marker.is_some()).collect();
        let mut files = pair[0].sealed_files();
        rng.shuffle(&mut markers);
        rng.shuffle(&mut files);
        let count = rng.usize(1..3);
        for (number, replica) in pair.iter_mut().enumerate() {
            if seed % 2 == 0 {
                markers[..count].iter().for_each(|(header, _)| flip(replica, header.base_offset));
                replica.ask_for_rebuild();
            } else {
                // The second replica has to take the outcomes from the first.
                let suffixes = if number == 0 { &["log"][..] } else { &["log", "txnindex"] };
                let lost = files[..count].iter().flat_map(|file| suffixes.iter().map(|s| file.with_extension(s)));
                replica
                    .restart(|disk| lost.filter(|path| disk.exists(path)).for_each(|path| remove_segment(disk, &path)));
            }
        }
        give_up(&mut pair);
        let mut new = Replica::new(false);
        new.follow(&mut pair[1]);
        for replica in pair.iter_mut().chain([&mut new]) {
            let batches = replica.batches();
            let is_kept = |offset: &Offset| batches.iter().any(|(h, _)| h.base_offset == *offset && !is_placeholder(h));
            let expected: BTreeMap<_, _> = expected.clone().into_iter().filter(|(offset, _)| is_kept(offset)).collect();
            assert_eq!(replica.outcomes(), expected, "seed {seed}");
            replica.log.on_high_watermark(end);
            assert_eq!(replica.log.last_stable_offset(end), end, "seed {seed}");
        }
        for (id, before) in producers {
            let sequence = pair[0].log.producers.get(id).map(|entry| entry.last_sequence());
            assert_eq!(sequence, Some(before.last_sequence()), "seed {seed}: the producer can continue");
        }
        pair[0].compact(at(0));
    }
}

#[test]
fn a_restored_file_replaces_the_placeholders_on_all_replicas() {
    // Each entry has the numbers of the lost segments, and that of the restored one.
    for (lost, restored) in [(0..1, 0), (1..2, 1), (0..3, 0), (0..3, 1), (1..4, 2), (1..4, 3)] {
        for compact in [false, true] {
            let mut pair = plain_pair(compact);
            let (mut expected, files) = (pair[0].records(), pair[0].sealed_files());
            let (bases, backup): (Vec<Offset>, _) =
                (pair[0].log.segments.keys().copied().collect(), pair[0].disk.read(&files[restored]));
            let remove = |disk: &MemDisk| files[lost.clone()].iter().for_each(|file| remove_segment(disk, file));
            pair.iter_mut().for_each(|replica| replica.restart(remove));
            give_up(&mut pair);
            pair.iter_mut().for_each(|replica| replica.restart(|_| {}));
            let [first, second] = &mut pair;
            assert_eq!((first.log.damage(), first.log.log_start_offset()), (None, Offset(0)));

            first.restart(|disk| disk.put(&files[restored], &backup.expect("memory")));
            first.rebuild_from(&second.log, at(0));
            second.ask_for_rebuild();
            second.rebuild_from(&first.log, at(0));
            first.ask_for_rebuild();
            first.rebuild_from(&second.log, at(0));
            let is_back = |offset: &Offset| (bases[restored]..bases[restored + 1]).contains(offset);
            expected.retain(|offset, _| is_back(offset) || !(bases[lost.start]..bases[lost.end]).contains(offset));
            assert_eq!(
                (first.records(), second.records()),
                (expected.clone(), expected),
                "{lost:?} {restored} {compact}"
            );
        }
    }
}

#[test]
fn a_follower_continues_from_any_offset_within_a_loss() {
    let (mut pair, mut intact) = (plain_pair(false), plain_pair(false));
    let file = pair[0].sealed_files().swap_remove(1);
    pair.iter_mut().for_each(|replica| replica.restart(|disk| remove_segment(disk, &file)));
    give_up(&mut pair);
    let (lost, _) = pair[0].batches().into_iter().find(|(header, _)| is_placeholder(header)).expect("one is");
    intact[0].log.truncate_to(lost.last_offset(), crate::quarantine::Reason::Diverged, at(0)).expect("memory");
    intact[0].follow(&mut pair[0]);
    assert_eq!(intact[0].records().len(), 39);
}

#[test]
fn a_follower_that_ends_below_its_start_continues_within_a_batch() {
    let [mut leader, mut follower] = plain_pair(false);
    leader.append(&batch_of(BatchSpec::default(), &[(0, Some(0)), (1, Some(1))], at(0)));
    follower.follow(&mut leader);
    [&mut leader, &mut follower]
        .into_iter()
        .for_each(|replica| replica.log.set_log_start(Offset(41), at(0)).expect("memory"));
    let (Replica { disk, mut log }, evidence) = (follower, Evidence::CleanShutdown);
    log.close().expect("memory");
    let file = log.segment_path(log.first_segment_base());
    let bytes = disk.read(&file).expect("memory");
    disk.put(&file, &bytes[..bytes.len() - 1]);
    let options = OpenOptions {
        topic_id: None,
        evidence,
        recovery_point: Offset(42),
        log_start_offset: Offset(41),
        epochs_checksum: None,
        now: at(0),
    };
    let log = Log::open(Arc::new(disk.clone()), Path::new(DIR), log.config().clone(), &options).expect("opens");
    assert!(log.size_bytes() > 0 && log.end_offset() == Offset(41));
    let mut follower = Replica { disk, log };
    follower.follow(&mut leader);
    assert_eq!(follower.records(), leader.records());
}

#[test]
fn placeholders_at_the_log_start_do_not_delay_retention() {
    let mut pair = plain_pair(false);
    let file = pair[0].sealed_files().swap_remove(0);
    pair.iter_mut().for_each(|replica| replica.restart(|disk| remove_segment(disk, &file)));
    let [first, second] = &mut pair;
    first.rebuild_from(&second.log, at(10 * RETENTION_MS));
    first.log.update_config(crate::LogConfig { retention_ms: RETENTION_MS, ..first.log.config().clone() });
    while first.log.apply_retention(Offset(40), at(10 * RETENTION_MS)).expect("memory") {}
    assert_eq!(first.log.log_start_offset(), Offset(40));
}

#[test]
fn a_compacted_log_reports_the_only_copy_of_a_batch_with_a_flipped_offset_as_lost() {
    for (index, has_source) in (0..3).flat_map(|index| [(index, false), (index, true)]) {
        let [mut replica, source] = plain_pair(true);
        let file = replica.sealed_files().swap_remove(1);
        let bytes = replica.disk.read(&file).expect("memory");
        let at_batch: usize = Batches::new(&bytes).flatten().take(index).map(|batch| batch.bytes.len()).sum();
        replica.disk.flip_bits(&file, at_batch + 6, 1);
        replica.ask_for_rebuild();
        let sources = if has_source { &[Some(&source.log)][..] } else { &[] };
        let has_lost = replica.swap_in_from(sources, at(0)).has_lost;
        assert_eq!((has_lost, replica.records().len()), (!has_source, 39 + usize::from(has_source)), "batch {index}");
    }
}

#[test]
fn the_cleaner_keeps_a_placeholder() {
    let mut pair = plain_pair(true);
    let file = pair[0].sealed_files().swap_remove(1);
    pair.iter_mut().for_each(|replica| replica.restart(|disk| remove_segment(disk, &file)));
    give_up(&mut pair);
    pair[0].compact(at(0));
    assert!(pair[0].log.cleaned_upto().is_some());
    assert!(pair[0].batches().iter().any(|(header, _)| is_placeholder(header)));
}

#[test]
fn a_lookup_by_time_does_not_pass_a_hole() {
    let mut replica = Replica::new(false);
    (0..40).for_each(|key| replica.append(&batch_of(BatchSpec::default(), &[(key, Some(0))], at(i64::from(key)))));
    let (file, bases) = (replica.sealed_files().swap_remove(1), Vec::from_iter(replica.log.segments.keys().copied()));
    replica.restart(|disk| remove_segment(disk, &file));
    for offset in 0..=40 {
        let found = replica.log.search_now(Some(at(offset).wall_ms)).ok().map(|found| found.map(|found| found.offset));
        assert_eq!(found, (Offset(offset) < bases[1]).then_some(Some(Offset(offset))));
    }
    assert!(replica.log.search_now(None).is_err());
}

#[test]
fn a_start_stays_unconfirmed_until_another_replica_has_answered() {
    for has_deleted in [false, true] {
        let [mut replica, mut source] = plain_pair(false);
        let lost = [replica.sealed_files().swap_remove(0), PathBuf::from(DIR).join("leader-epoch-checkpoint")];
        replica.restart(|disk| lost.iter().for_each(|path| remove_segment(disk, path)));
        let first = replica.log.first_segment_base();
        replica.restart(|_| {});
        assert_eq!(
            (replica.log.log_start_offset(), replica.log.unconfirmed_offsets()),
            (Offset(0), Some(Offset(0)..first))
        );
        if has_deleted {
            source.log.set_log_start(first, at(0)).expect("memory");
            replica.log.confirm_start(first, at(0)).expect("memory");
        }
        assert!(!replica.rebuild_from(&source.log, at(0)));
        replica.restart(|_| {});
        assert_eq!((replica.records(), replica.log.damage()), (source.records(), None));
    }
}

#[test]
fn a_crash_before_the_checkpoint_of_a_deletion_leaves_every_batch_its_epoch() {
    let Replica { disk, mut log } = Replica::new(false);
    for key in 0..40 {
        let batch = batch_of(BatchSpec::default(), &[(0, Some(0))], at(0));
        log.append_as_leader(&batch, LeaderEpoch(key / 2), crate::AppendOrigin::Internal, at(0)).expect("accepted");
    }
    log.set_log_start(Offset(31), at(0)).expect("memory");
    log.close().expect("memory");
    let first = log.first_segment_base();
    assert!((2..30).contains(&first.0));
    let evidence = Evidence::SameBoot;
    let options = OpenOptions {
        topic_id: None,
        evidence,
        recovery_point: Offset(0),
        log_start_offset: Offset(1),
        epochs_checksum: None,
        now: at(0),
    };
    let log = Log::open(Arc::new(disk), Path::new(DIR), log.config().clone(), &options).expect("opens");
    assert_eq!((log.log_start_offset(), log.damage()), (first, None));
    first
        .until(Offset(40))
        .for_each(|offset| assert_eq!(log.epochs().epoch_at(offset), Some(LeaderEpoch(offset.0 as i32 / 2))));
}

#[test]
fn a_raised_last_offset_is_corrected_if_the_recovery_point_confirms_the_true_one() {
    // The second flip passes the offsets that an index can address, and the large batches have index entries.
    for ((byte, mask), records) in [(6, 2), (2, 1)].into_iter().flat_map(|flip| [(flip, 1), (flip, 1_000)]) {
        let mut replica = Replica::new(false);
        replica.log.update_config(crate::LogConfig::default());
        let batch = batch_of(BatchSpec::default(), &vec![(0, Some(0)); records], at(0));
        (0..3).for_each(|_| replica.append(&batch));
        let (file, end) = (replica.log.segment_path(Offset(0)), replica.log.end_offset());
        replica.restart(|_| {});
        let intact = replica.disk.read(&file).expect("memory");
        replica.restart(|disk| disk.flip_bits(&file, 2 * batch.len() + byte, if records == 1 { mask } else { 8 }));
        assert_eq!((replica.log.end_offset(), replica.log.damage().is_some()), (end, false));
        assert!(replica.disk.read(&file).expect("memory") == intact);
        assert_eq!(replica.log.search_now(None).expect("intact").map(|found| found.offset), Some(Offset(0)));
    }
}

#[test]
fn a_lookup_of_the_largest_timestamp_trusts_no_damaged_header() {
    // These are bytes of the base offset, the first timestamp and the largest timestamp.
    for byte in [7, 34, 42] {
        let mut replica = Replica::new(false);
        let batches = [0, 0, 9, 0].map(|ms| batch_of(BatchSpec::default(), &[(0, Some(0))], at(ms)));
        batches.iter().for_each(|batch| replica.append(batch));
        replica.disk.flip_bits(&replica.log.segment_path(Offset(0)), 2 * batches[0].len() + byte, 1);
        assert!(matches!(replica.log.search_now(None), Err(crate::OutOfRange::Damaged)), "byte {byte}");
    }
}

#[test]
fn only_a_jump_lowers_the_plausible_end_and_restarts_keep_it() {
    for is_flipped in [false, true] {
        let mut replica = Replica::new(false);
        let batch = batch_of(BatchSpec::default(), &[(0, Some(0))], at(0));
        (0..3).for_each(|_| replica.append(&batch));
        let file = replica.log.segment_path(Offset(0));
        replica.log.close().expect("memory");
        match is_flipped {
            true => replica.disk.flip_bits(&file, 2 * batch.len() + 6, 2),
            false => replica.disk.put(PathBuf::from(DIR).join("zwirn-damage"), b""),
        }
        replica.open(Evidence::SameBoot, Offset(0));
        if is_flipped {
            replica.log.roll(replica.log.end_offset(), at(0)).expect("memory");
        }
        replica.restart(|_| {});
        assert_eq!(
            (replica.log.plausible_end(), replica.log.end_offset()),
            (Offset(3), Offset(if is_flipped { 515 } else { 3 }))
        );
    }
}

#[test]
fn deleted_files_explain_a_missing_first_segment_only_without_a_cleaner() {
    for compact in [false, true] {
        let [Replica { disk, mut log }, _] = plain_pair(compact);
        let (file, second) = (log.segment_path(Offset(0)), log.segment_end(Offset(0)));
        log.close().expect("memory");
        disk.rename(&file, &file.with_extension("log.deleted")).expect("memory");
        let evidence = Evidence::Unknown;
        let options = OpenOptions {
            topic_id: None,
            evidence,
            recovery_point: Offset(0),
            log_start_offset: Offset::NONE,
            epochs_checksum: None,
            now: at(0),
        };
        let mut log = Log::open(Arc::new(disk), Path::new(DIR), log.config().clone(), &options).expect("opens");
        log.check_against_metadata(LeaderEpoch(0));
        assert_eq!(
            (log.log_start_offset(), log.damage().is_some()),
            (if compact { Offset(0) } else { second }, compact)
        );
    }
}

#[test]
fn the_copy_of_a_move_fills_a_hole() {
    let [mut original, mut copy] = plain_pair(false);
    let (file, moved) = (original.sealed_files().swap_remove(1), PathBuf::from("/logs/t-0.future"));
    original.restart(|disk| remove_segment(disk, &file));
    let config = copy.log.config().clone();
    let mut future =
        Log::create(std::sync::Arc::new(original.disk.clone()), &moved, None, config, at(0)).expect("memory");
    while future.end_offset() < Offset(20) {
        future
            .append_as_follower(&copy.bytes_from(future.end_offset())[..], LeaderEpoch(0), at(0))
            .expect("it continues the log");
    }
    let mut work =
        original.log.begin_rebuild(&mut RebuildScope::default(), &[], at(0)).expect("memory").expect("a hole");
    work.add_copy(&future);
    work.set_input(RebuildInput::NoSource { until: Offset::MAX, is_final: true });
    while work.run().expect("memory") != RebuildStep::Complete {}
    original.log.swap_in_rebuild(&work, at(0)).expect("memory");
    assert_eq!(original.records(), copy.records());
}
