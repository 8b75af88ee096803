//! Folds the repeats of an event into running totals, so that a client that is refused a million times costs a few events.
//!
//! The first occurrence is recorded at once. The totals follow at growing intervals, and a reader also gets those that are
//! not recorded yet.

use std::collections::BTreeMap;

use chronicle::EventKind;
use protocol::Offset;
use protocol::time::Now;

/// The interval between two records of an episode doubles within these bounds.
const INTERVAL_MIN_MS: i64 = 5_000;
const INTERVAL_MAX_MS: i64 = 10 * 60_000;
/// An episode ends after this long without a repeat.
const QUIET_MS: i64 = 2 * 60_000;
/// Beyond this number of episodes of one kind, new ones are dropped until one ends.
const EPISODES_MAX: usize = 50;
/// As many episodes again are reserved for the sources that have fewer than this, so that one cannot hide all others.
const SMALL_SOURCE_EPISODES: usize = 3;
const KEY_CHARS_MAX: usize = 300;

/// An event, with the wall-clock time and the metadata offset of its latest occurrence.
pub(super) type Occurrence = (EventKind, i64, Offset);

struct Episode {
    latest: Occurrence,
    first_ms: i64,
    last_ms: i64,
    due_ms: i64,
    interval_ms: i64,
    /// The totals have changed since they were last recorded.
    is_dirty: bool,
}

/// The episodes by the name of their event, and then by what their repeats have in common.
#[derive(Default)]
pub(super) struct Episodes(BTreeMap<&'static str, BTreeMap<[String; 3], Episode>>);

/// The user and the address that an event is about, as far as it names them, or else its group.
fn source(what: &EventKind) -> [&str; 2] {
    match what {
        EventKind::Throttled { user, .. } => [user, ""],
        EventKind::ClientLimited { user, host, .. } => [user, host],
        EventKind::WriteRefused { host, .. } | EventKind::ConnectionRejected { host, .. } => ["", host],
        EventKind::ReaderOvertaken { group, host, .. } => [group, host],
        EventKind::RecordsArchived { group, .. }
        | EventKind::RecordLocksExpired { group, .. }
        | EventKind::DeadLettersLost { group, .. }
        | EventKind::ShareStateFailed { group, .. } => [group, ""],
        _ => ["", ""],
    }
}

impl Episodes {
    /// Returns the event if it must be recorded now.
    pub fn note(&mut self, mut what: EventKind, applied: Offset, now: Now) -> Option<EventKind> {
        let Some((_, key)) = what.repeats() else { return Some(what) };
        let key = key.map(|part| part.chars().take(KEY_CHARS_MAX).collect::<String>());
        let episodes = self.0.entry(what.name()).or_default();
        if let Some(episode) = episodes.remove(&key) {
            what.absorb(episode.latest.0, now.mono_ms - episode.first_ms);
            let latest = (what, now.wall_ms, applied);
            episodes.insert(key, Episode { latest, last_ms: now.mono_ms, is_dirty: true, ..episode });
            return None;
        }
        let mut own = episodes.values().filter(|episode| source(&episode.latest.0) == source(&what));
        if episodes.len() >= EPISODES_MAX
            && (episodes.len() >= 2 * EPISODES_MAX || own.nth(SMALL_SOURCE_EPISODES - 1).is_some())
        {
            return None;
        }
        let episode = Episode {
            latest: (what.clone(), now.wall_ms, applied),
            first_ms: now.mono_ms,
            last_ms: now.mono_ms,
            due_ms: now.mono_ms + INTERVAL_MIN_MS,
            interval_ms: INTERVAL_MIN_MS,
            is_dirty: false,
        };
        episodes.insert(key, episode);
        Some(what)
    }

    /// Returns the totals that are due for recording, and ends the quiet episodes.
    pub fn take_due(&mut self, now: Now) -> Vec<Occurrence> {
        let mut due = Vec::new();
        for episodes in self.0.values_mut() {
            episodes.retain(|_, episode| {
                let is_over = now.mono_ms - episode.last_ms >= QUIET_MS;
                if episode.is_dirty && (is_over || now.mono_ms >= episode.due_ms) {
                    due.push(episode.latest.clone());
                    episode.interval_ms = (2 * episode.interval_ms).min(INTERVAL_MAX_MS);
                    (episode.due_ms, episode.is_dirty) = (now.mono_ms + episode.interval_ms, false);
                }
                !is_over
            });
        }
        due
    }

    pub fn unrecorded(&self) -> impl Iterator<Item = Occurrence> {
        self.0
            .values()
            .flat_map(BTreeMap::values)
            .filter(|episode| episode.is_dirty)
            .map(|episode| episode.latest.clone())
    }
}

#[cfg(test)]
mod tests {
    use chronicle::Repeats;

    use super::*;

    fn throttled(client: usize, ms_max: i64) -> EventKind {
        let (user, quota) = (String::new(), "produce".to_owned());
        EventKind::Throttled {
            user,
            client: client.to_string(),
            quota,
            ms_max,
            topics: Vec::new(),
            repeats: Repeats::ONCE,
        }
    }

    #[test]
    fn an_hour_of_repeats_costs_a_few_events_and_loses_no_count() {
        let mut episodes = Episodes::default();
        let mut recorded = Vec::new();
        for second in 0..3_800 {
            let now = Now { mono_ms: second * 1_000, wall_ms: 0 };
            if second < 3_600 {
                recorded.extend(episodes.note(throttled(0, if second == 7 { 900 } else { 5 }), Offset(0), now));
            }
            recorded.extend(episodes.take_due(now).into_iter().map(|(what, ..)| what));
        }
        assert!(recorded.len() < 15, "{}", recorded.len());
        let totals = Repeats { count: 3_600, span_ms: 3_599_000 };
        assert!(
            matches!(recorded.last(), Some(EventKind::Throttled { ms_max: 900, repeats, .. }) if *repeats == totals)
        );
        let crowd = (0..10_000).filter_map(|client| episodes.note(throttled(client, 1), Offset(0), Now::default()));
        assert_eq!(crowd.count(), EPISODES_MAX);
    }

    #[test]
    fn one_user_with_many_client_ids_hides_no_other() {
        let mut episodes = Episodes::default();
        let mut recorded = |name: &str| {
            let events = (0..100).map(|client| throttled(client, 1)).filter_map(|mut what| {
                if let EventKind::Throttled { user, .. } = &mut what {
                    *user = name.to_owned();
                }
                episodes.note(what, Offset(0), Now::default())
            });
            events.count()
        };
        assert_eq!([recorded("heavy"), recorded("other")], [EPISODES_MAX, SMALL_SOURCE_EPISODES]);
    }
}
