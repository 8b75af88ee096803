//! Limits the transaction markers that one client has in flight to one broker. All clients' markers share a connection, so without
//! the limit they would wait behind one client's whole backlog.

use std::collections::{BTreeMap, VecDeque};

use protocol::NodeId;

use crate::client_key::ClientKey;

const IN_FLIGHT_MAX: usize = 2_000;

pub(super) type WindowKey = (ClientKey, NodeId);

/// Invariant: `reopened` lists each window once that has room and waiting items.
pub(super) struct MarkerWindows<T> {
    in_flight: BTreeMap<WindowKey, usize>,
    waiting: BTreeMap<WindowKey, VecDeque<T>>,
    reopened: VecDeque<WindowKey>,
}

impl<T> Default for MarkerWindows<T> {
    fn default() -> Self {
        MarkerWindows { in_flight: BTreeMap::new(), waiting: BTreeMap::new(), reopened: VecDeque::new() }
    }
}

impl<T> MarkerWindows<T> {
    fn has_room(&self, key: WindowKey) -> bool {
        self.in_flight.get(&key).is_none_or(|count| *count < IN_FLIGHT_MAX)
    }

    /// Returns the item if its `count` markers may be sent now. Only one that has waited goes ahead of the waiting ones.
    pub fn admit(&mut self, key: WindowKey, item: T, count: usize, has_waited: bool) -> Option<T> {
        if !self.has_room(key) || (!has_waited && self.waiting.contains_key(&key)) {
            self.waiting.entry(key).or_default().push_back(item);
            return None;
        }
        *self.in_flight.entry(key).or_default() += count;
        if !self.has_room(key) {
            self.reopened.retain(|other| *other != key);
        }
        Some(item)
    }

    /// The request with these markers has been answered or has failed.
    pub fn release(&mut self, key: WindowKey, count: usize) {
        let had_room = self.has_room(key);
        let rest = self.in_flight.remove(&key).expect("the markers were admitted") - count;
        self.in_flight.extend((rest > 0).then_some((key, rest)));
        if !had_room && self.has_room(key) && self.waiting.contains_key(&key) {
            self.reopened.push_back(key);
        }
    }

    pub fn has_ready(&self) -> bool {
        !self.reopened.is_empty()
    }

    /// Removes the oldest item of a window with room. The windows take turns.
    pub fn take_ready(&mut self) -> Option<T> {
        let key = self.reopened.pop_front()?;
        let queue = self.waiting.get_mut(&key)?;
        let item = queue.pop_front();
        match queue.is_empty() {
            true => _ = self.waiting.remove(&key),
            false => self.reopened.push_back(key),
        }
        item
    }

    pub fn check(&self) {
        assert_eq!(self.waiting.keys().filter(|key| self.has_room(**key)).count(), self.reopened.len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backlog_delays_only_its_own_client_at_its_own_broker() {
        let [heavy, light] = [1, 2].map(|host| ClientKey::of(None, [127, 0, 0, host].into()));
        let (mut windows, full) = (MarkerWindows::default(), (heavy, NodeId(1)));
        assert_eq!((0..8).filter_map(|item| windows.admit(full, item, 500, false)).count(), 4);
        assert!([(light, NodeId(1)), (heavy, NodeId(2))].iter().all(|key| windows.admit(*key, 0, 1, false).is_some()));
        assert_eq!(windows.take_ready(), None);
        windows.release(full, 500);
        assert_eq!(windows.admit(full, 8, 1, false), None, "a new item overtakes none");
        assert_eq!(windows.take_ready().and_then(|item| windows.admit(full, item, 500, true)), Some(4));
        assert!(!windows.has_ready());
        // The rest goes to a new leader, so no further response reopens this window.
        windows.release(full, 2_000);
        assert_eq!(std::iter::from_fn(|| windows.take_ready()).collect::<Vec<_>>(), [5, 6, 7, 8]);
        windows.check();
    }
}
