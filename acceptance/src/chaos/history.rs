//! The history records what the transactional clients sent and read. This module checks it, and writes it as EDN for
//! `jepsen.tests.kafka`.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::env::expect;

pub const PRODUCERS: usize = 3;
pub const PARTITIONS: usize = 4;
/// The first consumer reads during the faults, and the second reads everything again after them.
pub const CONSUMERS: usize = 2;
/// OffsetFetch returns this for a group that has committed nothing.
const NO_OFFSET: i64 = -1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Committed,
    /// The producer never asked for a commit.
    Aborted,
    /// The producer asked for a commit and got no confirmation.
    Unknown,
}

pub struct Write {
    pub partition: usize,
    /// No two writes have the same value.
    pub value: i64,
    /// The leader has acknowledged the record at this offset.
    pub offset: Option<i64>,
}

/// Times count from the start of the workload.
pub struct Transaction {
    /// The transaction commits this number as the offset of its producer's group.
    pub id: i64,
    pub producer: usize,
    pub writes: Vec<Write>,
    /// The group's committed offset while the transaction was open, if the coordinator answered.
    pub group_offset: Option<i64>,
    pub outcome: Outcome,
    pub start: Duration,
    pub end: Duration,
}

/// A `read_committed` fetch that returned records.
pub struct Poll {
    pub consumer: usize,
    pub partition: usize,
    /// Each record is an offset and a value.
    pub records: Vec<(i64, i64)>,
    pub start: Duration,
    pub end: Duration,
}

/// The entries of each client are in the order in which it ran them.
#[derive(Default)]
pub struct History {
    pub transactions: Vec<Transaction>,
    pub polls: Vec<Poll>,
}

impl History {
    /// Returns the highest acknowledged offset of a partition.
    pub fn last_offset(&self, partition: usize) -> Option<i64> {
        let writes = self.transactions.iter().flat_map(|transaction| &transaction.writes);
        writes.filter(|write| write.partition == partition).filter_map(|write| write.offset).max()
    }

    /// All transactions must have ended, and the consumers must have read to the end. `group_offsets` has the last
    /// committed offset of each producer's group.
    pub fn check(&self, group_offsets: [i64; PRODUCERS]) -> Result<(), String> {
        (0..CONSUMERS).try_for_each(|consumer| {
            self.check_consumer(consumer, group_offsets).map_err(|error| format!("for consumer {consumer}, {error}"))
        })?;
        expect(self.visible_records(0) == self.visible_records(1), || "the consumers read different records".to_owned())
    }

    /// Returns the partition and the offset of each value that a consumer has read.
    fn visible_records(&self, consumer: usize) -> Result<BTreeMap<i64, (usize, i64)>, String> {
        let mut visible = BTreeMap::new();
        for poll in self.polls.iter().filter(|poll| poll.consumer == consumer) {
            for &(offset, value) in &poll.records {
                let is_first = visible.insert(value, (poll.partition, offset)).is_none();
                expect(is_first, || format!("value {value} is duplicated in partition {}", poll.partition))?;
            }
        }
        Ok(visible)
    }

    fn check_consumer(&self, consumer: usize, group_offsets: [i64; PRODUCERS]) -> Result<(), String> {
        let (mut visible, mut last_visible) = (self.visible_records(consumer)?, [NO_OFFSET; PRODUCERS]);
        for Transaction { id, producer, writes, group_offset, outcome, .. } in &self.transactions {
            let last = last_visible[*producer];
            if let Some(offset) = group_offset.filter(|offset| *offset != last) {
                return Err(format!("the group's offset was {offset} instead of {last} during transaction {id}"));
            }
            let mut count = 0;
            for write in writes {
                let Some((partition, offset)) = visible.remove(&write.value) else { continue };
                expect(partition == write.partition && write.offset.is_none_or(|known| known == offset), || {
                    format!("value {} has moved to offset {offset} of partition {partition}", write.value)
                })?;
                count += 1;
            }
            let is_atomic = match outcome {
                Outcome::Committed => count == writes.len(),
                Outcome::Aborted => count == 0,
                Outcome::Unknown => count == 0 || count == writes.len(),
            };
            expect(is_atomic, || {
                format!("{count} of {} records of transaction {id} ({outcome:?}) are visible", writes.len())
            })?;
            if count > 0 {
                last_visible[*producer] = *id;
            }
        }
        expect(visible.is_empty(), || format!("no producer has sent these records: {visible:?}"))?;
        expect(group_offsets == last_visible, || {
            format!("the groups' offsets are {group_offsets:?}, but the last visible transactions are {last_visible:?}")
        })
    }

