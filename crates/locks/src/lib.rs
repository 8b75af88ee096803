//! The locks of the state that network threads share. The owner of a `&mut` to a lock reaches its value without locking.
//!
//! In a debug build or with the feature `interleaving`, the simulator may switch to another thread at every acquisition.

#[cfg(any(debug_assertions, feature = "interleaving"))]
mod interleaving;

use std::hash::{BuildHasher, Hash};
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{RwLockReadGuard, RwLockWriteGuard};
use rustc_hash::FxBuildHasher;

#[cfg(any(debug_assertions, feature = "interleaving"))]
use interleaving::acquire;
#[cfg(any(debug_assertions, feature = "interleaving"))]
pub use interleaving::{Step, interleave};
pub use parking_lot::{MappedRwLockReadGuard as ReadGuard, MappedRwLockWriteGuard as WriteGuard, MutexGuard as Guard};

#[cfg(not(any(debug_assertions, feature = "interleaving")))]
#[inline(always)]
fn acquire<G>(_attempt: impl Fn() -> Option<G>, wait: impl FnOnce() -> G) -> G {
    wait()
}

#[derive(Default)]
pub struct Mutex<T>(parking_lot::Mutex<T>);

impl<T> Mutex<T> {
    pub fn new(value: T) -> Self {
        Mutex(parking_lot::Mutex::new(value))
    }

    #[inline]
    pub fn lock(&self) -> Guard<'_, T> {
        acquire(|| self.0.try_lock(), || self.0.lock())
    }

    #[inline]
    pub fn get_mut(&mut self) -> &mut T {
        self.0.get_mut()
    }

    pub fn into_inner(self) -> T {
        self.0.into_inner()
    }
}

pub struct RwLock<T>(parking_lot::RwLock<T>);

impl<T> RwLock<T> {
    pub fn new(value: T) -> Self {
        RwLock(parking_lot::RwLock::new(value))
    }

    /// A thread may hold several read guards of one lock, even while another thread waits to write.
    #[inline]
    pub fn read(&self) -> ReadGuard<'_, T> {
        RwLockReadGuard::map(acquire(|| self.0.try_read_recursive(), || self.0.read_recursive()), |value| value)
    }

    #[inline]
    pub fn write(&self) -> WriteGuard<'_, T> {
        RwLockWriteGuard::map(acquire(|| self.0.try_write(), || self.0.write()), |value| value)
    }

    #[inline]
    pub fn get_mut(&mut self) -> &mut T {
        self.0.get_mut()
    }

    pub fn into_inner(self) -> T {
        self.0.into_inner()
    }
}

/// A value that shares no cache line with its neighbours. Processors fetch lines in pairs.
#[derive(Default)]
#[repr(align(128))]
pub struct Padded<T>(pub T);

/// A list that any thread adds to. Finding it empty takes no lock.
pub struct Queue<T> {
    items: Mutex<Vec<T>>,
    has_items: AtomicBool,
}

impl<T> Default for Queue<T> {
    fn default() -> Self {
        Queue { items: Mutex::default(), has_items: AtomicBool::new(false) }
    }
}

impl<T> Queue<T> {
    #[inline]
    pub fn push(&self, item: T) {
        self.extend([item]);
    }

    #[inline]
    pub fn extend(&self, more: impl IntoIterator<Item = T>) {
        let mut items = self.items.lock();
        items.extend(more);
        self.has_items.store(!items.is_empty(), Ordering::Release);
    }

    /// This is false from [`Queue::get_mut`] until the items are taken.
    #[inline]
    pub fn is_empty(&self) -> bool {
        !self.has_items.load(Ordering::Acquire)
    }

    pub fn take(&self) -> Vec<T> {
        let mut items = Vec::new();
        self.swap(&mut items);
        items
    }

    /// Like [`Queue::take`], but the queue keeps the memory of the caller's empty list.
    #[inline]
    pub fn swap(&self, empty: &mut Vec<T>) {
        debug_assert!(empty.is_empty());
        if !self.is_empty() {
            let mut items = self.items.lock();
            std::mem::swap(&mut *items, empty);
            self.has_items.store(false, Ordering::Release);
        }
    }

    #[inline]
    pub fn get_mut(&mut self) -> &mut Vec<T> {
        *self.has_items.get_mut() = true;
        self.items.get_mut()
    }
}

const STRIPES: usize = 16;

/// Several values, of which a key's hash selects one, so that threads with different keys seldom meet.
#[derive(Default)]
pub struct Striped<T>(Box<[Padded<Mutex<T>>; STRIPES]>);

impl<T> Striped<T> {
    #[inline]
    pub fn lock(&self, key: impl Hash) -> Guard<'_, T> {
        // A hash map inside the stripe uses the lowest and the highest bits.
        self.0[(FxBuildHasher.hash_one(key) >> 32) as usize % STRIPES].0.lock()
    }

    /// Locks one stripe after another.
    pub fn iter(&self) -> impl Iterator<Item = Guard<'_, T>> {
        self.0.iter().map(|stripe| stripe.0.lock())
    }
}
