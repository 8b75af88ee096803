//! The log start while a deletion is pending, and after a start that has fallen.

use super::*;

#[test]
fn a_pending_rename_keeps_the_log_start_in_the_checkpoint_but_no_segment_on_disk() {
    let disk = MemDisk::new();
    disk.create_dir_all(Path::new(DIR)).expect("memory");
    let backlog = Backlog::new(Arc::new(disk.clone()), &[]);
    let config = LogConfig { file_delete_delay_ms: 0, ..LogConfig::default() };
    let mut log = open_on(backlog.clone(), &config, Evidence::CleanShutdown, NOW);
    for end in (1..=3).map(Offset) {
        log.append_as_leader(&batch(-1, -1, 1, 10), LeaderEpoch(0), CLIENT, NOW).expect("memory");
        log.roll(end, NOW).and_then(|()| log.set_log_start(end, NOW)).expect("memory");
        log.poll(NOW).expect("memory");
        assert_eq!(log.start_checkpoint(), Some(end));
        backlog.finish().expect("memory");
        assert!(disk.files_with(Path::new(DIR), ".log.deleted").is_empty());
    }
    log.poll(NOW).expect("memory");
    assert_eq!(log.start_checkpoint(), None);
}

#[test]
fn a_saved_start_that_has_fallen_since_does_not_explain_a_missing_segment() {
    let disk = MemDisk::new();
    disk.create_dir_all(Path::new(DIR)).expect("memory");
    let mut log = open(&disk, &LogConfig::default(), Evidence::CleanShutdown);
    for end in [5, 10].map(Offset) {
        log.append_as_leader(&batch(-1, -1, 5, 10), LeaderEpoch(0), CLIENT, NOW).expect("memory");
        log.roll(end, NOW).expect("memory");
    }
    drop(log);
    put(&disk, crate::stray_logs::START_FILE, b"7\n");
    disk.remove_file(&Path::new(DIR).join("00000000000000000000.log")).expect("memory");
    let log = open(&disk, &LogConfig::default(), Evidence::SameBoot);
    assert_eq!((log.log_start_offset(), log.holes().len()), (Offset::ZERO, 1));
}

#[test]
fn a_line_from_before_the_start_fell_does_not_confirm_the_missing_offsets() {
    let disk = MemDisk::new();
    disk.create_dir_all(Path::new(DIR)).expect("memory");
    let mut log = open(&disk, &LogConfig::default(), Evidence::CleanShutdown);
    log.truncate_fully_and_start_at(Offset(100), NOW).expect("memory");
    assert!(log.lower_start_if_empty(Offset::ZERO));
    log.append_as_leader(&batch(-1, -1, 5, 10), LeaderEpoch(0), CLIENT, NOW).expect("memory");
    drop(log);
    for (line, is_rebuilt) in [(100, false), (250, false), (250, true)] {
        // A rebuild renames its segments before it changes the epochs and the note.
        if is_rebuilt {
            put(&disk, "00000000000000000000.log", &batch(-1, -1, 100, 10));
        }
        let options = OpenOptions {
            topic_id: None,
            evidence: Evidence::SameBoot,
            recovery_point: Offset::ZERO,
            log_start_offset: Offset(line),
            epochs_checksum: None,
            now: NOW,
        };
        let log = Log::open(Arc::new(disk.clone()), Path::new(DIR), LogConfig::default(), &options).expect("opens");
        assert_eq!(log.log_start_offset(), Offset::ZERO, "{line}, {is_rebuilt}");
    }
}

#[test]
fn a_lowered_start_stays_pending_until_a_write_of_it_succeeds() {
    for is_repaired in [false, true] {
        let disk = MemDisk::new();
        disk.create_dir_all(Path::new(DIR)).expect("memory");
        let backlog = Backlog::new(Arc::new(disk.clone()), &[]);
        let mut log = open_on(backlog.clone(), &LogConfig::default(), Evidence::CleanShutdown, NOW);
        log.truncate_fully_and_start_at(Offset(100), NOW).expect("memory");
        backlog.finish().expect("memory");
        let (waits, blocking) = disk.serve(|| log.lower_start_if_empty(Offset::ZERO) && log.poll_lowered_start());
        assert_eq!((waits, blocking), (true, Vec::new()));
        disk.plant(DIR, Op::Write, std::io::ErrorKind::StorageFull);
        assert!(backlog.finish().is_err());
        disk.heal();
        // A truncation can clear the damage in memory while its changes on disk are still queued.
        if is_repaired {
            log.clear_damage().expect("memory");
        }
        assert!(log.poll_lowered_start() && log.poll_lowered_start());
        backlog.finish().expect("memory");
        assert!(!log.poll_lowered_start());
        assert_eq!(disk.exists(&Path::new(DIR).join("zwirn-damage")), !is_repaired);
        assert!(!is_repaired || disk.exists(log.epochs.path()));
    }
}