    /// Returns one operation on each line. A key is a partition, and a transaction is a `:send` of several records.
    pub fn to_edn(&self) -> String {
        let mut events = Vec::new();
        let mut add = |process: usize, f: &str, start, invocation: String, end, kind: &str, completion: String| {
            events.push((start, format!(":process {process}, :type :invoke, :f {f}, :value [{invocation}]")));
            events.push((end, format!(":process {process}, :type {kind}, :f {f}, :value [{completion}]")));
        };
        for consumer in 0..CONSUMERS {
            let keys = join(0..PARTITIONS, |key| key.to_string());
            add(PRODUCERS + consumer, ":assign", Duration::ZERO, keys.clone(), Duration::ZERO, ":ok", keys);
        }
        let mut processes: [usize; PRODUCERS] = std::array::from_fn(|producer| producer);
        for Transaction { producer, writes, outcome, start, end, .. } in &self.transactions {
            let invocation = join(writes, |write| format!("[:send {} {}]", write.partition, write.value));
            let completion = join(writes, |write| {
                let offset = write.offset.map_or("nil".to_owned(), |offset| offset.to_string());
                format!("[:send {} [{offset} {}]]", write.partition, write.value)
            });
            let kind = match outcome {
                Outcome::Committed => ":ok",
                Outcome::Aborted => ":fail",
                Outcome::Unknown => ":info",
            };
            add(processes[*producer], ":send", *start, invocation, *end, kind, completion);
            // Jepsen allows a process no further operation after one with an unknown outcome.
            if *outcome == Outcome::Unknown {
                processes[*producer] += PRODUCERS + CONSUMERS;
            }
        }
        for Poll { consumer, partition, records, start, end } in &self.polls {
            let records = join(records, |(offset, value)| format!("[{offset} {value}]"));
            let completion = format!("[:poll {{{partition} [{records}]}}]");
            add(PRODUCERS + consumer, ":poll", *start, "[:poll]".to_owned(), *end, ":ok", completion);
        }
        events.sort_by_key(|(time, _)| *time);
        let line = |(index, (time, rest)): (usize, (Duration, String))| {
            format!("{{:index {index}, :time {}, {rest}}}\n", time.as_nanos())
        };
        events.into_iter().enumerate().map(line).collect()
    }
}

