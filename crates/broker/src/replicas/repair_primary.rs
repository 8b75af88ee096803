//! Chooses the primary source for the rebuild of a compacted log.
//!
//! Only the log that fills a hole can tell which other records its cleaner has removed together with those of the hole. A pass
//! therefore takes every offset from one state of one source, and asks the others only where that one has holes.

/// A source becomes the primary one at most this often between two failures of the rebuild.
const PROMOTIONS_MAX: usize = 3;

/// The source's broker epoch and the number of its own rebuilds. Its log may have been rewritten if either changes.
pub(super) type SourceState = (i64, u32);

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Use,
    /// The pass must start again.
    Restart,
    /// The sources keep failing in turn, so the pass must start again after a pause.
    Fail,
}

#[derive(Default)]
pub(super) struct PrimarySource {
    id: Option<i32>,
    /// The state that it has reported in this pass.
    state: Option<SourceState>,
    promotions: Vec<i32>,
}

impl PrimarySource {
    pub fn id(&self) -> Option<i32> {
        self.id
    }

    pub fn on_new_pass(&mut self) {
        self.state = None;
    }

    pub fn on_failure(&mut self) {
        self.promotions = self.id.into_iter().collect();
    }

    /// Judges an answer. `is_hole` says that it concerns a local hole, and `is_primary_down` that the primary source has failed.
    pub fn on_answer(&mut self, (source, state): (i32, SourceState), is_hole: bool, is_primary_down: bool) -> Verdict {
        if self.id.is_none() {
            (self.id, self.promotions) = (Some(source), vec![source]);
        }
        if self.id == Some(source) {
            return if *self.state.get_or_insert(state) == state { Verdict::Use } else { Verdict::Restart };
        }
        // Each source gets one pass in case it has no hole, and a second one if only it can fill a local hole.
        match self.promotions.iter().filter(|id| **id == source).count() {
            PROMOTIONS_MAX.. if is_primary_down => Verdict::Fail,
            passes if is_primary_down || passes <= usize::from(is_hole) => {
                self.id = Some(source);
                self.promotions.push(source);
                Verdict::Restart
            }
            _ => Verdict::Use,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Verdict::*;
    use super::*;

    const STATE: SourceState = (1, 0);

    #[test]
    fn a_pass_never_continues_without_its_primary_source() {
        let mut primary = PrimarySource::default();
        assert_eq!(primary.on_answer((2, STATE), false, false), Use);
        assert_eq!(primary.on_answer((2, (1, 1)), false, false), Restart);
        let verdicts = [3, 2, 3, 2, 3, 2].map(|source| primary.on_answer((source, STATE), false, true));
        assert_eq!(verdicts, [Restart, Restart, Restart, Restart, Restart, Fail]);
    }

    #[test]
    fn of_two_damaged_sources_the_one_that_fills_the_local_hole_is_primary() {
        let mut primary = PrimarySource::default();
        let answers = [(2, false), (3, false), (2, false), (2, true), (3, false)];
        let verdicts = answers.map(|(source, is_hole)| primary.on_answer((source, STATE), is_hole, false));
        assert_eq!((verdicts, primary.id()), ([Use, Restart, Use, Restart, Use], Some(2)));
    }
}
