//! Encodes framed values as batches of the metadata log, and decodes them again.

use std::io;

use protocol::records::{Batch, BatchBuilder, BatchSpec, Batches, RecordError, Scratch};
use protocol::time::Now;
use protocol::{LeaderEpoch, Offset};

/// A batch as the state machine sees it.
#[derive(Clone, Debug, PartialEq)]
pub struct DataBatch {
    pub base_offset: Offset,
    pub last_offset: Offset,
    pub epoch: LeaderEpoch,
    pub append_timestamp: i64,
    /// The size on disk.
    pub size_bytes: usize,
    /// The records' values. A control batch has none.
    pub records: Vec<Vec<u8>>,
}

/// Encodes `records` as one batch. Like Kafka, it uses no compression.
pub fn data_batch(base_offset: Offset, epoch: LeaderEpoch, records: &[Vec<u8>], now: Now) -> Vec<u8> {
    let spec = BatchSpec { base_offset, partition_leader_epoch: epoch, ..Default::default() };
    let mut builder = BatchBuilder::new(spec);
    for record in records {
        builder.append(now.wall_ms, None, Some(record), &[]);
    }
    builder.build()
}

/// Decodes batches that this node wrote or validated earlier, so an error means disk corruption.
pub fn read_batches(bytes: &[u8]) -> io::Result<Vec<DataBatch>> {
    let mut scratch = Scratch::default();
    Batches::new(bytes).map(|batch| read_batch(batch?, &mut scratch)).collect::<Result<_, _>>().map_err(damaged)
}

fn read_batch(batch: Batch<'_>, scratch: &mut Scratch) -> Result<DataBatch, RecordError> {
    batch.verify_crc()?;
    let mut records = Vec::new();
    if !batch.header.is_control() {
        for record in batch.records(scratch)? {
            records.push(record?.value.unwrap_or_default().to_vec());
        }
    }
    Ok(DataBatch {
        base_offset: batch.header.base_offset,
        last_offset: batch.header.last_offset(),
        epoch: batch.header.partition_leader_epoch,
        append_timestamp: batch.header.max_timestamp,
        size_bytes: batch.bytes.len(),
        records,
    })
}

pub fn damaged(error: impl std::error::Error + Send + Sync + 'static) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

/// Validates fetched records that are to be appended at `next_offset` in `epoch`. Returns the length of the valid
/// prefix and the first error.
pub fn check_fetched(bytes: &[u8], next_offset: Offset, epoch: LeaderEpoch) -> (usize, Option<String>) {
    let mut good = 0;
    let mut next = next_offset;
    for batch in Batches::new(bytes) {
        let batch = match batch {
            Ok(batch) => batch,
            Err(error) => return (good, Some(error.to_string())),
        };
        let header = &batch.header;
        if let Err(error) = batch.verify_crc() {
            return (good, Some(format!("batch at {}: {error}", header.base_offset)));
        }
        if header.base_offset != next || header.last_offset_delta < 0 {
            return (good, Some(format!("batch starts at {}, expected {next}", header.base_offset)));
        }
        // KAFKA-18723: a response may hold records of an epoch that began while the fetch was in flight. They must not
        // be appended in the older epoch.
        if header.partition_leader_epoch > epoch || !header.partition_leader_epoch.is_known() {
            let reason =
                format!("batch at {next} has epoch {}, but the local epoch is {epoch}", header.partition_leader_epoch);
            return (good, Some(reason));
        }
        next = header.next_offset();
        good += batch.bytes.len();
    }
    // A last batch that the size limit cut off is not an error.
    (good, None)
}
