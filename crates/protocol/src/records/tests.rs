use super::*;
use crate::error::ErrorCode;
use crate::{LeaderEpoch, Offset};

/// The batch that the walkthrough's producer wrote to Apache Kafka 4.3.1, taken from the segment file.
const WALKTHROUGH: &[u8] = include_bytes!("../../tests/golden/walkthrough.log");
/// Twenty-five records in four batches per codec, written by Kafka's producer.
const CODECS: [(Compression, &[u8]); 4] = [
    (Compression::Gzip, include_bytes!("../../tests/golden/gzip.log")),
    (Compression::Snappy, include_bytes!("../../tests/golden/snappy.log")),
    (Compression::Lz4, include_bytes!("../../tests/golden/lz4.log")),
    (Compression::Zstd, include_bytes!("../../tests/golden/zstd.log")),
];

/// Messages of formats 0 and 1 from offset 100, in groups of five: plain, gzip, snappy and lz4. Format 1 repeats the
/// groups with LogAppendTime. The compacted files are the output of Kafka's cleaner when every second message is kept.
const OLD: [(i8, &[u8], &[u8]); 2] = [
    (0, include_bytes!("../../tests/golden/old-0.log"), include_bytes!("../../tests/golden/old-0-compacted.log")),
    (1, include_bytes!("../../tests/golden/old-1.log"), include_bytes!("../../tests/golden/old-1-compacted.log")),
];

fn rules() -> Rules {
    Rules {
        produce_version: 12,
        message_bytes_max: 1 << 20,
        decompressed_bytes_max: usize::MAX,
        compacted: false,
        create_time: true,
        timestamp_before_max_ms: i64::MAX,
        timestamp_after_max_ms: 3_600_000,
        now_ms: 1_795_409_260_000,
        compression: None,
        level: None,
    }
}

fn rebuilt(batch: &Batch<'_>) -> Vec<u8> {
    recompress(batch, Compression::None, None, &mut Scratch::default()).expect("valid records")
}

#[test]
fn reads_and_rebuilds_what_kafka_wrote() {
    let mut scratch = Scratch::default();
    let batches: Vec<_> = Batches::new(WALKTHROUGH).map(|b| b.expect("a valid batch")).collect();
    assert_eq!(batches.len(), 1);
    let batch = batches[0];
    batch.verify_crc().expect("its crc");
    assert_eq!((batch.header.producer_id, batch.header.base_sequence, batch.header.crc), (0, 0, 2_412_551_382));
    let records: Vec<_> = batch.records(&mut scratch).expect("records").map(|r| r.expect("a record")).collect();
    assert_eq!(records.len(), 1);
    assert_eq!((records[0].key, records[0].value), (None, Some(&b"test message1"[..])));
    assert_eq!(rebuilt(&batch), WALKTHROUGH);
    validate(WALKTHROUGH, &rules(), None, &mut scratch).expect("valid");
}

#[test]
fn all_codecs_decode_and_round_trip() {
    let mut scratch = Scratch::default();
    for (compression, bytes) in CODECS {
        let mut count = 0;
        for batch in Batches::new(bytes) {
            let batch = batch.expect("a valid batch");
            assert_eq!(batch.header.compression(), Ok(compression));
            batch.verify_crc().expect("its crc");
            let read = |b: &Batch<'_>, scratch: &mut Scratch| -> Vec<_> {
                let records = b.records(scratch).expect("records").map(|r| r.expect("a record"));
                records
                    .map(|r| (r.offset, r.timestamp, r.key.map(<[u8]>::to_vec), r.value.map(<[u8]>::to_vec)))
                    .collect()
            };
            let original = read(&batch, &mut scratch);
            count += original.len();
            let again = recompress(&batch, compression, None, &mut scratch).expect("compresses");
            assert_eq!(read(&Batch::parse(&again).expect("a batch"), &mut Scratch::default()), original);
        }
        assert_eq!(count, 25, "{compression:?}");
    }
}

