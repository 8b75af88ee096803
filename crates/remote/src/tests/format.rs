//! Compares the manifest with the plugin's text, and feeds hostile ones to its parser.

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;

use super::*;
use crate::chunk_index::{StoredSizes, decode_sizes, encode_sizes};
use crate::indexes::{parse_aborted, parse_epochs};
use crate::manifest::Manifest;

const FIXED: &str = r#""type":"fixed","originalChunkSize":100,"originalFileSize":250,"transformedChunkSize":128,"finalTransformedChunkSize":78"#;
const MANIFEST: &str = concat!(
    r#"{"version":"1","chunkIndex":{"type":"fixed","originalChunkSize":100,"originalFileSize":250,"#,
    r#""transformedChunkSize":128,"finalTransformedChunkSize":78},"segmentIndexes":{"offset":{"position":0,"size":36},"#,
    r#""timestamp":{"position":36,"size":0},"producerSnapshot":{"position":36,"size":38},"#,
    r#""leaderEpoch":{"position":74,"size":36},"transaction":null},"compression":false,"#,
    r#""encryption":{"dataKey":"pair:a2V5","aad":"YWFk"},"remoteLogSegmentMetadata":{"remoteLogSegmentId":"#,
    r#"{"topicIdPartition":{"topicId":"AQEBAQEBAQEBAQEBAQEBAQ","topicPartition":{"topic":"t","partition":0}},"#,
    r#""id":"AgICAgICAgICAgICAgICAg"},"startOffset":0,"endOffset":9,"maxTimestampMs":1,"brokerId":2,"#,
    r#""eventTimestampMs":1,"segmentLeaderEpochs":{"0":0}}}"#,
);

/// The segment of [`MANIFEST`].
fn sample() -> Sample {
    let log = [batch(0, 0, &[0; 20], Compression::None), batch(7, 0, &[0; 9], Compression::None)];
    let mut sample = Sample::of(log.concat(), 0..10, vec![epoch(0, 0)]);
    sample.segment.max_timestamp = 1;
    sample.source.time_index.clear();
    sample.source.txn_index.clear();
    sample
}

fn parse(text: &str) -> Option<ErrorKind> {
    Manifest::parse(text.as_bytes(), &RemoteSegment { size: 250, ..sample().segment }).err().map(|error| error.kind)
}

#[test]
fn the_manifest_has_the_plugins_text() {
    let (sample, [_, _, encrypted, _]) = (sample(), formats(100));
    let (memory, _) = sample.upload(&encrypted, 0);
    let written = String::from_utf8(memory.object(&sample.key(Object::Manifest)).unwrap()).unwrap();
    assert_eq!(written, MANIFEST.replace(":250", ":252").replace(":78", ":80"));
}

#[test]
fn chunk_sizes_have_the_plugins_encoding() {
    let cases: [(&[u32], &[u8]); 4] = [
        (&[], &[0, 0, 0, 0]),
        (&[213], &[0, 0, 0, 1, 0, 0, 0, 213]),
        (&[10, 10, 30], &[0, 0, 0, 3, 0, 0, 0, 10, 1, 0, 0, 0, 0, 0, 30]),
        (&[556, 300, 1], &[0, 0, 0, 3, 0, 0, 1, 44, 2, 1, 0, 0, 0, 0, 0, 0, 1]),
    ];
    for (sizes, bytes) in cases {
        let StoredSizes::Variable(ends) = StoredSizes::variable(sizes.iter().copied()) else { unreachable!() };
        assert_eq!(encode_sizes(&ends), bytes);
        assert_eq!(decode_sizes(bytes), Ok(StoredSizes::Variable(ends)));
        assert!((0..bytes.len()).all(|len| decode_sizes(&bytes[..len]).is_err()));
    }
}

/// Version 1.0.0 of the plugin has written this chunk index.
#[test]
fn the_plugins_variable_chunk_index_is_read() {
    let index = r#""type":"variable","originalChunkSize":4096,"originalFileSize":16029,"transformedChunks":"KLUv/SAQgQAAAAAABAAAANwBADE9AAAA9g==""#;
    let segment = RemoteSegment { size: 16029, ..sample().segment };
    let manifest = Manifest::parse(MANIFEST.replace(FIXED, index).as_bytes(), &segment).unwrap();
    assert_eq!(*manifest.chunks.stored_sizes(), StoredSizes::variable([220, 269, 281, 246]));
}

#[test]
fn compressed_chunks_state_their_size() {
    let sample = sample();
    let (memory, _) = sample.upload(&formats(100)[1], 0);
    let log = memory.object(&sample.key(Object::Log)).unwrap();
    assert_eq!(zstd::zstd_safe::get_frame_content_size(&log).unwrap(), Some(100));
    assert_eq!(zstd::decode_all(&log[..]).unwrap(), sample.log);
}

