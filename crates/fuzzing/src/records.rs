//! Fuzzes record batches. They are read as by a consumer or by recovery, validated as in a produce
//! request, and recompressed with every codec. The input is `[flags u8][rules u8][bytes]`.

use protocol::records::{
    Batch, BatchBuilder, BatchSpec, Batches, CRC_AT, Compression, DECOMPRESSED_BYTES_MAX, HEADER_LEN, LOG_OVERHEAD,
    MESSAGE_LEN_MIN, RecordIter, Rules, Scratch, crc32c, inspect, recompress, retain, validate,
};

use crate::golden;
use crate::input::{Input, Output};
use crate::memory::Bound;

/// The decompressed data counts twice while its buffer grows, and once more during recompression.
const BOUND: Bound = Bound { base: 4 * DECOMPRESSED_BYTES_MAX, per_byte: 64 };
/// Without compression nothing gets much larger than the input.
const PLAIN: Bound = Bound { base: 1 << 20, per_byte: 64 };

const FIX_FRAMING: u8 = 1;
const FIX_OLD_FRAMING: u8 = 2;
const COMPRESSIONS: [Compression; 5] =
    [Compression::None, Compression::Gzip, Compression::Snappy, Compression::Lz4, Compression::Zstd];

pub fn run(data: &[u8]) {
    let mut input = Input::new(data);
    let (flags, choice) = (input.u8(), input.u8());
    let mut bytes = input.rest().to_vec();
    if flags & FIX_FRAMING != 0 {
        fix_framing(&mut bytes);
    } else if flags & FIX_OLD_FRAMING != 0 {
        fix_old_framing(&mut bytes);
    }
    let is_plain = Batches::new(&bytes).flatten().all(|b| b.header.compression() == Ok(Compression::None));
    let bound = if is_plain && choice % 5 == 0 { PLAIN } else { BOUND };
    bound.enforce(bytes.len(), || use_all(&bytes, choice));
}

fn use_all(bytes: &[u8], choice: u8) {
    let mut scratch = Scratch::default();
    for batch in Batches::new(bytes).flatten() {
        let _ = batch.verify_crc();
        let Ok(records) = batch.records(&mut scratch) else { continue };
        let mut count = 0;
        for record in records.clone().flatten() {
            let _ = record.headers.count();
            count += 1;
        }
        if batch.header.is_old() && count > 0 {
            compact(&batch, records, count);
        }
    }
    let rules = Rules {
        produce_version: if choice & 0x80 != 0 { 6 } else { 12 },
        message_bytes_max: 1 << 20,
        decompressed_bytes_max: 1 << 16,
        compacted: choice & 0x40 != 0,
        create_time: choice & 0x20 == 0,
        timestamp_before_max_ms: i64::MAX,
        timestamp_after_max_ms: 3_600_000,
        now_ms: 1_795_409_260_000,
        compression: Some(COMPRESSIONS[usize::from(choice) % 5]),
        level: (choice & 0x10 != 0).then_some(4),
    };
    let validated = validate(bytes, &rules, None, &mut scratch);
    let inspected = inspect(bytes, &mut scratch);
    assert_eq!(validate(bytes, &rules, inspected, &mut scratch), validated);
    let Ok(validated) = validated else { return };
    let batch = Batch::parse(bytes).expect("validated");
    let Some(to) = validated.recompress else { return };
    let again = recompress(&batch, to, rules.level, &mut scratch).expect("validated records can be recompressed");
    let again = Batch::parse(&again).expect("our own batch is valid");
    again.verify_crc().expect("our own batch is valid");
    let records: Result<Vec<_>, _> = again.records(&mut scratch).expect("our own batch is valid").collect();
    let count = records.expect("our own records are valid").len();
    assert_eq!(count as i32, batch.header.records_count);
}

/// Converts old messages to a batch of format 2, as compaction does.
fn compact(batch: &Batch<'_>, records: RecordIter<'_>, count: usize) {
    let mut out = Vec::new();
    let Ok(header) = retain(&batch.header, records, &vec![true; count], None, &mut out) else { return };
    assert!(header.last_offset() <= batch.header.last_offset());
    let again = Batch::parse(&out).expect("our own batch is valid");
    again.verify_crc().expect("our own batch is valid");
    let mut scratch = Scratch::default();
    let records: Result<Vec<_>, _> = again.records(&mut scratch).expect("our own batch is valid").collect();
    assert_eq!(records.expect("our own records are valid").len(), count);
}

/// Like [`fix_framing`], for a message of format 0 or 1.
fn fix_old_framing(bytes: &mut [u8]) {
    if bytes.len() < MESSAGE_LEN_MIN {
        return;
    }
    let length = (bytes.len() - LOG_OVERHEAD) as i32;
    bytes[8..12].copy_from_slice(&length.to_be_bytes());
    bytes[16] &= 1;
    let mut crc = flate2::Crc::new();
    crc.update(&bytes[16..]);
    bytes[12..16].copy_from_slice(&crc.sum().to_be_bytes());
}

/// Corrects the length, magic byte and checksum, without which little of a batch is parsed.
pub fn fix_framing(bytes: &mut [u8]) {
    if bytes.len() < HEADER_LEN {
        return;
    }
    let length = (bytes.len() - LOG_OVERHEAD) as i32;
    bytes[8..12].copy_from_slice(&length.to_be_bytes());
    bytes[16] = 2;
    let crc = crc32c(&bytes[CRC_AT + 4..]);
    bytes[CRC_AT..CRC_AT + 4].copy_from_slice(&crc.to_be_bytes());
}

pub fn seeds() -> Vec<Vec<u8>> {
    let mut batches: Vec<Vec<u8>> = Vec::new();
    for file in golden::BATCHES {
        let first = Batches::new(file).next().expect("a batch").expect("a batch");
        batches.push(first.bytes.to_vec());
    }
    for compression in COMPRESSIONS {
        let spec = BatchSpec { compression, producer_id: 7, producer_epoch: 0, base_sequence: 0, ..Default::default() };
        let mut builder = BatchBuilder::new(spec);
        for i in 0..3 {
            builder.append(1_795_409_260_000 + i, Some(b"k"), Some(&[b'v'; 50]), &[(b"h", None), (b"i", Some(b"j"))]);
        }
        batches.push(builder.build());
    }
    let old = golden::OLD_MESSAGES
        .iter()
        .flat_map(|log| Batches::new(log).flatten())
        .map(|m| (FIX_OLD_FRAMING, m.bytes.to_vec()));
    let seed = |(i, (flags, bytes)): (usize, (u8, Vec<u8>))| {
        let mut seed = Output::default();
        seed.u8(flags).u8(i as u8).raw(&bytes);
        seed.0
    };
    batches.into_iter().map(|batch| (FIX_FRAMING, batch)).chain(old).enumerate().map(seed).collect()
}
