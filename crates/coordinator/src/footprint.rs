//! Estimates the memory of groups and transactional ids, so that the broker can keep them within its budget.

use std::collections::{BTreeMap, BTreeSet};

use crate::events::ClientInfo;

/// An ordered map allocates room for this many entries at a time, and is about half full.
const NODE_ENTRIES: usize = 11;
/// Measuring a group takes time in proportion to its size. It is measured again once its changes, in bytes of records, reach
/// this fraction of that size. A record's byte takes at most about 50 bytes of memory.
const CHANGED_FRACTION: usize = 256;

/// The memory of a group or a transactional id. It is 0 once that is gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Footprint {
    pub key: u64,
    pub bytes: usize,
}

impl Footprint {
    /// Ids can be long, so footprints are stored under a hash.
    pub fn key_of(id: &str) -> u64 {
        xxhash_rust::xxh3::xxh3_64(id.as_bytes())
    }
}

/// The groups that have changed since they were last looked at, each with the bytes of the change.
#[derive(Default)]
pub(crate) struct ChangedGroups(BTreeMap<String, usize>);

impl ChangedGroups {
    /// A change of this size causes a measurement.
    pub const LARGE: usize = usize::MAX;

    pub fn note(&mut self, group: &str, bytes: usize) {
        match self.0.get_mut(group) {
            Some(changed) => *changed = changed.saturating_add(bytes),
            None if bytes > 0 => drop(self.0.insert(group.to_owned(), bytes)),
            None => {}
        }
    }

    pub fn take(&mut self) -> BTreeMap<String, usize> {
        std::mem::take(&mut self.0)
    }
}

/// A group's last size, and the bytes of its changes since then.
#[derive(Default)]
struct Measurement {
    bytes: usize,
    /// The part of `bytes` that is not offsets.
    member_bytes: usize,
    unmeasured: usize,
}

#[derive(Default)]
pub(crate) struct Measurements(BTreeMap<u64, Measurement>);

impl Measurements {
    pub fn bytes_of(&self, id: &str) -> usize {
        self.0.get(&Footprint::key_of(id)).map_or(0, |last| last.bytes)
    }

    pub fn member_bytes_of(&self, id: &str) -> usize {
        self.0.get(&Footprint::key_of(id)).map_or(0, |last| last.member_bytes)
    }

    /// Returns the group's new footprint if it was measured and differs. `measure` returns the bytes of its members and of its offsets.
    pub fn update(&mut self, id: &str, changed: usize, measure: impl FnOnce() -> (usize, usize)) -> Option<Footprint> {
        let key = Footprint::key_of(id);
        let last = self.0.entry(key).or_default();
        last.unmeasured = last.unmeasured.saturating_add(changed);
        if last.unmeasured < last.bytes / CHANGED_FRACTION {
            return None;
        }
        let (before, (member_bytes, offset_bytes)) = (last.bytes, measure());
        let bytes = member_bytes + offset_bytes;
        *last = Measurement { bytes, member_bytes, unmeasured: 0 };
        if bytes == 0 {
            self.0.remove(&key);
        }
        (bytes != before).then_some(Footprint { key, bytes })
    }
}

fn tree_bytes(len: usize, entry_bytes: usize) -> usize {
    if len == 0 { 0 } else { NODE_ENTRIES.max(2 * len) * entry_bytes + 16 }
}

/// The map's own memory, without what its keys and values point to.
pub(crate) fn of_map<K, V>(map: &BTreeMap<K, V>) -> usize {
    tree_bytes(map.len(), size_of::<K>() + size_of::<V>())
}

pub(crate) fn of_set<T>(set: &BTreeSet<T>) -> usize {
    tree_bytes(set.len(), size_of::<T>())
}

/// The map's memory with that of its keys and values.
pub(crate) fn of_named<K: AsRef<str>, V>(map: &BTreeMap<K, V>, of_value: impl Fn(&V) -> usize) -> usize {
    of_map(map) + map.iter().map(|(name, value)| name.as_ref().len() + of_value(value)).sum::<usize>()
}

pub(crate) fn of_names(names: &BTreeSet<String>) -> usize {
    of_set(names) + names.iter().map(String::len).sum::<usize>()
}

pub(crate) fn of_nested<K, V>(map: &BTreeMap<K, V>, of_value: impl Fn(&V) -> usize) -> usize {
    of_map(map) + map.values().map(of_value).sum::<usize>()
}

pub(crate) fn of_texts<const N: usize>(texts: [&Option<String>; N]) -> usize {
    texts.into_iter().flatten().map(String::len).sum()
}

pub(crate) fn of_client(client: &ClientInfo) -> usize {
    client.client_id.len() + client.client_host.len()
}

pub(crate) fn of_protocols(protocols: &[(String, Vec<u8>)]) -> usize {
    size_of_val(protocols) + protocols.iter().map(|(name, metadata)| name.len() + metadata.len()).sum::<usize>()
}
