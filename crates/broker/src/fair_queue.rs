//! Orders waiting work so that all clients get equal amounts of it, however many items that takes (start-time fair queueing).

use std::collections::{BTreeMap, BTreeSet};

/// An item's position is the total cost of its client's earlier items. A client that had none waiting starts at the front.
#[derive(Default)]
pub struct FairQueue<Client> {
    /// The position and the id of each item.
    items: BTreeSet<(u64, u64)>,
    /// The position of the last item that was taken.
    front: u64,
    /// The position of each client's next item.
    ends: BTreeMap<Client, u64>,
}

impl<Client: Copy + Default + Ord> FairQueue<Client> {
    pub fn len(&self) -> usize {
        self.items.len()
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Returns the item's position.
    pub fn push(&mut self, id: u64, client: Client, cost: usize) -> u64 {
        // Clients that the front has passed are forgotten each time that the number of clients has doubled.
        if !self.ends.contains_key(&client) && self.ends.len().is_power_of_two() {
            self.ends.retain(|_, end| *end > self.front);
        }
        let end = self.ends.entry(client).or_default();
        let position = self.front.max(*end);
        *end = position + cost as u64;
        self.items.insert((position, id));
        position
    }

    pub fn pop(&mut self) -> Option<u64> {
        let (position, id) = *self.items.first()?;
        self.front = position;
        self.remove(position, id);
        Some(id)
    }

    pub fn remove(&mut self, position: u64, id: u64) {
        self.items.remove(&(position, id));
        if self.items.is_empty() {
            *self = FairQueue::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_cheap_items_pass_an_expensive_one_that_keeps_coming_back() {
        let [wide, narrow] = [1, 2];
        let mut queue = FairQueue::default();
        queue.push(0, wide, 100);
        (1..=30).for_each(|id| _ = queue.push(id, narrow, 5));
        assert_eq!(queue.pop(), Some(0));
        queue.push(99, wide, 100);
        let order = Vec::from_iter(std::iter::from_fn(|| queue.pop()));
        assert_eq!(order, Vec::from_iter((1..=21).chain([99]).chain(22..=30)));
    }
}
