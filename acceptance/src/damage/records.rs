//! Finds intact records in files and fetch responses, without the product's code.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use crate::batch::crc32c;
use crate::cluster::files_under;
use crate::wire;

const HEADER_BYTES: usize = 61;

/// No two records of a round have the same value.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Record {
    pub offset: i64,
    pub value: Vec<u8>,
}

pub type Records = BTreeSet<Record>;

/// Returns the batch at the start of `bytes` if it is complete and its checksum matches.
fn intact_batch(bytes: &[u8]) -> Option<&[u8]> {
    let header = bytes.get(..HEADER_BYTES).filter(|header| header[16] == 2)?;
    let size = 12 + u32::from_be_bytes(*header[8..].first_chunk()?) as usize;
    bytes.get(..size).filter(|batch| size >= HEADER_BYTES && crc32c(&batch[21..]).to_be_bytes() == batch[17..21])
}

/// Returns each intact batch with its position, including those that follow damage.
pub fn batches(bytes: &[u8]) -> Vec<(usize, &[u8])> {
    let (mut found, mut position) = (Vec::new(), 0);
    while position < bytes.len() {
        let batch = intact_batch(&bytes[position..]);
        found.extend(batch.map(|batch| (position, batch)));
        position += batch.map_or(1, <[u8]>::len);
    }
    found
}

fn decode(batch: &[u8]) -> impl Iterator<Item = Record> {
    let mut rest = &batch[HEADER_BYTES..];
    std::iter::from_fn(move || {
        let mut body = sized(&mut rest)?.get(1..)?;
        let (_timestamp, delta, _key) = (varint(&mut body)?, varint(&mut body)?, sized(&mut body)?);
        Some(Record { offset: i64::from_be_bytes(*batch.first_chunk()?) + delta, value: sized(&mut body)?.to_vec() })
    })
}

fn varint(bytes: &mut &[u8]) -> Option<i64> {
    let last = bytes.iter().position(|byte| *byte < 0x80)?;
    let zigzag = bytes.split_off(..=last)?.iter().rev().fold(0, |sum, byte| sum << 7 | i64::from(byte & 0x7f));
    Some((zigzag >> 1) ^ -(zigzag & 1))
}

fn sized<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let size = varint(bytes)?.max(0) as usize;
    bytes.split_off(..size)
}

/// Reads the topics' files that end in `suffix`. Directories that await deletion do not count.
pub fn on_disk(dir: &Path, suffix: &str) -> Records {
    let mut found = Records::new();
    for path in files_under(dir, suffix) {
        let parent = path.parent().unwrap_or(dir).to_string_lossy();
        if !parent.ends_with("-delete") && !parent.ends_with("__cluster_metadata-0") {
            let bytes = fs::read(&path).unwrap_or_default();
            found.extend(batches(&bytes).into_iter().flat_map(|(_, batch)| decode(batch)));
        }
    }
    found
}

/// Seeks to each wanted record that is not in `served` yet. Like a consumer, it drops a response from the first bad batch on.
pub fn consume(port: u16, topic: &str, wanted: &Records, served: &mut Records) {
    for record in wanted {
        if !served.contains(record) {
            let response = wire::fetch_with(port, topic, 0, record.offset, 0, 1 << 20).unwrap_or_default();
            let mut rest = &response[..];
            while let Some(batch) = intact_batch(rest) {
                served.extend(decode(batch).filter(|found| wanted.contains(found)));
                rest = &rest[batch.len()..];
            }
        }
    }
}
