//! Compares a peer's slow disk with this broker's own disks.
//!
//! An idle disk shows no delay however slow it is. A broker therefore writes and syncs a small file in each of its log
//! directories while a peer reports a delay, and accuses the peer only if that is much faster.

use protocol::time::Now;

use crate::peers::RecentMax;

/// A broker mentions a write that has waited this long, so that its peers have tested their disks before it matters.
pub(super) const NOTABLE_MS: i64 = 400;
/// A disk is slow if a write has waited this long, and [`FACTOR`] times as long as any recent write of the observer.
const SLOW_MS: i64 = 1_400;
const FACTOR: i64 = 4;
/// The pause between two tests. A result counts for two pauses.
const PAUSE_MS: i64 = 1_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Comparison {
    /// The delay is short, or this broker does not know its own disks yet.
    Inconclusive,
    PeerIsSlower,
    BothAreSlow,
}

#[derive(Default)]
pub(super) struct DiskTest {
    running_since_ms: Option<i64>,
    /// The end of the last test, and whether it succeeded.
    last: Option<(i64, bool)>,
    delays: RecentMax<5_000>,
}

impl DiskTest {
    /// Records how long the oldest write of this broker has waited.
    pub fn on_own_delay(&mut self, ms: i64, now: Now) {
        let testing_ms = self.running_since_ms.map_or(0, |since_ms| now.mono_ms - since_ms);
        self.delays.record(ms.max(testing_ms), now);
    }

    /// Returns whether a test is to start now.
    pub fn start(&mut self, now: Now) -> bool {
        let is_due =
            self.running_since_ms.is_none() && self.last.is_none_or(|(at_ms, _)| now.mono_ms - at_ms >= PAUSE_MS);
        if is_due {
            self.running_since_ms = Some(now.mono_ms);
        }
        is_due
    }

    pub fn on_done(&mut self, has_succeeded: bool, now: Now) {
        self.on_own_delay(0, now);
        (self.running_since_ms, self.last) = (None, Some((now.mono_ms, has_succeeded)));
    }

    pub fn compare(&self, peer_ms: i64, now: Now) -> Comparison {
        let is_tested =
            self.last.is_some_and(|(at_ms, has_succeeded)| has_succeeded && now.mono_ms - at_ms < 2 * PAUSE_MS);
        match peer_ms {
            ..SLOW_MS => Comparison::Inconclusive,
            _ if peer_ms < FACTOR * self.delays.get(now) => Comparison::BothAreSlow,
            _ if is_tested => Comparison::PeerIsSlower,
            _ => Comparison::Inconclusive,
        }
    }
}
