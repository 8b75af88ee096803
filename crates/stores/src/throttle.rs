//! The plugin's `upload.rate.limit.bytes.per.second`, which all uploads of a broker share.

use std::io::{self, Read};
use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use remote::{ObjectInfo, ObjectStore, StoreError};

/// An upload may make up for this much time that it spent on the network.
const BURST: Duration = Duration::from_secs(1);
/// Small steps let the uploads take turns.
const STEP_BYTES: usize = 256 << 10;

pub struct Throttled {
    store: Arc<dyn ObjectStore>,
    pace: Mutex<Pace>,
}

impl Throttled {
    pub fn new(store: Arc<dyn ObjectStore>, bytes_per_second: u32) -> Throttled {
        Throttled { store, pace: Mutex::new(Pace { bytes_per_second, paid_until: Instant::now() }) }
    }
}

struct Pace {
    bytes_per_second: u32,
    /// The time at which the rate allows all bytes so far.
    paid_until: Instant,
}

impl Pace {
    /// Books `len` bytes, and returns how long their reader has to wait.
    fn book(&mut self, len: usize, now: Instant) -> Duration {
        let cost = Duration::from_secs(len as u64) / self.bytes_per_second;
        self.paid_until = self.paid_until.max(now.checked_sub(BURST).unwrap_or(now)) + cost;
        self.paid_until.saturating_duration_since(now)
    }
}

struct PacedReader<'a> {
    source: &'a mut dyn Read,
    pace: &'a Mutex<Pace>,
}

impl Read for PacedReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let step = buffer.len().min(STEP_BYTES);
        let len = self.source.read(&mut buffer[..step])?;
        let wait = self.pace.lock().unwrap_or_else(PoisonError::into_inner).book(len, Instant::now());
        std::thread::sleep(wait);
        Ok(len)
    }
}

impl ObjectStore for Throttled {
    fn put(&self, key: &str, source: &mut dyn Read) -> Result<(), StoreError> {
        self.store.put(key, &mut PacedReader { source, pace: &self.pace })
    }

    fn get(&self, key: &str, range: Range<u64>) -> Result<Vec<u8>, StoreError> {
        self.store.get(key, range)
    }

    fn range_bytes(&self) -> u64 {
        self.store.range_bytes()
    }

    fn delete(&self, keys: &[String]) -> Result<(), StoreError> {
        self.store.delete(keys)
    }

    fn list(&self, prefix: &str, count_max: usize) -> Result<Vec<ObjectInfo>, StoreError> {
        self.store.list(prefix, count_max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idle_time_buys_only_a_short_burst() {
        let start = Instant::now();
        let mut pace = Pace { bytes_per_second: 1000, paid_until: start };
        assert_eq!(pace.book(500, start), Duration::from_millis(500));
        assert_eq!(pace.book(500, start), Duration::from_secs(1));
        let later = start + Duration::from_secs(60);
        assert_eq!(pace.book(1000, later), Duration::ZERO);
        assert_eq!(pace.book(2000, later), Duration::from_secs(2));
    }
}
