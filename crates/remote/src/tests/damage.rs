//! Damages the objects and the local segment.

use std::io::Read;
use std::ops::Range;

use super::*;
use crate::{Depth, ObjectInfo, ObjectStore};

#[test]
fn a_flipped_bit_in_the_log_never_changes_or_hides_a_record() {
    let mut sample = Sample::new(4, 2);
    sample.source.txn_index.clear();
    let (key, headers) = (sample.key(Object::Log), sample.headers());
    for format in formats(150) {
        let (memory, store) = sample.upload(&format, 0);
        for bit in 0..memory.object(&key).unwrap().len() * 8 {
            memory.flip_bits(&key, bit / 8, 1 << (bit % 8));
            let (bytes, error) = sample.consume(&store, 200);
            assert!(sample.log.starts_with(&bytes), "bit {bit}");
            assert_eq!(error, (bytes != sample.log).then_some(ErrorKind::Damaged), "bit {bit}");
            assert_eq!(store.verify(&sample.segment, Depth::Batches).err().map(|error| error.kind), error);
            // zstd ignores some bits of a frame.
            assert!(error.is_some() || (format.compress && !format.encrypt), "bit {bit}");
            if !format.compress && !format.encrypt {
                assert!(
                    bit / 8 - bytes.len()
                        < Batches::new(&sample.log[bytes.len()..]).flatten().next().unwrap().bytes.len()
                );
                for header in &headers {
                    let read = store.read(&sample.segment, header.last_offset(), header.next_offset(), 1);
                    assert!(read.is_err() || read.is_ok_and(|read| read.1 == [*header]), "bit {bit}");
                }
            }
            memory.flip_bits(&key, bit / 8, 1 << (bit % 8));
        }
    }
}

#[test]
fn a_damaged_header_at_an_index_entry_hides_no_record() {
    let sample = Sample::new(8, 4000);
    let (memory, store) = sample.upload(&Format::default(), 0);
    let (key, headers) = (sample.key(Object::Log), sample.headers());
    let at: usize = headers[..5].iter().map(BatchHeader::size).sum();
    for bit in 0..61 * 8 {
        memory.flip_bits(&key, at + bit / 8, 1 << (bit % 8));
        for offset in 1015..1018 {
            assert!(store.read(&sample.segment, Offset(offset), Offset::MAX, 1).is_err(), "bit {bit}");
        }
        assert!(store.search(&sample.segment, headers[5].max_timestamp, Offset(1015)).is_err(), "bit {bit}");
        assert_eq!(store.read(&sample.segment, Offset(1023), Offset::MAX, 1).unwrap().1, headers[7..]);
        memory.flip_bits(&key, at + bit / 8, 1 << (bit % 8));
    }
}

#[test]
fn damaged_indexes_only_slow_a_lookup() {
    let sample = Sample::new(8, 3000);
    let key = sample.key(Object::Indexes);
    let (memory, store) = sample.upload(&Format::default(), 0);
    for bit in 0..(sample.source.offset_index.len() + sample.source.time_index.len()) * 8 {
        memory.flip_bits(&key, bit / 8, 1 << (bit % 8));
        sample.check_lookups(&store, (1000..1024).skip(bit % 3).step_by(3));
        memory.flip_bits(&key, bit / 8, 1 << (bit % 8));
    }
    memory.remove(&key);
    sample.check_lookups(&store, 1000..1024);
    assert_eq!(store.aborted(&sample.segment).unwrap_err().kind, ErrorKind::NotFound);

    let (memory, store) = sample.upload(&formats(5000)[2], 0);
    memory.flip_bits(&key, 20, 1);
    sample.check_lookups(&store, 1000..1024);
    assert_eq!(store.verify(&sample.segment, Depth::Batches).unwrap_err().kind, ErrorKind::Damaged);
}

#[test]
fn a_flipped_bit_in_the_manifest_never_changes_a_record() {
    let sample = Sample::new(4, 2);
    let key = sample.key(Object::Manifest);
    for format in formats(150) {
        let (memory, store) = sample.upload(&format, 0);
        for bit in 0..memory.object(&key).unwrap().len() * 8 {
            memory.flip_bits(&key, bit / 8, 1 << (bit % 8));
            let (bytes, error) = sample.consume(&store, u32::MAX);
            assert!(sample.log.starts_with(&bytes) && error.is_some() == (bytes != sample.log), "bit {bit}");
            assert!(store.aborted(&sample.segment).map_or(true, |txns| txns.len() == 1), "bit {bit}");
            memory.flip_bits(&key, bit / 8, 1 << (bit % 8));
        }
    }
}

