//! Produces a replay's records in order, and isolates those that the target refuses.

use std::collections::BTreeMap;

use protocol::error::ErrorCode;
use protocol::records::Compression;

use super::origin::Origin;
use crate::client::producer::{Config, Producer, Record};
use crate::client::{ClientError, Settings};
use crate::console_producer::producer_config;
use crate::props::Props;
use crate::terminal::{Terminal, printable};

const BUFFER_BYTES: usize = 4 << 20;
const BATCH_BYTES: usize = 256 << 10;

/// One record can cause these errors for its whole batch.
const RECORD_ERRORS: [ErrorCode; 4] =
    [ErrorCode::MessageTooLarge, ErrorCode::RecordListTooLarge, ErrorCode::InvalidRecord, ErrorCode::InvalidTimestamp];

pub struct PendingRecord {
    pub origin: Origin,
    pub partition: Option<i32>,
    pub key: Option<Vec<u8>>,
    pub value: Option<Vec<u8>>,
    pub headers: Vec<(Vec<u8>, Option<Vec<u8>>)>,
    pub timestamp_ms: i64,
    pub compression: Compression,
}

pub struct Writer<'a> {
    topic: &'a str,
    settings: Settings,
    config: Config,
    /// Each codec has a producer, and only one of them has records at a time.
    producers: BTreeMap<i8, Producer>,
    buffer: Vec<PendingRecord>,
    buffered_bytes: usize,
    pub written: u64,
    pub refused: u64,
}

impl<'a> Writer<'a> {
    pub fn new(topic: &'a str, settings: Settings, props: &Props) -> Result<Self, String> {
        let config = producer_config(props)?;
        let config = Config {
            // The operator purges the entries on the strength of the report, so it counts only records that all in-sync replicas have.
            acks: -1,
            ignores_keys: false,
            transactional_id: None,
            // A broker has accepted each record once, so only the target topic limits its size.
            request_bytes_max: i32::MAX as usize,
            // No batch may overtake a refused one, whose other records are sent again.
            stops_at_failure: true,
            in_flight_max: 1,
            batch_bytes_max: props.get("batch.size").map_or(BATCH_BYTES, |_| config.batch_bytes_max),
            ..config
        };
        let (producers, buffer) = Default::default();
        Ok(Writer { topic, settings, config, producers, buffer, buffered_bytes: 0, written: 0, refused: 0 })
    }

    pub fn send(&mut self, mut record: PendingRecord, terminal: &mut Terminal<'_>) -> Result<(), String> {
        if self.config.compression != Compression::None {
            record.compression = self.config.compression;
        }
        let len = |bytes: &Option<Vec<u8>>| bytes.as_ref().map_or(0, Vec::len);
        let header_bytes: usize = record.headers.iter().map(|(key, value)| key.len() + len(value)).sum();
        self.buffered_bytes += len(&record.key) + len(&record.value) + header_bytes;
        self.buffer.push(record);
        if self.buffered_bytes < BUFFER_BYTES { Ok(()) } else { self.flush(terminal) }
    }

    pub fn flush(&mut self, terminal: &mut Terminal<'_>) -> Result<(), String> {
        self.buffered_bytes = 0;
        std::mem::take(&mut self.buffer)
            .chunk_by(|a, b| a.compression == b.compression)
            .try_for_each(|run| self.write(&Vec::from_iter(run), run[0].compression, terminal))
    }

    /// Sends refused records again in halves, until each is written or is refused alone.
    fn write(
        &mut self,
        records: &[&PendingRecord],
        compression: Compression,
        terminal: &mut Terminal<'_>,
    ) -> Result<(), String> {
        let (topic, failures) = (self.topic, self.produce(records, compression));
        let describe = |(index, error): (&usize, &ClientError)| {
            let Origin { partition, offset, .. } = records[*index].origin;
            format!("the record from offset {offset} of partition {partition} cannot be written to {topic}: {error}")
        };
        let Some(first) = failures.first_key_value() else { return Ok(()) };
        self.producers.remove(&(compression as i8));
        if let Some(fatal) =
            failures.iter().find(|(_, error)| error.code().is_none_or(|code| !RECORD_ERRORS.contains(&code)))
        {
            Err(describe(fatal))
        } else if records.len() > 1 {
            let rest = Vec::from_iter(failures.keys().map(|index| records[*index]));
            rest.chunks(rest.len().div_ceil(2)).try_for_each(|half| self.write(half, compression, terminal))
        } else if compression == Compression::None && first.1.code() == Some(ErrorCode::MessageTooLarge) {
            // The added headers can push a record over the limit.
            self.write(records, Compression::Gzip, terminal)
        } else {
            self.refused += 1;
            terminal.error(printable(format_args!("Warning: {}", describe(first))));
            Ok(())
        }
    }

    /// Returns the errors by the records' indexes.
    fn produce(&mut self, records: &[&PendingRecord], compression: Compression) -> BTreeMap<usize, ClientError> {
        let create = || Producer::new(self.settings.clone(), Config { compression, ..self.config.clone() });
        let producer = self.producers.entry(compression as i8).or_insert_with(create);
        let mut failures = BTreeMap::new();
        for (index, record) in records.iter().enumerate() {
            let headers = Vec::from_iter(record.headers.iter().map(|(key, value)| (key.as_slice(), value.as_deref())));
            let result = producer.send(&Record {
                topic: self.topic,
                partition: record.partition,
                key: record.key.as_deref(),
                value: record.value.as_deref(),
                headers: &headers,
                timestamp_ms: record.timestamp_ms,
                tag: index as u64,
            });
            if let Err(error) = result {
                failures.extend((index..records.len()).map(|unsent| (unsent, error.clone())));
                break;
            }
        }
        producer.flush();
        failures.extend(
            producer.outcomes().into_iter().filter_map(|outcome| Some((outcome.tag as usize, outcome.result.err()?))),
        );
        self.written += (records.len() - failures.len()) as u64;
        failures
    }
}
