//! Judges a share group by the lines that its consumers print and by the records that its topic holds.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::env::expect;

/// A partition and an offset.
pub type Position = (i32, i64);

#[derive(Default)]
pub struct QueueLedger {
    pub version: String,
    records: BTreeMap<Position, RecordHistory>,
    /// The deliveries whose acknowledgements have no result yet, by consumer and record, oldest first.
    open: BTreeMap<(u32, Position), VecDeque<Delivery>>,
    /// The consumers with a confirmed acknowledgement.
    working: BTreeSet<u32>,
    pub deliveries: usize,
    faults: Vec<String>,
}

#[derive(Default)]
struct RecordHistory {
    value: String,
    /// A consumer has tried to accept or reject the record.
    is_processed: bool,
    /// The broker has confirmed that.
    is_finished: bool,
    /// The delivery count at the last confirmed release.
    released_at: i16,
}

struct Delivery {
    count: i16,
    is_release: bool,
    /// Why the broker must not have made this delivery. A client may still return a record that it had buffered
    /// before its session ended, but then the record's acknowledgement fails.
    fault: Option<String>,
}

impl QueueLedger {
    pub fn add(&mut self, line: &str) {
        if self.parse(line).is_none() {
            self.faults.push(format!("the program printed: {line}"));
        }
    }

    fn parse(&mut self, line: &str) -> Option<()> {
        let words: Vec<&str> = line.split(' ').collect();
        let key = || Some((words.get(1)?.parse().ok()?, (words.get(2)?.parse().ok()?, words.get(3)?.parse().ok()?)));
        match words[..] {
            ["version", version] => version.clone_into(&mut self.version),
            ["delivered", _, _, _, count, kind, value] => self.on_delivery(key()?, count.parse().ok()?, kind, value),
            [result @ ("confirmed" | "failed"), _, _, _] => self.on_result(key()?, result == "confirmed"),
            _ => return None,
        }
        Some(())
    }

    fn on_delivery(&mut self, (consumer, position): (u32, Position), count: i16, kind: &str, value: &str) {
        let (record, is_release) = (self.records.entry(position).or_default(), kind == "release");
        let problem = if record.is_finished {
            Some("after its acknowledgement was confirmed")
        } else {
            (count <= record.released_at).then_some("again with the delivery count of its release")
        };
        let fault = problem.map(|problem| format!("consumer {consumer} got the record {position:?} {problem}"));
        if !record.value.is_empty() && record.value != value {
            self.faults.push(format!("the record {position:?} was {} and then {value}", record.value));
        }
        value.clone_into(&mut record.value);
        record.is_processed |= !is_release;
        self.deliveries += 1;
        self.open.entry((consumer, position)).or_default().push_back(Delivery { count, is_release, fault });
    }

    fn on_result(&mut self, (consumer, position): (u32, Position), is_confirmed: bool) {
        let delivery = self.open.get_mut(&(consumer, position)).and_then(VecDeque::pop_front);
        let Some(delivery) = delivery.filter(|_| is_confirmed) else { return };
        self.faults.extend(delivery.fault);
        self.working.insert(consumer);
        let record = self.records.entry(position).or_default();
        match delivery.is_release {
            true => record.released_at = delivery.count,
            false => record.is_finished = true,
        }
    }

    /// Returns a produced record that no consumer has accepted or rejected yet.
    pub fn first_unprocessed(&self, produced: &BTreeMap<Position, String>) -> Option<Position> {
        produced.keys().copied().find(|position| self.records.get(position).is_none_or(|record| !record.is_processed))
    }

    pub fn working_consumers(&self) -> &BTreeSet<u32> {
        &self.working
    }

    /// Checks the whole run, after the program has ended.
    pub fn check(&self, produced: &BTreeMap<Position, String>) -> Result<(), String> {
        let unanswered = self.open.values().flatten().filter_map(|delivery| delivery.fault.as_ref());
        if let Some(fault) = self.faults.iter().chain(unanswered).next() {
            return Err(fault.clone());
        }
        if let Some(position) = self.first_unprocessed(produced) {
            return Err(format!("the record {position:?} was lost: no consumer accepted or rejected it"));
        }
        self.records.iter().try_for_each(|(position, RecordHistory { value, .. })| {
            let wanted = produced.get(position);
            expect(wanted == Some(value), || {
                format!("the record {position:?} is {value}, but the topic has {wanted:?}")
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdict(lines: &str) -> Result<(), String> {
        let mut ledger = QueueLedger::default();
        lines.split(", ").for_each(|line| ledger.add(line));
        ledger.check(&BTreeMap::from([((0, 7), "job".to_owned())]))
    }

    #[test]
    fn faults_are_found_and_legal_repetitions_are_not() {
        let (accepted, released) = ("delivered 0 0 7 1 accept job", "delivered 0 0 7 1 release job, confirmed 0 0 7");
        let again = "delivered 1 0 7 1 accept job";
        assert_eq!(verdict(&format!("{accepted}, failed 0 0 7, {again}, confirmed 1 0 7")), Ok(()));
        assert_eq!(verdict(&format!("{accepted}, confirmed 0 0 7, {again}, failed 1 0 7")), Ok(()));
        assert_eq!(verdict(&format!("{released}, delivered 1 0 7 2 reject job")), Ok(()));
        for (lines, fault) in [
            (format!("{accepted}, confirmed 0 0 7, {again}, confirmed 1 0 7"), "after its acknowledgement"),
            (format!("{accepted}, confirmed 0 0 7, {again}"), "after its acknowledgement"),
            (format!("{released}, {again}, confirmed 1 0 7"), "delivery count"),
            (released.to_owned(), "was lost"),
            ("delivered 0 0 7 1 accept other".to_owned(), "the topic has"),
        ] {
            assert!(verdict(&lines).is_err_and(|found| found.contains(fault)), "{lines}");
        }
    }
}
