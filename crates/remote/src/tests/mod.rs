//! Builds segments and stores for the tests.

mod caching;
mod damage;
mod format;
mod round_trips;

use std::path::Path;
use std::sync::Arc;

use protocol::records::{BatchBuilder, BatchHeader, BatchSpec, Batches, Compression, crc32c};
use protocol::wire::Uuid;
use protocol::{LeaderEpoch, NodeId, Offset, PartitionKey};
use storage::mem::MemDisk;
use storage::{AbortedTxn, Disk, EpochEntry, ExportedSegment, OpenMode};

use crate::keys::{Object, ObjectKeys};
use crate::mem::MemoryStore;
use crate::{Cipher, ErrorKind, Format, KeyRing, RemoteSegment, SegmentStore, StoreError};

/// This cipher has the sizes of AES-GCM and detects changes, but hides nothing.
struct TestCipher;

impl Cipher for TestCipher {
    fn encrypt(&self, plain: &[u8]) -> Result<Vec<u8>, StoreError> {
        Ok([&[7; 12], plain, &crc32c(plain).to_be_bytes().repeat(4)].concat())
    }

    fn decrypt(&self, encrypted: Vec<u8>) -> Result<Vec<u8>, StoreError> {
        let plain = encrypted.get(12..encrypted.len().saturating_sub(16)).unwrap_or_default();
        if self.encrypt(plain)? == encrypted { Ok(plain.to_vec()) } else { Err(StoreError::damaged("wrong tag")) }
    }
}

impl KeyRing for TestCipher {
    fn generate(&self) -> Result<(Arc<dyn Cipher>, String, Vec<u8>), StoreError> {
        Ok((Arc::new(TestCipher), "pair:a2V5".to_owned(), b"aad".to_vec()))
    }

    fn open(&self, data_key: &str, aad: &[u8]) -> Result<Arc<dyn Cipher>, StoreError> {
        let is_known = data_key == "pair:a2V5" && aad == b"aad";
        if is_known { Ok(Arc::new(TestCipher)) } else { Err(StoreError::new(ErrorKind::Unsupported, "unknown key")) }
    }
}

/// The plain, compressed, encrypted, and compressed and encrypted formats.
fn formats(chunk_bytes: u32) -> [Format; 4] {
    [(false, false), (true, false), (false, true), (true, true)].map(|(compress, encrypt)| Format {
        chunk_bytes,
        compress,
        encrypt,
        keys: Some(Arc::new(TestCipher)),
        ..Format::default()
    })
}

/// The timestamps rise on the whole, but not from record to record.
fn timestamp_of(offset: i64) -> i64 {
    offset * 10 + offset * 7919 % 53
}

/// A batch of three records.
fn batch(base: i64, epoch: i32, value: &[u8], compression: Compression) -> Vec<u8> {
    let (base_offset, partition_leader_epoch) = (Offset(base), LeaderEpoch(epoch));
    let spec = BatchSpec { base_offset, partition_leader_epoch, compression, ..BatchSpec::default() };
    let mut builder = BatchBuilder::new(spec);
    (base..base + 3).for_each(|offset| builder.append(timestamp_of(offset), None, Some(value), &[]));
    builder.build()
}

fn epoch(epoch: i32, start: i64) -> EpochEntry {
    EpochEntry { epoch: LeaderEpoch(epoch), start_offset: Offset(start) }
}

struct Sample {
    segment: RemoteSegment,
    source: ExportedSegment,
    log: Vec<u8>,
}

impl Sample {
    /// `count` batches from offset 1000 on. The epoch is 4 in the first half and 6 in the second.
    fn new(count: i64, value_bytes: usize) -> Sample {
        let middle = 1000 + count / 2 * 3;
        let build = |number: i64| {
            let (base, value) = (1000 + number * 3, vec![number as u8; value_bytes + number as usize % 7]);
            batch(base, if base < middle { 4 } else { 6 }, &value, Compression::None)
        };
        let batches: Vec<_> = (0..count).map(build).collect();
        Sample::of(batches.concat(), 1000..1000 + count * 3, vec![epoch(4, 1000), epoch(6, middle)])
    }

