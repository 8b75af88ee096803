//! The conditions of a search: a time range, a key, a text and a JSON field. A record must meet all that are given.

use memchr::memmem::Finder;

use super::field::FieldCondition;
use crate::decoder::{Format, Part, is_binary, lenient_text};
use crate::request::Request;
use crate::schema::{self, DecodedValue, SchemaSet};

/// A larger buffer for lower-case text is freed after each use.
const LOWERED_BYTES_KEPT: usize = 32 << 10;
/// Binary keys, values and headers up to this size are also searched in hexadecimal, as the page shows them.
const HEX_BYTES_MAX: usize = 256;
const OPAQUE: &str =
    "the value or a long key is binary and names no schema; the formats text and hex search its bytes as they are";

#[derive(Default)]
pub struct Filter {
    /// The time range includes `from_ms` and excludes `to_ms`.
    pub from_ms: Option<i64>,
    pub to_ms: Option<i64>,
    key: Option<String>,
    text: Option<TextCondition>,
    field: Option<FieldCondition>,
}

/// The key, the text and the field condition, as the visitor wrote them.
pub type Conditions<'a> = [Option<&'a str>; 3];

/// The parts of a record that conditions read. `headers` yields the names and the values.
pub struct Content<'a, H> {
    pub key: Option<Part<'a>>,
    pub value: Option<Part<'a>>,
    pub headers: H,
}

/// Matches a text in any letter case, also where JSON has escaped it.
struct TextCondition {
    source: String,
    needle: Finder<'static>,
    is_ascii: bool,
    is_hex: bool,
    lowered: Vec<u8>,
}

/// A key or a value after decoding.
struct Readable<'a> {
    part: Part<'a>,
    decoded: Option<DecodedValue>,
    /// The reason why a condition that does not match might match the whole content.
    doubt: Option<String>,
}

impl Filter {
    pub fn of(request: &Request) -> Result<Filter, &'static str> {
        let time = |name| match request.text(name).map(str::parse::<i64>) {
            Some(Ok(ms)) => Ok(Some(ms.max(0))),
            Some(Err(_)) => Err("from and to are milliseconds since 1970"),
            None => Ok(None),
        };
        let content = Filter::with(["key", "q", "field"].map(|name| request.text(name)))?;
        Ok(Filter { from_ms: time("from")?, to_ms: time("to")?, ..content })
    }

    pub fn with([key, text, field]: Conditions<'_>) -> Result<Filter, &'static str> {
        let (key, text) = (key.map(str::to_owned), text.map(TextCondition::new));
        Ok(Filter { key, text, field: field.map(FieldCondition::parse).transpose()?, ..Filter::default() })
    }

    pub fn conditions(&self) -> Conditions<'_> {
        let (text, field) = (self.text.as_ref(), self.field.as_ref());
        [self.key.as_deref(), text.map(|text| &*text.source), field.map(|field| &*field.source)]
    }

    pub fn containing(text: Option<&str>, from_ms: Option<i64>) -> Filter {
        Filter { from_ms, text: text.map(TextCondition::new), ..Default::default() }
    }

    pub fn reads_content(&self) -> bool {
        self.key.is_some() || self.text.is_some() || self.field.is_some()
    }

    pub fn parses_json(&self) -> bool {
        self.field.is_some()
    }

    /// A comparison without parsing holds up to this many times the record's size: in hexadecimal or without escapes, as UTF-8,
    /// and in lower case.
    pub fn copies(&self) -> usize {
        self.text.as_ref().map_or(0, |text| if text.is_ascii { 2 } else { 8 })
    }

    pub fn covers(&self, timestamp: i64) -> bool {
        self.from_ms.is_none_or(|ms| timestamp >= ms) && self.to_ms.is_none_or(|ms| timestamp < ms)
    }

    /// An error says why a record that did not match could not be examined completely.
    pub fn matches<'a>(
        &mut self,
        mut record: Content<'a, impl Iterator<Item = &'a [u8]>>,
        schemas: &mut SchemaSet,
    ) -> Result<bool, String> {
        let mut key = record.key.map(|key| Readable::new(key, schemas));
        if self.key.as_ref().is_some_and(|wanted| !key.as_ref().is_some_and(|key| key.equals(wanted))) {
            return key.and_then(|key| key.doubt).map_or(Ok(false), Err);
        }
        if self.text.is_none() && self.field.is_none() {
            return Ok(true);
        }
        let mut value = record.value.map(|value| Readable::new(value, schemas));
        let mut is_match = self.text.as_mut().is_none_or(|text| {
            value.iter().chain(&key).any(|part| part.contains(text))
                || record.headers.any(|bytes| text.is_in(bytes) || text.is_in_hex(bytes))
        });
        if let Some(field) = self.field.as_ref().filter(|_| is_match) {
            is_match = value.iter_mut().chain(&mut key).any(|part| part.has_field(field));
        }
        if is_match {
            return Ok(true);
        }
        let is_opaque = value.as_ref().is_some_and(Readable::is_opaque)
            || key.as_ref().is_some_and(|key| key.part.bytes.len() > HEX_BYTES_MAX && key.is_opaque());
        let doubt = value.into_iter().chain(key).find_map(|part| part.doubt);
        doubt.or_else(|| is_opaque.then(|| OPAQUE.to_owned())).map_or(Ok(false), Err)
    }
}

