//! Uploads, reads and deletes intact segments.

use super::*;
use crate::Depth;
use crate::mem::FaultMode;

#[test]
fn every_format_returns_what_was_uploaded() {
    let sample = Sample::new(60, 900);
    let Sample { segment, log, .. } = &sample;
    for format in [97, 4099, 70_001, log.len() as u32, (1 << 30) - 1].into_iter().flat_map(formats) {
        let (_, store) = sample.upload(&format, 1 << 20);
        sample.check_lookups(&store, (990..1190).rev().step_by(7));
        for bytes_max in [0, 10_000, u32::MAX] {
            assert!(sample.consume(&store, bytes_max) == (log.clone(), None));
        }
        assert_eq!(store.read(segment, Offset(1004), Offset(1009), u32::MAX).unwrap().1, sample.headers()[1..3]);
        assert_eq!(store.read(segment, Offset(1004), Offset(1005), u32::MAX).unwrap().1, sample.headers()[1..2]);
        assert_eq!(store.end_state(segment).unwrap(), (segment.epochs.clone(), snapshot()));
        assert_eq!(store.aborted(segment).unwrap()[..], [AbortedTxn::decode(&sample.source.txn_index).unwrap()]);
        // No marker matches the sample's aborted transaction.
        let verdicts = [Depth::Objects, Depth::Batches].map(|depth| store.verify(segment, depth).map_err(|e| e.kind));
        assert_eq!(verdicts, [Ok(()), Err(ErrorKind::Damaged)]);
    }
}

#[test]
fn extreme_sizes_round_trip() {
    let cases =
        [(Sample::new(4, 5), 1), (Sample::of(Vec::new(), 5..9, vec![]), 100), (Sample::new(2, 3 << 20), 1 << 20)];
    for (sample, chunk_bytes) in cases {
        for format in formats(chunk_bytes) {
            let (_, store) = sample.upload(&format, 0);
            assert!(sample.consume(&store, 1000) == (sample.log.clone(), None));
            assert_eq!(store.verify(&sample.segment, Depth::Objects), Ok(()));
        }
    }
}

#[test]
fn gaps_and_deleted_records_are_accepted() {
    // The first batch begins before the segment, the first two precede the first epoch, and epoch 4 has no records.
    let batches = [(98, 1), (101, 2), (110, 3), (113, 3), (130, 5), (140, 5)];
    let log = batches.map(|(base, epoch)| batch(base, epoch, &[0; 9000], Compression::None)).concat();
    let sample = Sample::of(log, 100..150, vec![epoch(3, 111), epoch(4, 120), epoch(5, 120)]);
    let (_, store) = sample.upload(&Format::default(), 1 << 20);
    sample.check_lookups(&store, 100..151);
    assert!(sample.consume(&store, 1) == (sample.log.clone(), None));
    assert_eq!(store.end_state(&sample.segment).unwrap().0, [epoch(3, 111), epoch(5, 120)]);
}

#[test]
fn messages_of_format_0_are_read() {
    // The message has no key and no value.
    let body = [0, 0, 0, 14, 0xa7, 0xec, 0x68, 0x03, 0, 0, 255, 255, 255, 255, 255, 255, 255, 255];
    let old = [0i64, 1, 4].map(|offset| [&offset.to_be_bytes()[..], &body].concat()).concat();
    let sample = Sample::of([old, batch(5, 0, b"new", Compression::None)].concat(), 0..8, vec![epoch(0, 5)]);
    let (_, store) = sample.upload(&Format::default(), 1 << 20);
    assert_eq!(sample.consume(&store, 1), (sample.log.clone(), None));
    assert_eq!(store.search(&sample.segment, 0, Offset::ZERO).unwrap().unwrap().offset, Offset(5));
}

#[test]
fn the_heuristic_leaves_compressed_batches_alone() {
    let format = Format { compress: true, compress_by_heuristic: true, ..Format::default() };
    for (compression, is_copied) in [(Compression::Gzip, true), (Compression::None, false)] {
        let sample = Sample::of(batch(0, 0, &[0; 500], compression), 0..3, vec![epoch(0, 0)]);
        let (memory, store) = sample.upload(&format, 1 << 20);
        assert_eq!(memory.object(&sample.key(Object::Log)).unwrap() == sample.log, is_copied);
        sample.check_lookups(&store, 0..3);
    }
}

