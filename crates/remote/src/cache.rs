//! One cache for the manifests, indexes and blocks of all segments.
//!
//! The least recently used entry leaves first, with two exceptions. A block that its reader has finished leaves before
//! the entries that are still in use, because readers that catch up would otherwise evict each other's current blocks. A manifest
//! outlasts many blocks. Entries that nobody uses leave even if there is room, because only the broker that deletes a segment forgets it.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use protocol::PartitionKey;
use protocol::wire::Uuid;

use crate::StoreError;

/// The memory of an entry's bookkeeping and of its value's fixed part.
const ENTRY_BYTES: usize = 512;
/// A manifest stays while the cache is filled this many more times.
const MANIFEST_FILLS: i128 = 32;

/// The part decides the type of the value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Part {
    Manifest,
    OffsetIndex,
    OffsetAndTimeIndex,
    Aborted,
    /// The block of the log that starts at this position.
    Block(u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CacheKey {
    pub partition: PartitionKey,
    pub segment: Uuid,
    pub part: Part,
}

type Value = Arc<dyn Any + Send + Sync>;
/// A load in progress. Its result is the value and its size.
type Load = Arc<OnceLock<Result<(Value, usize), StoreError>>>;
/// The clock at an entry's last use, and a serial number.
type Rank = (i128, u64);

pub(crate) struct Cache {
    state: Mutex<State>,
}

/// Invariants: `order` has the rank of every entry, and `bytes` is the sum of their sizes and at most `bytes_max`.
#[derive(Default)]
struct State {
    bytes_max: usize,
    bytes: usize,
    entries: BTreeMap<CacheKey, Entry>,
    order: BTreeMap<Rank, CacheKey>,
    /// Each load has the size that it is expected to have.
    loads: BTreeMap<CacheKey, (Load, usize)>,
    /// The clock counts the bytes that were ever inserted. An entry is idle after `bytes_max` of them.
    clock: i128,
    serial: u64,
    /// The serial number at the last [`Cache::drop_unused`].
    swept_serial: u64,
}

struct Entry {
    value: Value,
    bytes: usize,
    rank: Rank,
}

impl Cache {
    pub fn new(bytes_max: usize) -> Cache {
        Cache { state: Mutex::new(State { bytes_max, ..State::default() }) }
    }

    pub fn bytes(&self) -> usize {
        self.lock().bytes
    }

    /// Whether the value is cached or being loaded.
    pub fn has(&self, key: CacheKey) -> bool {
        let state = self.lock();
        state.entries.contains_key(&key) || state.loads.contains_key(&key)
    }

    /// Returns the cached value, or loads it. `load` returns the value and the size of its allocations. Concurrent callers
    /// share one load and its result, and a failure is not kept.
    pub fn get<T: Any + Send + Sync>(
        &self,
        key: CacheKey,
        load: impl FnOnce() -> Result<(T, usize), StoreError>,
    ) -> Result<Arc<T>, StoreError> {
        let mut state = self.lock();
        let now = state.use_clock(key);
        let value = match state.set_rank(key, now) {
            Some(value) => value,
            None => {
                let shared = state.loads.entry(key).or_default().0.clone();
                drop(state);
                self.run(key, &shared, load)?
            }
        };
        Ok(value.downcast().expect("each part has one type"))
    }

    /// Loads a value of about `bytes` unless it is cached or being loaded, or would evict an entry that is in use.
    pub fn prefetch<T: Any + Send + Sync>(
        &self,
        key: CacheKey,
        bytes: usize,
        load: impl FnOnce() -> Result<(T, usize), StoreError>,
    ) -> Result<(), StoreError> {
        let mut state = self.lock();
        if state.entries.contains_key(&key) || state.loads.contains_key(&key) || !state.has_room(bytes + ENTRY_BYTES) {
            return Ok(());
        }
        let shared = Load::default();
        state.loads.insert(key, (shared.clone(), bytes + ENTRY_BYTES));
        drop(state);
        self.run(key, &shared, load).map(drop)
    }

    fn run<T: Any + Send + Sync>(
        &self,
        key: CacheKey,
        shared: &Load,
        load: impl FnOnce() -> Result<(T, usize), StoreError>,
    ) -> Result<Value, StoreError> {
        let result = shared.get_or_init(|| load().map(|(value, bytes)| (Arc::new(value) as Value, bytes))).clone();
        let mut state = self.lock();
        // The first caller to get here ends the load, unless `forget` has cancelled it.
        if state.loads.get(&key).is_some_and(|(current, _)| Arc::ptr_eq(current, shared)) {
            state.loads.remove(&key);
            if let Ok((value, bytes)) = &result {
                state.insert(key, value.clone(), bytes + ENTRY_BYTES);
            }
        }
        result.map(|(value, _)| value)
    }

    /// Marks an entry as idle. Idle entries keep a quarter of the cache, for a reader that follows closely.
    pub fn release(&self, key: CacheKey) {
        let mut state = self.lock();
        let idle = state.idle_clock();
        state.set_rank(key, idle);
        let mut room = state.bytes_max / 4;
        let is_kept = |key: &&CacheKey| room.checked_sub(state.entries[key].bytes).map(|left| room = left).is_some();
        let latest_first = state.order.range(..=(idle, u64::MAX)).rev().map(|(_, key)| key);
        let surplus: Vec<CacheKey> = latest_first.skip_while(is_kept).copied().collect();
        surplus.iter().for_each(|key| state.remove(key));
    }

    pub fn forget(&self, is_match: impl Fn(&CacheKey) -> bool) {
        let mut state = self.lock();
        state.loads.retain(|key, _| !is_match(key));
        let keys: Vec<CacheKey> = state.entries.keys().copied().filter(is_match).collect();
        keys.iter().for_each(|key| state.remove(key));
    }

    /// Drops the entries that were not used since the previous call.
    pub fn drop_unused(&self) {
        let mut state = self.lock();
        let unused = state.order.iter().filter(|((_, serial), _)| *serial <= state.swept_serial);
        let keys: Vec<CacheKey> = unused.map(|(_, key)| *key).collect();
        keys.iter().for_each(|key| state.remove(key));
        state.swept_serial = state.serial;
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn use_clock(&self, key: CacheKey) -> i128 {
        self.clock + if key.part == Part::Manifest { MANIFEST_FILLS * self.bytes_max as i128 } else { 0 }
    }

    fn idle_clock(&self) -> i128 {
        self.clock - self.bytes_max as i128
    }

    fn has_room(&self, bytes: usize) -> bool {
        let needed = bytes + self.loads.values().map(|(_, bytes)| bytes).sum::<usize>();
        let mut room = self.bytes_max - self.bytes;
        let mut idle = self.order.range(..=(self.idle_clock(), u64::MAX));
        while room < needed {
            let Some((_, key)) = idle.next() else { return false };
            room += self.entries[key].bytes;
        }
        true
    }

    fn set_rank(&mut self, key: CacheKey, clock: i128) -> Option<Value> {
        let entry = self.entries.get_mut(&key)?;
        self.serial += 1;
        self.order.remove(&entry.rank);
        entry.rank = (clock, self.serial);
        self.order.insert(entry.rank, key);
        Some(entry.value.clone())
    }

    fn insert(&mut self, key: CacheKey, value: Value, bytes: usize) {
        if bytes > self.bytes_max {
            return;
        }
        while self.bytes_max - self.bytes < bytes {
            let oldest = *self.order.values().next().expect("the used bytes belong to entries");
            self.remove(&oldest);
        }
        self.bytes += bytes;
        self.clock += bytes as i128;
        self.serial += 1;
        let rank = (self.use_clock(key), self.serial);
        self.order.insert(rank, key);
        self.entries.insert(key, Entry { value, bytes, rank });
    }

    fn remove(&mut self, key: &CacheKey) {
        if let Some(entry) = self.entries.remove(key) {
            self.order.remove(&entry.rank);
            self.bytes -= entry.bytes;
        }
    }
}
