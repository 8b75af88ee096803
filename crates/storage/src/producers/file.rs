//! Kafka's `.snapshot` files, which hold the last batch of each producer. They are written and read in pieces, because a file takes
//! several times the memory of its state.

use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use protocol::Offset;
use protocol::records::Crc32c;
use protocol::wire::{DecodeError, Reader};

use super::{NO_SEQUENCE, ProducedBatch, Producer, ProducerEntry, ProducerStates};
use crate::disk::{Content, Disk, OpenMode};
use crate::segment::file_name;

const VERSION: i16 = 1;
/// The version, the checksum of all that follows it, and the number of entries.
const HEADER_BYTES: usize = 10;
const ENTRY_BYTES: usize = 46;
const PIECE_BYTES: usize = 8192 * ENTRY_BYTES;

impl ProducerStates {
    /// This is too large by the producers that are both forgotten and in memory.
    pub fn snapshot_len(&self) -> u64 {
        (HEADER_BYTES + (self.len() + self.forgotten_count()) * ENTRY_BYTES) as u64
    }

    pub(crate) fn snapshot_path(&self, dir: &Path) -> PathBuf {
        dir.join(file_name(self.end_offset, "snapshot"))
    }

    pub(crate) fn into_snapshot(self) -> Content {
        Arc::new(move |file| self.encode(|piece, at| file.write_at(&mut [IoSlice::new(piece)], at as u64)))
    }

    /// The path and content of `<end offset>.snapshot`. If forgotten producers cannot be read, it is empty and so counts as damaged.
    pub fn snapshot(&self, dir: &Path) -> (PathBuf, Vec<u8>) {
        let mut bytes = Vec::with_capacity(self.snapshot_len() as usize);
        let encoded = self.encode(|piece, at| {
            bytes.resize(bytes.len().max(at + piece.len()), 0);
            bytes[at..at + piece.len()].copy_from_slice(piece);
            Ok(())
        });
        (self.snapshot_path(dir), encoded.map(|()| bytes).unwrap_or_default())
    }

    /// `write` gets each piece with its position.
    fn encode(&self, mut write: impl FnMut(&[u8], usize) -> io::Result<()>) -> io::Result<()> {
        let mut count = self.len();
        if self.has_forgotten() {
            count = 0;
            self.visit_all(|_| {
                count += 1;
                Ok(())
            })?;
        }
        let count = (count as i32).to_be_bytes();
        let (mut piece, mut at, mut crc) = (Vec::new(), HEADER_BYTES, Crc32c::default());
        crc.add(&count);
        self.visit_all(|producer| {
            encode_entry(&producer, &mut piece);
            if piece.len() == PIECE_BYTES {
                crc.add(&piece);
                write(&piece, at)?;
                at += piece.len();
                piece.clear();
            }
            Ok(())
        })?;
        crc.add(&piece);
        let header = [&VERSION.to_be_bytes()[..], &crc.value().to_be_bytes(), &count].concat();
        match at {
            HEADER_BYTES => write(&[header, piece].concat(), 0),
            _ => write(&piece, at).and_then(|()| write(&header, 0)),
        }
    }

    /// Reads a log's snapshot at an offset. Returns `None` if it is missing or damaged.
    pub fn read_snapshot(disk: &dyn Disk, dir: &Path, end_offset: Offset) -> Option<ProducerStates> {
        let file = disk.open(&dir.join(file_name(end_offset, "snapshot")), OpenMode::Read).ok()?;
        let len = usize::try_from(file.len().ok()?).ok()?;
        decode(len, end_offset, |piece, at| (file.read_at(piece, at as u64).ok()? == piece.len()).then_some(()))
    }

    pub fn parse_snapshot(bytes: &[u8], end_offset: Offset) -> Option<ProducerStates> {
        decode(bytes.len(), end_offset, |piece, at| bytes.get(at..at + piece.len()).map(|at| piece.copy_from_slice(at)))
    }
}

/// `read` fills a piece from a position.
fn decode(len: usize, end_offset: Offset, read: impl Fn(&mut [u8], usize) -> Option<()>) -> Option<ProducerStates> {
    let (mut header, mut crc) = ([0; HEADER_BYTES], Crc32c::default());
    read(&mut header, 0)?;
    let mut r = Reader::new(&header);
    let (version, stored_crc, count) = (r.i16().ok()?, r.i32().ok()? as u32, r.i32().ok()?);
    if version != VERSION || usize::try_from(count).ok()?.checked_mul(ENTRY_BYTES)? != len.checked_sub(HEADER_BYTES)? {
        return None;
    }
    crc.add(&count.to_be_bytes());
    let (mut states, mut piece) = (ProducerStates { end_offset, ..ProducerStates::default() }, Vec::new());
    for at in (HEADER_BYTES..len).step_by(PIECE_BYTES) {
        piece.resize(PIECE_BYTES.min(len - at), 0);
        read(&mut piece, at)?;
        crc.add(&piece);
        states.extend(piece.chunks(ENTRY_BYTES).map(decode_entry).collect::<Result<_, _>>().ok()?);
    }
    (crc.value() == stored_crc).then_some(states)
}

fn encode_entry((id, entry): &Producer, out: &mut Vec<u8>) {
    let last = entry.batches.back();
    out.extend_from_slice(&id.to_be_bytes());
    out.extend_from_slice(&entry.epoch.to_be_bytes());
    out.extend_from_slice(&last.map_or(NO_SEQUENCE, |batch| batch.last_sequence).to_be_bytes());
    out.extend_from_slice(&last.map_or(Offset::NONE, |batch| batch.last_offset).0.to_be_bytes());
    out.extend_from_slice(&last.map_or(0, |batch| batch.offset_delta).to_be_bytes());
    out.extend_from_slice(&entry.last_timestamp.to_be_bytes());
    out.extend_from_slice(&entry.coordinator_epoch.to_be_bytes());
    out.extend_from_slice(&entry.current_txn_first_offset.unwrap_or(Offset::NONE).0.to_be_bytes());
}

fn decode_entry(bytes: &[u8]) -> Result<Producer, DecodeError> {
    let mut r = Reader::new(bytes);
    let (id, epoch) = (r.i64()?, r.i16()?);
    let last = ProducedBatch {
        last_sequence: r.i32()?,
        last_offset: Offset(r.i64()?),
        offset_delta: r.i32()?,
        timestamp: r.i64()?,
    };
    let entry = ProducerEntry {
        epoch,
        batches: Some(last).into_iter().filter(|last| last.last_offset >= Offset::ZERO).collect(),
        coordinator_epoch: r.i32()?,
        last_timestamp: last.timestamp,
        current_txn_first_offset: Some(Offset(r.i64()?)).filter(|first| *first >= Offset::ZERO),
    };
    Ok((id, entry))
}
