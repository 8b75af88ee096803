//! The file store.

use std::fs;
use std::time::{Duration, SystemTime};

use remote::{ErrorKind, PlainStream};
use storage::{Disk, ExportedBatches, ExportedSegment, OpenMode};

use crate::{Scratch, assert_error, conformance, connect, errors};

#[test]
fn the_file_store_conforms_and_leaves_nothing_behind() {
    let dir = Scratch::new("conformance");
    conformance::run(&*connect(&format!("file:{}", dir.0.display()), "upload.rate.limit.bytes.per.second=1000000000"));
    assert_eq!(fs::read_dir(&dir.0).unwrap().count(), 0);
}

#[test]
fn a_segment_is_stored_from_any_position_of_its_file_unless_that_is_too_short() {
    let dir = Scratch::new("plain");
    let store = connect(&format!("file:{}", dir.0.display()), "");
    let bytes: Vec<u8> = (0..400_000u32).flat_map(u32::to_be_bytes).collect();
    fs::write(dir.0.join("segment"), &bytes).unwrap();
    let file = storage::real::RealDisk::default().open(&dir.0.join("segment"), OpenMode::Read).unwrap();
    let put = |key, position, size| {
        let source = ExportedSegment {
            batches: ExportedBatches::File { file: file.clone(), position },
            size,
            max_timestamp: 0,
            has_placeholders: false,
            offset_index: Vec::new(),
            time_index: Vec::new(),
            snapshot: Vec::new(),
            epochs: Vec::new(),
            txn_index: Vec::new(),
        };
        store.put_plain(key, &mut PlainStream::new(&source))
    };
    for (position, size) in [(0, 100), (0, 1 << 20), (0, 1_600_000), (4096, 1_200_000), (61, 1_200_000)] {
        put("copy", position, size).unwrap();
        let expected = &bytes[position as usize..][..size as usize];
        assert!(fs::read(dir.0.join("copy")).unwrap() == expected, "{size} bytes from {position}");
    }
    assert_error(&put("short", 0, 2 << 20).unwrap_err(), ErrorKind::Source, "fewer than its");
    assert!(!dir.0.join("short").exists());
}

#[test]
fn a_missing_root_is_an_outage_and_is_not_created() {
    let dir = Scratch::new("missing-root");
    let root = dir.0.join("root");
    let store = connect(&format!("file:{}", root.display()), "");
    errors(&*store).iter().for_each(|error| assert_error(error, ErrorKind::Unavailable, "mount or create it"));
    assert!(!root.exists());
}

#[test]
fn a_deletion_does_not_take_the_folder_from_under_a_write() {
    let dir = Scratch::new("race");
    let store = connect(&format!("file:{}", dir.0.display()), "");
    std::thread::scope(|scope| {
        for writer in 0..4 {
            let store = &store;
            scope.spawn(move || {
                let key = format!("t/0/{writer}");
                for _ in 0..50 {
                    store.put(&key, &mut &b"x"[..]).unwrap();
                    assert_eq!(store.get(&key, 0..1).unwrap(), b"x");
                    store.delete(std::slice::from_ref(&key)).unwrap();
                }
            });
        }
    });
}

#[test]
fn only_the_uploads_of_dead_brokers_are_removed() {
    let dir = Scratch::new("abandoned");
    fs::create_dir(dir.0.join(".uploads")).unwrap();
    let [dead, running] = [".uploads/dead", ".uploads/running"].map(|name| dir.file(name, "half"));
    let file = fs::File::options().write(true).open(&dead).unwrap();
    file.set_modified(SystemTime::now() - Duration::from_secs(7200)).unwrap();
    let store = connect(&format!("file:{}", dir.0.display()), "");
    assert_eq!(store.list("", 10), Ok(Vec::new()));
    store.put("a", &mut &b"x"[..]).unwrap();
    assert!(!fs::exists(dead).unwrap() && fs::exists(running).unwrap());
}

#[test]
fn a_deletion_removes_the_unfinished_file_of_its_key() {
    struct Deleter<'a>(&'a dyn remote::ObjectStore, &'a str);
    impl std::io::Read for Deleter<'_> {
        fn read(&mut self, _: &mut [u8]) -> std::io::Result<usize> {
            self.0.delete(&[self.1.to_owned()]).unwrap();
            Ok(0)
        }
    }
    let dir = Scratch::new("aborted");
    let store = connect(&format!("file:{}", dir.0.display()), "");
    assert!(store.put("a", &mut Deleter(&*store, "b")).is_ok());
    assert!(store.put("c", &mut Deleter(&*store, "c")).is_err());
    assert_eq!(fs::read_dir(&dir.0).unwrap().count(), 1);
}
