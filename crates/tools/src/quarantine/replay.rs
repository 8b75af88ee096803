//! `zwirn quarantine replay`: produces quarantined records as an ordinary client.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use chronicle::quarantine::EntryInfo;
use metadata::mirror::Cut;
use protocol::Offset;
use protocol::records::{BatchHeader, Record, Scratch};
use storage::quarantine::Reason;

use super::failback::{MirrorHistory, is_of_failback, was_aborted, was_copied};
use super::output::count;
use super::remote::{Brokers, LivePartition};
use super::salvage::{BatchId, EntryReader, Piece, Transactions, TxnState, batch_id};
use super::target::shape;
use super::{by_partition, deleted_ends, failure, is_lost_by_leader};
use crate::argparse::Parsed;
use crate::bootstrap::{connect, connect_to};
use crate::client::producer::{self, Config, Producer};
use crate::client::{Client, ClientError, ConfigDescription, Topics};
use crate::console_producer::producer_config;
use crate::props::Props;
use crate::terminal::{Terminal, wall_ms};

/// Why a record is not replayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Skip {
    Duplicate,
    BelowLogStart,
    Present,
    Expired,
    Compacted,
    Aborted,
    Undecided,
}

impl Skip {
    fn text(self) -> &'static str {
        match self {
            Skip::Duplicate => "that another entry holds too",
            Skip::BelowLogStart => "below the log start offset",
            Skip::Present => "that the partition still has (see --include-present)",
            Skip::Expired => "of damaged entries that retention has passed (see --include-present)",
            Skip::Compacted => "of damaged entries at offsets that compaction has changed (see --overwrite-keys)",
            Skip::Aborted => "of aborted transactions",
            Skip::Undecided => "of transactions whose outcome is unknown (see --include-undecided)",
        }
    }
}

/// Chooses the batches of one partition.
pub struct BatchFilter<'a> {
    pub transactions: Transactions<'a>,
    /// `None` if records that the partition still has are replayed too.
    pub live: Option<LivePartition<'a>>,
    pub includes_undecided: bool,
    pub includes_compacted: bool,
    /// The cut of the cluster that has taken the partition over.
    pub cut: Option<&'a Cut>,
    pub visited: BTreeSet<BatchId>,
}

impl BatchFilter<'_> {
    pub fn skip(&mut self, entry: &EntryInfo, header: &BatchHeader, places: &[i64]) -> io::Result<Option<Skip>> {
        let failed = |error| io::Error::other(format!("the partition cannot be read (see --include-present): {error}"));
        let is_damaged = entry.reason == Reason::Damaged.name();
        let in_log = match &mut self.live {
            Some(live) => {
                let log_start = live.offsets.start;
                let found =
                    fate(&mut |offset| live.batch_at(offset), log_start, header, places, is_damaged).map_err(failed)?;
                let cut = self.cut.filter(|cut| is_of_failback(entry, cut));
                match is_lost_by_leader(entry) {
                    true => was_delivered(live, header, found.is_some(), cut).map_err(failed)?.then_some(Skip::Present),
                    false => found,
                }
            }
            None => None,
        };
        let in_log = in_log.filter(|skip| *skip != Skip::Compacted || !self.includes_compacted);
        // Another entry may have such a batch for another reason.
        if in_log == Some(Skip::Expired) {
            return Ok(in_log);
        }
        if !self.visited.insert(batch_id(header)) {
            return Ok(Some(Skip::Duplicate));
        }
        if in_log.is_some() {
            return Ok(in_log);
        }
        Ok(match self.transactions.state(header)? {
            Some(TxnState::Aborted) => Some(Skip::Aborted),
            Some(TxnState::Undecided) if !self.includes_undecided => Some(Skip::Undecided),
            _ => None,
        })
    }
}

/// Whether consumers could read a batch in the live log. A failover may have aborted a transaction there that the old source has committed.
fn was_delivered(
    live: &mut LivePartition<'_>,
    header: &BatchHeader,
    is_present: bool,
    cut: Option<&Cut>,
) -> Result<bool, ClientError> {
    let found = live.batch_at(header.last_offset().0)?;
    let is_present = cut.map_or(is_present, |cut| was_copied(header, cut, found));
    if !is_present || !header.is_transactional() {
        return Ok(is_present);
    }
    Ok(!cut.and_then(|cut| was_aborted(header, cut)).map_or_else(|| live.has_aborted(header), Ok)?)
}

