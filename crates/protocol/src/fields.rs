//! Reads the fields of a message without an early return after each one. The first error is stored, later fields get
//! placeholder values, and the caller receives the error at the end. Early returns would account for most of the
//! compile time of the generated messages.

use crate::wire::{Bytes, DecodeError, Reader, Records, Str, UnknownTags, Uuid};

/// Once `error` is set, `reader` is empty, so every later array is empty too.
pub struct Fields<'a> {
    reader: Reader<'a>,
    error: Option<DecodeError>,
    /// An array has exceeded the allocation budget. Decoding ends after its first element.
    is_cut: bool,
}

macro_rules! numbers {
    ($($name:ident)*) => {$(
        pub fn $name(&mut self) -> $name {
            $name::from_be_bytes(self.array_of())
        }
    )*};
}

impl<'a> Fields<'a> {
    /// Runs `message` and advances `r` only if every field was read.
    pub(crate) fn read<T>(r: &mut Reader<'a>, message: impl FnOnce(&mut Self) -> T) -> Result<T, DecodeError> {
        let mut fields = Fields { reader: r.clone(), error: None, is_cut: false };
        let message = message(&mut fields);
        match fields.error {
            None => {
                *r = fields.reader;
                Ok(message)
            }
            Some(error) => Err(error),
        }
    }

    /// Runs `message`, which gets as much of the beginning as fits the reader's allocation budget.
    pub(crate) fn read_beginning<T>(
        reader: Reader<'a>,
        message: impl FnOnce(&mut Self) -> T,
    ) -> Result<T, DecodeError> {
        let mut fields = Fields { reader, error: None, is_cut: false };
        let message = message(&mut fields);
        fields.error.filter(|error| *error != DecodeError::TooLarge).map_or(Ok(message), Err)
    }

    #[cold]
    pub fn fail(&mut self, error: DecodeError) {
        self.error.get_or_insert(error);
        self.reader.skip_rest();
    }

    #[cold]
    fn truncated(&mut self, needed: usize) {
        let left = self.reader.left();
        self.fail(DecodeError::Truncated { needed, left });
    }

    #[cold]
    pub fn tag_not_in_version(&mut self, tag: u32, version: i16) {
        self.fail(DecodeError::TagNotInVersion { tag, version });
    }

    fn or_fail<T: Default>(&mut self, value: Result<T, DecodeError>) -> T {
        value.unwrap_or_else(|error| {
            self.fail(error);
            T::default()
        })
    }

    #[inline]
    fn array_of<const N: usize>(&mut self) -> [u8; N] {
        self.reader.chunk().unwrap_or_else(|| {
            self.truncated(N);
            [0; N]
        })
    }

    numbers!(i8 i16 u16 i32 u32 i64 f64);

    pub fn bool(&mut self) -> bool {
        self.i8() != 0
    }

    pub fn uuid(&mut self) -> Uuid {
        Uuid(self.array_of())
    }

    pub fn uvarint(&mut self) -> u32 {
        let value = self.reader.uvarint();
        self.or_fail(value)
    }

    pub fn string(&mut self, flexible: bool) -> Str<'a> {
        let value = self.reader.string(flexible);
        self.or_fail(value)
    }

    pub fn nullable_string(&mut self, flexible: bool) -> Option<Str<'a>> {
        let value = self.reader.nullable_string(flexible);
        self.or_fail(value)
    }

    pub fn bytes(&mut self, flexible: bool) -> Bytes<'a> {
        let value = self.reader.bytes(flexible);
        self.or_fail(value)
    }

    pub fn nullable_bytes(&mut self, flexible: bool) -> Option<Bytes<'a>> {
        let value = self.reader.nullable_bytes(flexible);
        self.or_fail(value)
    }

    pub fn records(&mut self, flexible: bool) -> Records<'a> {
        Records::Inline(self.bytes(flexible))
    }

    pub fn nullable_records(&mut self, flexible: bool) -> Option<Records<'a>> {
        self.nullable_bytes(flexible).map(Records::Inline)
    }

    /// Reads an array whose elements `item` decodes; see [`Reader::array_len`].
    pub fn array<T>(&mut self, flexible: bool, min_size: usize, v: i16, item: impl Fn(&mut Self, i16) -> T) -> Vec<T> {
        let len = self.array_len(flexible, min_size, size_of::<T>()).unwrap_or_else(|| {
            self.fail(DecodeError::BadLength(-1));
            0
        });
        self.items(len, v, item)
    }

    pub fn nullable_array<T>(
        &mut self,
        flexible: bool,
        min_size: usize,
        v: i16,
        item: impl Fn(&mut Self, i16) -> T,
    ) -> Option<Vec<T>> {
        let len = self.array_len(flexible, min_size, size_of::<T>())?;
        Some(self.items(len, v, item))
    }

    fn array_len(&mut self, flexible: bool, min_size: usize, size: usize) -> Option<usize> {
        match self.reader.array_len(flexible, min_size, size) {
            Err(DecodeError::TooLarge) => {
                self.is_cut = true;
                Some(1)
            }
            len => self.or_fail(len),
        }
    }

    fn items<T>(&mut self, len: usize, v: i16, item: impl Fn(&mut Self, i16) -> T) -> Vec<T> {
        let mut items = Vec::with_capacity(len);
        while items.len() < len && self.error.is_none() {
            items.push(item(self, v));
        }
        if self.is_cut {
            self.fail(DecodeError::TooLarge);
        }
        items
    }

    /// Reads the tag section of a struct that defines no tagged fields.
    pub fn unknown_tags(&mut self, flexible: bool) -> UnknownTags {
        let mut unknown = UnknownTags::default();
        if flexible && !self.reader.skip_zero() {
            self.tags(&mut unknown, &mut |_, _| false);
        }
        unknown
    }

    /// See [`Reader::tags`].
    pub fn tags(&mut self, unknown: &mut UnknownTags, known: &mut dyn FnMut(u32, &mut Self) -> bool) {
        let read = self.reader.tags(unknown, |tag, r| Fields::read(r, |fields| known(tag, fields)));
        self.or_fail(read);
    }
}
