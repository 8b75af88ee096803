//! Decides whether a turn drives every component or only the partitions.
//!
//! Produce and fetch traffic causes thousands of turns a second, and concerns only the replicas. Such a *short turn* skips
//! all other components. Every other event makes the next turn a full one, and so does any deadline. A full turn also
//! follows each short turn within [`SHORT_TURNS_MS`], so work that traffic causes elsewhere is never lost.

use protocol::time::Now;

/// The longest run of short turns.
const SHORT_TURNS_MS: i64 = 20;

pub(super) struct TurnSchedule {
    /// The earliest deadline of all components after the last full turn. It is `None` after any event other than traffic.
    deadline_ms: Option<i64>,
    short_until_ms: i64,
    /// There has been traffic since the last full turn.
    has_traffic: bool,
}

impl TurnSchedule {
    pub const FULL: TurnSchedule = TurnSchedule { deadline_ms: None, short_until_ms: i64::MIN, has_traffic: false };

    pub fn after_full_turn(deadline_ms: i64, now: Now) -> TurnSchedule {
        let short_until_ms = deadline_ms.min(now.mono_ms + SHORT_TURNS_MS);
        TurnSchedule { deadline_ms: Some(deadline_ms), short_until_ms, has_traffic: false }
    }

    pub fn on_event(&mut self, is_traffic: bool) {
        if is_traffic { self.has_traffic = true } else { self.require_full_turn() }
    }

    pub fn require_full_turn(&mut self) {
        *self = TurnSchedule::FULL;
    }

    pub fn is_short_turn(&self, now: Now) -> bool {
        self.has_traffic && now.mono_ms < self.short_until_ms
    }

    /// A short turn has set a timer.
    pub fn add_deadline(&mut self, deadline_ms: i64) {
        self.short_until_ms = self.short_until_ms.min(deadline_ms);
    }

    /// Returns `None` if the components have to be asked.
    pub fn next_deadline(&self) -> Option<i64> {
        self.deadline_ms.map(|deadline_ms| if self.has_traffic { self.short_until_ms } else { deadline_ms })
    }
}
