//! Decides when each log is flushed.

use std::collections::BTreeSet;

use protocol::PartitionKey;
use protocol::time::Now;

use crate::effect::Job;
use crate::replicas::{FlushOf, Outcome, Replica, ReplicaTable, Task};

/// A smaller unflushed tail costs recovery too little to be worth a flush.
const TAIL_BYTES_MIN: u64 = 16 << 20;
/// A directory with this many running flushes adds only one tail in each round, so that they do not pile up on a slow disk.
const FLUSHES_MAX: usize = 8;

/// Invariant: a log has at most one flush in progress.
#[derive(Default)]
pub(in crate::replicas) struct FlushSchedule {
    /// Partitions to flush, for example because they have rolled a segment.
    due: BTreeSet<PartitionKey>,
    /// The flushes that `flush.ms` has scheduled, by due time. An entry that differs from its replica's time has no effect.
    timers: BTreeSet<(i64, PartitionKey)>,
}

impl FlushSchedule {
    pub fn request(&mut self, key: PartitionKey) {
        self.due.insert(key);
    }

    /// Schedules a flush if the log has rolled a segment or the flush settings require one. Call it also after those
    /// settings have changed and after a truncation, which can both leave a replica without its entry.
    #[inline]
    pub fn note_growth(&mut self, replica: &mut Replica, now: Now) {
        if replica.wants_flush() {
            self.due.insert(replica.partition.key);
        }
        replica.start_flush_timer(now);
        if let Some(due_ms) = replica.flush_due_ms() {
            self.timers.insert((due_ms, replica.partition.key));
        }
    }

    /// Whether `flush.ms` counts for the replica, but no timer would end.
    pub fn has_overlooked(&self, replica: &Replica) -> bool {
        replica.flush_due_ms().is_some_and(|due_ms| !self.timers.contains(&(due_ms, replica.partition.key)))
    }

    /// Whether a flush waits for a roll or for the flush before it.
    pub fn has_waiting(&self) -> bool {
        !self.due.is_empty()
    }

    pub fn next_deadline(&self) -> i64 {
        self.timers.first().map_or(i64::MAX, |(at_ms, _)| *at_ms)
    }

    /// Flushes each sealed segment once in the background, so that a crash leaves little to recover. Active segments
    /// are flushed according to `flush.ms`.
    pub fn poll(&mut self, table: &mut ReplicaTable, now: Now, outcomes: &mut Vec<Outcome>) {
        while let Some((at_ms, key)) = self.timers.first().copied().filter(|(at_ms, _)| *at_ms <= now.mono_ms) {
            self.timers.pop_first();
            if let Some(replica) = table.get_mut(key).filter(|replica| replica.flush_due_ms() == Some(at_ms)) {
                replica.on_flush_timer();
                self.due.insert(key);
            }
        }
        if self.due.is_empty() {
            return;
        }
        for key in std::mem::take(&mut self.due) {
            let Some(replica) = table.get_mut(key) else { continue };
            if replica.is_flushing() || replica.partition.log().is_rolling() {
                self.due.insert(key);
                continue;
            }
            if let Some(work) = replica.begin_flush() {
                let of = FlushOf::Partition { key, incarnation: replica.incarnation(), upto: work.upto };
                outcomes.push(Outcome::Run(Task::Flush(of), Job::Flush(work)));
            }
        }
    }

    // DIFFERS: Kafka flushes a log only when it rolls, so a crash leaves up to a segment of each partition to verify.
    // At each checkpoint, Zwirn also flushes the largest unflushed tails of each log directory.
    pub fn flush_largest_tails(&mut self, table: &ReplicaTable, dirs: usize) {
        let (mut flushes, mut tails) = (vec![0; dirs], Vec::new());
        for (key, replica) in table.iter() {
            match replica.partition.log().unflushed_bytes() {
                _ if replica.is_flushing() => flushes[replica.dir()] += 1,
                bytes @ TAIL_BYTES_MIN.. => tails.push((bytes, *key, replica.dir())),
                _ => {}
            }
        }
        // Topics with `flush.messages` may keep that many running all the time.
        flushes.iter_mut().for_each(|count| *count = (FLUSHES_MAX - 1).min(*count));
        tails.sort_unstable();
        for (_, key, dir) in tails.into_iter().rev() {
            if flushes[dir] < FLUSHES_MAX {
                flushes[dir] += 1;
                self.due.insert(key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use protocol::Offset;

    use super::*;
    use crate::replicas::tests::{append, append_value, at, config, key, table};

    #[test]
    fn a_busy_directory_flushes_only_its_largest_tail() {
        let (mut table, mut flushes) = (table(&config(""), &[&[1][..]; 12]), FlushSchedule::default());
        append(&mut table, 0);
        append_value(&mut table, 1, &vec![0; 17 << 20]);
        append_value(&mut table, 2, &vec![0; 16 << 20]);
        flushes.flush_largest_tails(&table, 1);
        assert_eq!(std::mem::take(&mut flushes.due), [key(1), key(2)].into());
        (3..12).for_each(|partition| _ = append(&mut table, partition).begin_flush());
        flushes.flush_largest_tails(&table, 1);
        assert_eq!(flushes.due, [key(1)].into());
    }

    #[test]
    fn flush_ms_counts_from_the_first_record_and_a_second_flush_waits_for_the_first() {
        let (mut table, mut flushes) = (table(&config("log.flush.interval.ms=100"), &[&[1]]), FlushSchedule::default());
        let mut outcomes = Vec::new();
        for (ms, begun, deadline_ms) in
            [(0, 0, 100), (99, 0, 100), (100, 1, i64::MAX), (150, 1, 250), (250, 1, i64::MAX)]
        {
            flushes.note_growth(append(&mut table, 0), at(ms));
            flushes.poll(&mut table, at(ms), &mut outcomes);
            assert_eq!((outcomes.len(), flushes.next_deadline()), (begun, deadline_ms), "at {ms}");
        }
        table.get_mut(key(0)).expect("it is open").on_flushed(Offset(3));
        flushes.poll(&mut table, at(251), &mut outcomes);
        assert!(matches!(outcomes[1..], [Outcome::Run(Task::Flush(FlushOf::Partition { upto: Offset(5), .. }), _)]));
    }
}
