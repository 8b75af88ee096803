//! Chooses the source that a rebuild asks next. Remote storage counts as one more replica.
//!
//! In a compacted log, only the replica that fills a hole can tell which other records its cleaner has removed together with
//! those of the hole. A pass therefore takes every offset from one state of one *primary* source, and asks the others only
//! where that one has holes. A replica that lags comes last, because it has values whose tombstones it has never fetched.
//!
//! In any log, batches that their source suspects count only once all replicas have answered and none has better ones. The same holds
//! for a compacted source of a log that was never compacted, because that source's settings may be the wrong ones.

use std::fmt;

use protocol::{NodeId, Offset};

use super::{Rebuild, RebuildInput, SourceReport};

/// A source becomes the primary one at most this often between two failures of the rebuild.
const PROMOTIONS_MAX: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SourceId {
    Broker(NodeId),
    RemoteStorage,
}

impl SourceId {
    pub fn broker(self) -> Option<NodeId> {
        if let SourceId::Broker(id) = self { Some(id) } else { None }
    }
}

impl fmt::Display for SourceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SourceId::Broker(id) => write!(f, "broker {id}"),
            SourceId::RemoteStorage => f.write_str("remote storage"),
        }
    }
}

pub enum NextStep {
    Ask {
        source: SourceId,
        offset: Offset,
    },
    Run(RebuildInput),
    /// Only a replica that has not answered can have this offset.
    Blocked(Offset),
}

#[derive(Debug, PartialEq, Eq)]
pub enum AnswerVerdict {
    Use,
    /// Another source is better, so the answer is dropped.
    Skip,
    /// The pass must start again.
    Restart,
    /// The sources keep failing in turn, so the pass must start again after a pause.
    Fail,
}

/// All batches of a source are suspect if its log is compacted and the local one is not.
const COMPACTED_SOURCE: Offset = Offset::MAX;

struct Source {
    id: SourceId,
    /// It has said that it has nothing for the offsets below this.
    lacks_until: Offset,
    /// It has offered suspect batches for the offsets below this, or [`COMPACTED_SOURCE`].
    suspect_until: Offset,
    /// Its log end if that lies within a compacted rebuild, or else `Offset::MAX`.
    end: Offset,
    /// Why it has not answered.
    failure: Option<String>,
}

impl Source {
    /// The first offset for which it may have sound batches.
    fn sound_from(&self) -> Offset {
        self.lacks_until.max(self.suspect_until)
    }
}

#[derive(Default)]
pub struct SourceSelection {
    /// The first one was asked last.
    sources: Vec<Source>,
    primary: Option<SourceId>,
    /// The primary source's broker epoch and number of rewrites in this pass. Its log may have been rewritten if either changes.
    primary_state: Option<(i64, u32)>,
    promotions: Vec<SourceId>,
    /// The source whose answer was used last in this pass.
    last_used: Option<SourceId>,
}

impl SourceSelection {
    /// Forgets what the sources have answered. The one that was asked last stays first.
    pub fn begin_attempt(&mut self, mut ids: Vec<SourceId>) {
        ids.sort_by_key(|id| self.sources.first().is_none_or(|first| first.id != *id));
        self.sources = ids
            .into_iter()
            .map(|id| Source {
                id,
                lacks_until: Offset::MIN,
                suspect_until: Offset::MIN,
                end: Offset::MAX,
                failure: None,
            })
            .collect();
    }

    pub fn on_new_pass(&mut self) {
        (self.primary_state, self.last_used) = (None, None);
    }

    pub fn on_attempt_failed(&mut self) {
        self.promotions = self.primary.into_iter().collect();
    }

    pub fn on_swapped_in(&mut self) {
        self.primary = None;
    }

    pub fn next_step(&mut self, work: &Rebuild) -> NextStep {
        let Some(offset) = work.wanted_offset() else { return NextStep::Run(RebuildInput::Local) };
        if let Some(index) = self.best_source(offset) {
            self.sources[..=index].rotate_right(1);
            return NextStep::Ask { source: self.current(), offset };
        }
        let is_final = self.have_all_answered();
        match self.usable().map(|(_, source)| source.lacks_until).min() {
            until if !is_final && (until.is_none_or(|until| until <= offset) || self.is_primary_down()) => {
                NextStep::Blocked(offset)
            }
            until => NextStep::Run(RebuildInput::NoSource { until: until.unwrap_or(Offset::MAX), is_final }),
        }
    }

    /// The source that was asked last.
    pub fn current(&self) -> SourceId {
        self.sources[0].id
    }

    /// Whether the last answer that this pass has used was this source's. It has not compacted since.
    pub fn has_supplied(&self, id: SourceId) -> bool {
        self.last_used == Some(id)
    }

    /// `why` completes a sentence about the current source.
    pub fn on_unavailable(&mut self, why: String) {
        self.sources[0].failure = Some(why);
    }

