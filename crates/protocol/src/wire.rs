//! The primitive types of Kafka's wire format, read from a borrowed frame and written to a growing buffer.
//!
//! A [`Reader`] never trusts a length. Before it allocates, it compares the length with the rest of the frame and
//! charges every array against an allocation budget. A [`Writer`] cannot fail midway: it records the first value that
//! does not fit its field, and [`Writer::finish`] reports it.

use std::borrow::Cow;
use std::fmt;

pub use crate::uuid::Uuid;

pub type Str<'a> = Cow<'a, str>;
pub type Bytes<'a> = Cow<'a, [u8]>;

/// The most memory that the decoded arrays of one frame may use. A 100 MiB frame of one-byte elements must not become
/// gigabytes of structs.
pub const DECODED_BYTES_MAX: usize = 256 << 20;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DecodeError {
    /// The frame ends before the value does.
    Truncated {
        needed: usize,
        left: usize,
    },
    /// A length is negative where null is not allowed, or exceeds the rest of the frame.
    BadLength(i64),
    /// The decoded form would exceed the reader's allocation budget.
    TooLarge,
    BadVarint,
    /// Tags must be strictly increasing within a struct.
    TagOrder(u32),
    TagLength {
        tag: u32,
        left: usize,
    },
    /// A tagged field ends before its value does, or the frame ends inside the field.
    TagTooShort {
        tag: u32,
    },
    /// The schema defines this tag only for a later version.
    TagNotInVersion {
        tag: u32,
        version: i16,
    },
    UnsupportedVersion {
        message: &'static str,
        version: i16,
    },
    /// This many bytes follow the end of the message.
    Trailing(usize),
    UnknownApiKey(i16),
    Invalid(&'static str),
}

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Truncated { needed, left } => write!(f, "needs {needed} bytes, but only {left} are left"),
            Self::BadLength(n) => write!(f, "length {n} does not fit the frame"),
            Self::TooLarge => write!(f, "takes too much memory to decode"),
            Self::BadVarint => write!(f, "varint is longer than its type"),
            Self::TagOrder(tag) => write!(f, "tag {tag} is out of order"),
            Self::TagLength { tag, left } => write!(f, "tag {tag} leaves {left} of its bytes unread"),
            Self::TagTooShort { tag } => write!(f, "tag {tag} ends before its value does"),
            Self::TagNotInVersion { tag, version } => write!(f, "version {version} has no tag {tag}"),
            Self::UnsupportedVersion { message, version } => write!(f, "{message} has no version {version}"),
            Self::Trailing(n) => write!(f, "{n} bytes follow the end of the message"),
            Self::UnknownApiKey(key) => write!(f, "unknown api key {key}"),
            Self::Invalid(what) => write!(f, "{what}"),
        }
    }
}

impl std::error::Error for DecodeError {}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EncodeError {
    /// The value is too long for the length field of this version.
    TooLong {
        what: &'static str,
        len: usize,
    },
    /// The field is null, but is not nullable in this version.
    UnexpectedNull(&'static str),
    /// A field is set that this version cannot carry and that the schema does not mark as ignorable.
    FieldNotInVersion {
        field: &'static str,
        version: i16,
    },
    UnsupportedVersion {
        message: &'static str,
        version: i16,
    },
}

impl fmt::Display for EncodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TooLong { what, len } => write!(f, "{what} of {len} bytes or elements is too long for its field"),
            Self::UnexpectedNull(field) => write!(f, "{field} must not be null in this version"),
            Self::FieldNotInVersion { field, version } => write!(f, "version {version} cannot carry {field}"),
            Self::UnsupportedVersion { message, version } => write!(f, "{message} has no version {version}"),
        }
    }
}

impl std::error::Error for EncodeError {}

/// A `records` field. The opaque batches are either inline or spliced in from a segment file when the frame is sent.
#[derive(Clone, Debug, PartialEq)]
pub enum Records<'a> {
    Inline(Bytes<'a>),
    /// `len` bytes outside the frame's buffer. The sender uses `id` to locate them.
    External {
        len: u32,
        id: u64,
    },
}

impl<'a> Records<'a> {
    pub const EMPTY: Records<'static> = Records::Inline(Cow::Borrowed(&[]));

