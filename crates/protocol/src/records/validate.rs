//! Validates a produced batch before it is appended, like Kafka's `ProduceRequest.validateRecords` and `LogValidator`.
//!
//! Validation reads the header once, the bytes once for the CRC, and the records' varints once. It allocates only for a
//! compressed batch.

use std::fmt;

use super::{Batch, BatchHeader, Batches, Compression, Recompression, RecordError, RecordIter, Scratch, TimestampType};
use crate::Offset;
use crate::error::ErrorCode;
use crate::messages::ProduceRequest;

/// A response lists at most this many record errors. Kafka lists all of them, but no client reads that many.
const RECORD_FAULTS_MAX: usize = 100;

#[derive(Clone, Copy, Debug)]
pub struct Rules {
    pub produce_version: i16,
    /// `max.message.bytes` of the topic.
    pub message_bytes_max: usize,
    /// `max.decompressed.message.bytes` of the topic. It applies to each record of a compressed batch.
    // DIFFERS: Kafka also applies `max.decompressed.message.bytes` to stored records, so that a lower value stops the
    // compaction of a partition and fails its lookups by timestamp. Zwirn applies it only to produced records.
    pub decompressed_bytes_max: usize,
    /// `cleanup.policy` contains compact: every record needs a key.
    pub compacted: bool,
    /// `message.timestamp.type=CreateTime`: the producer's timestamps are kept and checked.
    pub create_time: bool,
    /// `message.timestamp.before.max.ms`, `message.timestamp.after.max.ms`.
    pub timestamp_before_max_ms: i64,
    pub timestamp_after_max_ms: i64,
    pub now_ms: i64,
    /// The topic's `compression.type`. `None` means `producer`, which keeps the batch's codec.
    pub compression: Option<Compression>,
    /// The topic's level for that codec, such as `compression.gzip.level`. `None` selects the default.
    pub level: Option<i32>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ValidatedBatch {
    pub header: BatchHeader,
    /// The batch must be written with this codec instead of its own.
    pub recompress: Option<Compression>,
    /// The correct maximum timestamp, if the header disagrees with the records; see [`super::set_create_time`].
    pub max_timestamp: Option<i64>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordFault {
    /// Index of the record in its batch.
    pub index: i32,
    pub message: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ValidationError {
    pub code: ErrorCode,
    pub message: Option<String>,
    pub faults: Vec<RecordFault>,
    /// Kafka detects this error before it looks up the partition (`ProduceRequest.validateRecords`).
    pub is_request_level: bool,
}

impl ValidationError {
    fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self { code, message: Some(message.into()), faults: Vec::new(), is_request_level: false }
    }

    fn request_level(code: ErrorCode, message: impl Into<String>) -> Self {
        Self { is_request_level: true, ..Self::new(code, message) }
    }
}

impl fmt::Display for ValidationError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.code, self.message.as_deref().unwrap_or_default())
    }
}

impl From<RecordError> for ValidationError {
    fn from(error: RecordError) -> Self {
        let code = match error {
            RecordError::UnsupportedMagic(0 | 1) | RecordError::Malformed(_) => ErrorCode::InvalidRecord,
            // DIFFERS: Kafka answers an unknown compression codec with UNKNOWN_SERVER_ERROR. Zwirn answers
            // UNSUPPORTED_COMPRESSION_TYPE.
            RecordError::UnknownCompression(_) => ErrorCode::UnsupportedCompressionType,
            // Kafka returns this code for any decompression failure. Clients would retry CORRUPT_MESSAGE with the same
            // bytes.
            RecordError::Decompression(_) => ErrorCode::UnknownServerError,
            RecordError::ExpandsBeyond(_) | RecordError::OverAllowance => ErrorCode::MessageTooLarge,
            _ => ErrorCode::CorruptMessage,
        };
        let is_request_level = matches!(error, RecordError::UnsupportedMagic(_));
        ValidationError { is_request_level, ..ValidationError::new(code, error.to_string()) }
    }
}

/// The result of the checks that read every byte of a batch and do not depend on the topic's configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchSummary {
    /// The largest record timestamp, or -1.
    latest: i64,
    /// The smallest record timestamp that is not negative.
    earliest: Option<i64>,
    has_keys: bool,
    /// The size of the largest record, or 0 if the batch is not compressed.
    decompressed_bytes: usize,
}

impl BatchSummary {
    /// Whether every record satisfies the rules. If not, [`validate`] scans the records to find the offenders.
    fn satisfies(&self, rules: &Rules) -> bool {
        let is_in_range = |time: i64| {
            rules.now_ms.saturating_sub(time) <= rules.timestamp_before_max_ms
                && time.saturating_sub(rules.now_ms) <= rules.timestamp_after_max_ms
        };
        let are_in_range = self.earliest.is_none_or(|earliest| is_in_range(earliest) && is_in_range(self.latest));
        (self.has_keys || !rules.compacted)
            && (are_in_range || !rules.create_time)
            && self.decompressed_bytes <= rules.decompressed_bytes_max
    }
}

