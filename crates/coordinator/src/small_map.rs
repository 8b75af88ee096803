//! An ordered map for state of which a node has millions of small instances.
//!
//! A `BTreeMap` allocates room for eleven entries with its first one, and stays about half full. This map is a sorted vector without
//! spare room while it is small. It becomes a tree before moving its entries would take long.

use std::borrow::Borrow;
use std::collections::{BTreeMap, btree_map};
use std::fmt;

use crate::footprint::{allocated, tree_bytes};

const VECTOR_ENTRIES_MAX: usize = 1024;
const VECTOR_BYTES_MAX: usize = 64 << 10;

/// Invariant: a vector is sorted by key, has no key twice, and has at most [`SmallMap::VECTOR_LEN_MAX`] entries.
#[derive(Clone)]
#[allow(clippy::box_collection)] // the box keeps the map as small as a vector
pub(crate) enum SmallMap<K, V> {
    Vector(Vec<(K, V)>),
    Tree(Box<BTreeMap<K, V>>),
}

impl<K, V> SmallMap<K, V> {
    const VECTOR_LEN_MAX: usize = match VECTOR_BYTES_MAX / size_of::<(K, V)>() {
        len if len < VECTOR_ENTRIES_MAX => len,
        _ => VECTOR_ENTRIES_MAX,
    };

    pub const fn new() -> Self {
        Self::Vector(Vec::new())
    }

    pub fn len(&self) -> usize {
        match self {
            Self::Vector(entries) => entries.len(),
            Self::Tree(tree) => tree.len(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The map's own memory, without what its keys and values point to.
    pub fn bytes(&self) -> usize {
        match self {
            Self::Vector(entries) => allocated(entries.capacity() * size_of::<(K, V)>()),
            Self::Tree(tree) => tree_bytes(tree.len(), size_of::<K>() + size_of::<V>()),
        }
    }

    /// The result of [`SmallMap::bytes`] after this many insertions.
    pub fn bytes_for(len: usize) -> usize {
        match len <= Self::VECTOR_LEN_MAX {
            true => allocated(len * size_of::<(K, V)>()),
            false => tree_bytes(len, size_of::<K>() + size_of::<V>()),
        }
    }

    pub fn iter(&self) -> Iter<'_, K, V> {
        match self {
            Self::Vector(entries) => Iter::Vector(entries.iter()),
            Self::Tree(tree) => Iter::Tree(tree.iter()),
        }
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = (&K, &mut V)> {
        let (entries, tree) = match self {
            Self::Vector(entries) => (&mut entries[..], None),
            Self::Tree(tree) => (&mut [][..], Some(&mut **tree)),
        };
        entries.iter_mut().map(|(key, value)| (&*key, value)).chain(tree.into_iter().flatten())
    }

    pub fn keys(&self) -> impl Iterator<Item = &K> + Clone {
        self.iter().map(|(key, _)| key)
    }

    pub fn values(&self) -> impl Iterator<Item = &V> + Clone {
        self.iter().map(|(_, value)| value)
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.iter_mut().map(|(_, value)| value)
    }
}

fn search<K: Borrow<Q>, V, Q: Ord + ?Sized>(entries: &[(K, V)], key: &Q) -> Result<usize, usize> {
    entries.binary_search_by(|(known, _)| known.borrow().cmp(key))
}

impl<K: Ord, V> SmallMap<K, V> {
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        match self {
            Self::Vector(entries) => search(entries, key).ok().map(|at| &entries[at].1),
            Self::Tree(tree) => tree.get(key),
        }
    }

    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        match self {
            Self::Vector(entries) => search(entries, key).ok().map(|at| &mut entries[at].1),
            Self::Tree(tree) => tree.get_mut(key),
        }
    }

    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.get(key).is_some()
    }

    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        let mut new = Some(value);
        let stored = self.get_or_insert_with(key, || new.take().expect("it is taken once"));
        new.map(|value| std::mem::replace(stored, value))
    }

    pub fn get_or_default(&mut self, key: K) -> &mut V
    where
        V: Default,
    {
        self.get_or_insert_with(key, V::default)
    }

    fn get_or_insert_with(&mut self, key: K, make: impl FnOnce() -> V) -> &mut V {
        if let Self::Vector(entries) = self
            && entries.len() == Self::VECTOR_LEN_MAX
            && search(entries, &key).is_err()
        {
            *self = Self::Tree(Box::new(std::mem::take(entries).into_iter().collect()));
        }
        match self {
            Self::Vector(entries) => {
                let at = search(entries, &key).unwrap_or_else(|at| {
                    entries.reserve_exact(1);
                    entries.insert(at, (key, make()));
                    at
                });
                &mut entries[at].1
            }
            Self::Tree(tree) => tree.entry(key).or_insert_with(make),
        }
    }

    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let removed = match self {
            Self::Vector(entries) => search(entries, key).ok().map(|at| entries.remove(at).1),
            Self::Tree(tree) => tree.remove(key),
        };
        self.shrink();
        removed
    }

    pub fn retain(&mut self, mut keeps: impl FnMut(&K, &mut V) -> bool) {
        match self {
            Self::Vector(entries) => entries.retain_mut(|(key, value)| keeps(key, value)),
            Self::Tree(tree) => tree.retain(keeps),
        }
        self.shrink();
    }

    fn shrink(&mut self) {
        match self {
            Self::Vector(entries) if 2 * entries.len() <= entries.capacity() => entries.shrink_to_fit(),
            Self::Tree(tree) if 2 * tree.len() <= Self::VECTOR_LEN_MAX => {
                *self = Self::Vector(std::mem::take(&mut **tree).into_iter().collect());
            }
            _ => {}
        }
    }
}

