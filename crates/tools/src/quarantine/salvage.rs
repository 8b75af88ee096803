//! Finds the intact batches of an entry, and the outcome of their transactions.

use std::collections::BTreeMap;
use std::io;

use chronicle::quarantine::EntryInfo;
use protocol::records::{Batch, BatchHeader, ControlRecordType, Scratch};
use protocol::{LeaderEpoch, Offset};
use storage::FileRef;
use storage::quarantine::Reason;
use storage::scan::{OffsetChain, Scanner};

use super::{is_expired_by_leader, is_lost_by_leader};

/// The base offset, leader epoch and checksum. A cleaner can change the checksum on one replica.
type BatchId = (Offset, LeaderEpoch, u32);

fn batch_id(header: &BatchHeader) -> BatchId {
    (header.base_offset, header.partition_leader_epoch, header.crc)
}

pub enum Piece<'a> {
    Batch(Batch<'a>),
    Damage { position: u64, len: u64 },
}

/// Splits an entry into intact batches and the bytes between them.
pub struct EntryReader {
    scanner: Scanner,
    chain: OffsetChain,
    position: u64,
    end: u64,
}

impl EntryReader {
    pub fn new(file: FileRef, entry: &EntryInfo) -> EntryReader {
        let chain = OffsetChain::new(Offset(entry.first_offset.max(0)));
        EntryReader { scanner: Scanner::new(file, entry.bytes), chain, position: 0, end: entry.bytes }
    }

    /// The header behind the next piece, if that piece is a batch.
    pub fn following_header(&mut self) -> io::Result<Option<BatchHeader>> {
        let Some(next) = self.scanner.header_at(self.position)? else { return Ok(None) };
        self.scanner.header_at(self.position + next.size() as u64)
    }

    pub fn next_piece(&mut self) -> io::Result<Option<Piece<'_>>> {
        let position = self.position;
        match self.scanner.next_intact(position)? {
            Some((at, header)) if at == position => {
                self.position += header.size() as u64;
                let header = self.chain.correct(&mut self.scanner, at, header)?;
                Ok(Some(Piece::Batch(Batch { bytes: self.scanner.bytes_at(at, header.size())?, header })))
            }
            next => {
                self.position = next.map_or(self.end, |(at, _)| at);
                Ok((self.position > position).then_some(Piece::Damage { position, len: self.position - position }))
            }
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TxnState {
    Committed,
    Aborted,
    /// The quarantine holds no marker that certainly belongs to the transaction.
    Undecided,
}

impl TxnState {
    pub fn name(self) -> &'static str {
        match self {
            TxnState::Committed => "committed",
            TxnState::Aborted => "aborted",
            TxnState::Undecided => "undecided",
        }
    }
}

/// The transactions in the entries of one partition. The first transactional batch triggers a pass over all entries.
pub struct Transactions<'a> {
    entries: &'a [EntryInfo],
    open_file: &'a dyn Fn(&EntryInfo) -> FileRef,
    is_compacted: bool,
    outcomes: Option<BTreeMap<BatchId, TxnState>>,
}

impl<'a> Transactions<'a> {
    pub fn new(entries: &'a [EntryInfo], open_file: &'a dyn Fn(&EntryInfo) -> FileRef, is_compacted: bool) -> Self {
        Transactions { entries, open_file, is_compacted, outcomes: None }
    }

    /// Returns `None` for a batch that is not transactional.
    pub fn state(&mut self, header: &BatchHeader) -> io::Result<Option<TxnState>> {
        if !header.is_transactional() {
            return Ok(None);
        }
        if self.outcomes.is_none() {
            self.outcomes = Some(self.find_outcomes()?);
        }
        let outcome = self.outcomes.as_ref().and_then(|outcomes| outcomes.get(&batch_id(header)));
        Ok(Some(outcome.copied().unwrap_or(TxnState::Undecided)))
    }

    /// A marker decides only the batches that precede it in an unbroken piece of one log. Damage or a gap may hide an
    /// abort marker, and the next commit marker would then belong to a later transaction. A cleaner's gap hides none, because
    /// the cleaner keeps a marker as long as any record of its transaction.
    fn find_outcomes(&self) -> io::Result<BTreeMap<BatchId, TxnState>> {
        let mut entries: Vec<&EntryInfo> = self.entries.iter().collect();
        // One truncation makes an entry for each segment, and their times are one millisecond apart. The entries that a leader has
        // expired are committed pieces of one log, whenever they were made.
        let time_ms = |entry: &EntryInfo| (!is_expired_by_leader(entry)).then_some(entry.time_ms);
        entries.sort_by_key(|entry| (entry.broker, time_ms(entry), entry.first_offset));
        let (mut outcomes, mut scratch) = (BTreeMap::new(), Scratch::default());
        let mut open: BTreeMap<i64, Vec<BatchId>> = BTreeMap::new();
        let (mut expected, mut previous) = (None, None);
        for entry in entries {
            if previous.replace((entry.broker, time_ms(entry))) != Some((entry.broker, time_ms(entry).map(|ms| ms - 1)))
            {
                open.clear();
            }
            // Only a cleaner leaves a gap within an intact segment. A gap before it can also be a lost segment.
            let mut allows_gap = self.is_compacted && is_lost_by_leader(entry);
            let mut reader = EntryReader::new((self.open_file)(entry), entry);
            while let Some(piece) = reader.next_piece()? {
                let Piece::Batch(batch) = piece else {
                    open.clear();
                    continue;
                };
                let header = &batch.header;
                if expected.replace(header.next_offset()) != Some(header.base_offset) && !allows_gap {
                    open.clear();
                }
                allows_gap = entry.reason != Reason::Damaged.name();
                if header.is_control() {
                    let batches = open.remove(&header.producer_id).unwrap_or_default();
                    if let Some(state) = marker(&batch, &mut scratch) {
                        outcomes.extend(batches.into_iter().map(|id| (id, state)));
                    }
                } else if header.is_transactional() {
                    open.entry(header.producer_id).or_default().push(batch_id(header));
                }
            }
        }
        Ok(outcomes)
    }
}

fn marker(batch: &Batch<'_>, scratch: &mut Scratch) -> Option<TxnState> {
    match ControlRecordType::parse(batch.records(scratch).ok()?.next()?.ok()?.key?)? {
        ControlRecordType::Commit => Some(TxnState::Committed),
        ControlRecordType::Abort => Some(TxnState::Aborted),
        _ => None,
    }
}