    pub fn len(&self) -> usize {
        match self {
            Records::Inline(bytes) => bytes.len(),
            Records::External { len, .. } => *len as usize,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns no bytes for external records. A decoder never produces those.
    pub fn bytes(&self) -> &[u8] {
        match self {
            Records::Inline(bytes) => bytes,
            Records::External { .. } => &[],
        }
    }
}

impl Default for Records<'_> {
    fn default() -> Self {
        Self::EMPTY
    }
}

/// Tagged fields that the schema does not define. They are kept so that re-encoding preserves them.
#[derive(Clone, Debug, Default, PartialEq)]
#[allow(clippy::box_collection, reason = "it keeps this rarely used field to one word in every struct")]
pub struct UnknownTags(Option<Box<Vec<(u32, Vec<u8>)>>>);

impl UnknownTags {
    /// Creates a Zwirn-specific tagged field. Other implementations ignore it as a field of a future version.
    pub fn one(tag: u32, bytes: &[u8]) -> Self {
        let mut tags = Self::default();
        tags.push(tag, bytes);
        tags
    }

    /// Adds a further Zwirn-specific field. Its tag must be greater than all earlier ones.
    pub fn and(mut self, tag: u32, bytes: &[u8]) -> Self {
        self.push(tag, bytes);
        self
    }

    /// Tags must be pushed in increasing order and must be unknown to the struct. [`Writer::tag_count`] relies on both.
    pub(crate) fn push(&mut self, tag: u32, bytes: &[u8]) {
        self.0.get_or_insert_default().push((tag, bytes.to_vec()));
    }

    pub fn len(&self) -> usize {
        self.0.as_ref().map_or(0, |tags| tags.len())
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn get(&self, tag: u32) -> Option<&[u8]> {
        self.iter().find(|(found, _)| *found == tag).map(|(_, bytes)| bytes)
    }

    pub fn contains(&self, tag: u32) -> bool {
        self.get(tag).is_some()
    }

    pub fn iter(&self) -> impl Iterator<Item = (u32, &[u8])> {
        self.0.iter().flat_map(|tags| tags.iter()).map(|(tag, bytes)| (*tag, bytes.as_slice()))
    }
}

#[derive(Clone, Debug)]
pub struct Reader<'a> {
    /// The unread end of the input, which is `len` bytes long in total.
    rest: &'a [u8],
    len: usize,
    budget: usize,
}

impl<'a> Reader<'a> {
    pub fn new(buf: &'a [u8]) -> Self {
        Self::with_budget(buf, DECODED_BYTES_MAX)
    }

    /// The decoded arrays may use `budget` bytes.
    pub fn with_budget(buf: &'a [u8], budget: usize) -> Self {
        Self { rest: buf, len: buf.len(), budget }
    }

    pub fn left(&self) -> usize {
        self.rest.len()
    }

    pub fn position(&self) -> usize {
        self.len - self.rest.len()
    }

    /// Returns the unread bytes without consuming them.
    pub fn rest(&self) -> &'a [u8] {
        self.rest
    }

    pub(crate) fn skip_rest(&mut self) {
        self.rest = &[];
    }

