//! Measures how long commits and elections of the metadata quorum take, for Kafka's `raft-metrics`.

use std::collections::VecDeque;

use protocol::Offset;

use crate::status::LatencySample;

/// Kafka's sensors keep two samples of this length.
const WINDOW_MS: i64 = 30_000;
/// While a leader cannot commit, later appends are not measured.
const PENDING_MAX: usize = 1_024;

/// The current window and the one before it.
#[derive(Debug, Default)]
pub(crate) struct Windows {
    samples: [LatencySample; 2],
    end_ms: i64,
}

impl Windows {
    pub fn tick(&mut self, now_ms: i64) {
        if now_ms >= self.end_ms {
            self.end_ms = now_ms + WINDOW_MS;
            self.samples = [LatencySample::default(), self.samples[0]];
        }
    }

    pub fn record(&mut self, ms: i64) {
        let current = &mut self.samples[0];
        *current =
            LatencySample { count: current.count + 1, sum_ms: current.sum_ms + ms, max_ms: current.max_ms.max(ms) };
    }

    pub fn recent(&self) -> LatencySample {
        let [a, b] = self.samples;
        LatencySample { count: a.count + b.count, sum_ms: a.sum_ms + b.sum_ms, max_ms: a.max_ms.max(b.max_ms) }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Latencies {
    pub commits: Windows,
    pub elections: Windows,
    /// The last offset and the time of each append that is not committed yet.
    pending: VecDeque<(Offset, i64)>,
    /// When this voter lost its leader, if it has none.
    leaderless_since_ms: Option<i64>,
}

impl Latencies {
    pub fn tick(&mut self, now_ms: i64) {
        self.commits.tick(now_ms);
        self.elections.tick(now_ms);
    }

    pub fn on_append(&mut self, offset_last: Offset, now_ms: i64) {
        if self.pending.len() < PENDING_MAX {
            self.pending.push_back((offset_last, now_ms));
        }
    }

    pub fn on_commit(&mut self, high_watermark: Offset, now_ms: i64) {
        while let Some((_, appended_ms)) = self.pending.pop_front_if(|(offset, _)| *offset < high_watermark) {
            self.commits.record(now_ms - appended_ms);
        }
    }

    pub fn on_leader_change(&mut self, has_leader: bool, is_voter: bool, now_ms: i64) {
        // The next leader may overwrite these offsets.
        self.pending.clear();
        if !has_leader && is_voter {
            self.leaderless_since_ms.get_or_insert(now_ms);
        } else if let Some(since_ms) = self.leaderless_since_ms.take().filter(|_| has_leader) {
            self.elections.record(now_ms - since_ms);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_commit_is_measured_from_its_append_and_expires_after_two_windows() {
        let mut latencies = Latencies::default();
        latencies.tick(0);
        latencies.on_append(Offset(4), 100);
        latencies.on_append(Offset(7), 110);
        latencies.on_commit(Offset(7), 120);
        latencies.on_commit(Offset(8), 150);
        latencies.tick(WINDOW_MS);
        assert_eq!(latencies.commits.recent(), LatencySample { count: 2, sum_ms: 60, max_ms: 40 });
        latencies.tick(2 * WINDOW_MS);
        assert_eq!(latencies.commits.recent(), LatencySample::default());
    }

    #[test]
    fn an_election_spans_all_its_rounds_and_drops_pending_appends() {
        let mut latencies = Latencies::default();
        latencies.on_append(Offset(4), 0);
        latencies.on_leader_change(false, true, 100);
        latencies.on_leader_change(false, true, 300);
        latencies.on_leader_change(true, true, 350);
        latencies.on_commit(Offset(9), 400);
        assert_eq!(latencies.elections.recent(), LatencySample { count: 1, sum_ms: 250, max_ms: 250 });
        assert_eq!(latencies.commits.recent().count, 0);
    }
}
