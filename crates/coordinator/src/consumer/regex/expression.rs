//! A parsed pattern and its translation into NFA states.
//!
//! Parts that no topic name can match are dropped early. Names are short, so `(a{1000}){1000}` does not need a million
//! states. Parts that are always empty are dropped too, so every remaining branch has a character or an assertion. A
//! more expensive step of the automaton therefore also takes more cache memory, and a limit on that memory limits the
//! time.

use regex_automata::nfa::thompson::{Builder, Transition};
use regex_automata::util::look::Look;
use regex_automata::util::primitives::StateID;

use super::classes::Chars;

/// An upper bound for topic names. They are shorter, because a directory name also holds the partition number.
pub(super) const NAME_BYTES_MAX: u32 = 255;
/// The maximum nesting depth. RE2/J overflows its stack at a depth of several hundred to a few thousand.
const DEPTH_MAX: u32 = 500;

pub(super) struct Expression {
    kind: Kind,
    /// The length of the shortest match in bytes.
    shortest: u32,
    depth: u32,
}

enum Kind {
    One(Chars),
    Look(Look),
    Sequence(Vec<Expression>),
    Alternatives(Vec<Expression>),
    /// The minimum count, the maximum count and the repeated expression.
    Repeated(u32, Option<u32>, Box<Expression>),
}

impl Expression {
    pub fn one(chars: Chars) -> Self {
        Self { kind: Kind::One(chars), shortest: if chars == Chars::NONE { u32::MAX } else { 1 }, depth: 0 }
    }

    pub fn look(look: Look) -> Self {
        Self { kind: Kind::Look(look), shortest: 0, depth: 0 }
    }

    fn is_empty(&self) -> bool {
        matches!(&self.kind, Kind::Sequence(parts) if parts.is_empty())
    }

    fn is_never(&self) -> bool {
        self.shortest > NAME_BYTES_MAX
    }

    pub fn sequence(mut parts: Vec<Self>) -> Result<Self, &'static str> {
        parts.retain(|part| !part.is_empty());
        let shortest = parts.iter().fold(0, |sum: u32, part| sum.saturating_add(part.shortest));
        Self::of_several(parts, shortest, Kind::Sequence)
    }

    pub fn alternatives(mut parts: Vec<Self>) -> Result<Self, &'static str> {
        let mut has_empty = false;
        parts.retain(|part| !(part.is_never() || part.is_empty() && std::mem::replace(&mut has_empty, true)));
        let shortest = parts.iter().map(|part| part.shortest).min().unwrap_or(u32::MAX);
        Self::of_several(parts, shortest, Kind::Alternatives)
    }

    fn of_several(mut parts: Vec<Self>, shortest: u32, kind: fn(Vec<Self>) -> Kind) -> Result<Self, &'static str> {
        match parts.pop() {
            Some(only) if parts.is_empty() => Ok(only),
            last => {
                parts.extend(last);
                let depth = parts.iter().map(|part| part.depth + 1).max().unwrap_or(0);
                Self { kind: kind(parts), shortest, depth }.checked()
            }
        }
    }

    pub fn repeated(self, min: u32, max: Option<u32>) -> Result<Self, &'static str> {
        if self.is_empty() || max == Some(0) || self.is_never() && min == 0 {
            return Self::sequence(Vec::new());
        }
        let shortest = self.shortest.saturating_mul(min);
        // Counts above the maximum name length make no difference, even for an expression that matches the empty string
        // only under an assertion.
        let min = min.min(NAME_BYTES_MAX + 1);
        let max = max.filter(|max| self.shortest.max(1).saturating_mul(*max) <= NAME_BYTES_MAX);
        let depth = self.depth + 1;
        let (min, max, inner) = match self.kind {
            // Every count between the minimum and the maximum is possible, so the two repetitions merge into one.
            Kind::Repeated(least, most, inner) if least <= 1 || Some(min) == max => {
                let most = most.zip(max).map(|(most, max)| most * max).filter(|most| *most <= NAME_BYTES_MAX);
                ((least * min).min(NAME_BYTES_MAX + 1), most, inner)
            }
            _ => (min, max, Box::new(self)),
        };
        Self { kind: Kind::Repeated(min, max, inner), shortest, depth }.checked()
    }

    fn checked(self) -> Result<Self, &'static str> {
        if self.depth > DEPTH_MAX {
            return Err("expression nests too deeply");
        }
        Ok(if self.is_never() { Self::one(Chars::NONE) } else { self })
    }

    /// Adds the states that match this expression and continue at `next`. Returns the first state, or `None` if the
    /// size limit is exceeded.
    pub fn build(&self, states: &mut Builder, next: StateID) -> Option<StateID> {
        match &self.kind {
            Kind::One(chars) => {
                let transition = |(start, end)| Transition { start, end, next };
                states.add_sparse(chars.ranges().map(transition).collect()).ok()
            }
            Kind::Look(look) => states.add_look(next, *look).ok(),
            Kind::Sequence(parts) => parts.iter().rev().try_fold(next, |next, part| part.build(states, next)),
            Kind::Alternatives(parts) => {
                let starts = parts.iter().map(|part| part.build(states, next)).collect::<Option<_>>()?;
                states.add_union(starts).ok()
            }
            Kind::Repeated(min, max, inner) => {
                let mut first = next;
                if let Some(max) = max {
                    for _ in *min..*max {
                        let once_more = inner.build(states, first)?;
                        first = states.add_union(vec![once_more, next]).ok()?;
                    }
                } else {
                    first = states.add_union(vec![next]).ok()?;
                    let once_more = inner.build(states, first)?;
                    states.patch(first, once_more).ok()?;
                }
                (0..*min).try_fold(first, |next, _| inner.build(states, next))
            }
        }
    }
}