    /// Every second batch is indexed, and the last offset aborts a transaction.
    fn of(log: Vec<u8>, offsets: std::ops::Range<i64>, epochs: Vec<EpochEntry>) -> Sample {
        let (start, end) = (Offset(offsets.start), Offset(offsets.end));
        let (mut offset_index, mut time_index, mut at, mut latest) = (Vec::new(), Vec::new(), 0, (-1, 0));
        for (number, header) in Batches::new(&log).flatten().map(|batch| batch.header).enumerate() {
            let relative = (header.last_offset() - start) as u32;
            if header.max_timestamp > latest.0 {
                latest = (header.max_timestamp, relative);
            }
            if number % 2 == 1 {
                offset_index.extend([relative, at].map(u32::to_be_bytes).concat());
                let entry = [&latest.0.to_be_bytes()[..], &latest.1.to_be_bytes()].concat();
                if !time_index.ends_with(&entry) {
                    time_index.extend(entry);
                }
            }
            at += header.size() as u32;
        }
        let disk = MemDisk::new();
        disk.put("/0.log", &log);
        let lines = epochs.iter().map(|entry| format!("{} {}", entry.epoch, entry.start_offset));
        let aborted = AbortedTxn { producer_id: 9, first_offset: start, last_offset: end - 1, last_stable_offset: end };
        let source = ExportedSegment {
            batches: storage::ExportedBatches::File {
                file: disk.open(Path::new("/0.log"), OpenMode::Read).unwrap(),
                position: 0,
            },
            size: log.len() as u32,
            max_timestamp: latest.0,
            has_placeholders: false,
            offset_index,
            time_index,
            snapshot: snapshot(),
            epochs: storage::checkpoint::format_lines(lines).into_bytes(),
            txn_index: aborted.encode(),
        };
        let segment = RemoteSegment {
            topic: "t".to_owned(),
            key: PartitionKey::new(Uuid([1; 16]), 0),
            id: Uuid([2; 16]),
            start,
            end,
            broker: NodeId(2),
            copied_ms: 1,
            max_timestamp: latest.0,
            epochs,
            size: source.size,
            custom: None,
            may_have_aborts: true,
        };
        Sample { segment, source, log }
    }

    fn upload(&self, format: &Format, cache_bytes: usize) -> (Arc<MemoryStore>, SegmentStore) {
        let memory = Arc::new(MemoryStore::new());
        let store = SegmentStore::new(memory.clone(), format.clone(), cache_bytes);
        store.upload(&self.segment, &self.source).unwrap();
        (memory, store)
    }

    fn key(&self, object: Object) -> String {
        ObjectKeys::new("", &self.segment).key(object)
    }

    fn headers(&self) -> Vec<BatchHeader> {
        Batches::new(&self.log).map(|batch| batch.unwrap().header).collect()
    }

    /// Reads as a consumer does, until the segment ends or a read fails.
    fn consume(&self, store: &SegmentStore, bytes_max: u32) -> (Vec<u8>, Option<ErrorKind>) {
        let (mut all, mut offset) = (Vec::new(), self.segment.start);
        loop {
            match store.read(&self.segment, offset, Offset::MAX, bytes_max) {
                Ok((bytes, headers)) => {
                    let Some(last) = headers.last() else { return (all, None) };
                    assert!(headers.len() == 1 || bytes.len() <= bytes_max as usize);
                    assert_eq!(headers.iter().map(BatchHeader::size).sum::<usize>(), bytes.len());
                    all.extend(bytes);
                    offset = last.next_offset();
                }
                Err(error) => return (all, Some(error.kind)),
            }
        }
    }

    /// Compares reads at these offsets, and searches for their timestamps, with the source.
    fn check_lookups(&self, store: &SegmentStore, offsets: impl IntoIterator<Item = i64>) {
        let headers = self.headers();
        for offset in offsets {
            let expected = headers.iter().find(|header| header.last_offset().0 >= offset);
            assert_eq!(store.read(&self.segment, Offset(offset), Offset::MAX, 1).unwrap().1.first(), expected);
            for from in [self.segment.start, Offset(offset + 1)] {
                let timestamp = timestamp_of(offset);
                let mut records = headers.iter().flat_map(|header| header.base_offset.until(header.next_offset()));
                let expected = records.find(|record| *record >= from && timestamp_of(record.0) >= timestamp);
                let found = store.search(&self.segment, timestamp, from).unwrap();
                assert_eq!(found.map(|found| found.offset), expected, "timestamp {timestamp} from {from}");
            }
        }
    }
}

fn snapshot() -> Vec<u8> {
    storage::ProducerStates::default().snapshot("".as_ref()).1
}