#[test]
fn a_higher_level_compresses_better_and_round_trips() {
    // Words repeat in varying order, which a thorough match search finds and a fast one misses.
    let mut rng = 1u32;
    let mut word = || {
        rng = rng.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        format!("word{} ", (rng >> 16) % 700)
    };
    let value: String = (0..20_000).map(|_| word()).collect();
    let mut builder = BatchBuilder::new(BatchSpec::default());
    builder.append(7, Some(b"k"), Some(value.as_bytes()), &[]);
    let batch = builder.build();
    let batch = Batch::parse(&batch).expect("a batch");
    // The lowest level, the default, and the highest, as the configuration keys allow them.
    for (compression, levels) in [
        (Compression::Gzip, [Some(1), None, Some(9)]),
        (Compression::Lz4, [None, Some(1), Some(17)]),
        (Compression::Zstd, [Some(-131_072), None, Some(22)]),
    ] {
        let sizes = levels.map(|level| {
            let packed = recompress(&batch, compression, level, &mut Scratch::default()).expect("compresses");
            let again = Batch::parse(&packed).expect("a batch");
            assert_eq!(plain(&again), plain(&batch), "{compression:?} {level:?}");
            packed.len()
        });
        assert!(sizes.is_sorted_by(|lower, higher| lower > higher), "{compression:?}: {sizes:?}");
    }
}

type Plain = (i64, i64, Option<Vec<u8>>, Option<Vec<u8>>);

fn plain(batch: &Batch<'_>) -> Vec<Plain> {
    let mut scratch = Scratch::default();
    let records = batch.records(&mut scratch).expect("records").map(|r| r.expect("a record"));
    records.map(|r| (r.offset.0, r.timestamp, r.key.map(<[u8]>::to_vec), r.value.map(<[u8]>::to_vec))).collect()
}

#[test]
fn old_messages_are_read_as_in_kafka_but_cannot_be_produced() {
    for (magic, log, _) in OLD {
        let mut next = 100;
        for batch in Batches::new(log) {
            let batch = batch.expect("a message");
            batch.verify_crc().expect("its crc");
            assert_eq!((batch.header.magic, batch.header.partition_leader_epoch), (magic, LeaderEpoch::NONE));
            for record in plain(&batch) {
                let timestamp = match magic {
                    0 => -1,
                    _ if next >= 120 => 1_500_000_099_000,
                    _ => 1_500_000_000_000 + next % 3 * 1000 + next,
                };
                let value = (next % 5 != 3).then(|| format!("value {next}").into_bytes());
                assert_eq!(record, (next, timestamp, Some(format!("k{}", next % 5).into_bytes()), value));
                next += 1;
            }
            assert_eq!(batch.header.next_offset(), Offset(next));
        }
        assert_eq!(next, if magic == 0 { 120 } else { 140 });
        assert_eq!(
            validate(log, &rules(), None, &mut Scratch::default()).expect_err("old").code,
            ErrorCode::InvalidRecord
        );
    }
}

#[test]
fn old_messages_are_compacted_as_in_kafka() {
    for (_, log, compacted) in OLD {
        let mut theirs = Batches::new(compacted).map(|batch| batch.expect("a batch"));
        for batch in Batches::new(log).flatten() {
            let records = plain(&batch);
            let keep: Vec<bool> = records.iter().map(|(offset, ..)| offset % 2 == 1).collect();
            let has_tombstone = records.iter().any(|(offset, _, _, value)| offset % 2 == 1 && value.is_none());
            if !keep.contains(&true) {
                continue;
            }
            let horizon = has_tombstone.then_some(1_600_000_005_000);
            let (mut ours, mut scratch) = (Vec::new(), Scratch::default());
            let records = batch.records(&mut scratch).expect("records");
            retain(&batch.header, records, &keep, horizon, &mut ours).expect("valid records");
            let (ours, theirs) = (Batch::parse(&ours).expect("of ours"), theirs.next().expect("as many"));
            ours.verify_crc().expect("of ours");
            assert_eq!(plain(&ours), plain(&theirs));
            if theirs.header.compression() == Ok(Compression::None) {
                assert_eq!(ours.bytes, theirs.bytes);
            }
            // Kafka's compressors produce different bytes and lengths.
            let same = |header: BatchHeader| BatchHeader { crc: 0, batch_length: 0, ..header };
            assert_eq!(same(ours.header), same(theirs.header));
        }
        assert!(theirs.next().is_none());
    }
}

