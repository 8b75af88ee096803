//! Fetches and decodes the parts of one segment's objects. Nothing here is cached.

use std::io::Cursor;
use std::ops::Range;
use std::sync::Arc;

use crate::keys::{Object, ObjectKeys};
use crate::manifest::{Index, MANIFEST_BYTES_MAX, Manifest};
use crate::{Cipher, ErrorKind, KeyRing, ObjectStore, RemoteSegment, StoreError};

/// One request of this size fetches any manifest but that of a segment with tiny compressed chunks.
const MANIFEST_REQUEST_BYTES: u64 = 256 << 10;
/// Smaller chunks count as this size when they are grouped, because their stored form can be many times larger.
const CHUNK_COST_MIN: u64 = 256;

pub(crate) struct SegmentObjects {
    pub keys: ObjectKeys,
    pub manifest: Manifest,
    cipher: Option<Arc<dyn Cipher>>,
}

impl SegmentObjects {
    /// Fetches the manifest and unwraps its data key.
    pub fn open(
        store: &dyn ObjectStore,
        keys: ObjectKeys,
        key_ring: Option<&dyn KeyRing>,
        segment: &RemoteSegment,
    ) -> Result<SegmentObjects, StoreError> {
        let key = keys.key(Object::Manifest);
        let mut bytes = store.get(&key, 0..MANIFEST_REQUEST_BYTES)?;
        if bytes.len() as u64 >= MANIFEST_REQUEST_BYTES {
            bytes = store.get(&key, 0..MANIFEST_BYTES_MAX + 1)?;
        }
        let named = |error: StoreError| error.about(keys.name(Object::Manifest));
        let manifest = Manifest::parse(&bytes, segment).map_err(named)?;
        let cipher = match (&manifest.encryption, key_ring) {
            (None, _) => None,
            (Some(encryption), Some(ring)) => Some(ring.open(&encryption.data_key, &encryption.aad).map_err(named)?),
            (Some(_), None) => {
                let message = "the segment is encrypted; list its key pair in rsm.config.encryption.key.pairs";
                return Err(named(StoreError::new(ErrorKind::Unsupported, message)));
            }
        };
        Ok(SegmentObjects { keys, manifest, cipher })
    }

    pub fn size(&self) -> u64 {
        u64::from(self.manifest.chunks.file_bytes())
    }

    pub fn heap_bytes(&self) -> usize {
        // A cipher holds its expanded key.
        let encryption = self.manifest.encryption.as_ref().map_or(0, |e| e.data_key.len() + e.aad.len() + 1024);
        self.keys.heap_bytes() + self.manifest.chunks.heap_bytes() + encryption
    }

    /// The size of the blocks in which the log can be fetched: about `wanted`, or one chunk if that is larger.
    pub fn block_bytes(&self, wanted: u64) -> u64 {
        let chunk_bytes = u64::from(self.manifest.chunks.chunk_bytes());
        if self.manifest.is_plain() { wanted } else { (wanted / chunk_bytes.max(CHUNK_COST_MIN)).max(1) * chunk_bytes }
    }

    /// Returns a block of the segment with one request. Unless the segment is plain, `len` comes from [`Self::block_bytes`],
    /// and `start` is a multiple of it.
    pub fn block(&self, store: &dyn ObjectStore, start: u64, len: u64) -> Result<Vec<u8>, StoreError> {
        let (index, end) = (&self.manifest.chunks, (start + len).min(self.size()));
        if self.manifest.is_plain() {
            return self.fetch(store, Object::Log, start..end, self.size());
        }
        let chunks = index.chunks_of(start..end);
        let stored = self.fetch(store, Object::Log, index.stored(chunks.clone()), index.object_bytes())?;
        self.decode(stored, chunks).map_err(|error| error.about(self.keys.name(Object::Log)))
    }

    /// Like [`Self::block`], but zeros stand in for the bytes that are cut off and the chunks that do not decode.
    pub fn salvage_block(&self, store: &dyn ObjectStore, start: u64, len: u64) -> Result<Vec<u8>, StoreError> {
        let (index, key, end) = (&self.manifest.chunks, self.keys.key(Object::Log), (start + len).min(self.size()));
        let mut block = Vec::new();
        if self.manifest.is_plain() {
            block = store.get(&key, start..end)?;
        } else {
            let range = index.stored(index.chunks_of(start..end));
            let stored = store.get(&key, range.clone())?;
            for chunk in index.chunks_of(start..end).map(|chunk| chunk..chunk + 1) {
                let place = index.stored(chunk.clone());
                let bytes = stored.get((place.start - range.start) as usize..(place.end - range.start) as usize);
                block.resize((index.original(chunk.clone()).start - start) as usize, 0);
                block.extend(bytes.and_then(|bytes| self.decode(bytes.to_vec(), chunk).ok()).unwrap_or_default());
            }
        }
        block.resize((end - start) as usize, 0);
        Ok(block)
    }

