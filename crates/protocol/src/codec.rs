//! The traits for encoding and decoding that every message implements.

use std::ops::RangeInclusive;

use crate::api::ApiKey;
use crate::fields::Fields;
use crate::wire::{DecodeError, EncodeError, Reader, Writer};

pub trait Message {
    const NAME: &'static str;
    /// Every version that the codec knows; for an API's stable ones see [`ApiKey::versions`].
    const VERSIONS: RangeInclusive<i16>;
    /// First version with compact lengths and tagged fields; `i16::MAX` if there is none.
    const FLEXIBLE_FROM: i16;

    /// Encodes without checking that the version exists.
    fn write(&self, w: &mut Writer, version: i16);

    /// Appends the message. The writer records the first field that this version cannot carry.
    fn encode(&self, w: &mut Writer, version: i16) {
        if Self::VERSIONS.contains(&version) {
            self.write(w, version);
        } else {
            w.fail(EncodeError::UnsupportedVersion { message: Self::NAME, version });
        }
    }
}

pub trait Decode<'a>: Message + Sized + Default {
    /// Decodes without checking that the version exists.
    fn read(r: &mut Fields<'a>, version: i16) -> Self;

    fn decode(r: &mut Reader<'a>, version: i16) -> Result<Self, DecodeError> {
        if !Self::VERSIONS.contains(&version) {
            return Err(DecodeError::UnsupportedVersion { message: Self::NAME, version });
        }
        Fields::read(r, |fields| Self::read(fields, version))
    }
}

/// A record of the metadata log or of a coordinator's topic. The type precedes the record: as the API key in the frame
/// of a metadata record, or as the version in the key of a coordinator record.
pub trait Record: Message {
    const TYPE: i16;
}

pub trait Request: Message {
    const KEY: ApiKey;
    type Response<'r>: Decode<'r>;
}

/// Decodes bytes that hold one message and nothing else.
pub fn decode_all<'a, M: Decode<'a>>(bytes: &'a [u8], version: i16) -> Result<M, DecodeError> {
    let mut reader = Reader::new(bytes);
    let message = M::decode(&mut reader, version)?;
    reader.finish()?;
    Ok(message)
}

/// Encodes one message, which must not contain external records.
pub fn encode_all<M: Message>(message: &M, version: i16) -> Result<Vec<u8>, EncodeError> {
    let mut writer = Writer::new();
    message.encode(&mut writer, version);
    writer.finish_inline()
}