#[test]
fn hostile_manifests_are_refused() {
    let (damaged, unsupported) = (Some(ErrorKind::Damaged), Some(ErrorKind::Unsupported));
    let variable = |sizes: &[u8]| {
        let packed = BASE64.encode(zstd::bulk::compress(sizes, 1).unwrap());
        format!(r#""type":"variable","originalChunkSize":100,"originalFileSize":250,"transformedChunks":"{packed}""#)
    };
    let cases = [
        (r#""compression""#, r#""future":[{}],"compression""#.to_owned(), None),
        (r#""version":"1""#, r#""version":"2""#.to_owned(), unsupported),
        ("{", "PFA1".to_owned(), unsupported),
        ("fixed", "other".to_owned(), unsupported),
        (":100", ":0".to_owned(), damaged),
        (":100", ":-100".to_owned(), damaged),
        (":250", ":251".to_owned(), damaged),
        (":128", ":2147483647".to_owned(), damaged),
        (":78", ":0".to_owned(), damaged),
        (":74", ":18446744073709551615".to_owned(), damaged),
        (r#""size":36"#, r#""size":2147483647"#.to_owned(), damaged),
        ("transaction", "transactiom".to_owned(), damaged),
        ("encryption", "encryptiom".to_owned(), damaged),
        ("AgIC", "AgID".to_owned(), damaged),
        (r#""endOffset":9"#, r#""endOffset":10"#.to_owned(), damaged),
        (r#""compression""#, format!(r#""future":[{}0],"compression""#, "0,".repeat(300_000)), damaged),
        (FIXED, variable(&[0, 0, 0, 3, 0, 0, 0, 10, 1, 0, 0, 0, 0, 0, 30]), None),
        (FIXED, variable(&[0, 0, 0, 1, 0, 0, 0, 30]), damaged),
        (FIXED, variable(&[0, 0, 0, 3, 0, 0, 0, 10, 0, 0, 0, 0, 30]), damaged),
        (FIXED, variable(&[0, 0, 0, 3, 255, 255, 255, 255, 1, 1, 1, 0, 0, 0, 30]), damaged),
        (FIXED, variable(&[127, 255, 255, 255, 0, 0, 0, 10, 1]), unsupported),
        (FIXED, variable(&vec![0; 9 << 20]), damaged),
    ];
    for (from, to, expected) in cases {
        assert!(MANIFEST.contains(from));
        assert_eq!(parse(&MANIFEST.replacen(from, &to, 1)), expected, "{to:.200}");
    }
    assert!((0..MANIFEST.len()).all(|len| parse(&MANIFEST[..len]) == damaged));

    let huge = MANIFEST.replace(":100", ":1000000000").replace(":250", ":1000000000");
    let error = Manifest::parse(huge.as_bytes(), &RemoteSegment { size: 1_000_000_000, ..sample().segment }).err();
    assert_eq!(error.map(|error| error.kind), unsupported);
}

#[test]
fn a_chunk_cannot_expand_beyond_its_size() {
    let sample = sample();
    let (memory, store) = sample.upload(&formats(1000)[1], 0);
    let (key, bomb) = (sample.key(Object::Manifest), zstd::bulk::compress(&vec![0; 10 << 20], 1).unwrap());
    let mut manifest = Manifest::parse(&memory.object(&key).unwrap(), &sample.segment).unwrap();
    let sizes = StoredSizes::variable([bomb.len() as u32]);
    manifest.chunks = crate::chunk_index::ChunkIndex::new(1000, sample.segment.size, sizes).unwrap();
    memory.insert(&key, manifest.to_json(&sample.segment).unwrap().into_bytes());
    memory.insert(&sample.key(Object::Log), bomb);
    let error = store.read(&sample.segment, Offset::ZERO, Offset::MAX, 1).unwrap_err();
    assert!(error.message.ends_with(".log: chunk 0 does not decode to its original size"), "{error}");
}

#[test]
fn hostile_side_files_are_refused() {
    let Sample { segment, source, .. } = Sample::new(4, 10);
    assert!(parse_epochs(b"0\n3\n1 0\n4 900\n6 1006\n", &segment).is_ok());
    let texts = [
        "0\n1\n6 100",
        "1\n1\n6 1006\n",
        "0\n4000000000\n6 1006\n",
        "0\n1\n6 1006\n7 1007\n",
        "0\n2\n7 0\n6 1006\n",
        "0\n2\n4 1007\n6 1006\n",
        "0\n2\n6 1006\n7 1013\n",
        "0\n1\n6 -1\n",
        "0\n1\n5 1006\n",
    ];
    for text in texts {
        assert!(parse_epochs(text.as_bytes(), &segment).is_err(), "{text:?}");
    }
    let snapshot = || Ok(source.snapshot.clone());
    assert!((1..34).all(|len| parse_aborted(&source.txn_index[..len], &segment, snapshot).is_err()));
    for at in [1, 10, 16, 18, 24] {
        let mut index = source.txn_index.clone();
        index[at] ^= 0x80;
        assert!(parse_aborted(&index, &segment, snapshot).is_err(), "{at}");
    }
}
