//! Counts the requests of readers.

use std::sync::Barrier;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::*;
use crate::cache::{Cache, CacheKey, Part};
use crate::mem::FaultMode;

fn gets(store: &SegmentStore, work: impl FnOnce()) -> u64 {
    let before = store.counts().gets;
    work();
    store.counts().gets - before
}

/// The sizes are a 32nd of the real ones: a cache of 64 MiB, blocks of 4 MiB and fetches of 1 MiB.
#[test]
fn eight_consumers_fetch_each_block_once() {
    let (cache_bytes, block_bytes, fetch_bytes) = (2 << 20, 128 << 10, 32 << 10);
    let sample = Sample::new(1500, 300);
    let segments = [0, 1, 2, 3, 4, 5, 6, 7].map(|id| RemoteSegment { id: Uuid([id; 16]), ..sample.segment.clone() });
    let [plain, _, encrypted, _] = formats(block_bytes);
    let [_, tiny_chunks, ..] = formats(1024);
    for format in [plain, encrypted, tiny_chunks] {
        let memory = Arc::new(MemoryStore::new());
        let writer = SegmentStore::new(memory.clone(), format.clone(), 0);
        segments.iter().for_each(|segment| drop(writer.upload(segment, &sample.source).unwrap()));
        for (reads_ahead, is_lockstep) in [(false, true), (true, true), (true, false)] {
            let store = SegmentStore::new(memory.clone(), format.clone(), cache_bytes);
            let (mut offsets, mut rng, mut waits) = ([sample.segment.start; 8], fastrand::Rng::with_seed(1), 0);
            for turn in 0..1500 {
                let consumer = if is_lockstep { turn % 8 } else { rng.usize(0..8) };
                let (segment, offset) = (&segments[consumer], &mut offsets[consumer]);
                waits += gets(&store, || {
                    let (_, headers) = store.read(segment, *offset, Offset::MAX, fetch_bytes).unwrap();
                    *offset = headers.last().map_or(*offset, BatchHeader::next_offset);
                });
                if reads_ahead {
                    store.read_ahead(segment, *offset);
                }
                assert!(store.cached_bytes() <= cache_bytes);
            }
            assert_eq!(offsets, [sample.segment.end; 8]);
            let (least, actual) = (8 * u64::from(1 + sample.segment.size.div_ceil(block_bytes)), store.counts().gets);
            assert!(actual <= least + least / 10, "{actual} requests instead of {least}");
            assert!(!reads_ahead || waits < least / 2, "the reads have waited for {waits} of {least} requests");
        }
    }
}

/// The sizes are those of the previous test.
#[test]
fn consumers_whose_blocks_exceed_the_cache_do_not_download_them_for_each_fetch() {
    let (sample, memory) = (Sample::new(1500, 300), Arc::new(MemoryStore::new()));
    let segments = Vec::from_iter((0..40).map(|id| RemoteSegment { id: Uuid([id; 16]), ..sample.segment.clone() }));
    let writer = SegmentStore::new(memory.clone(), Format::default(), 0);
    segments.iter().for_each(|segment| drop(writer.upload(segment, &sample.source).unwrap()));
    let (store, mut offset, mut fetches) =
        (SegmentStore::new(memory, Format::default(), 2 << 20), sample.segment.start, 0);
    while offset < sample.segment.end {
        let ends = segments.iter().map(|of| store.read(of, offset, Offset::MAX, 16 << 10).unwrap().1.pop());
        offset = ends.flatten().map(|last| last.next_offset()).max().unwrap();
        fetches += 40;
    }
    let (counts, needed) = (store.counts(), 40 * u64::from(sample.segment.size));
    assert!(
        counts.gets <= fetches + 40 && counts.bytes_read < 2 * needed,
        "{counts:?} for {fetches} fetches of {needed} bytes"
    );
}

#[test]
fn a_cold_read_needs_few_requests() {
    let sample = Sample::new(1500, 300);
    let (memory, _) = sample.upload(&Format::default(), 0);
    let cold = |work: &dyn Fn(&SegmentStore)| {
        let store = SegmentStore::new(memory.clone(), Format::default(), 2 << 20);
        let first = gets(&store, || work(&store));
        assert_eq!(gets(&store, || work(&store)), 0);
        first
    };
    let segment = &sample.segment;
    assert_eq!(cold(&|store| drop(store.read(segment, segment.start, Offset::MAX, 1000))), 2);
    assert_eq!(cold(&|store| drop(store.read(segment, Offset(5000), Offset::MAX, 1000))), 3);
    assert_eq!(cold(&|store| drop(store.search(segment, timestamp_of(5000), segment.start))), 3);
    assert_eq!(cold(&|store| drop(store.aborted(segment))), 2);
    assert_eq!(cold(&|store| drop(store.aborted(&RemoteSegment { may_have_aborts: false, ..segment.clone() }))), 0);
}

#[test]
fn failures_are_not_remembered() {
    let sample = Sample::new(60, 900);
    let (memory, store) = sample.upload(&Format::default(), 1 << 20);
    store.read(&sample.segment, sample.segment.start, Offset::MAX, 1).unwrap();
    memory.set_fault(FaultMode::Unavailable);
    assert_eq!(sample.consume(&store, u32::MAX).1, Some(ErrorKind::Unavailable));
    memory.set_fault(FaultMode::None);
    memory.flip_bits(&sample.key(Object::Log), 100_000, 1);
    assert_eq!(sample.consume(&store, u32::MAX).1, Some(ErrorKind::Damaged));
    memory.flip_bits(&sample.key(Object::Log), 100_000, 1);
    assert!(sample.consume(&store, u32::MAX) == (sample.log.clone(), None));
}

#[test]
fn concurrent_readers_share_a_load_and_do_not_wait_for_others() {
    let key =
        |start| CacheKey { partition: PartitionKey::default(), segment: Uuid::default(), part: Part::Block(start) };
    let (cache, loads, barrier) = (Cache::new(1 << 20), AtomicUsize::new(0), Barrier::new(2));
    let load = || {
        if loads.fetch_add(1, Ordering::SeqCst) == 0 {
            barrier.wait();
            barrier.wait();
        }
        Ok((7, 1))
    };
    std::thread::scope(|scope| {
        let readers = [(); 8].map(|()| scope.spawn(|| *cache.get(key(0), load).unwrap()));
        barrier.wait();
        // The first load is in progress between the two barriers.
        assert_eq!(*cache.get(key(1), || Ok((8, 1))).unwrap(), 8);
        cache.prefetch(key(0), 1, load).unwrap();
        barrier.wait();
        assert_eq!(readers.map(|reader| reader.join().unwrap()), [7; 8]);
    });
    assert_eq!(loads.into_inner(), 1);
}
