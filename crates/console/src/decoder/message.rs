//! The messages between the node and its decoder process. A message is its length and a list of fields, and a field is its
//! length and its bytes. All lengths take four bytes.

use std::io::{self, Read, Write};

use super::format::{Format, Part};

const NULL: u32 = u32::MAX;

pub type Field<'a> = Option<&'a [u8]>;

/// The first field of a request. A reply begins with an error, which is null on success, and with the bytes of work that the
/// request took. The comments list the remaining fields.
pub mod operation {
    /// A registry's response. The reply has the schema's type and text, and the subject and version of each reference.
    pub const DOCUMENT: &[u8] = b"document";
    /// A schema's id, type and texts. The process keeps the schema.
    pub const SCHEMA: &[u8] = b"schema";
    /// The fields of a key or a value. The reply has the format, the text, and the reason if some of it is not decoded.
    pub const DECODE: &[u8] = b"decode";
    /// The three conditions of a search, and a field for each record with the fields of its key, value and headers. The reply has
    /// a field for each record: empty for a match, null for none, and otherwise the reason why it could not be examined.
    pub const MATCH: &[u8] = b"match";
}

pub fn part_fields<'a>(part: Option<&'a Part<'_>>) -> [Field<'a>; 4] {
    part.map_or([None; 4], |Part { bytes, format, context, problem }| {
        [Some(*bytes), Some(format.name().as_bytes()), context.as_deref(), problem.as_deref().map(str::as_bytes)]
    })
}

pub fn encoded_len<'a>(fields: impl Iterator<Item = Field<'a>>) -> usize {
    fields.map(|field| 4 + field.map_or(0, <[u8]>::len)).sum()
}

pub fn write_fields<'a>(out: &mut impl Write, mut fields: impl Iterator<Item = Field<'a>>) -> io::Result<()> {
    fields.try_for_each(|field| {
        out.write_all(&field.map_or(NULL, |bytes| bytes.len() as u32).to_le_bytes())?;
        out.write_all(field.unwrap_or_default())
    })
}

pub fn write(out: &mut impl Write, fields: &[Field<'_>]) -> io::Result<()> {
    out.write_all(&(encoded_len(fields.iter().copied()) as u32).to_le_bytes())?;
    write_fields(out, fields.iter().copied())?;
    out.flush()
}

pub fn read_len(input: &mut impl Read) -> io::Result<usize> {
    let mut len = [0; 4];
    input.read_exact(&mut len).map(|()| u32::from_le_bytes(len) as usize)
}

pub fn read_body(input: &mut impl Read, len: usize) -> io::Result<Vec<u8>> {
    let mut body = vec![0; len];
    input.read_exact(&mut body).map(|()| body)
}

/// Iterates over the fields of a message's body, and ends at an incomplete one.
#[derive(Clone)]
pub struct Fields<'a>(pub &'a [u8]);

impl<'a> Iterator for Fields<'a> {
    type Item = Field<'a>;

    fn next(&mut self) -> Option<Field<'a>> {
        match read_len(&mut self.0).ok()? {
            len if len == NULL as usize => Some(None),
            len => self.0.split_off(..len).map(Some),
        }
    }
}

impl<'a> Fields<'a> {
    pub fn bytes(&mut self) -> Field<'a> {
        self.next().flatten()
    }

    /// Reads what [`part_fields`] has written.
    pub fn part(&mut self) -> Option<Part<'a>> {
        let (bytes, format, context, problem) = (self.bytes(), self.text(), self.bytes(), self.text());
        let format = Format::parse(format?).ok()?;
        Some(Part { bytes: bytes?, format, context: context.map(Into::into), problem: problem.map(Into::into) })
    }

    pub fn text(&mut self) -> Option<&'a str> {
        std::str::from_utf8(self.bytes()?).ok()
    }
}
