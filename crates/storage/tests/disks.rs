//! A conformance suite for [`Disk`]. It runs on the real disk, the in-memory disk, and both behind
//! a [`Backlog`], so that tests on one of them also hold for the others.

use std::io::{ErrorKind, IoSlice};
use std::path::Path;
use std::sync::Arc;

use storage::disposal::TEST_PERMIT;
use storage::mem::MemDisk;
use storage::real::RealDisk;
use storage::{Backlog, Disk, DiskRef, OpenMode};

/// Each test gets the disk and an empty directory.
type Test = fn(&dyn Disk, &Path);

const SUITE: &[(&str, Test)] = &[
    ("opening", opening),
    ("reading and writing", reading_and_writing),
    ("lengths", lengths),
    ("listing", listing),
    ("renaming", renaming),
    ("removing", removing),
    ("unlinked open files", unlinked),
    ("times", times),
    ("locking", locking),
    ("shared memory", memory),
    ("deferred changes", later),
];

fn conforms(disk: &dyn Disk, root: &Path) {
    for (name, test) in SUITE {
        println!("{name}");
        let dir = root.join(name.replace(' ', "-"));
        disk.create_dir_all(&dir).expect("a directory");
        test(disk, &dir);
    }
}

#[test]
fn all_disks_behave_alike() {
    let root = Path::new(env!("CARGO_TARGET_TMPDIR")).join("disks");
    let _ = std::fs::remove_dir_all(&root);
    conforms(&RealDisk::default(), &root.join("real"));
    conforms(&MemDisk::new(), Path::new("/data"));
    for (name, below) in
        [("real", Arc::new(RealDisk::default()) as DiskRef), ("memory", Arc::new(MemDisk::new()) as DiskRef)]
    {
        let backlog = Backlog::new(below, &[]);
        conforms(&*backlog, &root.join("backlog").join(name));
        backlog.finish().expect("no change has failed");
    }
    std::fs::remove_dir_all(&root).expect("it is ours");
}

fn kind<T>(result: std::io::Result<T>) -> ErrorKind {
    result.err().expect("an error").kind()
}

fn put(disk: &dyn Disk, path: &Path, bytes: &[u8]) {
    let file = disk.open(path, OpenMode::Truncate(TEST_PERMIT)).expect("a new file");
    file.write_at(&mut [IoSlice::new(bytes)], 0).expect("free space");
}

fn names(disk: &dyn Disk, dir: &Path) -> Vec<String> {
    disk.read_dir(dir).expect("a directory").into_iter().map(|entry| entry.name).collect()
}

fn opening(disk: &dyn Disk, dir: &Path) {
    let file = dir.join("file");
    assert_eq!(kind(disk.open(&file, OpenMode::Read)), ErrorKind::NotFound);
    assert_eq!(kind(disk.open(&file, OpenMode::ReadWrite)), ErrorKind::NotFound);
    assert_eq!(kind(disk.open(&dir.join("no/file"), OpenMode::Create)), ErrorKind::NotFound);
    assert!(!disk.exists(&file));
    put(disk, &file, b"abc");
    assert!(disk.exists(&file));
    for (mode, kept) in [(OpenMode::ReadWrite, 3), (OpenMode::Create, 3), (OpenMode::Truncate(TEST_PERMIT), 0)] {
        assert_eq!(disk.open(&file, mode).and_then(|file| file.len()).expect("a file"), kept, "{mode:?}");
    }
}

fn reading_and_writing(disk: &dyn Disk, dir: &Path) {
    let file = disk.open(&dir.join("file"), OpenMode::Create).expect("a new file");
    file.write_at(&mut [IoSlice::new(b"cd"), IoSlice::new(b""), IoSlice::new(b"ef")], 2).expect("free space");
    let mut all = [9; 8];
    assert_eq!(file.read_at(&mut all, 0).expect("a file"), 6, "no more than there is");
    assert_eq!(all, *b"\0\0cdef\x09\x09", "unwritten bytes are zero");
    assert_eq!(file.read_at(&mut all, 6).expect("a file"), 0);
    assert_eq!(file.read_at(&mut all, 100).expect("a file"), 0);
    file.sync().expect("a file");
    file.release_blocks().expect("a file");
    assert_eq!(file.len().expect("a file"), 6);
    disk.write_atomically(&dir.join("file"), b"new").expect("free space");
    assert_eq!(disk.read(&dir.join("file")).expect("a file"), b"new");
}

fn lengths(disk: &dyn Disk, dir: &Path) {
    let path = dir.join("file");
    put(disk, &path, b"abcdef");
    let file = disk.open(&path, OpenMode::ReadWrite).expect("a file");
    file.set_len(2, TEST_PERMIT).expect("a file");
    file.set_len(4, TEST_PERMIT).expect("a file");
    assert_eq!(disk.read(&path).expect("a file"), b"ab\0\0", "truncated bytes do not come back");
}

fn listing(disk: &dyn Disk, dir: &Path) {
    disk.create_dir_all(&dir.join("b/below")).expect("a directory");
    disk.create_dir_all(&dir.join("b")).expect("it may be there");
    put(disk, &dir.join("c"), b"abc");
    put(disk, &dir.join("a"), b"");
    put(disk, &dir.join("b/hidden"), b"");
    let all = disk.read_dir(dir).expect("a directory");
    let all: Vec<_> = all.iter().map(|entry| (entry.name.as_str(), entry.is_dir)).collect();
    assert_eq!(all, [("a", false), ("b", true), ("c", false)]);
    assert_eq!(disk.read_dir(dir).expect("a directory")[2].len, 3);
    assert_eq!(kind(disk.read_dir(&dir.join("none"))), ErrorKind::NotFound);
}

