//! Writes a segment's three objects. The manifest comes last, so its presence shows that the other two are complete.

use std::io::{self, Read};
use std::ops::Range;

use protocol::records::{BatchHeader, Compression, HEADER_LEN};
use storage::{ExportedBatches, ExportedSegment};
use zstd::bulk::Compressor;

use crate::chunk_index::{CHUNK_BYTES_MAX, CHUNKS_MAX, ChunkIndex, StoredSizes};
use crate::indexes::{parse_aborted, parse_epochs};
use crate::keys::{Object, ObjectKeys};
use crate::manifest::{Encryption, Manifest};
use crate::{Cipher, ErrorKind, Format, ObjectStore, RemoteSegment, StoreError};

/// The largest `chunk.size` of the plugin.
const PLAIN_CHUNK_BYTES_MAX: u32 = (1 << 30) - 1;
/// The bytes that a [`Cipher`] adds.
const ENCRYPTION_BYTES: u32 = 28;

/// Returns the size of the three objects.
pub(crate) fn upload(
    store: &dyn ObjectStore,
    format: &Format,
    keys: &ObjectKeys,
    segment: &RemoteSegment,
    source: &ExportedSegment,
) -> Result<u64, StoreError> {
    check_source(segment, source).map_err(|error| as_source_error(error.about("the local segment")))?;
    let is_compressed = format.compress && !(format.compress_by_heuristic && starts_compressed(source)?);
    let (cipher, encryption) = match (format.encrypt, &format.keys) {
        (false, _) => (None, None),
        (true, Some(ring)) => {
            ring.generate().map(|(c, data_key, aad)| (Some(c), Some(Encryption { data_key, aad })))?
        }
        (true, None) => {
            let message = "encryption is enabled without a key pair; set rsm.config.encryption.key.pairs";
            return Err(StoreError::new(ErrorKind::Unsupported, message));
        }
    };
    let (key, cipher) = (keys.key(Object::Log), cipher.as_deref());
    let chunks = if is_compressed || cipher.is_some() {
        put_chunks(store, &key, ChunkStream::new(source, format.chunk_bytes, is_compressed, cipher)?)?
    } else {
        put_plain(store, &key, source, format.chunk_bytes.clamp(1, PLAIN_CHUNK_BYTES_MAX))?
    };
    let indexes = put_indexes(store, &keys.key(Object::Indexes), source, cipher)?;
    let manifest = Manifest { chunks, indexes, is_compressed, encryption };
    let json = manifest.to_json(segment)?;
    store.put(&keys.key(Object::Manifest), &mut json.as_bytes())?;
    Ok(manifest.chunks.object_bytes() + manifest.indexes_bytes() + json.len() as u64)
}

/// The side files in the order of the `.indexes` object.
pub(crate) fn side_files(source: &ExportedSegment) -> [&Vec<u8>; 5] {
    [&source.offset_index, &source.time_index, &source.snapshot, &source.epochs, &source.txn_index]
}

pub(crate) fn as_source_error(error: StoreError) -> StoreError {
    StoreError::new(ErrorKind::Source, error.message)
}

/// Fills `buf` from the local segment.
pub(crate) fn read_source(source: &ExportedSegment, buf: &mut [u8], at: u64) -> Result<(), StoreError> {
    let message = match source.batches.read_at(buf, at) {
        Ok(len) if len == buf.len() => return Ok(()),
        Ok(_) => format!("the local segment has fewer than its {} bytes", source.size),
        Err(error) => format!("the local segment cannot be read at position {at}: {error}"),
    };
    Err(StoreError::new(ErrorKind::Source, message))
}

fn check_source(segment: &RemoteSegment, source: &ExportedSegment) -> Result<(), StoreError> {
    if source.size != segment.size {
        return Err(StoreError::damaged(format!("it has {} bytes instead of {}", source.size, segment.size)));
    }
    parse_epochs(&source.epochs, segment)?;
    parse_aborted(&source.txn_index, segment, || Ok(source.snapshot.clone())).map(drop)
}

fn starts_compressed(source: &ExportedSegment) -> Result<bool, StoreError> {
    let mut bytes = vec![0; HEADER_LEN.min(source.size as usize)];
    read_source(source, &mut bytes, 0)?;
    Ok(BatchHeader::parse(&bytes).and_then(|header| header.compression()).is_ok_and(|c| c != Compression::None))
}

fn put_plain(
    store: &dyn ObjectStore,
    key: &str,
    source: &ExportedSegment,
    chunk_bytes: u32,
) -> Result<ChunkIndex, StoreError> {
    let mut stream = PlainStream::new(source);
    let result = store.put_plain(key, &mut stream);
    stream.failure.map_or(result, Err)?;
    ChunkIndex::new(chunk_bytes, source.size, fixed_sizes(chunk_bytes, source.size, 0))
}

fn put_chunks(store: &dyn ObjectStore, key: &str, mut stream: ChunkStream) -> Result<ChunkIndex, StoreError> {
    let result = store.put(key, &mut stream);
    stream.failure.map_or(result, Err)?;
    let stored = match stream.compressor {
        Some(_) => StoredSizes::variable(stream.compressed_sizes),
        None => fixed_sizes(stream.chunk_bytes, stream.source.size, ENCRYPTION_BYTES),
    };
    ChunkIndex::new(stream.chunk_bytes, stream.source.size, stored)
}

