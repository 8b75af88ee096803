//! Reads the partitions of one topic: first up to the ends that they had at the start, and then as records arrive.
//!
//! A fetch waits while its partitions have nothing new, so the first phase asks only for partitions with unread records.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::{Duration, Instant};

use protocol::error::ErrorCode;
use protocol::wire::Uuid;

use super::output::Output;
use super::start::{Start, Tail, newest};
use super::{Command, Stop};
use crate::client::consumer::{Consumer, EARLIEST, FetchConfig, LATEST, Message, Reset};
use crate::client::{Client, ClientError, Topics};

/// Leaders are read one after the other, so an idle one delays the records of the others by this much.
const FETCH_WAIT: Duration = Duration::from_millis(100);
/// A lookup of offsets follows leader changes for this long.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
/// A request, or a read up to the end that makes no progress, is given up after this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// New and unavailable partitions are looked for at this interval.
const REFRESH: Duration = Duration::from_secs(3);
/// The search for the last records of a partition grows by this factor while it finds too few.
const WINDOW_FACTOR: i64 = 8;
/// `--last` sorts up to this many records by time, and prints more of them as they arrive.
const SORTED_MAX: usize = 100_000;
/// A read of a compacted topic goes on to the new ends at most this often.
const CATCH_UP_ROUNDS: usize = 10;

type Ranges = BTreeMap<i32, Range<i64>>;

pub struct TopicReader<'a> {
    consumer: Consumer,
    command: &'a Command,
    /// The offsets of a new topic with the same name mean other records.
    topic_id: Uuid,
    opened_ms: i64,
    /// The partitions that existed at the start.
    initial: Vec<i32>,
    /// The partitions that a warning has called unavailable.
    unavailable: BTreeSet<i32>,
    /// The offset of each partition's open transaction that a warning has named.
    held_back: BTreeMap<i32, i64>,
}