#[test]
fn encrypted_segments_need_the_keys_but_not_the_switch() {
    let (sample, [plain, _, encrypted, _]) = (Sample::new(4, 10), formats(100));
    let (memory, _) = sample.upload(&encrypted, 0);
    assert_eq!(sample.consume(&SegmentStore::new(memory.clone(), plain, 0), 100), (sample.log.clone(), None));
    let keyless = SegmentStore::new(memory, Format { encrypt: true, ..Format::default() }, 0);
    assert_eq!(sample.consume(&keyless, 100).1, Some(ErrorKind::Unsupported));
    assert_eq!(keyless.upload(&sample.segment, &sample.source).unwrap_err().kind, ErrorKind::Unsupported);
}

#[test]
fn custom_metadata_outlive_a_change_of_the_prefix() {
    let (mut sample, memory) = (Sample::new(4, 10), Arc::new(MemoryStore::new()));
    let with_prefix = |prefix: &str| {
        let format = Format { key_prefix: prefix.to_owned(), custom_fields: vec![2, 0, 1], ..Format::default() };
        SegmentStore::new(memory.clone(), format, 1 << 20)
    };
    let custom = with_prefix("old").upload(&sample.segment, &sample.source).unwrap().unwrap();
    let path = "t-AQEBAQEBAQEBAQEBAQEBAQ/0/00000000000000001000-AgICAgICAgICAgICAgICAg";
    assert_eq!(memory.keys(), ["indexes", "log", "rsm-manifest"].map(|suffix| format!("old{path}.{suffix}")));
    let zigzag = 2 * memory.keys().iter().map(|key| memory.object(key).unwrap().len()).sum::<usize>();
    let size = [3, 0, 2, zigzag as u8 | 0x80, (zigzag >> 7) as u8];
    assert_eq!(custom, [&size[..], b"\x01\x04\x04old\x02\x47\x47", path.as_bytes()].concat());

    let store = with_prefix("new/");
    assert_eq!(sample.consume(&store, 100).1, Some(ErrorKind::NotFound));
    sample.segment.custom = Some(custom);
    assert_eq!(sample.consume(&store, 100), (sample.log.clone(), None));
    store.delete(&sample.segment).unwrap();
    assert_eq!((memory.keys(), store.cached_bytes()), (vec![], 0));
}

#[test]
fn deleting_a_partition_spares_its_neighbours() {
    let (sample, memory) = (Sample::new(4, 10), Arc::new(MemoryStore::new()));
    let folder = "t-AQEBAQEBAQEBAQEBAQEBAQ";
    (0..2500).for_each(|number| memory.insert(&format!("p/{folder}/1/{number}.log"), vec![]));
    let others = [format!("p/{folder}/10/0.log"), format!("q/{folder}/1/0.log")];
    others.iter().for_each(|key| memory.insert(key, vec![]));
    let store = SegmentStore::new(memory.clone(), Format { key_prefix: "p/".to_owned(), ..Format::default() }, 0);
    store.delete_partition("t", PartitionKey::new(sample.segment.key.topic_id, 1)).unwrap();
    assert_eq!(memory.keys(), others);
}

#[test]
fn a_flaky_store_never_has_a_manifest_without_its_objects() {
    let sample = Sample::new(4, 10);
    let mut uploads = 0;
    for seed in 0..200 {
        let memory = Arc::new(MemoryStore::new());
        let store = SegmentStore::new(memory.clone(), Format::default(), 0);
        let count = || Some(memory.keys().len()).filter(|_| memory.object(&sample.key(Object::Manifest)).is_some());
        memory.set_fault(FaultMode::Flaky { seed, percent: 20 });
        match store.upload(&sample.segment, &sample.source) {
            Ok(_) => uploads += 1,
            Err(error) => assert_eq!(error.kind, ErrorKind::Unavailable),
        }
        assert!(matches!(count(), None | Some(3)));
        while store.delete(&sample.segment).is_err() {
            assert!(matches!(count(), None | Some(3)));
        }
        assert!(memory.keys().is_empty());
    }
    assert!((20..100).contains(&uploads), "{uploads}");
}
