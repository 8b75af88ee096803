//! Finds the records of one fetch that meet a filter. Plain comparisons run here. Records that have to be parsed go to the
//! decoder process in groups, because a round trip takes longer than parsing a record.

use std::collections::BTreeSet;

use protocol::records::Record;

use super::filter::{Content, Filter};
use super::log_reader::{Work, size};
use super::tally::Examined;
use crate::decoder::{Decoder, Format, Part, Question};
use crate::memory::Shortage;
use crate::schema::SchemaSet;

/// A group ends with the record that reaches one of these.
const GROUP_RECORDS: usize = 512;
const GROUP_BYTES: usize = 128 << 10;
/// The thread's own lease covers the comparison of a smaller record.
const UNLEASED_BYTES: usize = 4 << 10;

/// The end of a fetch whose matches are wanted.
#[derive(Clone, Copy)]
pub enum Keep {
    Oldest(usize),
    Newest(usize),
}

#[derive(Default)]
pub struct Matches {
    pub offsets: BTreeSet<i64>,
    /// There were more matches than wanted.
    pub has_dropped: bool,
}

pub struct Matcher<'a, 'd> {
    filter: &'a mut Filter,
    decoder: &'a mut Decoder<'d>,
    keep: Keep,
    examined: &'a mut Examined,
    group: Vec<(i64, Question)>,
    group_bytes: usize,
    matches: Matches,
}

impl<'a, 'd> Matcher<'a, 'd> {
    pub fn new(filter: &'a mut Filter, decoder: &'a mut Decoder<'d>, keep: Keep, examined: &'a mut Examined) -> Self {
        Matcher { filter, decoder, keep, examined, group: Vec::new(), group_bytes: 0, matches: Matches::default() }
    }

    pub fn examine(&mut self, record: &Record<'_>) -> Work {
        self.examined.records.add(record.offset.0..record.offset.0 + 1);
        if !self.filter.covers(record.timestamp) {
            return Ok(0);
        }
        if !self.filter.reads_content() {
            return self.note(record.offset.0, Ok(true)).map(|()| 0);
        }
        let parts = self.decoder.parts(record);
        let verdict = if self.filter.parses_json() || parts.iter().flatten().any(Part::needs_parser) {
            match self.decoder.question(record, &parts) {
                Ok(question) => return self.queue(record, question),
                Err(Shortage(why)) => Err(why),
            }
        } else {
            self.compare(record, parts)
        };
        self.note(record.offset.0, verdict).map(|()| 0)
    }

    /// Returns the matches, and the bytes of the last work.
    pub fn finish(mut self) -> Result<(Matches, usize), Shortage> {
        self.flush().map(|work| (self.matches, work))
    }

    fn compare<'r>(&mut self, record: &Record<'r>, [key, value]: [Option<Part<'r>>; 2]) -> Result<bool, String> {
        let is_hex = key.iter().chain(&value).any(|part| part.format == Format::Hex);
        let copies = self.filter.copies() + if is_hex { 2 } else { 0 };
        let bytes = Some(size(record)).filter(|bytes| *bytes > UNLEASED_BYTES);
        let lease = bytes.map(|bytes| self.decoder.account().lease(bytes * copies));
        let _lease = lease.transpose().map_err(|shortage| shortage.0)?;
        let headers = record.headers.clone().flat_map(|(name, value)| [name, value.unwrap_or_default()]);
        self.filter.matches(Content { key, value, headers }, &mut SchemaSet::default())
    }

    fn queue(&mut self, record: &Record<'_>, question: Question) -> Work {
        self.group.push((record.offset.0, question));
        self.group_bytes += size(record);
        if self.group.len() >= GROUP_RECORDS || self.group_bytes >= GROUP_BYTES { self.flush() } else { Ok(0) }
    }

    fn flush(&mut self) -> Work {
        let (offsets, questions): (Vec<i64>, Vec<Question>) = self.group.drain(..).unzip();
        let spent = self.decoder.spent();
        self.group_bytes = 0;
        for (offset, verdict) in offsets.into_iter().zip(self.decoder.answer(self.filter.conditions(), &questions)) {
            self.note(offset, verdict)?;
        }
        Ok(self.decoder.spent() - spent)
    }

    fn note(&mut self, offset: i64, verdict: Result<bool, String>) -> Result<(), Shortage> {
        let Matches { offsets, has_dropped } = &mut self.matches;
        match verdict {
            Ok(false) => {}
            Ok(true) => {
                offsets.insert(offset);
                *has_dropped |= match self.keep {
                    Keep::Oldest(count) => offsets.len() > count && offsets.pop_last().is_some(),
                    Keep::Newest(count) => offsets.len() > count && offsets.pop_first().is_some(),
                };
            }
            Err(why) => {
                self.decoder.account().check()?;
                self.examined.add_undecoded(offset..offset + 1, why);
            }
        }
        Ok(())
    }
}
