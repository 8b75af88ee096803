//! `zwirn quarantine replay`: produces quarantined records as an ordinary client.

use std::collections::BTreeMap;
use std::io;

use chronicle::quarantine::EntryInfo;
use metadata::mirror::Cut;
use protocol::Offset;
use protocol::records::{Batch, BatchHeader, Compression, Record, Scratch};
use storage::quarantine::Reason;

use super::failback::{MirrorHistory, is_of_failback, was_aborted, was_copied};
use super::merge::{BatchCopy, Merge};
use super::origin::{DeliveredRecords, Origin, ReplayIndex};
use super::output::count;
use super::remote::{Brokers, LivePartition};
use super::salvage::{Transactions, TxnState};
use super::target::shape;
use super::writer::{PendingRecord, Writer};
use super::{by_partition, deleted_ends, failure, is_lost_by_leader};
use crate::argparse::Parsed;
use crate::bootstrap::{connect, connect_to};
use crate::client::{Client, ClientError, ConfigDescription, Topics};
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
    Replayed,
    Uncertain,
}

impl Skip {
    fn text(self) -> &'static str {
        match self {
            Skip::Duplicate => "that another entry holds too",
            Skip::BelowLogStart => "below the log start offset",
            Skip::Present => "that the partition still has (see --include-present)",
            Skip::Expired => "of damaged entries that retention has passed (see --include-present)",
            Skip::Compacted => "of damaged entries at offsets that compaction has changed (see --overwrite-keys)",
            Skip::Replayed => "that an earlier replay has written",
            Skip::Uncertain => "that the target may have removed since an earlier replay (see --include-uncertain)",
            Skip::Aborted => "of aborted transactions",
            Skip::Undecided => "of transactions whose outcome is unknown (see --include-undecided)",
        }
    }
}

/// One entry's copy of a record.
pub struct Candidate<'a> {
    pub batch: &'a BatchCopy,
    pub record: Record<'a>,
    pub state: Option<TxnState>,
    pub skip: Option<Skip>,
}

/// Chooses the records of one partition.
pub struct BatchFilter<'a> {
    pub entries: &'a [EntryInfo],
    /// See [`deleted_ends`].
    pub deleted_ends: Vec<i64>,
    pub transactions: Transactions<'a>,
    /// `None` if records that the partition still has are replayed too.
    pub live: Option<LivePartition<'a>>,
    pub includes_undecided: bool,
    pub includes_compacted: bool,
    /// The cut of the cluster that has taken the partition over.
    pub cut: Option<&'a Cut>,
}

