//! Looks up every message by name, for tests and fuzzing. This is a separate crate because instantiating code for every
//! message is slow to compile.

use std::fmt::Debug;
use std::ops::RangeInclusive;

use protocol::codec::{Decode, Message, decode_all, encode_all};
use protocol::messages::*;
use protocol::wire::{DecodeError, EncodeError};

/// The operations on a message whose type is only known at run time.
#[derive(Debug)]
pub struct Entry {
    pub name: &'static str,
    /// The kind in the schema: request, response, header, data, metadata, coordinator-key or coordinator-value.
    pub kind: &'static str,
    pub versions: RangeInclusive<i16>,
    transcode: fn(&[u8], i16, i16) -> Result<Vec<u8>, ReencodeError>,
    debug: fn(&[u8], i16) -> Result<String, DecodeError>,
    default_bytes: fn(i16) -> Result<Vec<u8>, EncodeError>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReencodeError {
    Decode(DecodeError),
    Encode(EncodeError),
}

impl Entry {
    /// Decodes a whole message and encodes it again.
    pub fn reencode(&self, bytes: &[u8], version: i16) -> Result<Vec<u8>, ReencodeError> {
        (self.transcode)(bytes, version, version)
    }

    /// Decodes a message in one version and encodes it in another. A field that the target version lacks is dropped if
    /// it is ignorable and is an error otherwise.
    pub fn transcode(&self, bytes: &[u8], from: i16, to: i16) -> Result<Vec<u8>, ReencodeError> {
        (self.transcode)(bytes, from, to)
    }

    /// Returns the `Debug` output of the decoded message.
    pub fn debug(&self, bytes: &[u8], version: i16) -> Result<String, DecodeError> {
        (self.debug)(bytes, version)
    }

    /// Encodes the message with all fields at their defaults.
    pub fn default_bytes(&self, version: i16) -> Result<Vec<u8>, EncodeError> {
        (self.default_bytes)(version)
    }
}

pub fn all() -> &'static [Entry] {
    ENTRIES
}

pub fn find(name: &str) -> Option<&'static Entry> {
    ENTRIES.iter().find(|entry| entry.name == name)
}

fn transcode<'a, M: Decode<'a>>(bytes: &'a [u8], from: i16, to: i16) -> Result<Vec<u8>, ReencodeError> {
    let message: M = decode_all(bytes, from).map_err(ReencodeError::Decode)?;
    encode_all(&message, to).map_err(ReencodeError::Encode)
}

fn debug<'a, M: Decode<'a> + Debug>(bytes: &'a [u8], version: i16) -> Result<String, DecodeError> {
    Ok(format!("{:?}", decode_all::<M>(bytes, version)?))
}

fn default_bytes<M: Message + Default>(version: i16) -> Result<Vec<u8>, EncodeError> {
    encode_all(&M::default(), version)
}

/// The closures let each call choose the message's lifetime.
macro_rules! entry {
    ($kind:literal, $message:ident) => {
        Entry {
            name: <$message as Message>::NAME,
            kind: $kind,
            versions: <$message as Message>::VERSIONS,
            transcode: |bytes, from, to| transcode::<$message>(bytes, from, to),
            debug: |bytes, version| debug::<$message>(bytes, version),
            default_bytes: |version| default_bytes::<$message>(version),
        }
    };
}

const ENTRIES: &[Entry] = protocol::every_message!(entry);
