//! The `.rsm-manifest` object: JSON that describes the layout of a segment's other two objects.

use std::ops::Range;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::Value;

use crate::chunk_index::{self, CHUNK_BYTES_MAX, ChunkIndex, ENCODED_BYTES_MAX, StoredSizes};
use crate::{ErrorKind, RemoteSegment, StoreError};

/// The longest list of chunk sizes fits into a manifest of this size.
pub(crate) const MANIFEST_BYTES_MAX: u64 = 12 << 20;
/// Parsed JSON is far larger than its text. A manifest has a dozen objects, and one value for each leader epoch.
const CONTAINERS_MAX: usize = 1000;
const VALUES_MAX: usize = 250_000;
/// Indexes are read into memory. With Kafka's defaults, the offset and time indexes have at most 10 MiB each.
const INDEXES_BYTES_MAX: u64 = 256 << 20;
/// The manifests of the plugin's Iceberg format are Puffin files, which begin with these bytes.
const PUFFIN_MAGIC: &[u8] = b"PFA1";

/// The parts of the `.indexes` object, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Index {
    Offset,
    Time,
    Snapshot,
    Epochs,
    Transactions,
}

impl Index {
    pub const ALL: [Index; 5] = [Index::Offset, Index::Time, Index::Snapshot, Index::Epochs, Index::Transactions];

    fn field(self) -> &'static str {
        match self {
            Index::Offset => "offset",
            Index::Time => "timestamp",
            Index::Snapshot => "producerSnapshot",
            Index::Epochs => "leaderEpoch",
            Index::Transactions => "transaction",
        }
    }
}

#[derive(Clone)]
pub(crate) struct Encryption {
    /// The key pair's id and the wrapped key.
    pub data_key: String,
    pub aad: Vec<u8>,
}

#[derive(Clone)]
pub(crate) struct Manifest {
    pub chunks: ChunkIndex,
    /// The place of each [`Index`]. A missing index has an empty range.
    pub indexes: [Range<u64>; 5],
    pub is_compressed: bool,
    pub encryption: Option<Encryption>,
}

impl Manifest {
    /// Whether the `.log` object is an exact copy of the segment.
    pub fn is_plain(&self) -> bool {
        !self.is_compressed && self.encryption.is_none()
    }

    pub fn index(&self, index: Index) -> Range<u64> {
        self.indexes[index as usize].clone()
    }

    pub fn indexes_bytes(&self) -> u64 {
        self.indexes.iter().map(|range| range.end).max().unwrap_or(0)
    }

