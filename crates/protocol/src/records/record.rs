//! Reads the records of a batch in place.

use std::borrow::Cow;

use super::builder::sized as write_sized;
use super::old::{Message, Messages, crc_of, stored_crc};
use super::{BatchHeader, RecordError, TimestampType};
use crate::Offset;
use crate::wire::{DecodeError, Reader, Writer};

#[derive(Clone, Debug)]
pub struct Record<'a> {
    pub offset: Offset,
    pub timestamp: i64,
    /// −1 without a producer.
    pub sequence: i32,
    pub offset_delta: i32,
    pub key: Option<&'a [u8]>,
    pub value: Option<&'a [u8]>,
    pub headers: Headers<'a>,
    /// The length that precedes the record in format 2.
    pub(super) body_bytes: usize,
    /// The encoded key, value and headers.
    tail: &'a [u8],
    /// The whole message, in formats before 2.
    message: Option<&'a [u8]>,
}

impl<'a> Record<'a> {
    /// The encoded size without compression, including the headers.
    pub fn size(&self) -> usize {
        self.message.map_or(self.body_bytes, <[u8]>::len)
    }

    pub(super) fn old((offset, timestamp): (Offset, i64), message: &Message<'a>) -> Record<'a> {
        let headers = Headers { count: 0, reader: Reader::new(&[]) };
        let (key, value) = (message.key, message.value);
        let message = Some(message.bytes);
        Record {
            offset,
            timestamp,
            sequence: -1,
            offset_delta: 0,
            key,
            value,
            headers,
            body_bytes: 0,
            tail: &[],
            message,
        }
    }

    /// Returns the record's own checksum and whether it is correct. Only formats 0 and 1 have one.
    pub fn checksum(&self) -> Option<(u32, bool)> {
        self.message.map(|bytes| (stored_crc(bytes), stored_crc(bytes) == crc_of(bytes)))
    }

    /// Returns the key, value and headers encoded in format 2.
    pub(super) fn tail(&self) -> Cow<'a, [u8]> {
        if self.message.is_none() {
            return Cow::Borrowed(self.tail);
        }
        let mut tail = Writer::new();
        write_sized(&mut tail, self.key);
        write_sized(&mut tail, self.value);
        tail.varint(0);
        Cow::Owned(tail.finish_inline().expect("plain bytes fit"))
    }
}

/// The headers of a record. They were validated when the record was read. Keys may repeat.
#[derive(Clone, Debug)]
pub struct Headers<'a> {
    count: usize,
    reader: Reader<'a>,
}

impl Headers<'_> {
    pub fn len(&self) -> usize {
        self.count
    }

    pub fn is_empty(&self) -> bool {
        self.count == 0
    }
}

impl<'a> Iterator for Headers<'a> {
    type Item = (&'a [u8], Option<&'a [u8]>);

    fn next(&mut self) -> Option<Self::Item> {
        self.count = self.count.checked_sub(1)?;
        let key = sized(&mut self.reader).ok()??;
        Some((key, sized(&mut self.reader).ok()?))
    }
}

/// Reads a varint length and that many bytes. A length of −1 means null.
fn sized<'a>(r: &mut Reader<'a>) -> Result<Option<&'a [u8]>, DecodeError> {
    match r.varint()? {
        -1 => Ok(None),
        len => {
            let len = usize::try_from(len).map_err(|_| DecodeError::BadLength(i64::from(len)))?;
            r.take(len).map(Some)
        }
    }
}

/// Yields exactly as many records as the header declares, and stops after the first error. Formats 0 and 1 declare no
/// count.
#[derive(Clone)]
pub struct RecordIter<'a> {
    header: BatchHeader,
    reader: Reader<'a>,
    left: i32,
    old: Option<Messages<'a>>,
}

impl<'a> RecordIter<'a> {
    pub(super) fn new(header: BatchHeader, bytes: &'a [u8]) -> Self {
        Self { header, reader: Reader::new(bytes), left: header.records_count, old: None }
    }

    pub(super) fn old(header: BatchHeader, messages: Messages<'a>) -> Self {
        Self { header, reader: Reader::new(&[]), left: 0, old: Some(messages) }
    }

    fn read(&mut self) -> Result<Record<'a>, DecodeError> {
        let size = self.reader.varint()?;
        let size = usize::try_from(size).map_err(|_| DecodeError::BadLength(i64::from(size)))?;
        let mut r = Reader::new(self.reader.take(size)?);
        r.i8()?;
        let timestamp_delta = r.varlong()?;
        let offset_delta = r.varint()?;
        let tail = r.rest();
        let key = sized(&mut r)?;
        let value = sized(&mut r)?;
        let count = r.varint()?;
        let count = usize::try_from(count).map_err(|_| DecodeError::BadLength(i64::from(count)))?;
        let headers = Headers { count, reader: r.clone() };
        for _ in 0..count {
            sized(&mut r)?.ok_or(DecodeError::Invalid("a header without a key"))?;
            sized(&mut r)?;
        }
        r.finish()?;
        let header = &self.header;
        let timestamp = match header.timestamp_type() {
            TimestampType::LogAppendTime => header.max_timestamp,
            TimestampType::CreateTime => header.base_timestamp.wrapping_add(timestamp_delta),
        };
        let sequence = match header.base_sequence {
            ..0 => -1,
            base => super::header::sequence_after(base, offset_delta.max(0)),
        };
        let offset = Offset(header.base_offset.0.wrapping_add(i64::from(offset_delta)));
        Ok(Record {
            offset,
            timestamp,
            sequence,
            offset_delta,
            key,
            value,
            headers,
            body_bytes: size,
            tail,
            message: None,
        })
    }
}

impl<'a> Iterator for RecordIter<'a> {
    type Item = Result<Record<'a>, RecordError>;

    fn next(&mut self) -> Option<Self::Item> {
        if let Some(messages) = &mut self.old {
            let next = messages.next();
            if !matches!(next, Ok(Some(_))) {
                self.old = None;
            }
            return next.transpose();
        }
        if self.left <= 0 {
            let trailing = self.left == 0 && self.reader.left() > 0;
            self.left = -1;
            return trailing.then_some(Err(RecordError::Malformed("bytes after the last record")));
        }
        self.left -= 1;
        let record = self.read();
        if record.is_err() {
            self.left = -1;
        }
        Some(record.map_err(|_| RecordError::Malformed("a record's fields do not match its length")))
    }
}