/// The last offsets that a batch may have had, because no checksum covers its offset. `before` is the end of the previous batch in its
/// entry, and `after` is the base offset of the next one.
pub fn possible_places(header: &BatchHeader, before: Option<Offset>, after: Option<Offset>) -> Vec<i64> {
    let (base, last) = (header.base_offset, header.last_offset());
    let bases: Vec<Offset> = match (before, after) {
        _ if before == Some(base) || after == Some(header.next_offset()) => Vec::new(),
        (Some(before), Some(after)) => vec![before, after.saturating_sub(header.next_offset() - base)],
        _ => (0..63).map(|bit| Offset(base.0 ^ (1 << bit))).collect(),
    };
    let mut places: Vec<i64> = bases.iter().map(|other| other.saturating_add(last - base).0).chain([last.0]).collect();
    places.sort_unstable();
    places
}

/// Returns what has become of a batch in the log. A repair leaves most batches of a `damaged` entry there, so consumers have probably
/// had one that retention or compaction has removed.
pub fn fate(
    batch_at: &mut dyn FnMut(i64) -> Result<Option<BatchHeader>, ClientError>,
    log_start: i64,
    header: &BatchHeader,
    places: &[i64],
    is_damaged: bool,
) -> Result<Option<Skip>, ClientError> {
    for place in places {
        if batch_at(*place)?.is_some_and(|found| found.last_offset().0 == *place && found.crc == header.crc) {
            return Ok(Some(Skip::Present));
        }
    }
    let last = header.last_offset();
    // A cleaner keeps these fields. A log that has lost its end gives the offsets to batches of a later leader epoch.
    let origin = |h: &BatchHeader| (h.base_offset, h.last_offset_delta, h.producer_id, h.base_sequence);
    let has_same_epoch =
        |h: &BatchHeader| match (h.partition_leader_epoch.0 ^ header.partition_leader_epoch.0).count_ones() {
            0 => true,
            // The flipped bit may have been the entry's damage.
            1 => h.max_timestamp == header.max_timestamp,
            _ => false,
        };
    Ok(match batch_at(last.0)? {
        _ if !is_damaged => None,
        _ if last.0 < log_start => Some(Skip::Expired),
        // Lost offsets have a placeholder instead.
        Some(found) if found.base_offset > last => Some(Skip::Compacted),
        Some(found) if origin(&found) != origin(header) || !has_same_epoch(&found) => None,
        Some(found) if found.records_count < header.records_count => Some(Skip::Compacted),
        // The cleaner changes a batch's checksum when it adds the horizon.
        Some(found) if found.delete_horizon_ms().is_some() => Some(Skip::Present),
        _ => None,
    })
}

struct Replay<'a> {
    target: &'a str,
    /// `None` in a dry run.
    producer: Option<Producer>,
    keeps_partitions: bool,
    history: &'a MirrorHistory,
    written: u64,
    /// Retention is about to delete the records with an earlier timestamp.
    expiry_ms: Option<i64>,
    expiring: u64,
    skipped: BTreeMap<Skip, u64>,
    damaged_bytes: u64,
}

