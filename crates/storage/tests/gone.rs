//! On the real disk, a witness file is removed once its log directory is gone, and not before.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use protocol::NodeId;
use protocol::wire::Uuid;
use storage::disposal::TEST_PERMIT;
use storage::real::RealDisk;
use storage::{DiskRef, LogDir, MetaProperties, OpenMode};

/// This is above the largest possible process id.
const NO_PROCESS: &str = "4194305";

/// Starts using a log directory, and returns the path of its witness.
fn begin(disk: &DiskRef, dir: &Path) -> Option<PathBuf> {
    disk.create_dir_all(dir).expect("a writable target directory");
    let directory_id = Some(Uuid::from_random([7; 16]));
    let meta = MetaProperties { version: 1, cluster_id: Some("c".into()), node_id: Some(NodeId(1)), directory_id };
    meta.write(&**disk, dir).expect("a writable target directory");
    let mut log_dir = LogDir::open(disk.clone(), dir).expect("the directory is not locked");
    log_dir.note_start(Uuid::from_random([8; 16]), BTreeMap::new()).expect("memory");
    disk.witness_path(dir)
}

/// Makes the witness look as if a process that no longer exists had written it.
fn kill(disk: &DiskRef, file: &Path) {
    let bytes = disk.read(file).expect("it is there");
    let at = bytes.iter().position(|byte| *byte == 0).expect("an end of the text") + 1;
    let pid_len = bytes[at..].iter().position(|byte| *byte == b' ').expect("a process, and where it is");
    let mut head = [&bytes[..at], NO_PROCESS.as_bytes(), &bytes[at + pid_len..]].concat();
    head.truncate(bytes.len());
    let file = disk.open(file, OpenMode::ReadWrite).expect("it is there");
    file.write_at(&mut [std::io::IoSlice::new(&head)], 0).expect("memory");
}

#[test]
fn only_the_witnesses_of_removed_directories_are_deleted() {
    let disk: DiskRef = Arc::new(RealDisk::default());
    let root = Path::new(env!("CARGO_TARGET_TMPDIR")).join("gone");
    let _ = disk.remove_dir_all(&root, TEST_PERMIT);
    let dir = |name: &str| root.join(name).join("data");
    let mut files = BTreeMap::new();
    for name in ["kept", "renamed", "removed", "in use"] {
        // A machine without shared memory has no witnesses.
        let Some(file) = begin(&disk, &dir(name)) else { return };
        if name != "in use" {
            kill(&disk, &file);
        }
        files.insert(name, file);
    }
    disk.rename(&dir("renamed"), &root.join("renamed/old"), TEST_PERMIT).expect("a writable target directory");
    // A directory that takes another's path must not be mistaken for it. New directories are
    // created first, so that none reuses the inode number of a removed one.
    for name in ["renamed", "next"] {
        disk.create_dir_all(&dir(name)).expect("a writable target directory");
    }
    disk.remove_dir_all(&root.join("removed"), TEST_PERMIT).expect("a writable target directory");
    disk.remove_dir_all(&root.join("in use"), TEST_PERMIT).expect("a writable target directory");
    files.extend(begin(&disk, &dir("next")).map(|file| ("next", file)));
    let left: Vec<&str> = files.iter().filter(|(_, file)| disk.exists(file)).map(|(name, _)| *name).collect();
    for file in files.values().filter(|file| disk.exists(file)) {
        disk.remove_file(file, TEST_PERMIT).expect("it is ours");
    }
    assert_eq!(left, ["in use", "kept", "next", "renamed"]);
    assert!(disk.exists(&root.join("renamed/old")));
}
