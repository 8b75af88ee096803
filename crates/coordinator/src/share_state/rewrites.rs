//! The snapshots and tombstones that no request waits for. They are written in steps, because those of all shards together can exceed
//! what a disk may queue.

use std::collections::{BTreeMap, VecDeque};

use protocol::Offset;
use protocol::time::Now;

use super::SharePartitionKey;
use super::state::{PartitionState, snapshot_record};
use super::writes::Writes;
use crate::machine::Ticket;

/// All shards of a broker take their steps at about the same time.
const STEP_BYTES: usize = 32 << 10;
const PAUSE_MS: i64 = 20;

#[derive(Default)]
pub(super) struct Rewrites {
    keys: VecDeque<SharePartitionKey>,
    /// The next step waits for the commit of this write, and for `due_ms`.
    uncommitted: Option<Ticket>,
    due_ms: i64,
}

impl Rewrites {
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Each key will get a snapshot, or a tombstone if it has no state by then.
    pub fn add(&mut self, keys: impl Iterator<Item = SharePartitionKey>) {
        self.keys.extend(keys);
    }

    pub fn on_committed(&mut self, ticket: Ticket) {
        self.uncommitted.take_if(|last| *last <= ticket);
    }

    pub fn next_deadline(&self) -> i64 {
        if self.keys.is_empty() || self.uncommitted.is_some() { i64::MAX } else { self.due_ms }
    }

    /// Writes the next records if they are due. The log will hold them at `position` or later.
    pub fn step(
        &mut self,
        states: &mut BTreeMap<SharePartitionKey, PartitionState>,
        writes: &mut Writes,
        position: Offset,
        now: Now,
    ) {
        if now.mono_ms < self.next_deadline() {
            return;
        }
        let mut bytes = 0;
        while bytes < STEP_BYTES
            && let Some(key) = self.keys.pop_front()
        {
            bytes += writes.append(match states.get_mut(&key) {
                Some(state) => state.take_snapshot(&key, position, now.wall_ms),
                None => snapshot_record(&key, None),
            });
        }
        (self.uncommitted, self.due_ms) = (writes.last_uncommitted(), now.mono_ms + PAUSE_MS);
        if self.keys.is_empty() {
            self.keys.shrink_to_fit();
        }
    }
}
