//! The work that waits for the store. Workers run it.

use std::io;
use std::sync::Arc;

use protocol::{Offset, PartitionKey};
use remote::{ErrorKind, RemoteSegment, SegmentStore, StoreError};
use storage::{
    EarlierTransactions, ExportedSegment, LocalBatches, ProducerStates, RemoteState, SegmentExport, TimestampOffset,
};

use crate::read::{ReadError, RecordRead, RemoteRecords, TimeSearch};
use crate::repair::{RepairAnswer, RepairRead};
use crate::skipped::SkippedRecords;

pub enum Job {
    /// Gets the producer snapshot at the end of a local segment, if the log lacks it. A copy with the same end has it, and a replay is the
    /// second choice.
    Snapshot(Box<SegmentExport>, Option<Arc<RemoteSegment>>),
    /// Verifies a local segment and builds its side files. The remote segments lead up to its first new record, and are listed only if
    /// the log has a remote head.
    Export(Box<SegmentExport>, Vec<Arc<RemoteSegment>>),
    Upload(Arc<RemoteSegment>, Box<ExportedSegment>),
    /// Reads and checks all of a copy.
    Verify(Arc<RemoteSegment>, LocalBatches),
    /// Succeeds if the store has any of these segments.
    Find(Vec<Arc<RemoteSegment>>),
    Delete(Vec<Arc<RemoteSegment>>),
    /// Deletes the last segments of a deleted topic's partition, and any object that they do not name.
    DeleteAll(Vec<Arc<RemoteSegment>>, String, PartitionKey),
    Read(Box<RecordRead>),
    /// Loads what a reader at this offset needs next.
    ReadAhead(Arc<RemoteSegment>, Offset),
    Search(Box<TimeSearch>),
    Repair(Box<RepairRead>),
    /// Reads the state from which a follower continues behind `segment`. `replaced` hold the records that the follower has now, if all
    /// of them are in remote storage.
    Restore {
        segment: Arc<RemoteSegment>,
        replaced: Option<Vec<(Arc<RemoteSegment>, LocalBatches)>>,
        skipped: Option<SkippedRecords>,
    },
}

pub enum JobResult {
    Export {
        result: Result<Box<ExportedSegment>, StoreError>,
        lacks_snapshot: bool,
    },
    /// This is `None` if the log has the snapshot. The error has the kind `Source` if neither source can give it.
    Snapshot(Result<Option<Vec<u8>>, StoreError>),
    /// An upload returns the custom metadata.
    Upload(Result<Option<Vec<u8>>, StoreError>),
    /// A job without another result has ended.
    Status(Result<(), StoreError>),
    Records(Result<RemoteRecords, ReadError>),
    LargeBatch(remote::LargeBatch),
    Offset(Result<Option<TimestampOffset>, ReadError>),
    Repair(Result<RepairAnswer, StoreError>),
    State(Result<RemoteState, ReadError>),
}