    fn decode(&self, mut stored: Vec<u8>, chunks: Range<u32>) -> Result<Vec<u8>, StoreError> {
        let index = &self.manifest.chunks;
        let (original, stored_start) = (index.original(chunks.clone()), index.stored(chunks.clone()).start);
        let is_single = chunks.len() == 1;
        let undecodable = |chunk| StoreError::damaged(format!("chunk {chunk} does not decode to its original size"));
        if is_single && !self.manifest.is_compressed {
            let block = self.decrypt(stored)?;
            let is_whole = block.len() as u64 == original.end - original.start;
            return if is_whole { Ok(block) } else { Err(undecodable(chunks.start)) };
        }
        // zstd writes into the spare capacity and never enlarges it, which bounds its output.
        let mut block = Vec::with_capacity((original.end - original.start) as usize);
        let decompressor = self.manifest.is_compressed.then(zstd::bulk::Decompressor::new).transpose();
        let mut decompressor = decompressor.map_err(|_| undecodable(chunks.start))?;
        for chunk in chunks {
            let place = index.stored(chunk..chunk + 1);
            let place = (place.start - stored_start) as usize..(place.end - stored_start) as usize;
            let decrypted;
            let bytes = if self.cipher.is_some() {
                decrypted =
                    self.decrypt(if is_single { std::mem::take(&mut stored) } else { stored[place].to_vec() })?;
                &decrypted[..]
            } else {
                &stored[place]
            };
            if let Some(decompressor) = &mut decompressor {
                let filled = block.len() as u64;
                let mut tail = Cursor::new(&mut block);
                tail.set_position(filled);
                decompressor.decompress_to_buffer(bytes, &mut tail).map_err(|_| undecodable(chunk))?;
            } else {
                block.extend_from_slice(bytes);
            }
            if original.start + block.len() as u64 != index.original(chunk..chunk + 1).end {
                return Err(undecodable(chunk));
            }
        }
        Ok(block)
    }

    /// Returns these indexes with at most one request.
    pub fn indexes<const N: usize>(
        &self,
        store: &dyn ObjectStore,
        wanted: [Index; N],
    ) -> Result<[Vec<u8>; N], StoreError> {
        let places = wanted.map(|index| self.manifest.index(index));
        let mut indexes = [const { Vec::new() }; N];
        let filled = places.iter().filter(|place| !place.is_empty()).cloned();
        let Some(span) = filled.reduce(|a, b| a.start.min(b.start)..a.end.max(b.end)) else { return Ok(indexes) };
        let stored = self.fetch(store, Object::Indexes, span.clone(), self.manifest.indexes_bytes())?;
        for (index, place) in indexes.iter_mut().zip(places).filter(|(_, place)| !place.is_empty()) {
            let bytes = stored[(place.start - span.start) as usize..(place.end - span.start) as usize].to_vec();
            *index = self.decrypt(bytes).map_err(|error| error.about(self.keys.name(Object::Indexes)))?;
        }
        Ok(indexes)
    }

    fn decrypt(&self, bytes: Vec<u8>) -> Result<Vec<u8>, StoreError> {
        match &self.cipher {
            Some(cipher) => cipher.decrypt(bytes),
            None => Ok(bytes),
        }
    }

    /// Returns exactly the bytes of `range`. At the object's end it asks for one more byte, which must not exist.
    fn fetch(
        &self,
        store: &dyn ObjectStore,
        object: Object,
        range: Range<u64>,
        object_bytes: u64,
    ) -> Result<Vec<u8>, StoreError> {
        let bytes = store.get(&self.keys.key(object), range.start..range.end + u64::from(range.end == object_bytes))?;
        if bytes.len() as u64 == range.end - range.start {
            return Ok(bytes);
        }
        let message = format!("the object does not have the {object_bytes} bytes that its manifest states");
        Err(StoreError::damaged(message).about(self.keys.name(object)))
    }
}
