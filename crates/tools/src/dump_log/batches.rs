//! Reads a file's batches one at a time and skips damaged ranges.

use std::fs::File;
use std::io::{BufReader, Read, Seek, SeekFrom};
use std::path::Path;

use protocol::records::{Batch, BatchHeader, HEADER_LEN, LOG_OVERHEAD, MESSAGE_LEN_MIN};

use super::Fatal;

/// The number of bytes scanned at a time in search of the next batch.
const WINDOW: usize = 1 << 20;

pub struct FileBatches {
    reader: BufReader<File>,
    buffer: Vec<u8>,
    position: u64,
    /// Where to stop: the end of the file, or after `--max-bytes`.
    end: u64,
}

impl FileBatches {
    pub fn open(path: &Path, bytes_max: Option<u64>) -> Result<FileBatches, Fatal> {
        let file = File::open(path).map_err(|error| Fatal::io(path, &error))?;
        let len = file.metadata().map_err(|error| Fatal::io(path, &error))?.len();
        let end = bytes_max.map_or(len, |max| len.min(max));
        Ok(FileBatches { reader: BufReader::with_capacity(1 << 16, file), buffer: Vec::new(), position: 0, end })
    }

    /// Where the next batch begins.
    pub fn position(&self) -> u64 {
        self.position
    }

    /// Returns the number of bytes not yet consumed.
    pub fn left(&self) -> u64 {
        self.end - self.position
    }

    /// Returns `None`, and keeps the position, at the end of the file or at an implausible batch length.
    pub fn next(&mut self) -> Option<&[u8]> {
        let mut overhead = [0; LOG_OVERHEAD];
        if self.left() < LOG_OVERHEAD as u64 || self.reader.read_exact(&mut overhead).is_err() {
            return None;
        }
        let length = i32::from_be_bytes([overhead[8], overhead[9], overhead[10], overhead[11]]);
        let size = u64::try_from(length).ok()? + LOG_OVERHEAD as u64;
        if size > self.left() || size < MESSAGE_LEN_MIN as u64 {
            return None;
        }
        self.buffer.clear();
        self.buffer.extend_from_slice(&overhead);
        let rest = u64::try_from(length).ok()?;
        self.reader.by_ref().take(rest).read_to_end(&mut self.buffer).ok()?;
        if self.buffer.len() as u64 != size {
            return None;
        }
        self.position += size;
        Some(&self.buffer)
    }

    /// Skips from `damage` to the next batch with a valid checksum. If there is none, it returns `None` and the
    /// position stays at `damage`.
    pub fn skip_damage(&mut self, damage: u64) -> Option<u64> {
        self.position = damage;
        let mut at = damage + 1;
        while at + (MESSAGE_LEN_MIN as u64) <= self.end {
            let window = self.read_at(at, WINDOW)?;
            // The last one may be a message of an old format, which is shorter.
            let is_last = at + window.len() as u64 == self.end;
            let candidates = window.len().checked_sub(if is_last { MESSAGE_LEN_MIN } else { HEADER_LEN } - 1)?;
            let found = (0..candidates).find(|i| {
                let bytes = &window[*i..];
                is_likely(bytes) && self.is_batch(at + *i as u64, bytes)
            });
            if let Some(i) = found {
                self.position = at + i as u64;
                self.reader.seek(SeekFrom::Start(self.position)).ok()?;
                return Some(self.position);
            }
            at += candidates as u64;
        }
        None
    }

    fn read_at(&mut self, at: u64, len: usize) -> Option<Vec<u8>> {
        let len = (self.end - at).min(len as u64);
        let mut out = Vec::new();
        self.reader.seek(SeekFrom::Start(at)).ok()?;
        self.reader.by_ref().take(len).read_to_end(&mut out).ok()?;
        Some(out)
    }

    fn is_batch(&mut self, at: u64, window: &[u8]) -> bool {
        let Ok(header) = BatchHeader::parse(window) else { return false };
        let size = header.size();
        if size as u64 > self.end - at {
            return false;
        }
        let read;
        let bytes = match window.get(..size) {
            Some(bytes) => bytes,
            None => match self.read_at(at, size) {
                Some(bytes) => {
                    read = bytes;
                    &read
                }
                None => return false,
            },
        };
        Batch::parse(bytes).is_ok_and(|batch| batch.verify_crc().is_ok())
    }
}

/// A plausible header has a known magic, a non-negative offset and a positive length. Damage is often all zeros.
fn is_likely(bytes: &[u8]) -> bool {
    bytes[16] <= 2 && bytes[0] < 0x80 && bytes[8] < 0x80 && bytes[8..12] != [0; 4]
}