#[test]
fn lz4_frames_that_kafkas_clients_cannot_read_are_refused() {
    use lz4_flex::frame::{BlockMode, FrameEncoder, FrameInfo};
    let read = |mode| {
        let mut encoder = FrameEncoder::with_frame_info(FrameInfo::new().block_mode(mode), Vec::new());
        std::io::Write::write_all(&mut encoder, b"some words").expect("a vector takes everything");
        let frame = encoder.finish().expect("a vector takes everything");
        compression::decompress(Compression::Lz4, &frame, 100, &mut Scratch::default()).map(<[u8]>::to_vec)
    };
    assert_eq!(read(BlockMode::Independent).expect("as Kafka writes them"), b"some words");
    assert!(read(BlockMode::Linked).is_err());
}

#[test]
fn only_forms_that_java_reads_are_accepted_and_stored_forms_stay_readable() {
    let mut scratch = Scratch::default();
    for line in include_str!("../../tests/golden/compressed-forms.txt").lines().filter(|line| !line.starts_with('#')) {
        let [java, expected, codec, name, hex] = line.split(' ').collect::<Vec<_>>()[..] else { panic!("{line}") };
        let compression = Compression::parse(codec).expect("a codec");
        let mut builder = BatchBuilder::new(BatchSpec { compression, ..Default::default() });
        builder.append(0, None, None, &[]);
        let mut bytes = builder.build();
        bytes.truncate(HEADER_LEN);
        bytes.extend((0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).expect("hex")));
        let length = (bytes.len() - LOG_OVERHEAD) as u32;
        bytes[8..LOG_OVERHEAD].copy_from_slice(&length.to_be_bytes());
        let crc = crc32c(&bytes[header::ATTRIBUTES_AT..]);
        bytes[CRC_AT..CRC_AT + 4].copy_from_slice(&crc.to_be_bytes());

        let is_accepted = validate(&bytes, &rules(), None, &mut scratch).is_ok();
        assert_eq!(is_accepted, expected == "accepted", "{codec} {name}");
        assert_eq!(inspect(&bytes, &mut scratch).is_some(), is_accepted, "{codec} {name}");
        assert!(!is_accepted || java == "reads", "{codec} {name}");
        let records = Batch::parse(&bytes).expect("a batch").records(&mut scratch);
        assert!(expected == "rejected" || records.is_ok_and(|mut all| all.all(|r| r.is_ok())), "{codec} {name}");
    }
}

#[test]
fn strict_decoding_bounds_empty_streams_and_the_output() {
    let pack = |codec, plain: &[u8]| {
        let mut packed = Vec::new();
        encoder::compress(codec, None, plain, &mut packed).expect("a vector takes everything");
        packed
    };
    let unpack = |codec, packed: &[u8], max| {
        compression::unpack(codec, packed, compression::Strictness::Strict, max, &mut Scratch::default())
            .map(<[u8]>::to_vec)
    };
    for codec in [Compression::Gzip, Compression::Snappy] {
        assert!(unpack(codec, &pack(codec, b"").repeat(100), 0).is_ok());
        assert!(unpack(codec, &pack(codec, b"").repeat(101), 0).is_err());
    }
    let plain: Vec<u8> = (0..65_536u32).flat_map(|n| (n / 7).to_le_bytes()).collect();
    for (codec, _) in CODECS {
        assert!(unpack(codec, &pack(codec, &plain), plain.len()).is_ok_and(|out| out == plain));
        assert!(unpack(codec, &pack(codec, &plain), plain.len() - 1).is_err());
    }
}

#[test]
fn a_batch_that_is_cut_off_does_not_affect_the_next() {
    let plain: Vec<u8> = (0..65_536u32).flat_map(|n| (n / 7).to_le_bytes()).collect();
    let mut scratch = Scratch::default();
    for (codec, _) in CODECS {
        let mut packed = Vec::new();
        encoder::compress(codec, None, &plain, &mut packed).expect("a vector takes everything");
        assert!(compression::decompress(codec, &packed[..packed.len() / 2], plain.len(), &mut scratch).is_err());
        assert!(compression::decompress(codec, &packed, plain.len(), &mut scratch).is_ok_and(|out| out == plain));
    }
}