#[test]
fn missing_and_resized_objects_are_found_at_either_depth() {
    let sample = Sample::new(4, 10);
    for (format, object) in formats(150).into_iter().flat_map(|f| [(f.clone(), Object::Log), (f, Object::Indexes)]) {
        let (memory, store) = sample.upload(&format, 1 << 20);
        sample.consume(&store, 100);
        let kinds =
            || [Depth::Objects, Depth::Batches].map(|depth| store.verify(&sample.segment, depth).unwrap_err().kind);
        let bytes = memory.remove(&sample.key(object)).unwrap();
        assert_eq!(kinds(), [ErrorKind::NotFound; 2]);
        for len in [0, bytes.len() - 1, bytes.len() + 1] {
            memory.insert(&sample.key(object), bytes.iter().copied().chain([0]).take(len).collect());
            assert_eq!(kinds(), [ErrorKind::Damaged; 2]);
        }
    }
}

#[test]
fn a_cut_object_or_a_damaged_chunk_costs_only_the_batches_that_it_touches() {
    let sample = Sample::new(12, 100);
    let (key, headers) = (sample.key(Object::Log), sample.headers());
    for format in formats(150) {
        let (memory, store) = sample.upload(&format, 1 << 20);
        let readable = || {
            let read = |of: &&BatchHeader| store.read(&sample.segment, of.base_offset, Offset::MAX, 1);
            headers.iter().filter(|of| read(of).is_ok_and(|(_, found)| found == [**of])).count()
        };
        let bytes = memory.object(&key).unwrap();
        memory.insert(&key, bytes[..bytes.len() - 5].to_vec());
        assert_eq!(readable(), 11);
        let mut damaged = bytes.clone();
        damaged[bytes.len() / 3] ^= 0xff;
        memory.insert(&key, damaged);
        assert!((10..12).contains(&readable()));
    }
}

#[test]
fn a_damaged_chunk_hides_no_later_batch_of_a_compacted_segment() {
    let log = (0..12).map(|number| batch(1000 + 5 * number, 4, &[7; 100], Compression::None));
    let sample = Sample::of(log.collect::<Vec<_>>().concat(), 1000..1060, vec![epoch(4, 1000)]);
    let (memory, store) = sample.upload(&formats(150)[2], 1 << 20);
    memory.flip_bits(&sample.key(Object::Log), 1000, 1);
    assert_eq!(store.read(&sample.segment, Offset(1020), Offset::MAX, u32::MAX).unwrap().1, sample.headers()[4..]);
}

#[test]
fn a_faulty_source_is_blamed() {
    let faults: [fn(&mut Sample); 7] = [
        |sample| sample.log[200] ^= 1,
        |sample| sample.log.truncate(300),
        |sample| sample.segment.size += 1,
        |sample| sample.segment.start += 3,
        |sample| sample.segment.epochs[0].epoch += 1,
        |sample| sample.segment.may_have_aborts = false,
        |sample| sample.source.epochs.truncate(5),
    ];
    for (format, fault) in formats(150).iter().flat_map(|format| faults.map(|fault| (format, fault))) {
        let mut sample = Sample::new(4, 10);
        fault(&mut sample);
        sample.source.batches = Sample::of(sample.log, 0..1, vec![]).source.batches;
        let store = SegmentStore::new(Arc::new(MemoryStore::new()), format.clone(), 0);
        assert_eq!(store.upload(&sample.segment, &sample.source).unwrap_err().kind, ErrorKind::Source);
    }
}

/// This store flips the lowest bit of one byte in the objects that have a suffix.
struct CorruptingStore(MemoryStore, &'static str, usize);

impl ObjectStore for CorruptingStore {
    fn put(&self, key: &str, source: &mut dyn Read) -> Result<(), StoreError> {
        self.0.put(key, source)?;
        assert!(!key.ends_with(self.1) || self.0.flip_bits(key, self.2, 1));
        Ok(())
    }

    fn get(&self, key: &str, range: Range<u64>) -> Result<Vec<u8>, StoreError> {
        self.0.get(key, range)
    }

    fn delete(&self, keys: &[String]) -> Result<(), StoreError> {
        self.0.delete(keys)
    }

    fn list(&self, prefix: &str, count_max: usize) -> Result<Vec<ObjectInfo>, StoreError> {
        self.0.list(prefix, count_max)
    }
}

#[test]
fn an_upload_notices_any_change_in_its_copy() {
    // The gaps leave room for other base offsets, and the first batch could have another epoch.
    let log = [(10, 0), (20, 2), (30, 2)].map(|(base, epoch)| batch(base, epoch, b"v", Compression::None)).concat();
    let sample = Sample::of(log, 0..40, vec![epoch(2, 15)]);
    let indexes_len = crate::upload::side_files(&sample.source).map(Vec::len).iter().sum();
    for (suffix, len) in [(".log", sample.log.len()), (".indexes", indexes_len)] {
        for at in 0..len {
            let store =
                SegmentStore::new(Arc::new(CorruptingStore(MemoryStore::new(), suffix, at)), Format::default(), 0);
            let result = store.upload(&sample.segment, &sample.source);
            assert_eq!(result.map_err(|error| error.kind), Err(ErrorKind::Damaged), "{suffix} at {at}");
        }
    }
}