/// Scans the same `bytes` that [`validate`] takes. Returns `None` for an invalid batch; `validate` then finds the
/// error.
pub fn inspect(bytes: &[u8], scratch: &mut Scratch) -> Option<BatchSummary> {
    let batch = Batches::new(bytes).next()?.ok().filter(|batch| !batch.header.is_old())?;
    batch.verify_crc().ok()?;
    let mut summary = BatchSummary { latest: -1, earliest: None, has_keys: true, decompressed_bytes: 0 };
    for (expected, record) in (0..).zip(RecordIter::new(batch.header, batch.produced_bytes(scratch).ok()?)) {
        let record = record.ok().filter(|record| record.offset_delta == expected)?;
        summary.latest = summary.latest.max(record.timestamp);
        if record.timestamp >= 0 {
            summary.earliest = Some(summary.earliest.map_or(record.timestamp, |time| time.min(record.timestamp)));
        }
        summary.has_keys &= record.key.is_some();
        summary.decompressed_bytes = summary.decompressed_bytes.max(record.body_bytes);
    }
    if !is_compressed(&batch) {
        summary.decompressed_bytes = 0;
    }
    Some(summary)
}

/// `bytes` is the records field of one partition. `summary` is the result of [`inspect`], if the caller has run it.
pub fn validate(
    bytes: &[u8],
    rules: &Rules,
    summary: Option<BatchSummary>,
    scratch: &mut Scratch,
) -> Result<ValidatedBatch, ValidationError> {
    let invalid = |message: &str| ValidationError::new(ErrorCode::InvalidRecord, message);
    let mut batches = Batches::new(bytes);
    let request_level = |message: &str| ValidationError::request_level(ErrorCode::InvalidRecord, message);
    let batch = batches.next().ok_or_else(|| request_level("the partition's records contain no complete batch"))??;
    let is_alone = batches.rest().is_empty();
    if !is_alone && batches.next().is_some() {
        return Err(request_level("the partition's records contain more than one batch"));
    }
    let header = batch.header;
    if header.is_old() {
        return Err(RecordError::UnsupportedMagic(header.magic).into());
    }
    let compression = header.compression()?;
    if compression == Compression::Zstd && rules.produce_version < ProduceRequest::ZSTD_SINCE {
        return Err(ValidationError::request_level(
            ErrorCode::UnsupportedCompressionType,
            "zstd needs Produce version 7 or newer",
        ));
    }
    check_size(batch.bytes.len(), rules)?;
    if summary.is_none() {
        batch.verify_crc()?;
    }
    if !is_alone {
        // DIFFERS: Kafka drops an incomplete batch at the end of a partition's records. Zwirn rejects the records,
        // because such bytes indicate a bug in the client.
        return Err(invalid("the batch is followed by an incomplete batch"));
    }
    if header.records_count <= 0 || header.records_count - 1 != header.last_offset_delta {
        return Err(invalid("the record count does not match the offset range"));
    }
    if header.base_offset != Offset::ZERO {
        return Err(invalid("the base offset of a produced batch must be 0"));
    }
    if header.is_control() {
        return Err(invalid("clients may not write control records"));
    }
    if header.has_transactional_flag() && !header.has_producer_id() {
        return Err(invalid("a transactional batch needs a producer id"));
    }
    if header.has_producer_id() && (header.base_sequence < 0 || header.producer_epoch < 0) {
        return Err(invalid("a batch with a producer id needs an epoch and a sequence"));
    }
    if header.base_sequence < -1 {
        // DIFFERS: Kafka accepts any sequence in a batch without a producer id. Zwirn reserves those below −1 for the placeholders of lost records.
        return Err(invalid("the sequence of a batch must not be below -1"));
    }
    let last = match summary.filter(|summary| summary.satisfies(rules)) {
        Some(summary) => summary.latest,
        None => check_records(&batch, rules, scratch)?,
    };
    let is_right = header.timestamp_type() == TimestampType::CreateTime && header.max_timestamp == last;
    // DIFFERS: Kafka stores a delete horizon that a producer has set, so its tombstones can vanish before consumers and followers have
    // read them. Zwirn removes it.
    let has_horizon = header.delete_horizon_ms().is_some();
    Ok(ValidatedBatch {
        header,
        recompress: rules.compression.filter(|wanted| *wanted != compression),
        max_timestamp: Some(last).filter(|_| rules.create_time && !is_right || has_horizon),
    })
}

/// The result of [`begin_preparation`].
pub enum Preparation {
    /// It holds the batch to append if the header was wrong.
    Done(Option<Vec<u8>>),
    /// The topic has another codec.
    Recompression(Box<Recompression>),
}

