//! Finds the schema that a key or a value names: in its first five bytes, or in a header of its record.

use std::borrow::Cow;
use std::fmt;

use protocol::records::Record;

use super::hex;

/// The first byte of a schema id. Serializers write a GUID only into a header.
const MAGIC_NUMBER: u8 = 0;
const MAGIC_GUID: u8 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SchemaId {
    Number(i32),
    Guid([u8; 16]),
}

/// A key or a value, divided into its schema id and its payload.
pub struct Frame<'a> {
    pub id: SchemaId,
    /// The bytes after the id in a header. They are Protobuf's message indexes, which otherwise begin the payload.
    pub header_rest: Option<&'a [u8]>,
    pub payload: &'a [u8],
}

impl SchemaId {
    /// Returns the id at the start of the bytes, and the rest. Ids start at 1, so small big-endian integers do not qualify.
    pub fn read(bytes: &[u8]) -> Option<(SchemaId, &[u8])> {
        match bytes.split_first()? {
            (&MAGIC_NUMBER, rest) => {
                let (id, rest) = rest.split_first_chunk().map(|(id, rest)| (i32::from_be_bytes(*id), rest))?;
                (id > 0).then_some((SchemaId::Number(id), rest))
            }
            (&MAGIC_GUID, rest) => rest.split_first_chunk().map(|(guid, rest)| (SchemaId::Guid(*guid), rest)),
            _ => None,
        }
    }

    pub fn to_bytes(self) -> Vec<u8> {
        match self {
            SchemaId::Number(id) => [&[MAGIC_NUMBER][..], &id.to_be_bytes()].concat(),
            SchemaId::Guid(guid) => [&[MAGIC_GUID][..], &guid].concat(),
        }
    }
}

impl fmt::Display for SchemaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SchemaId::Number(id) => write!(f, "{id}"),
            SchemaId::Guid(guid) => f.write_str(&uuid_text(guid)),
        }
    }
}

pub(super) fn uuid_text(bytes: &[u8; 16]) -> String {
    [0..4, 4..6, 6..8, 8..10, 10..16].map(|group| hex(&bytes[group])).join("-")
}

impl<'a> Frame<'a> {
    /// `header` is the result of [`schema_header`].
    pub fn of(bytes: &'a [u8], header: Option<&'a [u8]>) -> Option<Frame<'a>> {
        match header {
            Some(header) => {
                SchemaId::read(header).map(|(id, rest)| Frame { id, header_rest: Some(rest), payload: bytes })
            }
            None if bytes.first() != Some(&MAGIC_NUMBER) => None,
            None => SchemaId::read(bytes).map(|(id, payload)| Frame { id, header_rest: None, payload }),
        }
    }
}

/// Returns the header that names the schema of the record's key or value, in Confluent's encoding. An error means that the
/// header names a schema that cannot be looked up.
pub fn schema_header<'a>(record: &Record<'a>, is_key: bool) -> Result<Option<Cow<'a, [u8]>>, &'static str> {
    let (confluent, apicurio): (&[u8], &[u8]) =
        if is_key { (b"__key_schema_id", b"apicurio.key.") } else { (b"__value_schema_id", b"apicurio.value.") };
    let (mut id, mut content_id, mut has_other_id) = (None, None, false);
    for (name, value) in record.headers.clone() {
        match name.strip_prefix(apicurio) {
            Some(b"contentId") => content_id = value,
            Some(b"globalId" | b"artifactId" | b"contentHash") => has_other_id = true,
            Some(b"encoding") if value == Some(b"JSON") => return Ok(None),
            _ if name == confluent => id = value,
            _ => {}
        }
    }
    const INVALID: &str = "a header has an invalid schema id";
    match (id, content_id) {
        (Some(id), _) => SchemaId::read(id).map(|_| Some(id.into())).ok_or(INVALID),
        // Apicurio's compatible API serves schemas by their content id.
        (None, Some([0, 0, 0, 0, id @ ..] | id)) => {
            let id = id.try_into().map(i32::from_be_bytes).ok().filter(|id| *id > 0).ok_or(INVALID)?;
            Ok(Some(SchemaId::Number(id).to_bytes().into()))
        }
        _ if has_other_id => Err("an Apicurio header names the schema, but only content ids are supported"),
        _ => Ok(None),
    }
}