pub fn run(
    parsed: &Parsed,
    brokers: &Brokers,
    entries: &[EntryInfo],
    terminal: &mut Terminal<'_>,
) -> Result<(), String> {
    let (source, target) = (parsed.get("topic").unwrap_or_default(), parsed.get("to-topic").unwrap_or_default());
    let address = parsed.get("to-bootstrap-server");
    let file = parsed.get(if address.is_some() { "to-command-config" } else { "command-config" });
    let props = file.map(Props::load).transpose()?.unwrap_or_default();
    let mut local = connect(parsed)?;
    let mut other =
        address.map(|address| connect_to(address, false, &props, "Check --to-bootstrap-server.")).transpose()?;
    for client in other.iter_mut().chain([&mut local]) {
        client.refresh("metadata", Topics::Named(&[source, target]), false).map_err(|error| error.to_string())?;
    }
    let history = MirrorHistory::read(&mut local, other.as_mut(), entries, terminal);
    let is_original = source == target && (other.is_none() || history.follows_target);
    let of_source = shape(&local, source);
    let client = other.as_mut().unwrap_or(&mut local);
    let exists = client.metadata.partition(target, 0).is_some();
    if source == target && (exists || is_original) && !parsed.has("overwrite-keys") {
        check_not_compacted(client, source, entries)?;
    }
    let expiry_ms = exists.then(|| super::target::check_retention(client, target, terminal)).flatten();
    if !is_original {
        super::target::prepare(client, of_source, target, parsed, terminal)?;
    }
    let producer = Producer::new(client.settings.clone(), config(&props)?);
    let mut replay = Replay {
        target,
        producer: (!parsed.has("dry-run")).then_some(producer),
        keeps_partitions: shape(client, target).zip(of_source).is_some_and(|(target, source)| target.0 == source.0),
        history: &history,
        written: 0,
        expiry_ms,
        expiring: 0,
        skipped: BTreeMap::new(),
        damaged_bytes: 0,
    };
    // A copy may not have caught up, so its source says which records exist.
    let mut client = other.filter(|_| history.follows_target).unwrap_or(local);
    let result = by_partition(entries).try_for_each(|entries| replay.partition(parsed, &mut client, brokers, entries));
    replay.producer.iter_mut().for_each(Producer::flush);
    let flushed = replay.collect_acks().map_err(|error| error.to_string());
    replay.report(terminal);
    result.and(flushed)?;
    match replay.expiring {
        0 => Ok(()),
        expiring => Err(format!(
            "retention.ms of {target} lets the brokers delete {} at once or soon. Replay to a new topic before you purge the entries",
            count(expiring, "record", "records")
        )),
    }
}

/// Entries of two reasons are copies of committed segments, whose values the cleaner may have dropped since.
fn check_not_compacted(client: &mut Client, topic: &str, entries: &[EntryInfo]) -> Result<(), String> {
    let reasons = [Reason::Damaged, Reason::ExpiredByLeader].map(Reason::name);
    let Some(entry) = entries.iter().find(|entry| reasons.contains(&entry.reason.as_str())) else { return Ok(()) };
    let policy =
        |settings: Vec<ConfigDescription>| settings.into_iter().find(|config| config.name == "cleanup.policy")?.value;
    let policies: Option<Vec<String>> =
        super::target::replica_settings(client, topic).into_iter().map(policy).collect();
    let state = match policies {
        Some(policies) if policies.iter().any(|policy| policy.contains("compact")) => "is compacted",
        Some(_) => return Ok(()),
        None => "may be compacted (its settings cannot be read)",
    };
    Err(format!(
        "{topic} {state}, and its {} entries can have keys that were changed or deleted since. Replay them to another topic, or pass --overwrite-keys",
        entry.reason
    ))
}

fn config(props: &Props) -> Result<Config, String> {
    let config = producer_config(props)?;
    // A broker has accepted each record once, so only the target topic limits its size. The operator purges the entries
    // on the strength of the report, so it counts only records that all in-sync replicas have.
    Ok(Config {
        acks: -1,
        ignores_keys: false,
        transactional_id: None,
        request_bytes_max: config.buffer_bytes_max,
        ..config
    })
}