    /// The fields have the plugin's order. Its reader fails on any field that it does not know.
    pub fn to_json(&self, segment: &RemoteSegment) -> Result<String, StoreError> {
        let index = |index: Index| match self.index(index) {
            range if range.is_empty() && index == Index::Transactions => format!(r#""{}":null"#, index.field()),
            Range { start, end } => format!(r#""{}":{{"position":{start},"size":{}}}"#, index.field(), end - start),
        };
        let encryption = self.encryption.as_ref().map_or(String::new(), |Encryption { data_key, aad }| {
            format!(r#""encryption":{{"dataKey":{},"aad":"{}"}},"#, Value::from(data_key.as_str()), BASE64.encode(aad))
        });
        Ok(format!(
            r#"{{"version":"1","chunkIndex":{},"segmentIndexes":{{{}}},"compression":{},{encryption}"remoteLogSegmentMetadata":{}}}"#,
            chunks_to_json(&self.chunks)?,
            Index::ALL.map(index).join(","),
            self.is_compressed,
            segment_to_json(segment),
        ))
    }

    /// Fails unless the manifest belongs to `segment`.
    // DIFFERS: Aiven's plugin refuses unknown fields, and does not compare a manifest with its segment.
    pub fn parse(bytes: &[u8], segment: &RemoteSegment) -> Result<Manifest, StoreError> {
        let json = parse_version_1(bytes)?;
        let mut indexes: [Range<u64>; 5] = Default::default();
        for index in Index::ALL {
            let place = json["segmentIndexes"].get(index.field()).ok_or_else(|| invalid(index.field()))?;
            if !(place.is_null() && index == Index::Transactions) {
                let start = u64::from(size(place, "position")?);
                indexes[index as usize] = start..start + u64::from(size(place, "size")?);
            }
        }
        let encryption = match &json["encryption"] {
            Value::Null => None,
            fields => Some(Encryption { data_key: text(fields, "dataKey")?.to_owned(), aad: binary(fields, "aad")? }),
        };
        let is_compressed = json["compression"].as_bool().ok_or_else(|| invalid("compression"))?;
        let manifest = Manifest { chunks: parse_chunks(&json["chunkIndex"])?, indexes, is_compressed, encryption };
        check_identity(&json["remoteLogSegmentMetadata"], segment)?;
        manifest.check_sizes(segment)?;
        Ok(manifest)
    }

    fn check_sizes(&self, segment: &RemoteSegment) -> Result<(), StoreError> {
        let (file_bytes, chunk_bytes) = (self.chunks.file_bytes(), self.chunks.chunk_bytes());
        if file_bytes != segment.size {
            let message = format!("the manifest describes {file_bytes} bytes, but the segment has {}", segment.size);
            return Err(StoreError::damaged(message));
        }
        if self.is_plain() && self.chunks.object_bytes() != u64::from(file_bytes) {
            return Err(StoreError::damaged("the chunks have changed their size without compression or encryption"));
        }
        if !self.is_plain() && chunk_bytes.min(file_bytes) > CHUNK_BYTES_MAX {
            let message = format!("the chunks have {chunk_bytes} bytes, and at most {CHUNK_BYTES_MAX} are supported");
            return Err(StoreError::new(ErrorKind::Unsupported, message));
        }
        if self.indexes_bytes() > INDEXES_BYTES_MAX {
            return Err(StoreError::damaged(format!("the indexes are said to exceed {INDEXES_BYTES_MAX} bytes")));
        }
        Ok(())
    }
}

fn chunks_to_json(chunks: &ChunkIndex) -> Result<String, StoreError> {
    let (kind, stored) = match chunks.stored_sizes() {
        StoredSizes::Fixed { each, last } => {
            ("fixed", format!(r#""transformedChunkSize":{each},"finalTransformedChunkSize":{last}"#))
        }
        StoredSizes::Variable(ends) => {
            let packed = zstd::bulk::compress(&chunk_index::encode_sizes(ends), zstd::DEFAULT_COMPRESSION_LEVEL)
                .map_err(|error| StoreError::new(ErrorKind::Source, format!("zstd has failed: {error}")))?;
            ("variable", format!(r#""transformedChunks":"{}""#, BASE64.encode(packed)))
        }
    };
    let (chunk_bytes, file_bytes) = (chunks.chunk_bytes(), chunks.file_bytes());
    Ok(format!(r#"{{"type":"{kind}","originalChunkSize":{chunk_bytes},"originalFileSize":{file_bytes},{stored}}}"#))
}

fn segment_to_json(segment: &RemoteSegment) -> String {
    let RemoteSegment { key, id, start, broker, copied_ms, max_timestamp, .. } = segment;
    let partition = format!(r#"{{"topic":{},"partition":{}}}"#, Value::from(segment.topic.as_str()), key.partition);
    let partition = format!(r#"{{"topicId":"{}","topicPartition":{partition}}}"#, key.topic_id);
    let epochs: Vec<_> = segment.epochs.iter().map(|e| format!(r#""{}":{}"#, e.epoch, e.start_offset)).collect();
    [
        format!(r#"{{"remoteLogSegmentId":{{"topicIdPartition":{partition},"id":"{id}"}}"#),
        format!(r#""startOffset":{start},"endOffset":{}"#, segment.end.saturating_sub(1)),
        format!(r#""maxTimestampMs":{max_timestamp},"brokerId":{broker},"eventTimestampMs":{copied_ms}"#),
        format!(r#""segmentLeaderEpochs":{{{}}}}}"#, epochs.join(",")),
    ]
    .join(",")
}

fn parse_version_1(bytes: &[u8]) -> Result<Value, StoreError> {
    if bytes.starts_with(PUFFIN_MAGIC) {
        let message = "the segment was written with segment.format=iceberg, which only Aiven's plugin can read";
        return Err(StoreError::new(ErrorKind::Unsupported, message));
    }
    let count = |any_of: &[u8]| bytes.iter().filter(|byte| any_of.contains(byte)).count();
    if bytes.len() as u64 > MANIFEST_BYTES_MAX || count(b"{[") > CONTAINERS_MAX || count(b",") > VALUES_MAX {
        return Err(StoreError::damaged("the object is too large for a manifest"));
    }
    let json: Value = serde_json::from_slice(bytes)
        .map_err(|error| StoreError::damaged(format!("the manifest is cut short or is not JSON ({error})")))?;
    match &json["version"] {
        Value::Null => Err(invalid("version")),
        version if version == "1" || version == 1 => Ok(json),
        version => {
            let message = format!("the manifest has version {:.20}; upgrade this node to read it", version.to_string());
            Err(StoreError::new(ErrorKind::Unsupported, message))
        }
    }
}

fn parse_chunks(json: &Value) -> Result<ChunkIndex, StoreError> {
    let stored = match text(json, "type")? {
        "fixed" => StoredSizes::Fixed {
            each: size(json, "transformedChunkSize")?,
            last: size(json, "finalTransformedChunkSize")?,
        },
        "variable" => {
            let packed = binary(json, "transformedChunks")?;
            let len = zstd::zstd_safe::get_frame_content_size(&packed).ok().flatten();
            let len = len.filter(|len| *len <= ENCODED_BYTES_MAX as u64);
            let encoded = len.and_then(|len| zstd::bulk::decompress(&packed, len as usize).ok());
            chunk_index::decode_sizes(&encoded.ok_or_else(|| invalid("transformedChunks"))?)?
        }
        other => {
            let message =
                format!("the chunk index has the type \"{:.20}\"; upgrade this node", other.escape_debug().to_string());
            return Err(StoreError::new(ErrorKind::Unsupported, message));
        }
    };
    ChunkIndex::new(size(json, "originalChunkSize")?, size(json, "originalFileSize")?, stored)
}

/// The plugin does not need these fields to read a segment, so missing ones are accepted.
fn check_identity(json: &Value, segment: &RemoteSegment) -> Result<(), StoreError> {
    let (id, partition) = (&json["remoteLogSegmentId"], &json["remoteLogSegmentId"]["topicIdPartition"]);
    let fields = [
        ("id", &id["id"], Value::from(segment.id.to_string())),
        ("topic id", &partition["topicId"], Value::from(segment.key.topic_id.to_string())),
        ("partition", &partition["topicPartition"]["partition"], Value::from(segment.key.partition)),
        ("first offset", &json["startOffset"], Value::from(segment.start.0)),
        ("last offset", &json["endOffset"], Value::from(segment.end.saturating_sub(1).0)),
    ];
    match fields.iter().find(|(_, found, expected)| !found.is_null() && *found != expected) {
        Some((name, found, expected)) => Err(StoreError::damaged(format!(
            "the manifest describes another segment: its {name} is {:.40} and not {expected}",
            found.to_string()
        ))),
        None => Ok(()),
    }
}

fn invalid(field: &str) -> StoreError {
    StoreError::damaged(format!("the manifest's field {field} is missing or invalid"))
}

/// Sizes are Java's `int`.
fn size(json: &Value, field: &str) -> Result<u32, StoreError> {
    json[field].as_u64().filter(|size| *size <= i32::MAX as u64).map(|size| size as u32).ok_or_else(|| invalid(field))
}

fn text<'a>(json: &'a Value, field: &str) -> Result<&'a str, StoreError> {
    json[field].as_str().ok_or_else(|| invalid(field))
}

fn binary(json: &Value, field: &str) -> Result<Vec<u8>, StoreError> {
    BASE64.decode(text(json, field)?).map_err(|_| invalid(field))
}