impl BatchFilter<'_> {
    /// Returns the records of a batch's copies in the order of their offsets. Each replica's cleaner may have kept other ones.
    pub fn records<'b>(
        &mut self,
        copies: &'b [BatchCopy],
        scratches: &'b mut Vec<Scratch>,
        damaged_bytes: &mut u64,
    ) -> Result<Vec<Candidate<'b>>, String> {
        scratches.resize_with(copies.len().max(scratches.len()), Scratch::default);
        let mut all = Vec::new();
        for (batch, scratch) in copies.iter().zip(scratches) {
            let records = Batch { header: batch.header, bytes: &batch.bytes }.records(scratch);
            let Ok(records) = records.and_then(Iterator::collect::<Result<Vec<_>, _>>) else {
                *damaged_bytes += batch.bytes.len() as u64;
                continue;
            };
            let (entry, deleted) = (&self.entries[batch.entry_index], 0..self.deleted_ends[batch.entry_index]);
            let skip = self.skip(entry, &batch.header, &batch.places).map_err(|error| failure(entry, error))?;
            let state = self.transactions.state(&batch.header).map_err(|error| failure(entry, error))?;
            all.extend(records.into_iter().map(|record| {
                let skip = deleted.contains(&record.offset.0).then_some(Skip::BelowLogStart).or(skip);
                Candidate { batch, record, state, skip }
            }));
        }
        // The first copy of a record decides. The reasons that sort last need not apply to another entry's copy.
        let rank = |skip| match skip {
            Some(Skip::Present | Skip::Compacted | Skip::Aborted) => 0,
            None => 1,
            Some(_) => 2,
        };
        let identity =
            |Candidate { record, .. }: &Candidate<'b>| (record.offset, record.timestamp, record.key, record.value);
        all.sort_by_key(|copy| (identity(copy), rank(copy.skip), copy.state == Some(TxnState::Undecided)));
        for same in all.chunk_by_mut(|a, b| identity(a) == identity(b)) {
            same[1..].iter_mut().for_each(|copy| copy.skip = Some(Skip::Duplicate));
        }
        Ok(all)
    }

    fn skip(&mut self, entry: &EntryInfo, header: &BatchHeader, places: &[i64]) -> io::Result<Option<Skip>> {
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
    writer: Writer<'a>,
    is_dry_run: bool,
    is_compacted: bool,
    index: ReplayIndex,
    delivered: DeliveredRecords,
    keeps_partitions: bool,
    history: &'a MirrorHistory,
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
    let entries = &history.select(parsed, &local, entries, terminal)?;
    if entries.is_empty() {
        return Ok(());
    }
    let is_after_failover = entries.iter().any(|entry| history.precedes_promotion(&local, entry));
    let is_repeatable = other.is_some() || is_after_failover;
    let is_compacted = super::target::has_compacted_entries(&mut local, entries);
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
    let mut replay = Replay {
        target,
        writer: Writer::new(target, client.settings.clone(), &props)?,
        is_dry_run: parsed.has("dry-run"),
        is_compacted,
        index: ReplayIndex::default(),
        delivered: DeliveredRecords::default(),
        keeps_partitions: is_original
            || shape(client, target).zip(of_source).is_some_and(|(target, source)| target.0 == source.0),
        history: &history,
        expiry_ms,
        expiring: 0,
        skipped: BTreeMap::new(),
        damaged_bytes: 0,
    };
    if is_repeatable && exists && !parsed.has("include-present") {
        let cuts =
            (is_original && entries.iter().all(|entry| history.cut_of(entry).is_some())).then_some(&history.cuts);
        replay.index = ReplayIndex::read(client, target, entries, cuts, replay.keeps_partitions)
            .map_err(|why| format!("the search for earlier replays has failed (see --include-present): {why}"))?;
        if parsed.has("include-uncertain") {
            replay.index.cleaned_partitions.clear();
        } else if !replay.index.cleaned_partitions.is_subset(&replay.index.replayed_partitions) {
            terminal.error(format_args!("Warning: compaction or retention has removed records of {target}. If an earlier replay wrote them, this one repeats them."));
        }
    }
    // A copy may not have caught up, so its source says which records exist.
    let mut client = other.filter(|_| history.follows_target).unwrap_or(local);
    let result =
        by_partition(entries).try_for_each(|entries| replay.partition(parsed, &mut client, brokers, entries, terminal));
    let flushed = replay.writer.flush(terminal);
    replay.report(terminal);
    result.and(flushed).and(replay.check_complete(is_after_failover))
}

