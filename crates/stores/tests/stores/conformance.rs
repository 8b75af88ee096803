//! The behaviour that every store must have.

use std::io::{self, Read};

use remote::{ErrorKind, ObjectStore};

use crate::assert_error;

/// The stores under test have parts of this size.
pub const PART_BYTES: usize = 5 << 20;

pub struct BrokenSource;

impl Read for BrokenSource {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        Err(io::Error::other("the disk has failed"))
    }
}

pub fn run(store: &dyn ObjectStore) {
    let folder = format!("run {}+%2F/", std::process::id());
    ranges(store, &format!("{folder}topic-a_b-Q/0/00000000000000000000-a.log"));
    sizes(store, &format!("{folder}sizes"));
    listings(store, &folder);
    for key in ["", "/a", "a/", "a//b", "../a", "a/../../b", "a/./b"] {
        assert_error(&store.put(key, &mut io::empty()).unwrap_err(), ErrorKind::Unsupported, "not a valid key");
        assert_error(&store.get(key, 0..1).unwrap_err(), ErrorKind::Unsupported, "not a valid key");
        assert_error(&store.delete(&[key.to_owned()]).unwrap_err(), ErrorKind::Unsupported, "not a valid key");
    }
    assert_error(&store.list("../", 1).unwrap_err(), ErrorKind::Unsupported, "not a valid key");
    assert_eq!(store.list(&folder, 10), Ok(Vec::new()));
}

fn ranges(store: &dyn ObjectStore, key: &str) {
    assert_error(&store.get(key, 0..1).unwrap_err(), ErrorKind::NotFound, key);
    store.put(key, &mut &b"an older and longer object"[..]).unwrap();
    store.put(key, &mut &b"0123456789"[..]).unwrap();
    for (range, expected) in
        [(0..10, "0123456789"), (3..5, "34"), (9..10, "9"), (8..100, "89"), (0..u64::MAX, "0123456789"), (11..20, "")]
    {
        assert_eq!(store.get(key, range.clone()), Ok(expected.into()), "{range:?}");
    }
    assert_eq!(store.get(key, 10..11), Ok(Vec::new()));
    // The second deletion finds nothing.
    for _ in 0..2 {
        store.delete(&[format!("{key}.missing"), key.to_owned()]).unwrap();
    }
    store.delete(&[]).unwrap();
    assert_error(&store.get(key, 0..1).unwrap_err(), ErrorKind::NotFound, key);
}

fn sizes(store: &dyn ObjectStore, key: &str) {
    // The period is a prime, so that parts in the wrong order differ.
    let bytes = (0..=250).collect::<Vec<u8>>().repeat(2 * PART_BYTES / 251 + 2);
    for len in [0, PART_BYTES - 1, PART_BYTES, 2 * PART_BYTES + 1] {
        store.put(key, &mut &bytes[..len]).unwrap();
        assert!(store.get(key, 0..len as u64 + 1).unwrap() == bytes[..len], "{len} bytes");
    }
    for range in [PART_BYTES - 3..PART_BYTES + 3, 4097..100_001, PART_BYTES + 1..2 * PART_BYTES + 1] {
        assert!(store.get(key, range.start as u64..range.end as u64).unwrap() == bytes[range.clone()], "{range:?}");
    }
    store.delete(&[key.to_owned()]).unwrap();
    for len in [10, PART_BYTES + 10] {
        let error = store.put(key, &mut bytes[..len].chain(BrokenSource)).unwrap_err();
        assert_error(&error, ErrorKind::Source, "the disk has failed");
        assert_error(&store.get(key, 0..1).unwrap_err(), ErrorKind::NotFound, key);
    }
}

fn listings(store: &dyn ObjectStore, folder: &str) {
    let keys = ["t/1/a", "t/1/b", "t/1/c/d", "t/10/a"].map(|name| format!("{folder}{name}"));
    for key in &keys {
        store.put(key, &mut key.as_bytes()).unwrap();
    }
    let list = |prefix: &str, count_max| {
        let objects = store.list(prefix, count_max).unwrap();
        assert!(objects.iter().all(|object| !keys.contains(&object.key) || object.len == object.key.len() as u64));
        objects.into_iter().map(|object| object.key).collect::<Vec<_>>()
    };
    assert_eq!(list(&format!("{folder}t/1/"), 10), keys[..3]);
    assert_eq!(list(folder, 2).len(), 2);
    assert!(list(&format!("{folder}t/2/"), 10).is_empty());
    assert!(list("", 1000).contains(&keys[3]));
    store.delete(&keys).unwrap();
}
