//! Deletions whose renames and removals wait in the backlog.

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
