//! The offset map holds the latest offset of each key in the dirty section. Like Kafka's
//! `SkimpyOffsetMap`, it uses open addressing and stores a hash instead of the key, in 24 bytes per
//! entry.

use md5::{Digest, Md5};
use protocol::Offset;

/// The size of a hash and an offset.
pub const ENTRY_BYTES: u64 = 24;
/// Kafka's limit for the map of one cleaner thread.
const MAP_BYTES_MAX: u64 = i32::MAX as u64;

#[derive(Clone, Copy)]
struct Entry {
    hash: [u8; 16],
    /// This is −1 in an empty slot.
    offset: Offset,
}

pub struct OffsetMap {
    slots: Vec<Entry>,
    used: usize,
    /// The maximum number of keys. It keeps probe sequences short.
    keys_max: usize,
    /// The last offset that the map covers. Later records are retained unchanged.
    pub latest_offset: Offset,
}

impl OffsetMap {
    /// Creates a map that holds as many keys as Kafka's map of `bytes`, but allocates only what
    /// `keys` keys need.
    pub fn new(bytes: i64, load_factor: f64, keys: u64) -> OffsetMap {
        let slots_max = (bytes.max(0) as u64).min(MAP_BYTES_MAX) / ENTRY_BYTES;
        let keys_max = (slots_max as f64 * load_factor) as u64;
        let slots = ((keys as f64 / load_factor.max(0.01)) as u64 + 2).min(slots_max.max(1));
        let empty = Entry { hash: [0; 16], offset: Offset::NONE };
        OffsetMap {
            slots: vec![empty; slots as usize],
            used: 0,
            keys_max: keys_max as usize,
            latest_offset: Offset::NONE,
        }
    }

    /// Whether the map is full. The caller then adds no more keys, not even known ones.
    pub fn is_full(&self) -> bool {
        self.used >= self.keys_max.min(self.slots.len() - 1)
    }

    pub fn len(&self) -> usize {
        self.used
    }

    pub fn put(&mut self, key: &[u8], offset: Offset) {
        let hash = Md5::digest(key).into();
        let at = self.find(&hash);
        let slot = &mut self.slots[at];
        if !slot.offset.is_known() {
            self.used += 1;
        }
        *slot = Entry { hash, offset };
        self.latest_offset = offset;
    }

    pub fn get(&self, key: &[u8]) -> Option<Offset> {
        let offset = self.slots[self.find(&Md5::digest(key).into())].offset;
        offset.is_known().then_some(offset)
    }

    /// Returns the slot of a hash, or the empty slot for it. The map always has an empty slot.
    fn find(&self, hash: &[u8; 16]) -> usize {
        let [start, step] = [0, 8].map(|at| {
            let half: [u8; 8] = hash[at..at + 8].try_into().expect("eight bytes");
            u64::from_be_bytes(half)
        });
        let count = self.slots.len() as u64;
        let mut at = (start % count) as usize;
        // The first probes use strides derived from the hash, which separates colliding keys.
        // Linear probing follows.
        for attempt in 0..self.slots.len() + 8 {
            let slot = &self.slots[at];
            if !slot.offset.is_known() || slot.hash == *hash {
                break;
            }
            let stride = if attempt < 8 { (step >> (attempt * 8)) % count } else { 1 };
            at = ((at as u64 + stride.max(1)) % count) as usize;
        }
        at
    }
}

#[cfg(test)]
mod tests {
    use protocol::Offset;

    use super::{ENTRY_BYTES, OffsetMap};

    #[test]
    fn every_key_has_its_latest_offset_in_a_full_map() {
        let mut map = OffsetMap::new(1000 * ENTRY_BYTES as i64, 0.9, 1 << 40);
        for round in 0..2 {
            for key in 0..900i64 {
                if round == 0 {
                    assert!(!map.is_full(), "{key}");
                }
                map.put(&key.to_be_bytes(), Offset(round * 1000 + key));
            }
        }
        assert!(map.is_full());
        assert_eq!((map.len(), map.latest_offset), (900, Offset(1899)));
        for key in 0..900i64 {
            assert_eq!(map.get(&key.to_be_bytes()), Some(Offset(1000 + key)));
        }
        assert_eq!(map.get(b"never seen"), None);
    }

    #[test]
    fn a_small_section_takes_little_memory_and_is_never_full() {
        let mut map = OffsetMap::new(128 << 20, 0.9, 10);
        assert!(map.slots.len() < 20);
        for key in 0..10i64 {
            assert!(!map.is_full());
            map.put(&key.to_be_bytes(), Offset(key));
        }
        assert!(!map.is_full());
    }
}