fn fixed_sizes(chunk_bytes: u32, file_bytes: u32, added: u32) -> StoredSizes {
    let last = file_bytes.checked_sub(1).map_or(0, |last_byte| last_byte % chunk_bytes + 1 + added);
    StoredSizes::Fixed { each: chunk_bytes + added, last }
}

fn put_indexes(
    store: &dyn ObjectStore,
    key: &str,
    source: &ExportedSegment,
    cipher: Option<&dyn Cipher>,
) -> Result<[Range<u64>; 5], StoreError> {
    let (mut object, mut places) = (Vec::new(), <[Range<u64>; 5]>::default());
    for (file, place) in side_files(source).into_iter().zip(&mut places) {
        let start = object.len() as u64;
        match cipher.filter(|_| !file.is_empty()) {
            Some(cipher) => object.extend(cipher.encrypt(file)?),
            None => object.extend(file),
        }
        *place = start..object.len() as u64;
    }
    store.put(key, &mut &object[..]).map(|()| places)
}

/// The bytes of a local segment that is stored as it is.
pub struct PlainStream<'a> {
    source: &'a ExportedSegment,
    at: u32,
    /// The store sees only an `io::Error`, so the cause is kept here.
    failure: Option<StoreError>,
}

impl<'a> PlainStream<'a> {
    pub fn new(source: &'a ExportedSegment) -> PlainStream<'a> {
        PlainStream { source, at: 0, failure: None }
    }

    /// The number of bytes that are left.
    pub fn remaining(&self) -> u32 {
        self.source.size - self.at
    }

    /// The descriptor of the segment's file and the position of the next byte in it. The descriptor lives as long as the stream.
    pub fn file_position(&self) -> Option<(i32, u64)> {
        let ExportedBatches::File { file, position } = &self.source.batches else { return None };
        Some((file.raw_fd()?, u64::from(*position) + u64::from(self.at)))
    }

    /// Passes bytes that the store has taken from the file.
    pub fn skip(&mut self, len: u32) {
        self.at += len.min(self.remaining());
    }
}

impl Read for PlainStream<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let len = buf.len().min(self.remaining() as usize);
        if let Err(error) = read_source(self.source, &mut buf[..len], u64::from(self.at)) {
            return Err(io::Error::other(self.failure.insert(error).clone()));
        }
        self.at += len as u32;
        Ok(len)
    }
}

/// Compresses and encrypts a segment one chunk at a time.
struct ChunkStream<'a> {
    source: &'a ExportedSegment,
    chunk_bytes: u32,
    compressor: Option<Compressor<'static>>,
    cipher: Option<&'a dyn Cipher>,
    /// The position of the next chunk in the segment.
    at: u32,
    original: Vec<u8>,
    encoded: Vec<u8>,
    /// The store has taken this many bytes of `encoded`.
    sent: usize,
    /// The stored size of each chunk, if the chunks are compressed.
    compressed_sizes: Vec<u32>,
    failure: Option<StoreError>,
}

fn zstd_error(error: io::Error) -> StoreError {
    StoreError::new(ErrorKind::Source, format!("zstd has failed: {error}"))
}

impl<'a> ChunkStream<'a> {
    fn new(
        source: &'a ExportedSegment,
        chunk_bytes: u32,
        is_compressed: bool,
        cipher: Option<&'a dyn Cipher>,
    ) -> Result<ChunkStream<'a>, StoreError> {
        // A chunk size beyond the reader's limits would make the segment unreadable.
        let chunk_bytes_min = if is_compressed { source.size.div_ceil(CHUNKS_MAX).max(1) } else { 1 };
        let compressor = is_compressed.then(|| Compressor::new(zstd::DEFAULT_COMPRESSION_LEVEL));
        Ok(ChunkStream {
            source,
            chunk_bytes: chunk_bytes.clamp(chunk_bytes_min, CHUNK_BYTES_MAX),
            compressor: compressor.transpose().map_err(zstd_error)?,
            cipher,
            at: 0,
            original: Vec::new(),
            encoded: Vec::new(),
            sent: 0,
            compressed_sizes: Vec::new(),
            failure: None,
        })
    }

    fn encode_next(&mut self) -> Result<(), StoreError> {
        let len = self.chunk_bytes.min(self.source.size - self.at);
        self.original.resize(len as usize, 0);
        read_source(self.source, &mut self.original, u64::from(self.at))?;
        self.encoded.clear();
        self.sent = 0;
        let mut chunk = &self.original;
        if let Some(compressor) = &mut self.compressor {
            // This call states the content size in the frame, which the plugin's reader needs.
            self.encoded.reserve(zstd::zstd_safe::compress_bound(chunk.len()));
            compressor.compress_to_buffer(chunk, &mut self.encoded).map_err(zstd_error)?;
            chunk = &self.encoded;
        }
        if let Some(cipher) = self.cipher {
            self.encoded = cipher.encrypt(chunk)?;
        }
        if self.compressor.is_some() {
            self.compressed_sizes.push(self.encoded.len() as u32);
        }
        self.at += len;
        Ok(())
    }
}

impl Read for ChunkStream<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        if self.sent == self.encoded.len() && self.at < self.source.size {
            if let Err(error) = self.encode_next() {
                return Err(io::Error::other(self.failure.insert(error).clone()));
            }
        }
        (&self.encoded[self.sent..]).read(buf).inspect(|len| self.sent += len)
    }
}