fn join<T>(items: impl IntoIterator<Item = T>, format: impl Fn(T) -> String) -> String {
    items.into_iter().map(format).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::Outcome::{Aborted, Committed, Unknown};
    use super::*;

    /// Transaction N of producer 0 writes the values 10 N and 10 N + 1 to offset N of partitions 0 and 1. Both consumers
    /// read `values`.
    fn history(outcomes: &[Outcome], values: &[i64]) -> History {
        let time = |nanos: i64| Duration::from_nanos(nanos as u64);
        let transaction = |(id, &outcome): (i64, &Outcome)| Transaction {
            id,
            producer: 0,
            writes: (0..2).map(|i| Write { partition: i as usize, value: 10 * id + i, offset: Some(id) }).collect(),
            group_offset: None,
            outcome,
            start: time(10 * id),
            end: time(10 * id + 5),
        };
        let poll = |consumer: usize, value: i64| Poll {
            consumer,
            partition: value as usize % 10,
            records: vec![(value / 10, value)],
            start: time(value + 2 + 100 * consumer as i64),
            end: time(value + 3 + 100 * consumer as i64),
        };
        History {
            transactions: (1..).zip(outcomes).map(transaction).collect(),
            polls: (0..CONSUMERS).flat_map(|consumer| values.iter().map(move |value| poll(consumer, *value))).collect(),
        }
    }

    fn assert_fails(history: &History, group_offset: i64, cause: &str) {
        let result = history.check([group_offset, NO_OFFSET, NO_OFFSET]);
        assert!(result.as_ref().is_err_and(|error| error.contains(cause)), "{cause}: {result:?}");
    }

    #[test]
    fn only_atomic_transactions_pass() {
        let outcomes = [Committed, Aborted, Unknown];
        assert_eq!(history(&outcomes, &[10, 11]).check([1, NO_OFFSET, NO_OFFSET]), Ok(()));
        assert_eq!(history(&outcomes, &[10, 11, 30, 31]).check([3, NO_OFFSET, NO_OFFSET]), Ok(()));
        let cases: [(&[i64], i64, &str); 10] = [
            (&[], NO_OFFSET, "0 of 2 records of transaction 1"),
            (&[10], 1, "1 of 2 records of transaction 1"),
            (&[10, 11, 21], 1, "1 of 2 records of transaction 2"),
            (&[10, 11, 20, 21], 2, "2 of 2 records of transaction 2"),
            (&[10, 11, 30], 3, "1 of 2 records of transaction 3"),
            (&[10, 11, 11], 1, "duplicated"),
            (&[10, 11, 40], 1, "no producer has sent"),
            (&[10, 11], 2, "the groups' offsets"),
            (&[10, 11], 3, "the groups' offsets"),
            (&[10, 11, 30, 31], 1, "the groups' offsets"),
        ];
        for (values, group_offset, cause) in cases {
            assert_fails(&history(&outcomes, values), group_offset, cause);
        }
    }

    #[test]
    fn a_later_commit_hides_no_violation() {
        let changed = |change: fn(&mut History)| {
            let mut history = history(&[Committed, Unknown, Committed], &[10, 11, 20, 21, 30, 31]);
            history.transactions[2].group_offset = Some(2);
            change(&mut history);
            history
        };
        assert_eq!(changed(|_| {}).check([3, NO_OFFSET, NO_OFFSET]), Ok(()));
        assert_fails(&changed(|h| h.transactions[2].group_offset = Some(1)), 3, "was 1 instead of 2");
        assert_fails(&changed(|h| h.transactions[2].group_offset = Some(3)), 3, "was 3 instead of 2");
        assert_fails(&changed(|h| h.polls[0].records[0].0 = 7), 3, "has moved");
        assert_fails(&changed(|h| h.polls[6].partition = 3), 3, "for consumer 1, value 10 has moved");
        let vanish = |history: &mut History| {
            history.transactions[2].group_offset = None;
            history.polls.drain(8..10);
        };
        assert_fails(&changed(vanish), 3, "different records");
    }

    #[test]
    fn edn_is_ordered_by_time_and_replaces_a_process_after_an_unknown_outcome() {
        let mut history = history(&[Unknown, Aborted, Committed], &[10]);
        history.transactions[1].writes[1].offset = None;
        history.polls.pop();
        let expected = "\
            {:index 0, :time 0, :process 3, :type :invoke, :f :assign, :value [0 1 2 3]}\n\
            {:index 1, :time 0, :process 3, :type :ok, :f :assign, :value [0 1 2 3]}\n\
            {:index 2, :time 0, :process 4, :type :invoke, :f :assign, :value [0 1 2 3]}\n\
            {:index 3, :time 0, :process 4, :type :ok, :f :assign, :value [0 1 2 3]}\n\
            {:index 4, :time 10, :process 0, :type :invoke, :f :send, :value [[:send 0 10] [:send 1 11]]}\n\
            {:index 5, :time 12, :process 3, :type :invoke, :f :poll, :value [[:poll]]}\n\
            {:index 6, :time 13, :process 3, :type :ok, :f :poll, :value [[:poll {0 [[1 10]]}]]}\n\
            {:index 7, :time 15, :process 0, :type :info, :f :send, :value [[:send 0 [1 10]] [:send 1 [1 11]]]}\n\
            {:index 8, :time 20, :process 5, :type :invoke, :f :send, :value [[:send 0 20] [:send 1 21]]}\n\
            {:index 9, :time 25, :process 5, :type :fail, :f :send, :value [[:send 0 [2 20]] [:send 1 [nil 21]]]}\n\
            {:index 10, :time 30, :process 5, :type :invoke, :f :send, :value [[:send 0 30] [:send 1 31]]}\n\
            {:index 11, :time 35, :process 5, :type :ok, :f :send, :value [[:send 0 [3 30]] [:send 1 [3 31]]]}\n";
        assert_eq!(history.to_edn(), expected);
    }
}