    pub fn take(&mut self, n: usize) -> Result<&'a [u8], DecodeError> {
        let (bytes, rest) =
            self.rest.split_at_checked(n).ok_or(DecodeError::Truncated { needed: n, left: self.rest.len() })?;
        self.rest = rest;
        Ok(bytes)
    }

    #[inline]
    pub(crate) fn chunk<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (bytes, rest) = self.rest.split_first_chunk()?;
        self.rest = rest;
        Some(*bytes)
    }

    /// Consumes the next byte if it is zero.
    #[inline]
    pub(crate) fn skip_zero(&mut self) -> bool {
        match self.rest {
            [0, rest @ ..] => {
                self.rest = rest;
                true
            }
            _ => false,
        }
    }

    fn charge(&mut self, bytes: usize) -> Result<(), DecodeError> {
        self.budget = self.budget.checked_sub(bytes).ok_or(DecodeError::TooLarge)?;
        Ok(())
    }

    fn array_of<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        self.chunk().ok_or(DecodeError::Truncated { needed: N, left: self.rest.len() })
    }

    // DIFFERS: Kafka ignores bytes after the end of a message. Zwirn rejects them, because they show that the sender
    // encoded something other than what was decoded.
    pub fn finish(self) -> Result<(), DecodeError> {
        match self.left() {
            0 => Ok(()),
            n => Err(DecodeError::Trailing(n)),
        }
    }

    pub fn bool(&mut self) -> Result<bool, DecodeError> {
        Ok(self.i8()? != 0)
    }
    pub fn i8(&mut self) -> Result<i8, DecodeError> {
        Ok(i8::from_be_bytes(self.array_of()?))
    }
    pub fn i16(&mut self) -> Result<i16, DecodeError> {
        Ok(i16::from_be_bytes(self.array_of()?))
    }
    pub fn u16(&mut self) -> Result<u16, DecodeError> {
        Ok(u16::from_be_bytes(self.array_of()?))
    }
    pub fn i32(&mut self) -> Result<i32, DecodeError> {
        Ok(i32::from_be_bytes(self.array_of()?))
    }
    pub fn u32(&mut self) -> Result<u32, DecodeError> {
        Ok(u32::from_be_bytes(self.array_of()?))
    }
    pub fn i64(&mut self) -> Result<i64, DecodeError> {
        Ok(i64::from_be_bytes(self.array_of()?))
    }
    pub fn f64(&mut self) -> Result<f64, DecodeError> {
        Ok(f64::from_be_bytes(self.array_of()?))
    }
    pub fn uuid(&mut self) -> Result<Uuid, DecodeError> {
        Ok(Uuid(self.array_of()?))
    }

    #[inline]
    pub fn uvarint(&mut self) -> Result<u32, DecodeError> {
        let [byte @ ..0x80, rest @ ..] = self.rest else { return self.long_uvarint() };
        self.rest = rest;
        Ok(u32::from(*byte))
    }

    fn long_uvarint(&mut self) -> Result<u32, DecodeError> {
        let mut value: u32 = 0;
        for shift in (0..35).step_by(7) {
            let byte = self.array_of::<1>()?[0];
            // DIFFERS: Kafka drops the excess bits in the last byte of a varint. Zwirn rejects them; no encoder sets
            // them.
            if shift == 28 && byte > 0x0f {
                return Err(DecodeError::BadVarint);
            }
            value |= u32::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err(DecodeError::BadVarint)
    }

    /// Zigzag, 32 bits.
    pub fn varint(&mut self) -> Result<i32, DecodeError> {
        let n = self.uvarint()?;
        Ok(((n >> 1) as i32) ^ -((n & 1) as i32))
    }

    /// Zigzag, 64 bits.
    pub fn varlong(&mut self) -> Result<i64, DecodeError> {
        let mut n: u64 = 0;
        for shift in (0..70).step_by(7) {
            let byte = self.array_of::<1>()?[0];
            if shift == 63 && byte > 1 {
                return Err(DecodeError::BadVarint);
            }
            n |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(((n >> 1) as i64) ^ -((n & 1) as i64));
            }
        }
        Err(DecodeError::BadVarint)
    }

    /// A compact length is stored as the length plus one. Kafka interprets it as a signed number.
    fn compact_len(&mut self) -> Result<i32, DecodeError> {
        Ok((self.uvarint()? as i32).wrapping_sub(1))
    }

    pub(crate) fn string_len(&mut self, flexible: bool) -> Result<Option<usize>, DecodeError> {
        let len = if flexible { self.compact_len()? } else { i32::from(self.i16()?) };
        self.checked_len(len)
    }

    #[inline]
    pub(crate) fn long_len(&mut self, flexible: bool) -> Result<Option<usize>, DecodeError> {
        let len = if flexible { self.compact_len()? } else { self.i32()? };
        self.checked_len(len)
    }

    /// Any negative length means null, as in Kafka, although every encoder writes −1.
    fn checked_len(&self, len: i32) -> Result<Option<usize>, DecodeError> {
        match usize::try_from(len) {
            Err(_) => Ok(None),
            Ok(len) if len <= self.left() => Ok(Some(len)),
            Ok(_) => Err(DecodeError::BadLength(len.into())),
        }
    }

    /// Invalid UTF-8 becomes U+FFFD instead of an error, because a client id may contain any bytes.
    pub fn nullable_string(&mut self, flexible: bool) -> Result<Option<Str<'a>>, DecodeError> {
        let Some(len) = self.string_len(flexible)? else { return Ok(None) };
        if len > i16::MAX as usize {
            return Err(DecodeError::BadLength(len as i64));
        }
        let bytes = self.take(len)?;
        Ok(Some(match std::str::from_utf8(bytes) {
            Ok(text) => Cow::Borrowed(text),
            Err(_) => {
                self.charge(len.saturating_mul(3))?;
                let text = utf8_as_in_java(bytes);
                // Every decoded string has to fit a record and a response again.
                if text.len() > i16::MAX as usize {
                    return Err(DecodeError::BadLength(text.len() as i64));
                }
                Cow::Owned(text)
            }
        }))
    }

    pub fn string(&mut self, flexible: bool) -> Result<Str<'a>, DecodeError> {
        self.nullable_string(flexible)?.ok_or(DecodeError::BadLength(-1))
    }

    pub fn nullable_bytes(&mut self, flexible: bool) -> Result<Option<Bytes<'a>>, DecodeError> {
        let Some(len) = self.long_len(flexible)? else { return Ok(None) };
        Ok(Some(Cow::Borrowed(self.take(len)?)))
    }

    pub fn bytes(&mut self, flexible: bool) -> Result<Bytes<'a>, DecodeError> {
        self.nullable_bytes(flexible)?.ok_or(DecodeError::BadLength(-1))
    }

    pub fn nullable_records(&mut self, flexible: bool) -> Result<Option<Records<'a>>, DecodeError> {
        Ok(self.nullable_bytes(flexible)?.map(Records::Inline))
    }

    /// Reads the length of an array whose elements take at least `min_size` bytes on the wire, and charges `size` bytes
    /// per element to the allocation budget.
    pub(crate) fn array_len(
        &mut self,
        flexible: bool,
        min_size: usize,
        size: usize,
    ) -> Result<Option<usize>, DecodeError> {
        let Some(len) = self.long_len(flexible)? else { return Ok(None) };
        if len > self.left() / min_size.max(1) {
            return Err(DecodeError::BadLength(len as i64));
        }
        self.charge(len.saturating_mul(size))?;
        Ok(Some(len))
    }

    pub fn nullable_array<T>(
        &mut self,
        flexible: bool,
        min_size: usize,
        mut element: impl FnMut(&mut Self) -> Result<T, DecodeError>,
    ) -> Result<Option<Vec<T>>, DecodeError> {
        let Some(len) = self.array_len(flexible, min_size, size_of::<T>())? else { return Ok(None) };
        let mut out = Vec::with_capacity(len);
        for _ in 0..len {
            out.push(element(self)?);
        }
        Ok(Some(out))
    }

    pub fn array<T>(
        &mut self,
        flexible: bool,
        min_size: usize,
        element: impl FnMut(&mut Self) -> Result<T, DecodeError>,
    ) -> Result<Vec<T>, DecodeError> {
        self.nullable_array(flexible, min_size, element)?.ok_or(DecodeError::BadLength(-1))
    }

    /// Reads the tagged fields of a flexible struct. `known` receives a reader for each field and returns whether it
    /// decoded the field. All other fields are stored in `unknown`.
    pub fn tags(
        &mut self,
        unknown: &mut UnknownTags,
        mut known: impl FnMut(u32, &mut Reader<'a>) -> Result<bool, DecodeError>,
    ) -> Result<(), DecodeError> {
        let count = self.uvarint()? as usize;
        if count > i32::MAX as usize {
            return Err(DecodeError::BadVarint);
        }
        if count > self.left() / 2 {
            return Err(DecodeError::BadLength(count as i64));
        }
        let mut previous = None;
        for _ in 0..count {
            let tag = self.uvarint()?;
            // Kafka would decode such a tag but refuse to encode it.
            if tag >= i32::MAX as u32 {
                return Err(DecodeError::BadVarint);
            }
            // DIFFERS: Kafka's decoder accepts tagged fields in any order and with duplicates. Zwirn rejects both:
            // every encoder writes tags in increasing order, and a duplicate tag is ambiguous.
            if previous.is_some_and(|p| tag <= p) {
                return Err(DecodeError::TagOrder(tag));
            }
            previous = Some(tag);
            let len = self.uvarint()? as usize;
            // DIFFERS: Kafka does not check that a known tagged field is as long as its declared length, and continues
            // at the wrong position. Zwirn rejects the message.
            let bytes = self.take(len).map_err(|_| DecodeError::TagTooShort { tag })?;
            let mut field = Reader { rest: bytes, len: bytes.len(), budget: self.budget };
            let is_known = known(tag, &mut field).map_err(|error| match error {
                DecodeError::Truncated { .. } | DecodeError::BadLength(0..) => DecodeError::TagTooShort { tag },
                other => other,
            })?;
            if is_known {
                self.budget = field.budget;
                if field.left() != 0 {
                    return Err(DecodeError::TagLength { tag, left: field.left() });
                }
            } else {
                self.charge(len + size_of::<(u32, Vec<u8>)>())?;
                unknown.push(tag, bytes);
            }
        }
        Ok(())
    }
}

