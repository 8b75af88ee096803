//! Checks a segment's objects against its metadata, and a new copy against its source.

use std::sync::Arc;

use protocol::records::crc32c;
use storage::ExportedSegment;

use crate::indexes::{epoch_at, parse_aborted, parse_epochs};
use crate::keys::Object;
use crate::manifest::Index;
use crate::objects::SegmentObjects;
use crate::scan::{Block, BlockSource, Scanner};
use crate::upload::{as_source_error, read_source, side_files};
use crate::{ErrorKind, ObjectStore, RemoteSegment, StoreError};

/// Large requests cost less CPU and less money for each byte.
const PLAIN_BLOCK_BYTES: u64 = 8 << 20;
/// A compressed or encrypted block is in memory twice while it is decoded.
const ENCODED_BLOCK_BYTES: u64 = 4 << 20;
const LOCAL_BLOCK_BYTES: u64 = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Depth {
    /// The manifest matches the segment, and the other two objects have their full length and can be decrypted.
    Objects,
    /// Every batch has a valid checksum, and the offsets and epochs are those of the segment.
    Batches,
}

pub(crate) fn verify(
    store: &dyn ObjectStore,
    objects: &SegmentObjects,
    segment: &RemoteSegment,
    depth: Depth,
) -> Result<(), StoreError> {
    let [epochs, txns] = match depth {
        Depth::Objects => objects.indexes(store, [Index::Epochs, Index::Transactions])?,
        Depth::Batches => objects.indexes(store, Index::ALL).map(|[.., epochs, txns]| [epochs, txns])?,
    };
    let parsed = parse_epochs(&epochs, segment).and_then(|_| parse_aborted(&txns, segment));
    parsed.map_err(|error| error.about(objects.keys.name(Object::Indexes)))?;
    match (depth, objects.size().checked_sub(1)) {
        (_, None) => Ok(()),
        (Depth::Objects, Some(last)) => StoredBlocks { store, objects, wanted_bytes: 1 }.block_at(last).map(drop),
        (Depth::Batches, _) => scan_stored(store, objects, segment).map(drop),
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
    let copy = match scan_stored(store, objects, segment) {
        Ok(copy) if !copy.has_unconfirmed_fields => return Ok(()),
        Err(error) if error.kind != ErrorKind::Damaged => return Err(error),
        copy => copy,
    };
    let original = scan(segment, "the local segment".to_owned(), &mut LocalBlocks(source)).map_err(as_source_error)?;
    if copy? == original { Ok(()) } else { Err(differs(Object::Log)) }
}

#[derive(Default, PartialEq, Eq)]
struct ScanSummary {
    /// Some base offset or epoch could have another value and still pass, as after a gap in the offsets.
    has_unconfirmed_fields: bool,
    /// A checksum of those fields.
    digest: u32,
}

fn scan_stored(
    store: &dyn ObjectStore,
    objects: &SegmentObjects,
    segment: &RemoteSegment,
) -> Result<ScanSummary, StoreError> {
    let wanted_bytes = if objects.manifest.is_plain() { PLAIN_BLOCK_BYTES } else { ENCODED_BLOCK_BYTES };
    scan(segment, objects.keys.name(Object::Log), &mut StoredBlocks { store, objects, wanted_bytes })
}

fn scan(segment: &RemoteSegment, name: String, blocks: &mut dyn BlockSource) -> Result<ScanSummary, StoreError> {
    let (mut scanner, mut summary) = (Scanner::new(segment, name, blocks), ScanSummary::default());
    while let Some(header) = scanner.peek()? {
        let (here, offset, epoch) = (scanner.boundary(), header.base_offset, header.partition_leader_epoch);
        if offset != here.offset || epoch_at(&segment.epochs, header.last_offset()) != Some(epoch) {
            let fields =
                [i64::from(summary.digest), here.at as i64, offset.0, i64::from(epoch.0)].map(i64::to_be_bytes);
            summary = ScanSummary { has_unconfirmed_fields: true, digest: crc32c(fields.as_flattened()) };
        }
        scanner.take(&header, None)?;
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