impl Replay<'_> {
    fn partition(
        &mut self,
        parsed: &Parsed,
        client: &mut Client,
        brokers: &Brokers,
        entries: &[EntryInfo],
    ) -> Result<(), String> {
        let EntryInfo { topic, partition, .. } = &entries[0];
        let live = LivePartition::open(client, topic, *partition)?;
        if live.is_none() && !parsed.has("include-present") {
            return Err(format!(
                "{topic}-{partition} has no leader that could say which records it still has; --include-present replays all"
            ));
        }
        let deleted_ends = deleted_ends(entries, live.as_ref(), self.history);
        let open_file = |entry: &EntryInfo| brokers.open(entry);
        let mut filter = BatchFilter {
            transactions: Transactions::new(entries, &open_file),
            live: live.filter(|_| !parsed.has("include-present")),
            includes_undecided: parsed.has("include-undecided"),
            includes_compacted: parsed.has("overwrite-keys") || self.target != topic,
            cut: self.history.cuts.get(partition),
            visited: BTreeSet::new(),
        };
        entries.iter().zip(deleted_ends).try_for_each(|(entry, deleted_end)| {
            self.entry(entry, brokers, deleted_end, &mut filter).map_err(|error| failure(entry, error))
        })
    }

    fn entry(
        &mut self,
        entry: &EntryInfo,
        brokers: &Brokers,
        log_start: i64,
        filter: &mut BatchFilter<'_>,
    ) -> io::Result<()> {
        let (mut reader, mut scratch) = (EntryReader::new(brokers.open(entry), entry), Scratch::default());
        let mut previous_end = None;
        while let (following, Some(piece)) = (reader.following_offset()?, reader.next_piece()?) {
            let before = match &piece {
                Piece::Batch(batch) => previous_end.replace(batch.header.next_offset()),
                Piece::Damage { .. } => None,
            };
            let batch = match piece {
                Piece::Batch(batch) if batch.header.is_control() => continue,
                Piece::Batch(batch) => batch,
                Piece::Damage { len, .. } => {
                    self.damaged_bytes += len;
                    continue;
                }
            };
            let Ok(records) = batch.records(&mut scratch).and_then(Iterator::collect::<Result<Vec<_>, _>>) else {
                self.damaged_bytes += batch.bytes.len() as u64;
                continue;
            };
            let places = possible_places(&batch.header, before, following);
            let (skip, state) =
                (filter.skip(entry, &batch.header, &places)?, filter.transactions.state(&batch.header)?);
            for record in records {
                match (0..log_start).contains(&record.offset.0).then_some(Skip::BelowLogStart).or(skip) {
                    Some(skip) => *self.skipped.entry(skip).or_default() += 1,
                    None => self.send(entry, &batch.header, &record, state)?,
                }
            }
            self.collect_acks()?;
        }
        Ok(())
    }

    fn send(
        &mut self,
        entry: &EntryInfo,
        batch: &BatchHeader,
        record: &Record<'_>,
        state: Option<TxnState>,
    ) -> io::Result<()> {
        self.expiring += u64::from(self.expiry_ms.is_some_and(|expiry_ms| (0..expiry_ms).contains(&record.timestamp)));
        let Some(producer) = &mut self.producer else {
            self.written += 1;
            return Ok(());
        };
        let mut origin = vec![
            ("zwirn.quarantine.topic", entry.topic.clone()),
            ("zwirn.quarantine.partition", entry.partition.to_string()),
            ("zwirn.quarantine.offset", record.offset.to_string()),
            ("zwirn.quarantine.epoch", batch.partition_leader_epoch.to_string()),
            ("zwirn.quarantine.reason", entry.reason.clone()),
        ];
        origin.extend(state.map(|state| ("zwirn.quarantine.transaction", state.name().to_owned())));
        let mut headers: Vec<(&[u8], Option<&[u8]>)> = record.headers.clone().collect();
        headers.extend(origin.iter().map(|(key, value)| (key.as_bytes(), Some(value.as_bytes()))));
        let result = producer.send(&producer::Record {
            topic: self.target,
            partition: self.keeps_partitions.then_some(entry.partition),
            key: record.key,
            value: record.value,
            headers: &headers,
            timestamp_ms: if record.timestamp < 0 { wall_ms() } else { record.timestamp },
            tag: record.offset.0 as u64,
        });
        result.map_err(|error| self.write_failure(record.offset.0, &error))
    }

    /// Counts the acknowledged records, and returns the first failure.
    fn collect_acks(&mut self) -> io::Result<()> {
        let Some(producer) = &mut self.producer else { return Ok(()) };
        producer.poll(Duration::ZERO);
        let outcomes = producer.outcomes();
        self.written += outcomes.iter().filter(|outcome| outcome.result.is_ok()).count() as u64;
        let failed = outcomes.into_iter().find_map(|outcome| Some((outcome.tag as i64, outcome.result.err()?)));
        failed.map_or(Ok(()), |(offset, error)| Err(self.write_failure(offset, &error)))
    }

    fn write_failure(&self, offset: i64, error: &ClientError) -> io::Error {
        io::Error::other(format!("the record from offset {offset} cannot be written to {}: {error}", self.target))
    }

    fn report(&self, terminal: &mut Terminal<'_>) {
        let verb = if self.producer.is_some() { "Replayed" } else { "Would replay" };
        terminal.line(format_args!("{verb} {} to {}.", count(self.written, "record", "records"), self.target));
        for (skip, n) in &self.skipped {
            terminal.line(format_args!("Skipped {} {}.", count(*n, "record", "records"), skip.text()));
        }
        if self.damaged_bytes > 0 {
            terminal.line(format_args!("Skipped {}.", count(self.damaged_bytes, "damaged byte", "damaged bytes")));
        }
    }
}
