//! Finds the voters that are alive and caught up, from several descriptions of the quorum. One description is not enough, because
//! a voter that has just stopped still has a recent fetch.

use std::collections::{BTreeMap, BTreeSet};

/// The pause between two descriptions.
pub const INTERVAL_MS: i64 = 100;
/// Voters fetch twice a second, so this is time for two fetches.
const WATCH_MS: i64 = 2_000;

pub struct VoterState {
    pub id: i32,
    pub log_end_offset: i64,
    pub last_fetch_ms: i64,
}

#[derive(Debug)]
struct Progress {
    first_offset: i64,
    last_fetch_ms: i64,
    fetches: u32,
}

#[derive(Debug, Default)]
pub struct VoterWatch {
    /// The leader, its high watermark and the time at the first description.
    start: Option<(i32, i64, i64)>,
    progress: BTreeMap<i32, Progress>,
    caught_up: BTreeSet<i32>,
}

impl VoterWatch {
    /// Takes a description. Returns the voters that have caught up, once that decides whether `node` may stop.
    pub fn observe(
        &mut self,
        node: i32,
        (leader, high_watermark): (i32, i64),
        voters: &[VoterState],
        now_ms: i64,
    ) -> Option<Vec<i32>> {
        if self.start.is_none_or(|(first, ..)| first != leader) {
            *self = VoterWatch { start: Some((leader, high_watermark, now_ms)), ..VoterWatch::default() };
        }
        let (_, high_watermark, began_ms) = self.start?;
        for &VoterState { id, log_end_offset, last_fetch_ms } in voters {
            let first = Progress { first_offset: log_end_offset, last_fetch_ms, fetches: 0 };
            let progress = self.progress.entry(id).or_insert(first);
            progress.fetches += u32::from(progress.last_fetch_ms != last_fetch_ms);
            progress.last_fetch_ms = last_fetch_ms;
            // A leader may count a waiting fetch again when it answers it, so only the second one shows that the voter lives.
            let is_alive = progress.fetches >= 2 || log_end_offset > progress.first_offset;
            if id == leader || (is_alive && log_end_offset >= high_watermark) {
                self.caught_up.insert(id);
            }
        }
        let caught_up: Vec<i32> =
            voters.iter().map(|voter| voter.id).filter(|id| self.caught_up.contains(id)).collect();
        let has_majority = caught_up.iter().filter(|id| **id != node).count() > voters.len() / 2;
        let is_needed = voters.len() > 1 && voters.iter().any(|voter| voter.id == node) && !has_majority;
        (!is_needed || now_ms - began_ms >= WATCH_MS).then_some(caught_up)
    }
}