fn renaming(disk: &dyn Disk, dir: &Path) {
    put(disk, &dir.join("from"), b"new");
    put(disk, &dir.join("to"), b"old");
    disk.rename(&dir.join("from"), &dir.join("to"), TEST_PERMIT).expect("a file");
    assert_eq!(names(disk, dir), ["to"]);
    assert_eq!(disk.read(&dir.join("to")).expect("a file"), b"new");
    assert_eq!(kind(disk.rename(&dir.join("from"), &dir.join("to"), TEST_PERMIT)), ErrorKind::NotFound);
    disk.create_dir_all(&dir.join("log/deep")).expect("a directory");
    put(disk, &dir.join("log/deep/file"), b"abc");
    disk.rename(&dir.join("log"), &dir.join("log-delete"), TEST_PERMIT).expect("a directory");
    disk.sync_dir(dir).expect("a directory");
    assert!(!disk.exists(&dir.join("log")));
    assert_eq!(disk.read(&dir.join("log-delete/deep/file")).expect("it moved with its directory"), b"abc");
}

fn removing(disk: &dyn Disk, dir: &Path) {
    put(disk, &dir.join("file"), b"");
    disk.remove_file(&dir.join("file"), TEST_PERMIT).expect("a file");
    assert_eq!(kind(disk.remove_file(&dir.join("file"), TEST_PERMIT)), ErrorKind::NotFound);
    disk.create_dir_all(&dir.join("log/deep")).expect("a directory");
    put(disk, &dir.join("log/deep/file"), b"");
    put(disk, &dir.join("log-2"), b"");
    disk.remove_dir_all(&dir.join("log"), TEST_PERMIT).expect("a directory");
    assert_eq!(names(disk, dir), ["log-2"]);
    assert_eq!(kind(disk.remove_dir_all(&dir.join("log"), TEST_PERMIT)), ErrorKind::NotFound);
}

fn unlinked(disk: &dyn Disk, dir: &Path) {
    put(disk, &dir.join("file"), b"abc");
    let file = disk.open(&dir.join("file"), OpenMode::ReadWrite).expect("a file");
    disk.rename(&dir.join("file"), &dir.join("renamed"), TEST_PERMIT).expect("a file");
    file.write_at(&mut [IoSlice::new(b"x")], 0).expect("free space");
    assert_eq!(disk.read(&dir.join("renamed")).expect("a file"), b"xbc");
    disk.remove_file(&dir.join("renamed"), TEST_PERMIT).expect("a file");
    let mut all = [0; 3];
    assert_eq!(file.read_at(&mut all, 0).expect("it is there while it is open"), 3);
    assert_eq!(all, *b"xbc");
}

fn times(disk: &dyn Disk, dir: &Path) {
    put(disk, &dir.join("file"), b"abc");
    disk.set_modified(&dir.join("file"), 1_600_000_000_123).expect("a file");
    assert_eq!(disk.read_dir(dir).expect("a directory")[0].modified_ms, 1_600_000_000_123);
    disk.set_read_only(&dir.join("file")).expect("a file");
    assert_eq!(disk.read(&dir.join("file")).expect("a file"), b"abc");
    let (free, total) = disk.space(dir).expect("a directory");
    assert!(free <= total && total > 0);
}

fn locking(disk: &dyn Disk, dir: &Path) {
    let lock = disk.lock(&dir.join(".lock")).expect("the lock is free");
    drop(lock);
    disk.lock(&dir.join(".lock")).map(drop).expect("the lock was released");
}

fn memory(disk: &dyn Disk, dir: &Path) {
    let of = |name: &str| {
        let dir = dir.join(name);
        disk.create_dir_all(&dir).expect("a directory");
        disk.witness_path(&dir)
    };
    // Not every machine has shared memory.
    if let (Some(a), Some(b)) = (of("a"), of("b")) {
        assert_ne!(a, b);
        put(disk, &a, b"said");
        assert_eq!(disk.read(&a).expect("memory"), b"said");
        disk.remove_file(&a, TEST_PERMIT).expect("memory");
    }
}

/// Later calls see the effects of deferred changes.
fn later(disk: &dyn Disk, dir: &Path) {
    put(disk, &dir.join("a"), b"a");
    put(disk, &dir.join("b"), b"b");
    disk.rename_later(&dir.join("a"), &dir.join("c"), TEST_PERMIT).expect("a file");
    disk.rename_later(&dir.join("none"), &dir.join("d"), TEST_PERMIT).expect("nothing happens");
    disk.replace_later(&dir.join("e"), b"e".to_vec()).expect("free space");
    assert_eq!(disk.read(&dir.join("c")).expect("a file"), b"a");
    assert_eq!(names(disk, dir), ["b", "c", "e"]);
    disk.remove_files_later(dir, Box::new(|name| name != "b"), TEST_PERMIT).expect("a directory");
    disk.sync_dir_later(dir).expect("a directory");
    assert_eq!(names(disk, dir), ["b"]);
    disk.remove_file_later(&dir.join("b"), TEST_PERMIT).expect("a file");
    disk.remove_dir_later(&dir.join("none"), TEST_PERMIT).expect("nothing happens");
    assert_eq!(names(disk, dir), [""; 0]);
}