/// Validates the records of one partition. Returns the batch to append if it differs from `bytes`, because its header
/// was wrong or the topic has another codec. It cannot pause, so the allowance has to cover the slowest compression.
pub fn prepare(
    bytes: &[u8],
    rules: &Rules,
    summary: Option<BatchSummary>,
    scratch: &mut Scratch,
) -> Result<Option<Vec<u8>>, ValidationError> {
    match begin_preparation(bytes, rules, summary, scratch)? {
        Preparation::Done(corrected) => Ok(corrected),
        Preparation::Recompression(work) => {
            scratch.spend(work.extra_work_max)?;
            finish_preparation(*work).map(Some)
        }
    }
}

/// Like [`prepare`], but it leaves the compression to the caller.
#[inline]
pub fn begin_preparation(
    bytes: &[u8],
    rules: &Rules,
    summary: Option<BatchSummary>,
    scratch: &mut Scratch,
) -> Result<Preparation, ValidationError> {
    let validated = validate(bytes, rules, summary, scratch)?;
    let corrected = validated.max_timestamp.map(|max_timestamp| {
        let mut corrected = bytes.to_vec();
        super::set_create_time(&mut corrected, max_timestamp);
        corrected
    });
    let Some(codec) = validated.recompress else { return Ok(Preparation::Done(corrected)) };
    let batch = Batch::parse(corrected.as_deref().unwrap_or(bytes))?;
    let work = Recompression::new(&batch, (codec, rules.level), rules.message_bytes_max, scratch)?;
    Ok(Preparation::Recompression(Box::new(work)))
}

/// Returns the batch to append.
pub fn finish_preparation(work: Recompression) -> Result<Vec<u8>, ValidationError> {
    work.into_batch().map_err(|max| {
        let message = format!("with the topic's compression.type, the batch exceeds max.message.bytes = {max}");
        ValidationError::new(ErrorCode::MessageTooLarge, message)
    })
}

fn check_size(batch_bytes: usize, rules: &Rules) -> Result<(), ValidationError> {
    if batch_bytes <= rules.message_bytes_max {
        return Ok(());
    }
    let message = format!("a batch of {batch_bytes} bytes exceeds max.message.bytes = {}", rules.message_bytes_max);
    Err(ValidationError::new(ErrorCode::MessageTooLarge, message))
}

fn is_compressed(batch: &Batch<'_>) -> bool {
    !matches!(batch.header.compression(), Ok(Compression::None))
}

/// Returns the largest record timestamp.
fn check_records(batch: &Batch<'_>, rules: &Rules, scratch: &mut Scratch) -> Result<i64, ValidationError> {
    let mut code = ErrorCode::InvalidRecord;
    let mut faults = Vec::new();
    let mut last = -1;
    let bytes_max = if is_compressed(batch) { rules.decompressed_bytes_max } else { usize::MAX };
    for (expected, record) in (0..).zip(RecordIter::new(batch.header, batch.produced_bytes(scratch)?)) {
        let record = record?;
        if record.body_bytes > bytes_max {
            let message =
                format!("a record of {} bytes exceeds max.decompressed.message.bytes = {bytes_max}", record.body_bytes);
            return Err(ValidationError::new(ErrorCode::InvalidRecord, message));
        }
        if record.offset_delta != expected {
            return Err(ValidationError::new(ErrorCode::InvalidRecord, "offsets within the batch are not consecutive"));
        }
        last = last.max(record.timestamp);
        if let Some(fault) = record_fault(&record, rules) {
            code = fault;
            if faults.len() < RECORD_FAULTS_MAX {
                faults.push(RecordFault { index: expected, message: fault_message(fault, &record, rules) });
            }
        }
    }
    if faults.is_empty() {
        return Ok(last);
    }
    let message = if code == ErrorCode::InvalidTimestamp {
        "One or more records have been rejected due to invalid timestamp"
    } else {
        "One or more records have been rejected"
    };
    Err(ValidationError { faults, ..ValidationError::new(code, message) })
}

fn record_fault(record: &super::Record<'_>, rules: &Rules) -> Option<ErrorCode> {
    if rules.compacted && record.key.is_none() {
        return Some(ErrorCode::InvalidRecord);
    }
    if !rules.create_time || record.timestamp < 0 {
        return None;
    }
    let before = rules.now_ms.saturating_sub(record.timestamp);
    let after = record.timestamp.saturating_sub(rules.now_ms);
    (before > rules.timestamp_before_max_ms || after > rules.timestamp_after_max_ms)
        .then_some(ErrorCode::InvalidTimestamp)
}

fn fault_message(fault: ErrorCode, record: &super::Record<'_>, rules: &Rules) -> String {
    match fault {
        ErrorCode::InvalidTimestamp => format!(
            "timestamp {} is not within {} ms before and {} ms after the broker's time {}",
            record.timestamp, rules.timestamp_before_max_ms, rules.timestamp_after_max_ms, rules.now_ms
        ),
        _ => "a compacted topic does not accept a record without a key".to_owned(),
    }
}
