//! The record format of the coordinators' internal topics. A key starts with the record type and a value with its
//! version. A record without a value is a tombstone.

use std::fmt;

use protocol::codec::{Decode, Message, Record as TypedRecord, decode_all};
use protocol::wire::{DecodeError, Writer};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    pub key: Vec<u8>,
    pub value: Option<Vec<u8>>,
}

/// An error for a record that cannot be decoded. Such a record does not change the shard.
#[derive(Debug)]
pub enum ReplayError {
    Decode(DecodeError),
}

impl fmt::Display for ReplayError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Decode(error) => write!(f, "a record cannot be read: {error}"),
        }
    }
}

impl std::error::Error for ReplayError {}

impl From<DecodeError> for ReplayError {
    fn from(error: DecodeError) -> Self {
        ReplayError::Decode(error)
    }
}

/// A record from the log whose type is known but whose key and value are not decoded yet.
pub(crate) struct RawRecord<'a> {
    pub record_type: i16,
    key: &'a [u8],
    /// The version and the body.
    value: Option<(i16, &'a [u8])>,
}

impl<'a> RawRecord<'a> {
    pub fn new(key: &'a [u8], value: Option<&'a [u8]>) -> Result<Self, DecodeError> {
        let (record_type, key) = split(key)?;
        Ok(Self { record_type, key, value: value.map(split).transpose()? })
    }

    pub fn key<K: Decode<'a>>(&self) -> Result<K, DecodeError> {
        decode_all(self.key, 0)
    }

    pub fn has_value(&self) -> bool {
        self.value.is_some()
    }

    pub fn value<V: Decode<'a>>(&self) -> Result<Option<V>, DecodeError> {
        self.value.map(|(version, bytes)| decode_all(bytes, version)).transpose()
    }
}

fn split(bytes: &[u8]) -> Result<(i16, &[u8]), DecodeError> {
    let prefix = bytes.first_chunk::<2>().ok_or(DecodeError::Invalid("a record without its version"))?;
    Ok((i16::from_be_bytes(*prefix), bytes.get(2..).unwrap_or_default()))
}

pub(crate) fn encode(prefix: i16, message: &impl Message, version: i16) -> Vec<u8> {
    let mut w = Writer::new();
    w.i16(prefix);
    message.encode(&mut w, version);
    w.finish_inline().expect("names and metadata of a request fit the same fields of a record")
}

/// Builds a record whose type follows from the key.
pub(crate) fn record<K: TypedRecord, V: Message>(key: &K, value: Option<&V>, version: i16) -> Record {
    Record { key: encode(K::TYPE, key, 0), value: value.map(|value| encode(version, value, version)) }
}