/// Replaces each maximal invalid sequence with U+FFFD. Java treats an encoded surrogate as one invalid sequence of
/// three bytes, while Rust treats it as three sequences. String lengths would then differ from Kafka's.
fn utf8_as_in_java(bytes: &[u8]) -> String {
    let mut out = String::with_capacity(bytes.len());
    let mut rest = bytes;
    loop {
        let error = match std::str::from_utf8(rest) {
            Ok(text) => {
                out.push_str(text);
                return out;
            }
            Err(error) => error,
        };
        let (valid, wrong) = rest.split_at(error.valid_up_to());
        out.push_str(std::str::from_utf8(valid).unwrap_or_default());
        out.push(char::REPLACEMENT_CHARACTER);
        let len = match wrong {
            [0xed, more @ ..] => 1 + more.iter().take(2).take_while(|byte| **byte & 0xc0 == 0x80).count(),
            _ => error.error_len().unwrap_or(wrong.len()),
        };
        rest = wrong.get(len..).unwrap_or_default();
    }
}

/// The position in a frame at which the sender inserts external bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Splice {
    /// The bytes are inserted before this offset in the buffer.
    pub at: usize,
    pub len: u32,
    pub id: u64,
}

#[derive(Debug, Default)]
pub struct Writer {
    buf: Vec<u8>,
    splices: Vec<Splice>,
    error: Option<EncodeError>,
}

