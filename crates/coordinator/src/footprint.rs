//! Estimates the memory of groups and transactional ids, so that the broker can keep them within its budget.
//!
//! Each group and id counts for one client. That client is not stored, so loaded state belongs to [`NOBODY`] until a client takes it over.

use std::collections::{BTreeMap, BTreeSet};

use crate::events::ClientInfo;
use crate::small_map::SmallMap;

/// The client of timers and of loaded state.
pub(crate) const NOBODY: u64 = 0;
/// A node of an ordered map has room for this many entries. A map that grows at its end has one node for every [`NODE_FILL`].
const NODE_ENTRIES: usize = 11;
const NODE_FILL: usize = 7;
/// Measuring a group takes time in proportion to its size. It is measured again once its changes, in bytes of records, reach
/// this fraction of that size. A record's byte takes at most about 50 bytes of memory.
const CHANGED_FRACTION: usize = 256;

/// A change of the memory that counts for a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Charge {
    pub client: u64,
    pub bytes: isize,
    /// The part of `bytes` that was loaded, and has counted for nobody until now.
    pub inherited: usize,
}

/// The charges that the shard's owner has not taken yet.
#[derive(Default)]
pub(crate) struct Charges(Vec<Charge>);

impl Charges {
    /// Notes that something had one client and size, and now has another.
    pub fn replace(&mut self, (old_client, old_bytes): (u64, usize), (client, bytes): (u64, usize)) {
        if (old_client, old_bytes) != (client, bytes) {
            let inherited = if old_client == NOBODY && client != NOBODY { old_bytes.min(bytes) } else { 0 };
            self.add(Charge { client: old_client, bytes: -old_bytes.cast_signed(), inherited: 0 });
            self.add(Charge { client, bytes: bytes.cast_signed(), inherited });
        }
    }

    fn add(&mut self, charge: Charge) {
        match self.0.last_mut() {
            Some(last) if last.client == charge.client => {
                (last.bytes, last.inherited) = (last.bytes + charge.bytes, last.inherited + charge.inherited);
            }
            _ => self.0.extend(Some(charge).filter(|charge| charge.bytes != 0)),
        }
    }

    pub fn take(&mut self) -> Vec<Charge> {
        std::mem::take(&mut self.0)
    }
}

/// Ids can be long, so indexes have their hashes.
pub(crate) fn key_of(id: &str) -> u64 {
    xxhash_rust::xxh3::xxh3_64(id.as_bytes())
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

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn take(&mut self) -> BTreeMap<String, usize> {
        std::mem::take(&mut self.0)
    }
}

/// A group's last size, and the bytes of its changes since then.
#[derive(Default)]
struct Measurement {
    /// The latest client that has made the group grow.
    client: u64,
    bytes: usize,
    /// The part of `bytes` that is not offsets.
    member_bytes: usize,
    unmeasured: usize,
}

#[derive(Default)]
pub(crate) struct Measurements {
    groups: BTreeMap<u64, Measurement>,
    pub charges: Charges,
}

impl Measurements {
    pub const ENTRY_BYTES: usize = entry_bytes::<u64, Measurement>();

    pub fn bytes_of(&self, id: &str) -> usize {
        self.groups.get(&key_of(id)).map_or(0, |last| last.bytes)
    }

    pub fn member_bytes_of(&self, id: &str) -> usize {
        self.groups.get(&key_of(id)).map_or(0, |last| last.member_bytes)
    }

    /// Notes a client's change of a group. `measure` returns the bytes of its members and of its offsets.
    pub fn update(&mut self, id: &str, client: u64, changed: usize, measure: impl FnOnce() -> (usize, usize)) {
        let key = key_of(id);
        let last = self.groups.entry(key).or_default();
        last.unmeasured = last.unmeasured.saturating_add(changed);
        if last.unmeasured < last.bytes / CHANGED_FRACTION {
            return;
        }
        let (member_bytes, offset_bytes) = measure();
        let bytes = member_bytes + offset_bytes;
        let client = if bytes > last.bytes && client != NOBODY { client } else { last.client };
        self.charges.replace((last.client, last.bytes), (client, bytes));
        *last = Measurement { client, bytes, member_bytes, unmeasured: 0 };
        if bytes == 0 {
            self.groups.remove(&key);
        }
    }
}

/// The size of the block that the allocator uses. Its sizes are multiples of 16, and four of them lie between two powers of two.
pub(crate) const fn allocated(bytes: usize) -> usize {
    let step = bytes.next_power_of_two() / 8;
    bytes.next_multiple_of(if step < 16 { 16 } else { step })
}

pub(crate) const fn tree_bytes(len: usize, entry_bytes: usize) -> usize {
    let nodes =
        if len <= NODE_ENTRIES { len.div_ceil(NODE_ENTRIES) } else { 2 + len / NODE_FILL + len / NODE_FILL / 6 };
    // An inner node also has a pointer to each child.
    nodes * allocated(NODE_ENTRIES * entry_bytes + 12) + nodes / NODE_FILL * 96
}

/// One entry's part of a large map.
pub(crate) const fn entry_bytes<K, V>() -> usize {
    tree_bytes(10_000, size_of::<K>() + size_of::<V>()) / 10_000
}

pub(crate) fn of_text(text: &str) -> usize {
    allocated(text.len())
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
    of_map(map) + map.iter().map(|(name, value)| of_text(name.as_ref()) + of_value(value)).sum::<usize>()
}

pub(crate) fn of_small<K: AsRef<str>, V>(map: &SmallMap<K, V>, of_value: impl Fn(&V) -> usize) -> usize {
    map.bytes() + map.iter().map(|(name, value)| of_text(name.as_ref()) + of_value(value)).sum::<usize>()
}

pub(crate) fn of_names(names: &BTreeSet<String>) -> usize {
    of_set(names) + names.iter().map(|name| of_text(name)).sum::<usize>()
}

pub(crate) fn of_nested<K, V>(map: &BTreeMap<K, V>, of_value: impl Fn(&V) -> usize) -> usize {
    of_map(map) + map.values().map(of_value).sum::<usize>()
}

pub(crate) fn of_texts<const N: usize>(texts: [&Option<String>; N]) -> usize {
    texts.into_iter().flatten().map(|text| of_text(text)).sum()
}

pub(crate) fn of_client(client: &ClientInfo) -> usize {
    of_text(&client.client_id) + of_text(&client.client_host)
}

pub(crate) fn of_protocols(protocols: &[(String, Vec<u8>)]) -> usize {
    size_of_val(protocols) + protocols.iter().map(|(name, metadata)| name.len() + metadata.len()).sum::<usize>()
}