    /// See [`super::RebuildStep::SourceLacks`].
    pub fn on_lacks(&mut self, until: Offset) {
        // A broker may have offloaded the offsets since remote storage has answered.
        if let Some(remote) = self.sources.iter_mut().find(|source| source.id == SourceId::RemoteStorage) {
            remote.lacks_until = Offset::MIN;
        }
        self.sources[0].lacks_until = until;
    }

    /// Judges the current source's answer, and limits the part of it that the next step uses.
    pub fn on_answer(&mut self, work: &mut Rebuild, broker_epoch: i64, report: &SourceReport) -> AnswerVerdict {
        let Some(offset) = work.wanted_offset() else { return AnswerVerdict::Use };
        let lags = work.is_compacted() && report.log_end < work.offsets().end;
        let (id, end) = (self.current(), if lags { report.log_end } else { Offset::MAX });
        let is_suspect = report.has_suspect_batches(offset);
        let suspect_until = match is_suspect {
            _ if report.is_compacted && !work.is_compacted() => COMPACTED_SOURCE,
            true => report.end,
            false => Offset::MIN,
        };
        (self.sources[0].end, self.sources[0].suspect_until) = (end, suspect_until);
        if self.best_source(offset) != Some(0) {
            return AnswerVerdict::Skip;
        }
        // Suspect batches count only up to the offset from which another source may have sound ones.
        let others = self.sources[1..].iter().map(Source::sound_from);
        let sound_from = others.filter(|from| is_suspect && *from > offset).min();
        sound_from.into_iter().for_each(|end| work.limit_answer(end));
        if !work.is_compacted() {
            return AnswerVerdict::Use;
        }
        if self.last_used.replace(id).is_some_and(|last| last != id) {
            work.compacted.on_source_hole();
        }
        if self.primary.is_none() {
            (self.primary, self.promotions) = (Some(id), vec![id]);
        }
        if self.primary == Some(id) {
            let state = (broker_epoch, report.rewrites);
            let is_same = *self.primary_state.get_or_insert(state) == state;
            return if is_same { AnswerVerdict::Use } else { AnswerVerdict::Restart };
        }
        // A source gets one pass in case it has no hole, and a further one if only it can fill a local hole.
        let passes_max = usize::from(end == Offset::MAX) + usize::from(work.is_in_hole());
        match self.promotions.iter().filter(|other| **other == id).count() {
            PROMOTIONS_MAX.. if self.is_primary_down() => AnswerVerdict::Fail,
            passes if self.is_primary_down() || (passes < passes_max && report.hole_end <= offset) => {
                self.primary = Some(id);
                self.promotions.push(id);
                AnswerVerdict::Restart
            }
            _ => {
                let is_better = |other: &&Source| self.primary == Some(other.id) || other.end > end;
                let limits = self.sources.iter().filter(is_better).map(Source::sound_from);
                work.limit_answer(limits.chain(sound_from).min().unwrap_or(Offset::MAX));
                AnswerVerdict::Use
            }
        }
    }

    /// Why no source has helped.
    pub fn reasons(&self) -> String {
        let reason = |source: &Source| {
            let why = match source.suspect_until > source.lacks_until {
                _ if self.has_to_wait(source) => "lags behind",
                true if source.suspect_until == COMPACTED_SOURCE => "has compacted its log",
                true => "has only suspect batches",
                false => "lacks them too",
            };
            format!("{} {}", source.id, source.failure.as_deref().unwrap_or(why))
        };
        self.sources.iter().map(reason).collect::<Vec<_>>().join(", ")
    }

    fn best_source(&self, offset: Offset) -> Option<usize> {
        let (is_final, is_suspect) = (self.have_all_answered(), |source: &Source| source.suspect_until > offset);
        let helpful = self.usable().filter(|(_, s)| s.lacks_until <= offset && (is_final || !is_suspect(s)));
        let rank = |source: &Source| {
            let is_other = self.primary != Some(source.id);
            (is_suspect(source) || (is_other && source.end < Offset::MAX), is_other, std::cmp::Reverse(source.end))
        };
        helpful.min_by_key(|(_, source)| rank(source)).map(|(index, _)| index)
    }

    fn have_all_answered(&self) -> bool {
        self.sources.iter().all(|source| source.failure.is_none())
    }

    fn usable(&self) -> impl Iterator<Item = (usize, &Source)> {
        self.sources.iter().enumerate().filter(|(_, source)| source.failure.is_none() && !self.has_to_wait(source))
    }

    /// A source that lags is not used while one that may have more is down.
    fn has_to_wait(&self, source: &Source) -> bool {
        self.sources.iter().any(|other| other.failure.is_some() && other.end > source.end)
    }

    fn is_primary_down(&self) -> bool {
        self.primary.is_some_and(|id| self.usable().all(|(_, source)| source.id != id))
    }
}