impl<'a> Readable<'a> {
    fn new(part: Part<'a>, schemas: &mut SchemaSet) -> Readable<'a> {
        let (decoded, doubt) = match part.decode(schemas).transpose() {
            Ok(decoded) => {
                let gap = decoded.as_ref().and_then(|decoded| decoded.gap);
                (decoded, gap.map(str::to_owned))
            }
            // A JSON Schema payload is readable without its schema.
            Err(_) if part.frame().is_some_and(|frame| is_json_object(frame.payload)) => (None, None),
            Err(why) => (None, Some(why)),
        };
        Readable { part, decoded, doubt }
    }

    /// A key matches as text, as decoded, as the integer of one of Kafka's serializers, or in hexadecimal if it is binary.
    fn equals(&self, wanted: &str) -> bool {
        let (raw, decoded) = (self.part.bytes, self.decoded.as_ref().map(|decoded| decoded.text.as_str()));
        let is_unprintable = || raw.iter().any(u8::is_ascii_control) || std::str::from_utf8(raw).is_err();
        let is_quoted = |json: &str| json.starts_with('"') && json == protocol::json::quoted(wanted);
        raw.len() <= wanted.len() && lenient_text(raw) == wanted
            || decoded.is_some_and(|text| text == wanted || is_quoted(text))
            || decoded.is_none() && self.part.as_integer().is_some_and(|number| number.text == wanted)
            || wanted.len() == 2 * raw.len() && is_unprintable() && wanted.eq_ignore_ascii_case(&schema::hex(raw))
    }

    fn contains(&self, text: &mut TextCondition) -> bool {
        let Part { bytes, format, .. } = self.part;
        let integer = || self.part.as_integer().filter(|_| is_binary(bytes));
        let shows_hex = || format == Format::Auto && !(matches!(bytes, [0 | 0xff, ..]) && matches!(bytes.len(), 4 | 8));
        match &self.decoded {
            // The decoded text has fields of bytes in hexadecimal.
            Some(decoded) => text.is_in(decoded.text.as_bytes()) || format == Format::Schema && text.is_in(bytes),
            None => {
                text.is_in(bytes)
                    || integer().is_some_and(|number| text.is_in(number.text.as_bytes()))
                    || shows_hex() && text.is_in_hex(bytes)
            }
        }
    }

    fn has_field(&mut self, field: &FieldCondition) -> bool {
        let found = match &self.decoded {
            Some(decoded) => field.is_in(decoded.text.as_bytes()),
            None => field.is_in(self.part.frame().map_or(self.part.bytes, |frame| frame.payload)),
        };
        found.unwrap_or_else(|why| {
            self.doubt.get_or_insert(why);
            false
        })
    }

    /// The bytes may be compressed, or in another encoding that nothing here reads.
    fn is_opaque(&self) -> bool {
        self.part.format == Format::Auto && is_binary(self.part.bytes) && self.part.as_integer().is_none()
    }
}

fn is_json_object(bytes: &[u8]) -> bool {
    matches!(bytes.trim_ascii(), [b'{', .., b'}']) && !is_binary(bytes)
}

/// Letters whose lower case is not enough for a comparison, with their replacements. A sigma's depends on its place in the word,
/// the capital of ß is SS, and Turkish pairs I with ı and İ with i.
const FOLDS: [(&str, &str); 4] = [("ς", "σ"), ("ß", "ss"), ("ı", "i"), ("i\u{307}", "i")];

fn fold_case(text: &str) -> String {
    let fold = |text: String, (from, to): (&str, &str)| if text.contains(from) { text.replace(from, to) } else { text };
    FOLDS.into_iter().fold(text.to_lowercase(), fold)
}

/// Whether the bytes have a letter that [`FOLDS`] turns into ASCII.
fn folds_to_ascii(bytes: &[u8]) -> bool {
    let is_letter = |at: usize| ["ß", "ẞ", "ı", "İ"].iter().any(|letter| bytes[at..].starts_with(letter.as_bytes()));
    memchr::memchr3_iter(0xc3, 0xc4, 0xe1, bytes).any(is_letter)
}

impl TextCondition {
    fn new(text: &str) -> TextCondition {
        let needle = Finder::new(&fold_case(text)).into_owned();
        TextCondition {
            source: text.to_owned(),
            needle,
            is_ascii: text.is_ascii(),
            is_hex: text.bytes().all(|byte| byte.is_ascii_hexdigit()),
            lowered: Vec::new(),
        }
    }

