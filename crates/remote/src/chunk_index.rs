//! Maps the chunks of a segment to their places in its `.log` object.

use std::ops::Range;

use protocol::wire::Reader;

use crate::{ErrorKind, StoreError};

/// A compressed or encrypted chunk is decoded in memory as a whole.
// DIFFERS: Aiven's plugin accepts chunks of up to 1 GiB.
pub(crate) const CHUNK_BYTES_MAX: u32 = 256 << 20;
/// This bounds the list of a compressed segment's chunks. It suffices for chunks of 1 KiB in the largest segment.
pub(crate) const CHUNKS_MAX: u32 = 2 << 20;
/// The longest encoding of a list of chunk sizes.
pub(crate) const ENCODED_BYTES_MAX: usize = 13 + 4 * CHUNKS_MAX as usize;

/// Invariants: `chunk_bytes` is positive, and `stored` describes exactly [`ChunkIndex::count`] chunks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ChunkIndex {
    chunk_bytes: u32,
    file_bytes: u32,
    stored: StoredSizes,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StoredSizes {
    Fixed {
        each: u32,
        last: u32,
    },
    /// The position after each chunk.
    Variable(Vec<u64>),
}

impl StoredSizes {
    pub fn variable(sizes: impl IntoIterator<Item = u32>) -> StoredSizes {
        let mut end = 0;
        let add = |size| {
            end += u64::from(size);
            end
        };
        StoredSizes::Variable(sizes.into_iter().map(add).collect())
    }
}

impl ChunkIndex {
    pub fn new(chunk_bytes: u32, file_bytes: u32, stored: StoredSizes) -> Result<ChunkIndex, StoreError> {
        if chunk_bytes == 0 {
            return Err(StoreError::damaged("the chunk size is 0"));
        }
        let index = ChunkIndex { chunk_bytes, file_bytes, stored };
        let count = index.count();
        // Neither zstd nor the cipher adds more than this to a chunk.
        let is_plausible = |chunk: u32| {
            let (original, stored) = (index.original(chunk..chunk + 1), index.stored(chunk..chunk + 1));
            let len = original.end - original.start;
            (1..=len + len / 128 + 512).contains(&(stored.end - stored.start))
        };
        let is_valid = match &index.stored {
            StoredSizes::Fixed { .. } => count == 0 || (is_plausible(0) && is_plausible(count - 1)),
            StoredSizes::Variable(ends) => ends.len() == count as usize && (0..count).all(is_plausible),
        };
        if is_valid { Ok(index) } else { Err(StoreError::damaged("the chunks do not match the segment's size")) }
    }

    pub fn chunk_bytes(&self) -> u32 {
        self.chunk_bytes
    }

    pub fn file_bytes(&self) -> u32 {
        self.file_bytes
    }

    pub fn stored_sizes(&self) -> &StoredSizes {
        &self.stored
    }

    pub fn count(&self) -> u32 {
        self.file_bytes.div_ceil(self.chunk_bytes)
    }

    /// The chunks that hold these bytes of the segment.
    pub fn chunks_of(&self, bytes: Range<u64>) -> Range<u32> {
        let chunk_bytes = u64::from(self.chunk_bytes);
        (bytes.start / chunk_bytes) as u32..bytes.end.div_ceil(chunk_bytes) as u32
    }

    /// The bytes of the segment that these chunks hold.
    pub fn original(&self, chunks: Range<u32>) -> Range<u64> {
        let start = |chunk| (u64::from(chunk) * u64::from(self.chunk_bytes)).min(u64::from(self.file_bytes));
        start(chunks.start)..start(chunks.end)
    }

    /// The bytes of the object that hold these chunks.
    pub fn stored(&self, chunks: Range<u32>) -> Range<u64> {
        let start = |chunk: u32| match (&self.stored, chunk.min(self.count())) {
            (_, 0) => 0,
            (StoredSizes::Fixed { each, last }, chunk) => {
                u64::from(chunk - 1) * u64::from(*each) + u64::from(if chunk == self.count() { *last } else { *each })
            }
            (StoredSizes::Variable(ends), chunk) => ends[chunk as usize - 1],
        };
        start(chunks.start)..start(chunks.end)
    }

    pub fn object_bytes(&self) -> u64 {
        self.stored(0..self.count()).end
    }

    pub fn heap_bytes(&self) -> usize {
        match &self.stored {
            StoredSizes::Fixed { .. } => 0,
            StoredSizes::Variable(ends) => ends.capacity() * size_of::<u64>(),
        }
    }
}

/// Encodes the sizes of the chunks that end at these positions. All but the last are differences from their minimum.
pub(crate) fn encode_sizes(ends: &[u64]) -> Vec<u8> {
    let starts = [0].iter().chain(ends);
    let sizes: Vec<u32> = starts.zip(ends).map(|(start, end)| (end - start) as u32).collect();
    let mut out = (sizes.len() as u32).to_be_bytes().to_vec();
    let Some((last, others)) = sizes.split_last() else { return out };
    if let (Some(least), Some(most)) = (others.iter().min(), others.iter().max()) {
        let width = (u32::BITS - (most - least).leading_zeros()).div_ceil(8).max(1) as usize;
        out.extend(least.to_be_bytes());
        out.push(width as u8);
        others.iter().for_each(|size| out.extend(&(size - least).to_be_bytes()[4 - width..]));
    }
    out.extend(last.to_be_bytes());
    out
}

pub(crate) fn decode_sizes(bytes: &[u8]) -> Result<StoredSizes, StoreError> {
    let malformed = || StoreError::damaged("the list of chunk sizes is malformed");
    let mut reader = Reader::new(bytes);
    let count = reader.u32().map_err(|_| malformed())?;
    if count > CHUNKS_MAX {
        let message = format!("the segment has {count} chunks, and at most {CHUNKS_MAX} are supported");
        return Err(StoreError::new(ErrorKind::Unsupported, message));
    }
    let mut sizes = Vec::new();
    let mut read = || {
        if count > 1 {
            let least = reader.u32().ok()?;
            let width = reader.i8().ok().filter(|width| (1..=4).contains(width))? as usize;
            for bytes in reader.take((count as usize - 1) * width).ok()?.chunks(width) {
                sizes.push(least.checked_add(bytes.iter().fold(0, |sum, byte| sum << 8 | u32::from(*byte)))?);
            }
        }
        if count > 0 {
            sizes.push(reader.u32().ok()?);
        }
        reader.rest().is_empty().then_some(())
    };
    read().ok_or_else(malformed)?;
    Ok(StoredSizes::variable(sizes))
}
