//! The changes of a tiered log that have to keep its producers.

use super::*;
use crate::{LeaderStart, RemoteState};

fn tiered(segment_bytes: u64) -> LogConfig {
    LogConfig { is_tiered: true, may_be_tiered: true, segment_bytes, ..LogConfig::default() }
}

/// Returns a log with one batch of one record for each offset below `end`. Only the first has a producer.
fn filled(disk: &MemDisk, segment_bytes: u64, end: i64) -> Log {
    let mut log = create(disk, tiered(segment_bytes));
    log.update_config(tiered(segment_bytes));
    for offset in 0..end {
        let bytes = if offset == 0 { batch(7, 0, 1, 10) } else { batch(-1, -1, 1, 10) };
        log.append_as_leader(&bytes[..], LeaderEpoch(0), CLIENT, NOW).expect("memory");
    }
    log
}

#[test]
fn a_crash_leaves_a_replica_before_or_behind_remote_storage_and_never_between() {
    let leader = filled(&MemDisk::new(), 1 << 20, 9);
    let state = RemoteState {
        end: Offset(9),
        epochs: leader.epochs().entries().to_vec(),
        snapshot: leader.producers().snapshot(Path::new(DIR)).1,
        covers_log: true,
        leader_start: None,
    };
    let logs = [(0, 0), (0, 3), (2, 2)].into_iter();
    for (start, own_end, seed) in logs.flat_map(|(start, end)| (0..8).map(move |seed| (start, end, seed))) {
        let state = RemoteState { leader_start: Some(LeaderStart::requested(Offset(start))), ..state.clone() };
        for operations in 0.. {
            let disk = MemDisk::new();
            let mut log = filled(&disk, 1 << 20, own_end - start);
            if start > 0 {
                log.truncate_fully_and_start_at(Offset(start), NOW).expect("memory");
            }
            disk.fail_after(operations, std::io::ErrorKind::Other);
            let is_complete = log.continue_behind(&state, NOW).is_ok() && disk.operations_left() > 0;
            if seed > 0 {
                disk.lose_power(&mut fastrand::Rng::with_seed(seed));
            }
            disk.heal();
            let mut log = open(&disk, &tiered(1 << 20), if seed > 0 { Evidence::Unknown } else { Evidence::SameBoot });
            log.recover_remote_head();
            let is_before = log.end_offset() <= Offset(own_end) && (log.size > 0 || log.has_unknown_end());
            let is_behind = log.remote_head() == (Offset(start)..Offset(9)) && log.producers().get(7).is_some();
            assert!(is_before || is_behind, "offsets {start} to {own_end}, seed {seed}, {operations} operations");
            if is_complete {
                assert!(is_behind || seed > 0);
                break;
            }
        }
    }
}

#[test]
fn a_line_from_before_the_start_fell_does_not_hide_the_remote_head() {
    for line in [3, 5, 20] {
        let disk = MemDisk::new();
        let mut log = filled(&disk, 100, 9);
        log.offload(Offset(3), NOW).expect("memory");
        drop(log);
        disk.paths()
            .iter()
            .filter(|path| path.extension().is_some_and(|e| e == "deleted"))
            .for_each(|path| disk.remove_file(path).expect("memory"));
        let options = OpenOptions {
            topic_id: None,
            evidence: Evidence::SameBoot,
            recovery_point: Offset::ZERO,
            log_start_offset: Offset(line),
            epochs_checksum: None,
            now: NOW,
        };
        let mut log = Log::open(Arc::new(disk.clone()), Path::new(DIR), tiered(100), &options).expect("opens");
        log.recover_remote_head();
        assert_eq!((log.remote_head(), log.holes().len()), (Offset::ZERO..Offset(3), 0), "{line}");
    }
}

#[test]
fn the_copy_of_a_move_starts_only_where_it_has_a_segment() {
    let (mut original, mut copy) = (filled(&MemDisk::new(), 240, 9), filled(&MemDisk::new(), 160, 9));
    original.offload(Offset(3), NOW).expect("memory");
    copy.follow_local_start(&original, NOW).expect("memory");
    assert_eq!(copy.local_start(), Offset(2));
}

#[test]
fn the_cleaner_leaves_a_log_with_a_remote_head_alone() {
    let mut log = filled(&MemDisk::new(), 100, 9);
    log.update_config(LogConfig { compact: true, ..tiered(100) });
    assert!(log.cleanable(Offset(9), NOW).expect("memory").is_some());
    log.offload(Offset(3), NOW).expect("memory");
    assert!(log.cleanable(Offset(9), NOW).expect("memory").is_none());
}
