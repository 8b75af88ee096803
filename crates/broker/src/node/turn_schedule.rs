//! Decides whether a turn drives every component or only the partitions.
//!
//! Produce and fetch traffic causes thousands of turns a second, and concerns only the replicas. Such a *short turn* skips
//! all other components and needs no pause. Every other event makes the next turn a full one, and so does any deadline. Traffic reports
//! the timers that it sets, and the simulator checks that. Work that can wait, such as a measurement of free space, needs no timer, because a
//! full turn follows each short turn within [`SHORT_TURNS_MS`].

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::Relaxed};

use protocol::time::Now;

/// The longest run of short turns. In a cluster, the probes end it sooner.
const SHORT_TURNS_MS: i64 = 500;
/// The longest run while the replicas have to be polled.
const POLL_MS: i64 = 20;

#[derive(Default)]
pub(super) struct TurnSchedule {
    /// The earliest deadline of all components after the last full turn. It is `None` after any event other than traffic.
    deadline_ms: Option<i64>,
    short_until_ms: AtomicI64,
    /// There has been traffic since the last full turn.
    has_traffic: AtomicBool,
}

impl TurnSchedule {
    pub fn after_full_turn(deadline_ms: i64, needs_polling: bool, now: Now) -> TurnSchedule {
        let run_ms = if needs_polling { POLL_MS } else { SHORT_TURNS_MS };
        let short_until_ms = AtomicI64::new(deadline_ms.min(now.mono_ms + run_ms));
        TurnSchedule { deadline_ms: Some(deadline_ms), short_until_ms, has_traffic: AtomicBool::new(false) }
    }

    #[inline]
    pub fn on_traffic(&self) {
        // A store would take the cache line away from all other threads.
        if !self.has_traffic() {
            self.has_traffic.store(true, Relaxed);
        }
    }

    #[inline]
    pub fn has_traffic(&self) -> bool {
        self.has_traffic.load(Relaxed)
    }

    pub fn require_full_turn(&mut self) {
        self.deadline_ms = None;
    }

    #[inline]
    pub fn is_full_turn_due(&self, now: Now) -> bool {
        self.next_deadline().is_none_or(|deadline_ms| deadline_ms <= now.mono_ms)
    }

    /// Whether a full turn is due for another reason than traffic.
    pub fn is_component_due(&self, now: Now) -> bool {
        self.deadline_ms.is_none_or(|deadline_ms| deadline_ms <= now.mono_ms)
    }

    /// Traffic has set a timer.
    #[inline]
    pub fn add_deadline(&self, deadline_ms: i64) {
        if deadline_ms < self.short_until_ms.load(Relaxed) {
            self.short_until_ms.fetch_min(deadline_ms, Relaxed);
        }
    }

    /// Returns `None` if the components have to be asked.
    #[inline]
    pub fn next_deadline(&self) -> Option<i64> {
        self.deadline_ms
            .map(|deadline_ms| if self.has_traffic() { self.short_until_ms.load(Relaxed) } else { deadline_ms })
    }
}
