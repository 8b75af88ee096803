//! Merges the state batches of a share partition.

use std::collections::BinaryHeap;

use protocol::Offset;

use super::StateBatch;

/// Returns sorted, disjoint batches from `start_offset` on. Where batches overlap, the higher delivery count wins, and
/// then the higher state. The result therefore does not depend on the order or the repetition of writes.
pub(super) fn combine(stored: &[StateBatch], added: &[StateBatch], start_offset: Offset) -> Vec<StateBatch> {
    let mut unopened: Vec<&StateBatch> = stored.iter().chain(added).collect();
    unopened.sort_by_key(|batch| batch.first_offset);
    let mut unopened = unopened.into_iter().peekable();
    let mut open: BinaryHeap<(i16, i8, Offset)> = BinaryHeap::new();
    let mut combined: Vec<StateBatch> = Vec::new();
    let mut at = if start_offset == Offset::NONE { Offset::MIN } else { start_offset };
    loop {
        while let Some(batch) = unopened.next_if(|batch| batch.first_offset <= at) {
            open.push((batch.delivery_count, batch.delivery_state, batch.last_offset));
        }
        while open.peek().is_some_and(|(.., last_offset)| *last_offset < at) {
            open.pop();
        }
        let next_first = unopened.peek().map(|batch| batch.first_offset);
        let Some(&(delivery_count, delivery_state, last_offset)) = open.peek() else {
            let Some(first_offset) = next_first else { return combined };
            at = first_offset;
            continue;
        };
        let last_offset = next_first.map_or(last_offset, |first_offset| last_offset.min(first_offset - 1));
        let continues = |last: &&mut StateBatch| {
            last.last_offset + 1 == at && (last.delivery_count, last.delivery_state) == (delivery_count, delivery_state)
        };
        match combined.last_mut().filter(continues) {
            Some(last) => last.last_offset = last_offset,
            None => combined.push(StateBatch { first_offset: at, last_offset, delivery_state, delivery_count }),
        }
        let Some(next) = last_offset.checked_add(1) else { return combined };
        at = next;
    }
}