/// Entries of these reasons are copies of committed segments, whose values the cleaner may have dropped since.
fn check_not_compacted(client: &mut Client, topic: &str, entries: &[EntryInfo]) -> Result<(), String> {
    let reasons = [Reason::Damaged, Reason::ExpiredByLeader, Reason::Moved].map(Reason::name);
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

impl Replay<'_> {
    fn partition(
        &mut self,
        parsed: &Parsed,
        client: &mut Client,
        brokers: &Brokers,
        entries: &[EntryInfo],
        terminal: &mut Terminal<'_>,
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
            entries,
            deleted_ends,
            transactions: Transactions::new(entries, &open_file, self.is_compacted),
            live: live.filter(|_| !parsed.has("include-present")),
            includes_undecided: parsed.has("include-undecided"),
            includes_compacted: parsed.has("overwrite-keys") || self.target != topic,
            cut: self.history.cuts.get(partition),
        };
        let (mut merge, mut scratches) = (Merge::new(entries, &open_file), Vec::new());
        while let Some(copies) = merge.next_copies()? {
            for candidate in filter.records(&copies, &mut scratches, &mut self.damaged_bytes)? {
                self.record(&entries[candidate.batch.entry_index], candidate, terminal)?;
            }
        }
        self.damaged_bytes += merge.damaged_bytes;
        Ok(())
    }

    fn record(
        &mut self,
        entry: &EntryInfo,
        candidate: Candidate<'_>,
        terminal: &mut Terminal<'_>,
    ) -> Result<(), String> {
        let Candidate { batch: BatchCopy { header, .. }, record, state, skip } = candidate;
        let origin =
            Origin { partition: entry.partition, offset: record.offset.0, epoch: header.partition_leader_epoch.0 };
        let skip = skip.or_else(|| self.index.skip(origin, &record));
        let is_delivered = matches!(skip, None | Some(Skip::Present | Skip::Replayed));
        // In a compacted topic, the later copy has decided its key's value.
        let may_recur =
            self.history.is_mirrored && !self.is_compacted && !self.index.has_mirrored_replay(origin, &record);
        let is_copy = may_recur && is_delivered && !self.delivered.insert(origin, &record, &entry.topic);
        if let Some(skip) = skip.or(is_copy.then_some(Skip::Duplicate)) {
            *self.skipped.entry(skip).or_default() += 1;
            return Ok(());
        }
        self.expiring += u64::from(self.expiry_ms.is_some_and(|expiry_ms| (0..expiry_ms).contains(&record.timestamp)));
        if self.is_dry_run {
            self.writer.written += 1;
            return Ok(());
        }
        let mut added = origin.headers(&entry.topic);
        added.push(("zwirn.quarantine.reason", entry.reason.clone()));
        added.extend(state.map(|state| ("zwirn.quarantine.transaction", state.name().to_owned())));
        let own = record.headers.map(|(key, value)| (key.to_vec(), value.map(Vec::from)));
        let pending = PendingRecord {
            origin,
            partition: self.keeps_partitions.then_some(entry.partition),
            key: record.key.map(Vec::from),
            value: record.value.map(Vec::from),
            headers: own.chain(added.into_iter().map(|(key, value)| (key.into(), Some(value.into())))).collect(),
            timestamp_ms: if record.timestamp < 0 { wall_ms() } else { record.timestamp },
            compression: header.compression().unwrap_or(Compression::None),
        };
        self.writer.send(pending, terminal)
    }

    /// Fails if a purge of the entries could lose records.
    fn check_complete(&self, is_after_failover: bool) -> Result<(), String> {
        let (target, records) = (self.target, |n: u64| (n > 0).then(|| count(n, "record", "records")));
        let skipped = |skip| records(*self.skipped.get(&skip)?);
        let problems = [
        records(self.writer.refused).map(|n| format!("{target} has refused {n}")),
        skipped(Skip::Undecided).filter(|_| is_after_failover).map(|n| format!("the replay has left out {n} that the old source may have committed (see --include-undecided)")),
        skipped(Skip::Uncertain).map(|n| format!("{target} lacks {n}: pass --include-uncertain if the earlier replay was incomplete")),
        records(self.expiring).map(|n| format!("retention.ms of {target} lets the brokers delete {n} at once or soon. Replay to a new topic before you purge the entries")),
    ];
        let problems = Vec::from_iter(problems.into_iter().flatten());
        if problems.is_empty() { Ok(()) } else { Err(problems.join("; ")) }
    }

    fn report(&self, terminal: &mut Terminal<'_>) {
        let verb = if self.is_dry_run { "Would replay" } else { "Replayed" };
        terminal.line(format_args!("{verb} {} to {}.", count(self.writer.written, "record", "records"), self.target));
        for (skip, n) in &self.skipped {
            terminal.line(format_args!("Skipped {} {}.", count(*n, "record", "records"), skip.text()));
        }
        if self.damaged_bytes > 0 {
            terminal.line(format_args!("Skipped {}.", count(self.damaged_bytes, "damaged byte", "damaged bytes")));
        }
    }
}
