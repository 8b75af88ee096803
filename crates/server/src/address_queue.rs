//! A queue in which addresses take turns, so that a crowd from one address delays each of the others by one item at most.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Bound::{Excluded, Unbounded};

/// Each address's items leave in the order of their keys. Invariant: no address is without items.
pub struct AddressQueue<K, V> {
    items: BTreeMap<IpAddr, BTreeMap<K, V>>,
    last: Option<IpAddr>,
}

impl<K, V> Default for AddressQueue<K, V> {
    fn default() -> Self {
        AddressQueue { items: BTreeMap::new(), last: None }
    }
}

impl<K: Ord + Copy, V> AddressQueue<K, V> {
    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    pub fn insert(&mut self, address: IpAddr, key: K, value: V) {
        self.items.entry(address).or_default().insert(key, value);
    }

    pub fn remove(&mut self, address: IpAddr, key: K) -> Option<V> {
        let own = self.items.get_mut(&address)?;
        let value = own.remove(&key);
        if own.is_empty() {
            self.items.remove(&address);
        }
        value
    }

    pub fn pop(&mut self) -> Option<V> {
        let later = self.items.range((self.last.map_or(Unbounded, Excluded), Unbounded));
        let (address, key) =
            later.chain(&self.items).find_map(|(address, own)| Some((*address, *own.keys().next()?)))?;
        self.last = Some(address);
        self.remove(address, key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_address_passes_a_crowd() {
        let mut queue = AddressQueue::default();
        (0..4).for_each(|number| queue.insert([10, 0, 0, 2].into(), number, number));
        assert_eq!(queue.pop(), Some(0));
        (8..10).for_each(|number| queue.insert([10, 0, 0, 1].into(), number, number));
        assert_eq!(Vec::from_iter(std::iter::from_fn(|| queue.pop())), [8, 1, 9, 2, 3]);
        assert!(queue.is_empty());
    }
}
