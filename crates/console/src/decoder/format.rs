//! The formats in which a visitor can read keys and values, and a key or value together with its format.

use std::borrow::Cow;

use tools::stored_records::{self, Coordinator, Unreadable};

use crate::schema::{self, DecodedValue, Frame, SchemaSet};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Format {
    /// The bytes choose between a schema, text, a number and hexadecimal digits.
    #[default]
    Auto,
    Text,
    Hex,
    /// The numbers of Kafka's serializers are big-endian.
    Short,
    Int,
    Long,
    Float,
    Double,
    /// The bytes or a header name a schema of the registry.
    Schema,
    Coordinator(Coordinator),
}

const FORMATS: [(&str, Format); 12] = [
    ("auto", Format::Auto),
    ("text", Format::Text),
    ("hex", Format::Hex),
    ("short", Format::Short),
    ("int", Format::Int),
    ("long", Format::Long),
    ("float", Format::Float),
    ("double", Format::Double),
    ("schema", Format::Schema),
    ("consumer-offsets", Format::Coordinator(Coordinator::Group)),
    ("transaction-state", Format::Coordinator(Coordinator::Transaction)),
    ("share-group-state", Format::Coordinator(Coordinator::Share)),
];

impl Format {
    pub fn parse(name: &str) -> Result<Format, String> {
        let found = FORMATS.iter().find(|(known, _)| name.eq_ignore_ascii_case(known));
        let names = || FORMATS.map(|(name, _)| name).join(", ");
        found.map(|(_, format)| *format).ok_or_else(|| format!("the format must be one of {}", names()))
    }

    pub fn name(self) -> &'static str {
        FORMATS.iter().find(|(_, format)| *format == self).map_or("", |(name, _)| name)
    }

    /// Returns `None` unless this is a number of the same size as the bytes.
    fn number(self, bytes: &[u8]) -> Option<DecodedValue> {
        let text = match self {
            Format::Short => i16::from_be_bytes(bytes.try_into().ok()?).to_string(),
            Format::Int => i32::from_be_bytes(bytes.try_into().ok()?).to_string(),
            Format::Long => i64::from_be_bytes(bytes.try_into().ok()?).to_string(),
            Format::Float => format!("{:?}", f32::from_be_bytes(bytes.try_into().ok()?)),
            Format::Double => format!("{:?}", f64::from_be_bytes(bytes.try_into().ok()?)),
            _ => return None,
        };
        Some(DecodedValue::new(self.name(), text))
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Formats {
    pub key: Format,
    pub value: Format,
}

impl Formats {
    /// Parses the names of the key's and the value's format. Kafka's internal topics have their own default.
    pub fn of(topic: &str, [key, value]: [Option<&str>; 2]) -> Result<Formats, String> {
        let default = match topic {
            "__consumer_offsets" => Format::Coordinator(Coordinator::Group),
            "__transaction_state" => Format::Coordinator(Coordinator::Transaction),
            "__share_group_state" => Format::Coordinator(Coordinator::Share),
            _ => Format::Auto,
        };
        let parse = |name: Option<&str>| {
            Format::parse(name.unwrap_or("auto")).map(|format| if format == Format::Auto { default } else { format })
        };
        Ok(Formats { key: parse(key)?, value: parse(value)? })
    }
}

/// A key or a value, with everything that its decoder needs.
#[derive(Default)]
pub struct Part<'a> {
    pub bytes: &'a [u8],
    pub format: Format,
    /// The header that names the schema, or the record type of a coordinator's value.
    pub context: Option<Cow<'a, [u8]>>,
    /// The reason why the schema is not available.
    pub problem: Option<Cow<'a, str>>,
}

impl Part<'_> {
    pub fn frame(&self) -> Option<Frame<'_>> {
        Frame::of(self.bytes, self.context.as_deref()).filter(|_| self.format == Format::Schema)
    }

    /// Only the decoder process may call [`Part::decode`] on such a part.
    pub fn needs_parser(&self) -> bool {
        self.problem.is_none() && matches!(self.format, Format::Schema | Format::Coordinator(_))
    }

    /// Returns `None` if the bytes stand for themselves.
    pub fn decode(&self, schemas: &mut SchemaSet) -> Option<Result<DecodedValue, String>> {
        Some(match (self.format, &self.problem) {
            (_, Some(why)) => Err(why.to_string()),
            (Format::Auto | Format::Text, _) => return None,
            (Format::Hex, _) => Ok(DecodedValue::new("hex", schema::hex(self.bytes))),
            (Format::Schema, _) => schemas.decode(&self.frame()?),
            (Format::Coordinator(coordinator), _) => self.coordinator_json(coordinator).map_err(|error| match error {
                Unreadable::UnknownType(id) => format!("the coordinator has no record type {id}"),
                Unreadable::Broken(why) => why.trim_end_matches('.').replacen("The ", "the ", 1),
            }),
            (number, _) => number
                .number(self.bytes)
                .ok_or_else(|| format!("{} bytes are not a number of the type {}", self.bytes.len(), number.name())),
        })
    }

    /// Returns the key or the value as `kafka-dump-log` prints it.
    fn coordinator_json(&self, coordinator: Coordinator) -> Result<DecodedValue, Unreadable> {
        let (label, (number, data)) = match self.context.as_deref() {
            None => ("type", stored_records::key(coordinator, self.bytes)?),
            Some(&[high, low]) => (
                "version",
                stored_records::value_with_members(coordinator, i16::from_be_bytes([high, low]), self.bytes)?,
            ),
            Some(_) => return Err(Unreadable::Broken("the key has no record type".to_owned())),
        };
        Ok(DecodedValue::new(self.format.name(), format!("{{\"{label}\":{number},\"data\":{data}}}")))
    }

    /// Returns the number that an `IntegerSerializer` or a `LongSerializer` would have written these bytes for.
    pub fn as_integer(&self) -> Option<DecodedValue> {
        let is_guessed = matches!(self.format, Format::Auto | Format::Schema) && self.context.is_none();
        [Format::Int, Format::Long].into_iter().filter(|_| is_guessed).find_map(|format| format.number(self.bytes))
    }
}

/// Text has no control characters other than tabs and line ends, and few bytes that are not UTF-8.
pub fn is_binary(bytes: &[u8]) -> bool {
    let invalid = || bytes.utf8_chunks().map(|chunk| chunk.invalid().len()).sum::<usize>();
    // A search asks this for every miss. The compiler vectorizes a loop without an early exit.
    let is_control = |byte: u8| (byte < b' ') & (byte != b'\t') & (byte != b'\n') & (byte != b'\r') & (byte != 0x1b);
    bytes.iter().fold(false, |found, byte| found | is_control(*byte))
        || std::str::from_utf8(bytes).is_err() && 3 * invalid() > bytes.len()
}

/// Reads UTF-8, and each byte that is not valid there as Latin-1.
pub fn lenient_text(bytes: &[u8]) -> Cow<'_, str> {
    std::str::from_utf8(bytes).map(Cow::Borrowed).unwrap_or_else(|_| {
        let chunks = bytes.utf8_chunks();
        chunks.flat_map(|chunk| chunk.valid().chars().chain(chunk.invalid().iter().copied().map(char::from))).collect()
    })
}