impl<K, V> Default for SmallMap<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: PartialEq, V: PartialEq> PartialEq for SmallMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.len() == other.len() && self.iter().eq(other)
    }
}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for SmallMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}

impl<K: Ord, V> Extend<(K, V)> for SmallMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        entries.into_iter().for_each(|(key, value)| _ = self.insert(key, value));
    }
}

impl<K: Ord, V> FromIterator<(K, V)> for SmallMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut map = Self::new();
        map.extend(entries);
        map
    }
}

impl<'a, K, V> IntoIterator for &'a SmallMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Iter<'a, K, V>;

    fn into_iter(self) -> Iter<'a, K, V> {
        self.iter()
    }
}

pub(crate) enum Iter<'a, K, V> {
    Vector(std::slice::Iter<'a, (K, V)>),
    Tree(btree_map::Iter<'a, K, V>),
}

impl<K, V> Clone for Iter<'_, K, V> {
    fn clone(&self) -> Self {
        match self {
            Self::Vector(entries) => Self::Vector(entries.clone()),
            Self::Tree(entries) => Self::Tree(entries.clone()),
        }
    }
}

impl<'a, K, V> Iterator for Iter<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        match self {
            Self::Vector(entries) => entries.next().map(|(key, value)| (key, value)),
            Self::Tree(entries) => entries.next(),
        }
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        match self {
            Self::Vector(entries) => entries.size_hint(),
            Self::Tree(entries) => entries.size_hint(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_behaves_like_a_tree_while_it_grows_and_shrinks() {
        let (mut map, mut model, mut rng) = (SmallMap::new(), BTreeMap::new(), fastrand::Rng::with_seed(1));
        for (insertions, is_tree) in [(9, true), (1, false), (9, true), (0, false)] {
            for value in 0..10_000 {
                let key = rng.i32(0..2_000);
                match rng.u8(0..10) < insertions {
                    true => assert_eq!(map.insert(key, value), model.insert(key, value)),
                    false => assert_eq!(map.remove(&key), model.remove(&key)),
                }
                assert_eq!(map.get(&(key / 2)), model.get(&(key / 2)));
            }
            assert!(map.iter().eq(&model) && map.iter_mut().eq(&mut model));
            assert_eq!(matches!(map, SmallMap::Tree(_)), is_tree);
        }
        map.retain(|_, _| false);
        assert_eq!(map.bytes(), 0);
    }
}
