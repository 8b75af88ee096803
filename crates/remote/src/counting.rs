//! Counts the requests that a store gets.

use std::io::{self, Read};
use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};

use crate::{ObjectInfo, ObjectStore, PlainStream, StoreError};

/// The requests that a store has had since the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequestCounts {
    pub puts: u64,
    pub gets: u64,
    pub deletes: u64,
    pub lists: u64,
    pub errors: u64,
    pub bytes_written: u64,
    pub bytes_read: u64,
}

pub(crate) struct CountingStore {
    store: Arc<dyn ObjectStore>,
    counts: Mutex<RequestCounts>,
}

impl CountingStore {
    pub fn new(store: Arc<dyn ObjectStore>) -> CountingStore {
        CountingStore { store, counts: Mutex::default() }
    }

    pub fn counts(&self) -> RequestCounts {
        *self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn count<T>(&self, result: &Result<T, StoreError>, add: impl FnOnce(&mut RequestCounts)) {
        let mut counts = self.counts.lock().unwrap_or_else(PoisonError::into_inner);
        counts.errors += u64::from(result.is_err());
        add(&mut counts);
    }

    fn count_put(&self, result: Result<(), StoreError>, bytes: u64) -> Result<(), StoreError> {
        self.count(&result, |counts| {
            counts.puts += 1;
            counts.bytes_written += if result.is_ok() { bytes } else { 0 };
        });
        result
    }
}

impl ObjectStore for CountingStore {
    fn put(&self, key: &str, source: &mut dyn Read) -> Result<(), StoreError> {
        let mut source = CountingReader { source, bytes: 0 };
        let result = self.store.put(key, &mut source);
        self.count_put(result, source.bytes)
    }

    fn put_plain(&self, key: &str, source: &mut PlainStream<'_>) -> Result<(), StoreError> {
        let bytes = source.remaining().into();
        self.count_put(self.store.put_plain(key, source), bytes)
    }

    fn get(&self, key: &str, range: Range<u64>) -> Result<Vec<u8>, StoreError> {
        let result = self.store.get(key, range);
        self.count(&result, |counts| {
            counts.gets += 1;
            counts.bytes_read += result.as_ref().map_or(0, |bytes| bytes.len() as u64);
        });
        result
    }

    fn range_bytes(&self) -> u64 {
        self.store.range_bytes()
    }

    fn delete(&self, keys: &[String]) -> Result<(), StoreError> {
        let result = self.store.delete(keys);
        self.count(&result, |counts| counts.deletes += 1);
        result
    }

    fn list(&self, prefix: &str, count_max: usize) -> Result<Vec<ObjectInfo>, StoreError> {
        let result = self.store.list(prefix, count_max);
        self.count(&result, |counts| counts.lists += 1);
        result
    }
}

struct CountingReader<'a> {
    source: &'a mut dyn Read,
    bytes: u64,
}

impl Read for CountingReader<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        self.source.read(buf).inspect(|len| self.bytes += *len as u64)
    }
}