    fn is_in(&mut self, bytes: &[u8]) -> bool {
        self.is_literally_in(bytes) || memchr::memchr(b'\\', bytes).is_some() && self.is_literally_in(&unescape(bytes))
    }

    fn is_in_hex(&mut self, bytes: &[u8]) -> bool {
        self.is_hex
            && bytes.len() <= HEX_BYTES_MAX
            && is_binary(bytes)
            && self.is_literally_in(schema::hex(bytes).as_bytes())
    }

    fn is_literally_in(&mut self, bytes: &[u8]) -> bool {
        if bytes.is_ascii() || self.is_ascii && !folds_to_ascii(bytes) {
            bytes.clone_into(&mut self.lowered);
            self.lowered.make_ascii_lowercase();
        } else {
            self.lowered = fold_case(&lenient_text(bytes)).into_bytes();
        }
        let is_in = self.needle.find(&self.lowered).is_some();
        if self.lowered.capacity() > LOWERED_BYTES_KEPT {
            self.lowered = Vec::new();
        }
        is_in
    }
}

/// Replaces JSON's escapes with their characters.
fn unescape(mut rest: &[u8]) -> Vec<u8> {
    let unit =
        |bytes: &[u8]| u16::from_str_radix(std::str::from_utf8(bytes.strip_prefix(b"\\u")?.get(..4)?).ok()?, 16).ok();
    let mut out = Vec::with_capacity(rest.len());
    while let Some(at) = memchr::memchr(b'\\', rest) {
        out.extend_from_slice(&rest[..at]);
        rest = &rest[at..];
        let units = rest.chunks(6).take(2).map_while(unit);
        let (character, len) = match (char::decode_utf16(units).next(), rest.get(1)) {
            (Some(Ok(character)), _) => (character, 6 * character.len_utf16()),
            (_, Some(b'n')) => ('\n', 2),
            (_, Some(b'r')) => ('\r', 2),
            (_, Some(b't')) => ('\t', 2),
            (_, Some(byte @ (b'"' | b'\\' | b'/'))) => (char::from(*byte), 2),
            _ => ('\\', 1),
        };
        out.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
        rest = &rest[len..];
    }
    out.extend_from_slice(rest);
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::SchemaId;

    /// Schema 1 is an Avro string.
    fn matches(conditions: Conditions<'_>, key: &[u8], value: &[u8]) -> Result<bool, String> {
        let mut schemas = SchemaSet::default();
        schemas.add(SchemaId::Number(1), "AVRO", &[r#""string""#.to_owned()]).unwrap();
        let part = |bytes| {
            let format = if schema::Frame::of(bytes, None).is_some() { Format::Schema } else { Format::Auto };
            Some(Part { bytes, format, ..Part::default() })
        };
        let content = Content { key: part(key), value: part(value), headers: std::iter::empty() };
        Filter::with(conditions).unwrap().matches(content, &mut schemas)
    }

    #[test]
    fn a_binary_key_is_searched_as_it_is_shown() {
        assert_eq!(matches([None, Some("9F01c2"), None], b"\x9f\x01\xc2\xd3\x00", b"v"), Ok(true));
        assert_eq!(matches([None, Some("9f01c2d3"), None], b"k", b"\x9f\x01\xc2\xd3"), Ok(true));
        assert!(matches([None, Some("9f01"), None], &[0x81; 300], b"v").is_err());
    }

    #[test]
    fn a_text_matches_in_any_case_and_through_json_escapes() {
        let found: [(&str, &[u8]); 13] = [
            ("istanbul", "İSTANBUL".as_bytes()),
            ("Diyarbakır", "DİYARBAKIR".as_bytes()),
            ("straße", b"STRASSE"),
            ("strasse", "Straße".as_bytes()),
            ("ΠΡΟΣ", "ΠΡΟΣΦΟΡΑ".as_bytes()),
            ("Müller", "Herr MÜLLER".as_bytes()),
            ("Müller", br#"{"name":"M\u00DCller"}"#),
            ("Müller", b"Herr M\xfcller"),
            ("ORDER", b"\xff an Order"),
            ("a/\"😀\"", br#"["a\/\"\ud83d\ude00\""]"#),
            (r"C:\tmp", br#"{"path":"C:\\tmp"}"#),
            (r"C:\tmp", b"\0\0\0\0\x01\x0cC:\\tmp"),
            ("291", b"\0\0\0\0\0\0\x01\x23"),
        ];
        for (text, value) in found {
            assert_eq!(matches([None, Some(text), None], b"", value), Ok(true), "{text} in {value:?}");
        }
        assert_eq!(matches([None, Some("Müller"), None], b"", br"Muller\u00\"), Ok(false));
    }

    #[test]
    fn a_key_matches_as_it_is_shown() {
        let is_key = |wanted: &str, key: &[u8]| matches([Some(wanted), None, None], key, b"") == Ok(true);
        assert!(is_key("00FF", &[0, 255]) && !is_key("31", b"1") && is_key("291", &291_i64.to_be_bytes()));
        assert!(is_key("a\\", b"\0\0\0\0\x01\x04a\\") && !is_key("a", b"\"a\""));
    }

    #[test]
    fn only_content_that_a_condition_needs_makes_a_miss_doubtful() {
        let (field, unknown_schema) = ([None, None, Some("id=7")], b"\0\0\0\0\x02\x0e");
        assert!(matches(field, b"", unknown_schema).is_err() && matches(field, b"", b"\x1f\x8b\x08\0\0").is_err());
        assert!(matches([None, Some("id"), None], b"", b"i\0d\0=\0").is_err());
        assert_eq!(matches(field, b"", b"plain text"), Ok(false));
        assert_eq!(matches(field, b"", b"\0\0\0\0\x02{\"id\":8}"), Ok(false));
        assert_eq!(matches([Some("a"), None, None], b"b", unknown_schema), Ok(false));
    }
}