impl Writer {
    pub fn new() -> Self {
        Self::default()
    }

    /// Appends to the contents of `buf` and reuses its capacity.
    pub fn reuse(buf: Vec<u8>) -> Self {
        Self { buf, splices: Vec::new(), error: None }
    }

    /// Bytes written so far, spliced ones included.
    pub fn len(&self) -> usize {
        self.buf.len() + self.splices.iter().map(|s| s.len as usize).sum::<usize>()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn finish(self) -> Result<(Vec<u8>, Vec<Splice>), EncodeError> {
        match self.error {
            None => Ok((self.buf, self.splices)),
            Some(error) => Err(error),
        }
    }

    /// Finishes a message that has no external records.
    pub fn finish_inline(self) -> Result<Vec<u8>, EncodeError> {
        let (buf, splices) = self.finish()?;
        assert!(splices.is_empty(), "this message must not have external records");
        Ok(buf)
    }

    pub fn fail(&mut self, error: EncodeError) {
        self.error.get_or_insert(error);
    }

    /// Overwrites four bytes that were written earlier, for a length that is only known afterwards.
    pub fn patch_i32(&mut self, at: usize, value: i32) {
        if let Some(slot) = self.buf.get_mut(at..at + 4) {
            slot.copy_from_slice(&value.to_be_bytes());
        }
    }

    pub fn raw(&mut self, bytes: &[u8]) {
        self.buf.extend_from_slice(bytes);
    }
    pub fn bool(&mut self, v: bool) {
        self.buf.push(u8::from(v));
    }
    pub fn i8(&mut self, v: i8) {
        self.raw(&v.to_be_bytes());
    }
    pub fn i16(&mut self, v: i16) {
        self.raw(&v.to_be_bytes());
    }
    pub fn u16(&mut self, v: u16) {
        self.raw(&v.to_be_bytes());
    }
    pub fn i32(&mut self, v: i32) {
        self.raw(&v.to_be_bytes());
    }
    pub fn u32(&mut self, v: u32) {
        self.raw(&v.to_be_bytes());
    }
    pub fn i64(&mut self, v: i64) {
        self.raw(&v.to_be_bytes());
    }
    pub fn f64(&mut self, v: f64) {
        self.raw(&v.to_be_bytes());
    }
    pub fn uuid(&mut self, v: Uuid) {
        self.raw(&v.0);
    }

    pub fn uvarint(&mut self, mut v: u32) {
        while v >= 0x80 {
            self.buf.push(v as u8 | 0x80);
            v >>= 7;
        }
        self.buf.push(v as u8);
    }

    /// Zigzag, 32 bits.
    pub fn varint(&mut self, v: i32) {
        self.uvarint(((v << 1) ^ (v >> 31)) as u32);
    }

    /// Zigzag, 64 bits.
    pub fn varlong(&mut self, v: i64) {
        let mut n = ((v << 1) ^ (v >> 63)) as u64;
        while n >= 0x80 {
            self.buf.push(n as u8 | 0x80);
            n >>= 7;
        }
        self.buf.push(n as u8);
    }

    pub fn nullable_string(&mut self, flexible: bool, v: Option<&str>) {
        match v {
            None if flexible => self.uvarint(0),
            None => self.i16(-1),
            Some(s) => {
                if s.len() > i16::MAX as usize {
                    return self.fail(EncodeError::TooLong { what: "string", len: s.len() });
                }
                if flexible {
                    self.uvarint(s.len() as u32 + 1)
                } else {
                    self.i16(s.len() as i16)
                }
                self.raw(s.as_bytes());
            }
        }
    }

    pub fn string(&mut self, flexible: bool, v: &str) {
        self.nullable_string(flexible, Some(v));
    }

    /// Writes the length of a byte string or an array. `None` means null.
    pub fn length(&mut self, flexible: bool, len: Option<usize>) {
        match len {
            None if flexible => self.uvarint(0),
            None => self.i32(-1),
            Some(n) if n >= i32::MAX as usize => self.fail(EncodeError::TooLong { what: "array or bytes", len: n }),
            Some(n) if flexible => self.uvarint(n as u32 + 1),
            Some(n) => self.i32(n as i32),
        }
    }

    pub fn nullable_bytes(&mut self, flexible: bool, v: Option<&[u8]>) {
        self.length(flexible, v.map(<[u8]>::len));
        self.raw(v.unwrap_or_default());
    }

    pub fn bytes(&mut self, flexible: bool, v: &[u8]) {
        self.nullable_bytes(flexible, Some(v));
    }

    pub fn nullable_records(&mut self, flexible: bool, v: Option<&Records<'_>>) {
        self.length(flexible, v.map(Records::len));
        match v {
            Some(Records::Inline(bytes)) => {
                // Without spare capacity, the next field would reallocate the buffer and copy the records again.
                const FOLLOWING_BYTES: usize = 256;
                self.buf.reserve(bytes.len() + FOLLOWING_BYTES.min(bytes.len()));
                self.raw(bytes);
            }
            Some(Records::External { len, id }) if *len > 0 => {
                self.splices.push(Splice { at: self.buf.len(), len: *len, id: *id });
            }
            _ => {}
        }
    }

    /// Fails if there are unknown tagged fields, because this version has no tag section.
    pub fn no_tags(&mut self, unknown: &UnknownTags, version: i16) {
        if !unknown.is_empty() {
            self.fail(EncodeError::FieldNotInVersion { field: "unknown tagged fields", version });
        }
    }

    /// Writes the number of tagged fields, known and unknown.
    pub fn tag_count(&mut self, known: u32, unknown: &UnknownTags) {
        self.uvarint(known + unknown.len() as u32);
    }

    /// Writes the tag section of a struct that defines no tagged fields.
    pub fn unknown_tags(&mut self, known: u32, unknown: &UnknownTags) {
        self.tag_count(known, unknown);
        self.raw_tags(unknown, 0, u32::MAX);
    }

    /// Writes the unknown tagged fields whose tags lie in `from..end`.
    pub fn raw_tags(&mut self, unknown: &UnknownTags, from: u32, end: u32) {
        let Some(tags) = &unknown.0 else { return };
        for (tag, bytes) in tags.iter().filter(|(tag, _)| (from..end).contains(tag)) {
            self.uvarint(*tag);
            self.uvarint(bytes.len() as u32);
            self.raw(bytes);
        }
    }

    /// Writes one tagged field: the tag, the length and the output of `body`.
    pub fn tag(&mut self, tag: u32, body: impl FnOnce(&mut Writer)) {
        self.uvarint(tag);
        let (start, splices) = (self.buf.len(), self.splices.len());
        body(self);
        assert!(self.splices.len() == splices, "no tagged field holds records");
        // The length precedes the body but is known only afterwards, so it is appended and then rotated to the front.
        let len = self.buf.len() - start;
        self.uvarint(len as u32);
        self.buf[start..].rotate_left(len);
    }
}
