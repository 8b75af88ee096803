//! Checks a segment's objects against its metadata, and a new copy against its source.

use std::collections::BTreeMap;
use std::sync::Arc;

use protocol::Offset;
use protocol::records::{BatchHeader, ControlRecordType, crc32c};
use storage::{AbortedTxn, ExportedSegment, Log, ProducerStates};

use crate::indexes::{epoch_at, parse_aborted, parse_epochs};
use crate::keys::Object;
use crate::manifest::Index;
use crate::objects::SegmentObjects;
use crate::scan::{Block, BlockSource, Scanner};
use crate::upload::{as_source_error, read_source, side_files};
use crate::{ErrorKind, ObjectStore, RemoteSegment, StoreError};

const LOCAL_BLOCK_BYTES: u64 = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Depth {
    /// The manifest matches the segment, and the other two objects have their full length and can be decrypted. The producer
    /// snapshot has a valid checksum.
    Objects,
    /// Every batch has a valid checksum, the offsets and epochs are those of the segment, and the index lists the aborted transactions.
    Batches,
}

pub(crate) fn verify(
    store: &dyn ObjectStore,
    objects: &SegmentObjects,
    segment: &RemoteSegment,
    depth: Depth,
    each: &mut dyn FnMut(&BatchHeader),
) -> Result<(), StoreError> {
    let [snapshot, epochs, txns] = match depth {
        Depth::Objects => objects.indexes(store, [Index::Snapshot, Index::Epochs, Index::Transactions])?,
        Depth::Batches => objects.indexes(store, Index::ALL).map(|[_, _, rest @ ..]| rest)?,
    };
    let parsed = parse_epochs(&epochs, segment).and_then(|_| parse_aborted(&txns, segment, || Ok(snapshot.clone())));
    let about = |error: StoreError| error.about(objects.keys.name(Object::Indexes));
    let listed = parsed.map_err(about)?;
    if ProducerStates::parse_snapshot(&snapshot, segment.end).is_none() {
        return Err(about(StoreError::damaged("the producer snapshot is damaged")));
    }
    match (depth, objects.size().checked_sub(1)) {
        (_, None) => Ok(()),
        (Depth::Objects, Some(last)) => StoredBlocks { store, objects, wanted_bytes: 1 }.block_at(last).map(drop),
        (Depth::Batches, _) => {
            let mut check = AbortCheck { listed: &listed, producers: BTreeMap::new(), has_mismatch: false };
            scan_stored(store, objects, segment, &mut |header, bytes| {
                each(header);
                check.add(header, bytes);
            })?;
            match check.has_mismatch || check.listed.iter().any(|txn| txn.last_offset < segment.end) {
                true => Err(about(StoreError::damaged("the aborted transactions do not match the markers"))),
                false => Ok(()),
            }
        }
    }
}

/// Compares the index of aborted transactions, which has no checksum, with the batches.
struct AbortCheck<'a> {
    /// The entries whose markers have not come yet.
    listed: &'a [AbortedTxn],
    /// Each producer's last marker, and its first record since.
    producers: BTreeMap<i64, (Option<Offset>, Option<Offset>)>,
    has_mismatch: bool,
}

impl AbortCheck<'_> {
    fn add(&mut self, header: &BatchHeader, bytes: &[u8]) {
        if !header.is_transactional() || header.records_count == 0 {
            return;
        }
        let (previous, first) = self.producers.entry(header.producer_id).or_default();
        let Some((kind, _)) = Log::marker_of(bytes) else {
            *first = first.or((!header.is_control()).then_some(header.base_offset));
            return;
        };
        let names_marker =
            |txn: &&AbortedTxn| (txn.producer_id, txn.last_offset) == (header.producer_id, header.last_offset());
        let is_abort = kind == ControlRecordType::Abort;
        self.has_mismatch |= match self.listed.first().filter(names_marker) {
            Some(txn) => {
                self.listed = &self.listed[1..];
                !is_abort || Some(txn.first_offset) <= *previous || first.is_some_and(|first| txn.first_offset > first)
            }
            None => is_abort && first.is_some(),
        };
        (*previous, *first) = (Some(header.last_offset()), None);
    }
}