impl Job {
    pub fn run(self, store: &SegmentStore) -> JobResult {
        let delete = |segments: &[Arc<RemoteSegment>]| segments.iter().try_for_each(|segment| store.delete(segment));
        match self {
            Job::Export(export, earlier) => {
                let run = |remote| export.run(remote).map_err(source_error);
                let result = match earlier_transactions(store, &earlier, export.offsets().start) {
                    // No reader gets past a lost segment with an open transaction.
                    Err(error) if is_loss(&error) => run(None),
                    remote => remote.and_then(run),
                };
                JobResult::Export { result: result.map(Box::new), lacks_snapshot: export.lacks_snapshot() }
            }
            Job::Snapshot(export, copy) => {
                let replace = || lost_snapshot(store, &export, copy.as_deref());
                JobResult::Snapshot(export.lacks_snapshot().then(replace).transpose())
            }
            Job::Upload(segment, source) => JobResult::Upload(store.upload(&segment, &source)),
            Job::Verify(segment, local) => JobResult::Status(store.verify_against(&segment, &local)),
            Job::Find(segments) => JobResult::Status(store.find_any(&segments)),
            Job::Delete(segments) => JobResult::Status(delete(&segments)),
            Job::DeleteAll(segments, topic, key) => {
                JobResult::Status(delete(&segments).and_then(|()| store.delete_partition(&topic, key)))
            }
            Job::Read(read) => match read.run(store) {
                Ok(Ok(records)) => JobResult::Records(Ok(records)),
                Ok(Err(large)) => JobResult::LargeBatch(large),
                Err(error) => JobResult::Records(Err(error)),
            },
            Job::ReadAhead(segment, offset) => {
                store.read_ahead(&segment, offset);
                JobResult::Status(Ok(()))
            }
            Job::Search(search) => JobResult::Offset(search.run(store)),
            Job::Repair(read) => JobResult::Repair(read.run(store)),
            Job::Restore { segment, replaced, skipped } => {
                let check = |state: RemoteState| {
                    skipped.iter().try_for_each(|of| of.check(store, &state.epochs)).map(|()| state)
                };
                JobResult::State(restore(store, &segment, replaced.as_deref()).and_then(check))
            }
        }
    }
}

/// Whether an error shows that a segment's objects are of no use, and not only out of reach.
pub(crate) fn is_loss(error: &StoreError) -> bool {
    matches!(error.kind, ErrorKind::NotFound | ErrorKind::Damaged)
}

fn source_error(error: io::Error) -> StoreError {
    StoreError::new(ErrorKind::Source, error.to_string())
}

/// A replay knows no producer from before its first snapshot, so it is no substitute for a store that is only out of reach.
fn lost_snapshot(
    store: &SegmentStore,
    export: &SegmentExport,
    copy: Option<&RemoteSegment>,
) -> Result<Vec<u8>, StoreError> {
    match copy.map(|copy| restore(store, copy, None)) {
        Some(Ok(state)) => Ok(state.snapshot),
        Some(Err(failure)) if !is_loss(&failure.error) => Err(failure.error),
        _ => export.run(None).map(|replayed| replayed.snapshot).map_err(source_error),
    }
}

/// Returns the producers at the end of a segment.
pub(crate) fn parse_snapshot(segment: &RemoteSegment, bytes: &[u8]) -> Result<ProducerStates, StoreError> {
    ProducerStates::parse_snapshot(bytes, segment.end).ok_or_else(|| {
        let message = format!("the producer snapshot of the remote segment at offset {} is damaged", segment.start);
        StoreError::new(ErrorKind::Damaged, message)
    })
}

fn earlier_transactions(
    store: &SegmentStore,
    segments: &[Arc<RemoteSegment>],
    base: Offset,
) -> Result<Option<EarlierTransactions>, StoreError> {
    let Some(last) = segments.last() else { return Ok(None) };
    let (producers, mut aborted) = (parse_snapshot(last, &store.end_state(last)?.1)?, Vec::new());
    for segment in segments.iter().filter(|segment| segment.end > base) {
        aborted.extend_from_slice(&store.aborted(segment)?);
    }
    Ok(Some(EarlierTransactions { producers, aborted }))
}

fn restore(
    store: &SegmentStore,
    segment: &RemoteSegment,
    replaced: Option<&[(Arc<RemoteSegment>, LocalBatches)]>,
) -> Result<RemoteState, ReadError> {
    let (epochs, snapshot) = store.end_state(segment).map_err(ReadError::of(segment))?;
    parse_snapshot(segment, &snapshot).map_err(ReadError::of(segment))?;
    for (copy, local) in replaced.unwrap_or_default() {
        store.verify_against(copy, local).map_err(ReadError::of(copy))?;
    }
    Ok(RemoteState { end: segment.end, epochs, snapshot, covers_log: replaced.is_some(), leader_start: None })
}
