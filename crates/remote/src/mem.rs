//! An object store in memory, with faults, for tests and the simulator. The same calls always have the same results.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::ops::{Bound, Range};
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::{ErrorKind, ObjectInfo, ObjectStore, StoreError};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FaultMode {
    #[default]
    None,
    /// Every call fails without an effect.
    Unavailable,
    /// Every call is refused.
    Denied,
    /// Every put is refused.
    Full,
    /// This share of the calls fails: before its effect, half way, or after it, as if the response were lost.
    Flaky { seed: u64, percent: u8 },
}

#[derive(Default)]
pub struct MemoryStore {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    objects: BTreeMap<String, Vec<u8>>,
    mode: FaultMode,
    /// The generator's state in [`FaultMode::Flaky`].
    seed: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Success,
    FailsHalfWay,
    ResponseLost,
}

impl Outcome {
    fn respond<T>(self, response: T) -> Result<T, StoreError> {
        if self == Outcome::Success { Ok(response) } else { Err(unavailable()) }
    }
}

fn unavailable() -> StoreError {
    StoreError::new(ErrorKind::Unavailable, "the store has not answered")
}

impl MemoryStore {
    pub fn new() -> MemoryStore {
        MemoryStore::default()
    }

    /// Faults affect only the calls of [`ObjectStore`].
    pub fn set_fault(&self, mode: FaultMode) {
        let mut state = self.lock();
        state.mode = mode;
        if let FaultMode::Flaky { seed, .. } = mode {
            state.seed = seed;
        }
    }

    /// The keys of all objects, in order.
    pub fn keys(&self) -> Vec<String> {
        self.lock().objects.keys().cloned().collect()
    }

    pub fn object(&self, key: &str) -> Option<Vec<u8>> {
        self.lock().objects.get(key).cloned()
    }

    pub fn insert(&self, key: &str, bytes: Vec<u8>) {
        self.lock().objects.insert(key.to_owned(), bytes);
    }

    pub fn remove(&self, key: &str) -> Option<Vec<u8>> {
        self.lock().objects.remove(key)
    }

    /// Inverts the bits of `mask` in one byte. Returns whether that byte exists.
    pub fn flip_bits(&self, key: &str, at: usize, mask: u8) -> bool {
        self.lock().objects.get_mut(key).and_then(|bytes| bytes.get_mut(at)).map(|byte| *byte ^= mask).is_some()
    }

    /// Decides how a call ends. An error means that it has no effect.
    fn begin(&self, is_put: bool) -> Result<Outcome, StoreError> {
        let mut state = self.lock();
        match state.mode {
            FaultMode::Unavailable => Err(unavailable()),
            FaultMode::Denied => Err(StoreError::new(ErrorKind::Denied, "the store denies access")),
            FaultMode::Full if is_put => Err(StoreError::new(ErrorKind::Full, "the store is full")),
            FaultMode::None | FaultMode::Full => Ok(Outcome::Success),
            FaultMode::Flaky { percent, .. } => {
                let mut rng = fastrand::Rng::with_seed(state.seed);
                let (fails, how) = (rng.u8(0..100) < percent, rng.u8(0..3));
                state.seed = rng.get_seed();
                match (fails, how) {
                    (false, _) => Ok(Outcome::Success),
                    (true, 0) => Err(unavailable()),
                    (true, 1) => Ok(Outcome::FailsHalfWay),
                    (true, _) => Ok(Outcome::ResponseLost),
                }
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ObjectStore for MemoryStore {
    fn put(&self, key: &str, source: &mut dyn Read) -> Result<(), StoreError> {
        let outcome = self.begin(true)?;
        let failed = |error: io::Error| StoreError::new(ErrorKind::Source, error.to_string());
        let mut bytes = Vec::new();
        if outcome == Outcome::FailsHalfWay {
            source.take(100).read_to_end(&mut bytes).map_err(failed)?;
        } else {
            source.read_to_end(&mut bytes).map_err(failed)?;
            self.insert(key, bytes);
        }
        outcome.respond(())
    }

    fn get(&self, key: &str, range: Range<u64>) -> Result<Vec<u8>, StoreError> {
        assert!(!range.is_empty(), "HTTP cannot express an empty range");
        self.begin(false)?.respond(())?;
        let state = self.lock();
        let missing = || StoreError::new(ErrorKind::NotFound, format!("the object {key} does not exist"));
        let bytes = state.objects.get(key).ok_or_else(missing)?;
        let within = |at: u64| at.min(bytes.len() as u64) as usize;
        Ok(bytes[within(range.start)..within(range.end)].to_vec())
    }

    fn delete(&self, keys: &[String]) -> Result<(), StoreError> {
        let outcome = self.begin(false)?;
        let count = if outcome == Outcome::FailsHalfWay { keys.len() / 2 } else { keys.len() };
        for key in &keys[..count] {
            self.remove(key);
        }
        outcome.respond(())
    }

    fn list(&self, prefix: &str, count_max: usize) -> Result<Vec<ObjectInfo>, StoreError> {
        self.begin(false)?.respond(())?;
        let state = self.lock();
        let objects = state.objects.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        let below = objects.take_while(|(key, _)| key.starts_with(prefix)).take(count_max);
        Ok(below.map(|(key, bytes)| ObjectInfo { key: key.clone(), len: bytes.len() as u64 }).collect())
    }
}