impl<'a> TopicReader<'a> {
    pub fn open(mut client: Client, command: &'a Command) -> Result<TopicReader<'a>, String> {
        let topic = command.topic.as_str();
        client.refresh("describeTopics", Topics::Named(&[topic]), false).map_err(|error| error.to_string())?;
        let described = client.metadata.topics.get(topic).filter(|_| !client.metadata.is_missing(topic));
        let described = described.ok_or_else(|| format!("The topic {topic} does not exist."))?;
        if described.error != ErrorCode::None {
            return Err(format!("The topic {topic} cannot be read: {}", ClientError::server(described.error, None)));
        }
        if let Some(partition) = command.partitions.iter().find(|wanted| !described.partitions.contains_key(wanted)) {
            return Err(format!("The topic {topic} has no partition {partition}."));
        }
        let topic_id = described.id;
        client.settings.api_timeout = LOOKUP_TIMEOUT;
        if command.props.get("request.timeout.ms").is_none() {
            client.settings.request_timeout = STALL_TIMEOUT;
        }
        let config =
            FetchConfig { read_committed: command.read_committed, reset: Reset::None, ..FetchConfig::default() };
        let consumer = Consumer::new(client, config);
        let mut reader = TopicReader {
            consumer,
            command,
            topic_id,
            opened_ms: crate::terminal::wall_ms(),
            initial: Vec::new(),
            unavailable: BTreeSet::new(),
            held_back: BTreeMap::new(),
        };
        reader.initial = reader.partitions();
        Ok(reader)
    }

    pub fn read(&mut self, output: &mut Output<'_, '_>, follows: bool) -> Result<(), Stop> {
        let result = self.print_records(output, follows);
        output.has_gaps |= !self.unavailable.is_empty();
        result
    }

    fn print_records(&mut self, output: &mut Output<'_, '_>, follows: bool) -> Result<(), Stop> {
        output.flush()?;
        let mut ranges = self.plan(&self.initial.clone(), self.command.start, output)?;
        self.report_open_transactions(
            &ranges.iter().map(|(partition, range)| (*partition, range.end)).collect(),
            output,
        )?;
        if let Start::Last(count) = self.command.start {
            ranges = self.narrow_to_last(ranges, count, output)?;
            output.holds_back = count <= SORTED_MAX;
        }
        let mut printed = 0;
        let positions = self.read_ranges(&ranges, output, |message, output| {
            printed += 1;
            output.print(message)
        })?;
        output.release()?;
        match self.command.start {
            _ if follows => self.follow(positions, output),
            Start::Last(count) if printed >= count => Ok(()),
            _ => self.print_replacements(positions, output),
        }
    }

    /// The cleaner may have removed unread records in favour of newer ones beyond `next`. Without those, their keys would be missing.
    fn print_replacements(&mut self, mut next: BTreeMap<i32, i64>, output: &mut Output<'_, '_>) -> Result<(), Stop> {
        let topic = &self.command.topic;
        if !self.consumer.take_gap() || !self.consumer.client.may_be_compacted(topic) {
            return Ok(());
        }
        for _ in 0..CATCH_UP_ROUNDS {
            next.retain(|partition, _| !self.unavailable.contains(partition));
            let partitions = Vec::from_iter(next.keys().copied());
            let ends = self.look_up(&partitions, LATEST, self.command.read_committed)?;
            for partition in partitions.into_iter().filter(|partition| !ends.contains_key(partition)) {
                self.report_unavailable(partition, output);
            }
            let ranges = ends.into_iter().map(|(partition, end)| (partition, next[&partition]..end)).collect();
            next = self.read_ranges(&ranges, output, |message, output| output.print(message))?;
            if !self.consumer.take_gap() {
                return Ok(());
            }
        }
        output.has_gaps = true;
        output
            .warn(format!("{topic} grows faster than it is read, so compaction may have kept keys out of the output."));
        Ok(())
    }

    /// Returns the selected partitions that exist now.
    fn partitions(&self) -> Vec<i32> {
        let (topics, selected) = (&self.consumer.client.metadata.topics, &self.command.partitions);
        let all = topics.get(&self.command.topic).into_iter().flat_map(|topic| topic.partitions.keys().copied());
        all.filter(|partition| selected.is_empty() || selected.contains(partition)).collect()
    }

    /// A partition whose leader does not answer has no entry.
    fn look_up(&mut self, partitions: &[i32], time: i64, read_committed: bool) -> Result<BTreeMap<i32, i64>, String> {
        let (client, topic) = (&mut self.consumer.client, &self.command.topic);
        let led = partitions.iter().filter(|partition| client.metadata.leader(topic, **partition).is_some());
        let wanted: Vec<_> = led.map(|partition| ((topic.clone(), *partition), time)).collect();
        let mut offsets = BTreeMap::new();
        for ((_, partition), found) in client.offsets(&wanted, read_committed) {
            match found {
                Ok(found) => {
                    if time == LATEST {
                        self.consumer.note_end((topic.clone(), partition), found);
                    }
                    offsets.insert(partition, found.offset);
                }
                Err(error) if error.is_transient() => {}
                Err(error) => return Err(format!("The offsets of {topic}-{partition} cannot be read: {error}")),
            }
        }
        Ok(offsets)
    }

    /// Returns the offsets from the start to the current end of each available partition.
    fn plan(&mut self, partitions: &[i32], start: Start, output: &mut Output<'_, '_>) -> Result<Ranges, String> {
        // New records begin at the high watermark, and the records that can be read now end at the last stable offset.
        let ends = self.look_up(partitions, LATEST, self.command.read_committed && start != Start::End)?;
        let answering: Vec<i32> = ends.keys().copied().collect();
        let firsts = match start {
            Start::End => ends.clone(),
            Start::Time(ms) => self.look_up(&answering, ms, false)?,
            _ => self.look_up(&answering, EARLIEST, false)?,
        };
        let (mut ranges, topic) = (Ranges::new(), &self.command.topic);
        for &partition in partitions {
            let (Some(&first), Some(&end)) = (firsts.get(&partition), ends.get(&partition)) else {
                let has_search_failed = matches!(start, Start::Time(_)) && ends.contains_key(&partition);
                if has_search_failed && self.unavailable.insert(partition) {
                    output.warn(format!(
                        "The search by time in {topic}-{partition} has failed, so its records are missing from the output. \
                         `zwirn why {topic}-{partition}` may name the cause."
                    ));
                }
                self.report_unavailable(partition, output);
                continue;
            };
            let from = match start {
                Start::Offset(offset) if offset < first => {
                    output.warn(format!("{topic}-{partition} begins at offset {first}."));
                    first
                }
                Start::Offset(offset) if offset > end => {
                    output.warn(format!("{topic}-{partition} ends at offset {end}."));
                    offset
                }
                Start::Offset(offset) => offset,
                // A lookup by time returns −1 if no record is that new.
                _ if first < 0 => end,
                _ => first,
            };
            ranges.insert(partition, from..end);
        }
        Ok(ranges)
    }

    fn report_unavailable(&mut self, partition: i32, output: &mut Output<'_, '_>) {
        if self.unavailable.insert(partition) {
            let topic = &self.command.topic;
            output
                .warn(format!("No leader of {topic}-{partition} answers, so its records are missing from the output."));
        }
    }

    /// Names each transaction once that keeps a partition from getting beyond its position.
    fn report_open_transactions(
        &mut self,
        positions: &BTreeMap<i32, i64>,
        output: &mut Output<'_, '_>,
    ) -> Result<(), Stop> {
        let partitions: Vec<i32> = positions.keys().copied().filter(|_| self.command.read_committed).collect();
        // The high watermark is read first, so that records which arrive meanwhile do not look like a transaction.
        let ends = self.look_up(&partitions, LATEST, false)?;
        for (partition, stable) in self.look_up(&partitions, LATEST, true)? {
            if ends.get(&partition).is_some_and(|end| *end > stable)
                && positions[&partition] >= stable
                && self.held_back.insert(partition, stable) != Some(stable)
            {
                output.warn(format!(
                    "An open transaction holds back the records of {}-{partition} from offset {stable}; \
                     --isolation read_uncommitted prints them.",
                    self.command.topic
                ));
            }
        }
        Ok(())
    }

    /// Offsets do not count records, because of markers, aborted transactions and compaction. This reads each partition's end.
    fn narrow_to_last(&mut self, ranges: Ranges, count: usize, output: &mut Output<'_, '_>) -> Result<Ranges, Stop> {
        let (mut unread, mut tails) = (ranges.clone(), BTreeMap::<i32, Tail>::new());
        let mut window = i64::try_from(count).unwrap_or(i64::MAX);
        loop {
            unread.retain(|partition, range| {
                !range.is_empty()
                    && !self.unavailable.contains(partition)
                    && tails.get(partition).map_or(0, Tail::len) < count
            });
            if unread.is_empty() {
                break;
            }
            let cut = |range: &mut Range<i64>| {
                let start = range.end.saturating_sub(window).max(range.start);
                start..std::mem::replace(&mut range.end, start)
            };
            let windows: Ranges = unread.iter_mut().map(|(partition, range)| (*partition, cut(range))).collect();
            let mut older = BTreeMap::<i32, Tail>::new();
            self.read_ranges(&windows, output, |message, _| {
                let tail = older.entry(message.partition).or_default();
                tail.push_back((message.record.offset.0, message.record.timestamp));
                tail.drain(..tail.len().saturating_sub(count));
                Ok(())
            })?;
            for (partition, mut tail) in older {
                tail.extend(tails.remove(&partition).unwrap_or_default());
                tails.insert(partition, tail);
            }
            window = window.saturating_mul(WINDOW_FACTOR);
        }
        let starts = newest(tails, count);
        let narrow = |(partition, range): (i32, Range<i64>)| {
            (partition, *starts.get(&partition).unwrap_or(&range.end)..range.end)
        };
        Ok(ranges.into_iter().map(narrow).collect())
    }

    /// Returns each partition's next offset, which is the end of its range unless its leader has stopped answering.
    fn read_ranges(
        &mut self,
        ranges: &Ranges,
        output: &mut Output<'_, '_>,
        mut take: impl FnMut(&Message<'_>, &mut Output<'_, '_>) -> Result<(), Stop>,
    ) -> Result<BTreeMap<i32, i64>, Stop> {
        let mut next: BTreeMap<i32, i64> = ranges.iter().map(|(partition, range)| (*partition, range.start)).collect();
        let mut progress_at = Instant::now();
        loop {
            let unread: BTreeMap<i32, i64> = next
                .iter()
                .filter(|(partition, at)| **at < ranges[partition].end)
                .map(|(key, at)| (*key, *at))
                .collect();
            if unread.is_empty() || progress_at.elapsed() >= STALL_TIMEOUT {
                let topic = &self.command.topic;
                for (partition, offset) in unread.iter().filter(|(partition, _)| self.unavailable.insert(**partition)) {
                    output.warn(format!(
                        "Offset {offset} of {topic}-{partition} cannot be read, so records are missing from the output. \
                         `zwirn why {topic}-{partition}` may name the cause."
                    ));
                }
                return Ok(next);
            }
            let positions = self.poll(&unread, output, |message, output| {
                if message.record.offset.0 < ranges[&message.partition].end { take(message, output) } else { Ok(()) }
            })?;
            if positions != unread {
                progress_at = Instant::now();
            }
            next.extend(positions.into_iter().map(|(partition, at)| (partition, at.min(ranges[&partition].end))));
        }
    }

    /// `next` has the position of each partition that is being read.
    fn follow(&mut self, mut next: BTreeMap<i32, i64>, output: &mut Output<'_, '_>) -> Result<(), Stop> {
        // A start beyond the end is reached by skipping the records before it.
        let floor = if let Start::Offset(offset) = self.command.start { offset } else { 0 };
        if floor > 0 {
            let partitions: Vec<i32> = next.keys().copied().collect();
            for (partition, end) in self.look_up(&partitions, LATEST, false)? {
                next.entry(partition).and_modify(|at| *at = end.min(*at));
            }
        }
        let initial = self.initial.clone();
        let (mut refreshed_at, mut earlier) = (Instant::now(), next.clone());
        loop {
            next = self.poll(&next, output, |message, output| {
                if message.record.offset.0 >= floor || !initial.contains(&message.partition) {
                    output.print(message)
                } else {
                    Ok(())
                }
            })?;
            if refreshed_at.elapsed() >= REFRESH {
                self.refresh(&mut next, output)?;
                earlier
                    .retain(|partition, at| next.get(partition) == Some(at) && !self.unavailable.contains(partition));
                self.report_open_transactions(&earlier, output)?;
                (refreshed_at, earlier) = (Instant::now(), next.clone());
            }
        }
    }

    /// Adds new partitions and those that were unavailable at the start, and reports partitions without a leader.
    fn refresh(&mut self, next: &mut BTreeMap<i32, i64>, output: &mut Output<'_, '_>) -> Result<(), Stop> {
        let (client, topic) = (&mut self.consumer.client, self.command.topic.as_str());
        let is_fresh = client.refresh_once(Topics::Named(&[topic]), false).is_ok();
        if is_fresh && client.metadata.is_missing(topic) {
            return Err(format!("The topic {topic} has been deleted.").into());
        }
        for partition in self.partitions() {
            let start = match self.command.start {
                _ if !self.initial.contains(&partition) => Start::Beginning,
                // The partition may have got records since its leader returned.
                Start::Last(_) | Start::End => Start::Time(self.opened_ms),
                start => start,
            };
            if !is_fresh || self.consumer.client.metadata.leader(topic, partition).is_none() {
                self.report_unavailable(partition, output);
                continue;
            }
            if !next.contains_key(&partition) {
                let ranges = self.plan(&[partition], start, output)?;
                if !ranges.is_empty() && start != self.command.start && start != Start::Beginning {
                    output.has_gaps = true;
                    output.warn(format!(
                        "The earlier end of {topic}-{partition} is unknown, so the output omits records whose timestamps precede this command."
                    ));
                }
                next.extend(ranges.into_iter().map(|(partition, range)| (partition, range.start.min(range.end))));
            }
            if next.contains_key(&partition) && self.unavailable.remove(&partition) {
                output.warn(format!("{topic}-{partition} has a leader again."));
            }
        }
        Ok(())
    }

    /// Fetches once from these positions, and returns the new ones.
    fn poll(
        &mut self,
        positions: &BTreeMap<i32, i64>,
        output: &mut Output<'_, '_>,
        mut take: impl FnMut(&Message<'_>, &mut Output<'_, '_>) -> Result<(), Stop>,
    ) -> Result<BTreeMap<i32, i64>, Stop> {
        let (topic, mut taken) = (self.command.topic.as_str(), Ok(()));
        let id = self.consumer.client.metadata.topics.get(topic).map_or(Uuid::ZERO, |topic| topic.id);
        if !id.is_zero() && !self.topic_id.is_zero() && id != self.topic_id {
            return Err(format!("The topic {topic} has been deleted and created again.").into());
        }
        self.consumer.unassign_all();
        positions.iter().for_each(|(partition, offset)| self.consumer.assign(topic, *partition, Some(*offset)));
        let polled = self.consumer.poll(FETCH_WAIT, |message| {
            taken = take(message, output);
            taken.is_ok()
        });
        taken.and_then(|()| output.flush())?;
        for ((_, partition), Range { start, end }) in self.consumer.take_truncations() {
            output.warn(format!("{topic}-{partition} has lost its records at the offsets {start} to {}.", end - 1));
        }
        let mut next: BTreeMap<i32, i64> =
            self.consumer.positions().into_iter().map(|((_, partition), offset)| (partition, offset)).collect();
        match polled {
            Ok(()) => Ok(next),
            Err(error)
                if error.code() == Some(ErrorCode::OffsetOutOfRange) && self.skip_deleted(&mut next, output)? =>
            {
                Ok(next)
            }
            Err(error) => Err(format!("The topic {topic} cannot be read: {error}").into()),
        }
    }

    /// Moves the positions that retention has overtaken, and returns whether there were any.
    fn skip_deleted(&mut self, next: &mut BTreeMap<i32, i64>, output: &mut Output<'_, '_>) -> Result<bool, String> {
        let partitions: Vec<i32> = next.keys().copied().collect();
        // The failed fetch has left the responses of the other leaders unread.
        for partition in &partitions {
            let client = &mut self.consumer.client;
            client
                .metadata
                .leader(&self.command.topic, *partition)
                .into_iter()
                .for_each(|id| client.drop_connection(id));
        }
        let mut firsts = self.look_up(&partitions, EARLIEST, false)?;
        firsts.retain(|partition, first| *first > next[partition]);
        for (partition, first) in &firsts {
            let (topic, from) = (&self.command.topic, next[partition]);
            output.warn(format!(
                "The offsets {from} to {} of {topic}-{partition} were deleted before they were read.",
                first - 1
            ));
            output.has_gaps = true;
        }
        next.extend(&firsts);
        Ok(!firsts.is_empty())
    }
}