#[test]
fn patches_leave_the_crc_valid() {
    let mut bytes = WALKTHROUGH.to_vec();
    set_base_offset(&mut bytes, Offset(1234));
    set_partition_leader_epoch(&mut bytes, LeaderEpoch(7));
    let batch = Batch::parse(&bytes).expect("a batch");
    assert_eq!((batch.header.base_offset, batch.header.partition_leader_epoch), (Offset(1234), LeaderEpoch(7)));
    batch.verify_crc().expect("patches are outside of the crc");
    set_log_append_time(&mut bytes, 99);
    let batch = Batch::parse(&bytes).expect("a batch");
    batch.verify_crc().expect("computed again");
    assert_eq!((batch.header.timestamp_type(), batch.header.max_timestamp), (TimestampType::LogAppendTime, 99));
}

#[test]
fn a_producer_cannot_set_a_delete_horizon() {
    let (batch, mut scratch, mut sent) = (Batch::parse(WALKTHROUGH).unwrap(), Scratch::default(), Vec::new());
    let keep = vec![true; batch.header.records_count as usize];
    retain(&batch.header, batch.records(&mut scratch).unwrap(), &keep, Some(1), &mut sent).unwrap();
    for create_time in [true, false] {
        let stored = prepare(&sent, &Rules { create_time, ..rules() }, None, &mut scratch).unwrap().unwrap();
        let stored = Batch::parse(&stored).unwrap();
        stored.verify_crc().unwrap();
        assert_eq!(
            (stored.header.delete_horizon_ms(), stored.header.max_timestamp),
            (None, batch.header.max_timestamp)
        );
    }
}

#[test]
fn refusals_have_kafkas_codes() {
    let mut scratch = Scratch::default();
    let mut code = |bytes: &[u8], rules: &Rules| {
        let refused = validate(bytes, rules, None, &mut scratch).expect_err("refused");
        let inspected = inspect(bytes, &mut scratch);
        assert_eq!(validate(bytes, rules, inspected, &mut scratch), Err(refused.clone()));
        refused.code
    };
    let mut corrupt = WALKTHROUGH.to_vec();
    corrupt[70] ^= 1;
    assert_eq!(code(&corrupt, &rules()), ErrorCode::CorruptMessage);
    let mut magic = WALKTHROUGH.to_vec();
    magic[16] = 1;
    assert_eq!(code(&magic, &rules()), ErrorCode::InvalidRecord);
    assert_eq!(code(&WALKTHROUGH[..80], &rules()), ErrorCode::InvalidRecord);
    assert_eq!(code(&[WALKTHROUGH, WALKTHROUGH].concat(), &rules()), ErrorCode::InvalidRecord);
    assert_eq!(code(WALKTHROUGH, &Rules { compacted: true, ..rules() }), ErrorCode::InvalidRecord);
    assert_eq!(code(WALKTHROUGH, &Rules { message_bytes_max: 80, ..rules() }), ErrorCode::MessageTooLarge);
    assert_eq!(code(WALKTHROUGH, &Rules { now_ms: 0, ..rules() }), ErrorCode::InvalidTimestamp);
    let control = BatchSpec { control: true, ..BatchSpec::default() };
    let mut builder = BatchBuilder::new(control);
    builder.append(0, Some(&control_key(ControlRecordType::Commit)), None, &[]);
    assert_eq!(code(&builder.build(), &rules()), ErrorCode::InvalidRecord);
    let zstd = Batch::parse(CODECS[3].1).expect("a batch").bytes;
    assert_eq!(code(zstd, &Rules { produce_version: 6, ..rules() }), ErrorCode::UnsupportedCompressionType);
}

#[test]
fn damaged_bytes_are_errors_not_panics() {
    let mut rng = 0x9e37_79b9_7f4a_7c15u64;
    let mut next = || {
        rng ^= rng << 13;
        rng ^= rng >> 7;
        rng ^= rng << 17;
        rng as usize
    };
    let mut scratch = Scratch::default();
    for bytes in CODECS.iter().map(|(_, bytes)| *bytes).chain(OLD.iter().map(|(_, log, _)| *log)) {
        for _ in 0..300 {
            let mut bytes = bytes[..bytes.len().min(4096)].to_vec();
            for _ in 0..1 + next() % 4 {
                let at = next() % bytes.len();
                bytes[at] = next() as u8;
            }
            for batch in Batches::new(&bytes).flatten() {
                if let Ok(records) = batch.records(&mut scratch) {
                    for record in records.flatten() {
                        let _ = record.headers.count();
                    }
                }
            }
        }
    }
}

