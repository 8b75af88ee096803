//! Fuzzes the reads of a remote segment with its custom metadata and its three objects.

use std::path::Path;
use std::sync::Arc;

use protocol::records::{BatchBuilder, BatchSpec, Batches};
use protocol::wire::Uuid;
use protocol::{LeaderEpoch, NodeId, Offset, PartitionKey};
use remote::mem::MemoryStore;
use remote::{Depth, Format, RemoteSegment, SegmentStore};
use storage::mem::MemDisk;
use storage::{AbortedTxn, Disk, EpochEntry, ExportedSegment, OpenMode};

use crate::input::{Input, Output};
use crate::memory::Bound;

/// A search may decompress a batch of 100 MiB into a growing buffer.
const BOUND: Bound = Bound { base: 320 << 20, per_byte: 256 };
const PATH: &str = "t-AQEBAQEBAQEBAQEBAQEBAQ/0/00000000000000000000-AgICAgICAgICAgICAgICAg";
const SUFFIXES: [&str; 3] = ["rsm-manifest", "indexes", "log"];
const END: Offset = Offset(4);

fn segment(size: u32, custom: &[u8]) -> RemoteSegment {
    RemoteSegment {
        topic: "t".to_owned(),
        key: PartitionKey::new(Uuid([1; 16]), 0),
        id: Uuid([2; 16]),
        start: Offset::ZERO,
        end: END,
        broker: NodeId(1),
        copied_ms: 0,
        max_timestamp: 3,
        epochs: vec![EpochEntry { epoch: LeaderEpoch::ZERO, start_offset: Offset::ZERO }],
        size,
        custom: Some(custom.to_vec()),
        may_have_aborts: true,
    }
}

/// The input is the segment's size in two halves, its custom metadata, and the objects.
pub fn run(data: &[u8]) {
    BOUND.enforce(data.len(), || {
        let mut input = Input::new(data);
        let size = u32::from(input.u16()) << 16 | u32::from(input.u16());
        let (segment, memory) = (segment(size, input.sized()), Arc::new(MemoryStore::new()));
        for suffix in SUFFIXES {
            memory.insert(&format!("{PATH}.{suffix}"), input.sized().to_vec());
        }
        let store = SegmentStore::new(memory, Format::default(), 1 << 20);
        let is_intact = store.verify(&segment, Depth::Batches).is_ok();
        assert!(store.verify(&segment, Depth::Objects).is_ok() || !is_intact);
        assert!(store.aborted(&segment).is_ok() && store.end_state(&segment).is_ok() || !is_intact);
        for offset in Offset::ZERO.until(END) {
            store.read_ahead(&segment, offset);
            let _ = store.search(&segment, offset.0, Offset::ZERO);
            let (bytes, headers) = store.read(&segment, offset, END, 200).unwrap_or_default();
            let intact = Batches::new(&bytes).flatten().filter(|batch| batch.verify_crc().is_ok());
            assert!(intact.map(|batch| batch.header).eq(headers.iter().copied()));
            assert!(headers.iter().all(|header| (offset..END).contains(&header.last_offset())));
        }
    });
}

/// The segment is larger than a block if `value_bytes` is, and only then do reads use its indexes.
fn seed(compress: bool, value_bytes: usize) -> Vec<u8> {
    let (mut log, mut offset_index, mut time_index) = (Vec::new(), Vec::new(), Vec::new());
    for base_offset in Offset::ZERO.until(END) {
        let spec = BatchSpec { base_offset, partition_leader_epoch: LeaderEpoch::ZERO, ..BatchSpec::default() };
        let (mut batch, relative) = (BatchBuilder::new(spec), base_offset.0 as u32);
        batch.append(base_offset.0, None, Some(&vec![0; value_bytes]), &[]);
        offset_index.extend([relative, log.len() as u32].map(u32::to_be_bytes).concat());
        time_index.extend([0, relative, relative].map(u32::to_be_bytes).concat());
        log.extend(batch.build());
    }
    let (disk, size) = (MemDisk::new(), log.len() as u32);
    disk.put("/0.log", &log);
    let aborted =
        AbortedTxn { producer_id: 1, first_offset: Offset(1), last_offset: Offset(2), last_stable_offset: END };
    let source = ExportedSegment {
        batches: storage::ExportedBatches::File {
            file: disk.open(Path::new("/0.log"), OpenMode::Read).expect("written above"),
            position: 0,
        },
        size,
        max_timestamp: 3,
        has_placeholders: false,
        offset_index,
        time_index,
        snapshot: storage::ProducerStates::default().snapshot("".as_ref()).1,
        epochs: b"0\n1\n0 0\n".to_vec(),
        txn_index: aborted.encode(),
    };
    let memory = Arc::new(MemoryStore::new());
    let format = Format { compress, chunk_bytes: size / 3, custom_fields: vec![0, 1, 2], ..Format::default() };
    let custom = SegmentStore::new(memory.clone(), format, 0).upload(&segment(size, &[]), &source);
    let mut seed = Output::default();
    seed.u16((size >> 16) as u16).u16(size as u16).sized(&custom.expect("a valid segment").unwrap_or_default());
    for suffix in SUFFIXES {
        seed.sized(&memory.object(&format!("{PATH}.{suffix}")).expect("uploaded above"));
    }
    seed.0
}

pub fn seeds() -> Vec<Vec<u8>> {
    vec![seed(false, 5), seed(true, 5), seed(true, 70_000)]
}