/// Reads a new copy back. The error has the kind `Source` if the local segment is at fault.
pub(crate) fn verify_copy(
    store: &dyn ObjectStore,
    objects: &SegmentObjects,
    segment: &RemoteSegment,
    source: &ExportedSegment,
) -> Result<(), StoreError> {
    let differs = |object| StoreError::damaged("the copy differs from its source").about(objects.keys.name(object));
    if objects.indexes(store, Index::ALL)?.iter().ne(side_files(source)) {
        return Err(differs(Object::Indexes));
    }
    let copy = match scan_stored(store, objects, segment, &mut |_, _| {}) {
        Ok(copy) if !copy.has_unconfirmed_fields => return Ok(()),
        Err(error) if error.kind != ErrorKind::Damaged => return Err(error),
        copy => copy,
    };
    let original = scan(segment, "the local segment".to_owned(), &mut LocalBlocks(source), &mut |_, _| {})
        .map_err(as_source_error)?;
    if copy? == original { Ok(()) } else { Err(differs(Object::Log)) }
}

#[derive(Default, PartialEq, Eq)]
struct ScanSummary {
    /// Some base offset or epoch could have another value and still pass, as after a gap in the offsets.
    has_unconfirmed_fields: bool,
    /// A checksum of those fields.
    digest: u32,
}

/// Gets each verified batch, with its bytes if it is a control batch.
type BatchVisitor<'a> = &'a mut dyn FnMut(&BatchHeader, &[u8]);

fn scan_stored(
    store: &dyn ObjectStore,
    objects: &SegmentObjects,
    segment: &RemoteSegment,
    each: BatchVisitor<'_>,
) -> Result<ScanSummary, StoreError> {
    // A compressed or encrypted block is in memory twice while it is decoded.
    let wanted_bytes = store.range_bytes() / if objects.manifest.is_plain() { 1 } else { 2 };
    scan(segment, objects.keys.name(Object::Log), &mut StoredBlocks { store, objects, wanted_bytes }, each)
}

fn scan(
    segment: &RemoteSegment,
    name: String,
    blocks: &mut dyn BlockSource,
    each: BatchVisitor<'_>,
) -> Result<ScanSummary, StoreError> {
    let (mut scanner, mut summary) = (Scanner::new(segment, name, blocks), ScanSummary::default());
    while let Some(header) = scanner.peek()? {
        let (here, offset, epoch) = (scanner.boundary(), header.base_offset, header.partition_leader_epoch);
        if offset != here.offset || epoch_at(&segment.epochs, header.last_offset()) != Some(epoch) {
            let fields =
                [i64::from(summary.digest), here.at as i64, offset.0, i64::from(epoch.0)].map(i64::to_be_bytes);
            summary = ScanSummary { has_unconfirmed_fields: true, digest: crc32c(fields.as_flattened()) };
        }
        let mut bytes = Vec::new();
        scanner.take(&header, header.is_control().then_some(&mut bytes))?;
        each(&header, &bytes);
    }
    summary.has_unconfirmed_fields |= scanner.boundary().offset != segment.end;
    Ok(summary)
}

struct StoredBlocks<'a> {
    store: &'a dyn ObjectStore,
    objects: &'a SegmentObjects,
    wanted_bytes: u64,
}

impl BlockSource for StoredBlocks<'_> {
    fn block_at(&mut self, at: u64) -> Result<Block, StoreError> {
        let len = self.objects.block_bytes(self.wanted_bytes);
        let start = at - at % len;
        Ok(Block { start, bytes: Arc::new(self.objects.block(self.store, start, len)?) })
    }
}

struct LocalBlocks<'a>(&'a ExportedSegment);

impl BlockSource for LocalBlocks<'_> {
    fn block_at(&mut self, start: u64) -> Result<Block, StoreError> {
        let mut bytes = vec![0; u64::from(self.0.size).saturating_sub(start).min(LOCAL_BLOCK_BYTES) as usize];
        read_source(self.0, &mut bytes, start)?;
        Ok(Block { start, bytes: Arc::new(bytes) })
    }
}