/// Returns a batch with one record, whose records field is `pack` of the encoded record.
fn packed_batch(value: &[u8], compression: Compression, pack: impl Fn(&[u8]) -> Vec<u8>) -> Vec<u8> {
    let mut builder = BatchBuilder::new(BatchSpec { compression, ..Default::default() });
    builder.append(0, None, Some(value), &[]);
    let (header, plain) = builder.into_plain();
    builder::seal(header, [&plain[..HEADER_LEN], &pack(&plain[HEADER_LEN..])].concat())
}

/// Compresses the bytes with a flush after each `piece`.
fn flushed(codec: Compression, plain: &[u8], piece: usize) -> Vec<u8> {
    let write = |to: &mut dyn std::io::Write| {
        plain.chunks(piece).for_each(|piece| to.write_all(piece).and_then(|()| to.flush()).expect("memory"));
    };
    let mut out = Vec::new();
    match codec {
        Compression::Gzip => write(&mut flate2::write::GzEncoder::new(&mut out, Default::default())),
        _ => {
            let mut encoder = zstd::stream::write::Encoder::new(&mut out, 1).expect("memory");
            encoder.include_checksum(true).expect("a parameter");
            write(&mut encoder.auto_finish());
        }
    }
    out
}

#[test]
fn tiny_blocks_and_streams_count_as_work() {
    for codec in [Compression::Gzip, Compression::Zstd] {
        let code_of = |pack: &dyn Fn(&[u8]) -> Vec<u8>, allowance| {
            let mut scratch = Scratch::default();
            scratch.set_allowance(allowance);
            prepare(&packed_batch(&[7; 4_000], codec, pack), &rules(), None, &mut scratch).err().map(|error| error.code)
        };
        assert_eq!(code_of(&|plain| flushed(codec, plain, 1_000), 1 << 20), None);
        let skippable: &[u8] = if codec == Compression::Zstd { &[0x53, 0x2a, 0x4d, 0x18, 1, 0, 0, 0, 0] } else { &[] };
        let blocks = |plain: &[u8]| [skippable, &flushed(codec, plain, 1)].concat();
        let streams = |plain: &[u8]| plain.chunks(4).flat_map(|piece| flushed(codec, piece, 4)).collect();
        for pack in [&blocks as &dyn Fn(&[u8]) -> Vec<u8>, &streams] {
            assert_eq!([1 << 20, 1 << 30].map(|bytes| code_of(pack, bytes)), [Some(ErrorCode::MessageTooLarge), None]);
        }
    }
}

#[test]
fn gzip_blocks_may_end_anywhere_in_the_buffer() {
    for len in (0..70).chain(32_760..32_780).chain(65_530..65_540) {
        let plain = Vec::from_iter((0..len).map(|n: usize| (n * n / 97) as u8));
        for piece in [len.max(1), 8_192, 32_767] {
            let (packed, mut scratch) = (flushed(Compression::Gzip, &plain, piece), Scratch::default());
            let out =
                compression::unpack(Compression::Gzip, &packed, compression::Strictness::Strict, len, &mut scratch);
            assert!(out.is_ok_and(|out| out == plain), "{len} bytes in pieces of {piece}");
        }
    }
}

#[test]
fn recompression_pauses_between_pieces_and_ends_at_the_size_limit() {
    let mut rng = fastrand::Rng::with_seed(1);
    let value = Vec::from_iter((0..4 << 20).map(|_| rng.u8(..) | 0x80));
    for (codec, level) in CODECS.map(|(codec, _)| (codec, None)).into_iter().chain([(Compression::Lz4, Some(2))]) {
        let run = |len: usize, message_bytes_max| {
            let bytes = packed_batch(&value[..len], Compression::None, <[u8]>::to_vec);
            let batch = Batch::parse(&bytes).expect("a batch");
            let mut work =
                Recompression::new(&batch, (codec, level), message_bytes_max, &mut Scratch::default()).expect("valid");
            let pieces = 1 + std::iter::from_fn(|| work.advance().then_some(())).count();
            let result = finish_preparation(work).map_err(|error| error.code);
            (pieces, result.map(|packed| rebuilt(&Batch::parse(&packed).expect("a batch")) == bytes))
        };
        assert_eq!(run(300_000, 1 << 20), (5, Ok(true)), "{codec:?}");
        assert!(matches!(run(value.len(), 100_000), (..8, Err(ErrorCode::MessageTooLarge))), "{codec:?}");
    }
}
