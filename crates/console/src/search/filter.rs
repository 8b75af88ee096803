//! The conditions of a search: a time range, a key, a text and a JSON field. A record must meet all that are given.

use std::borrow::Cow;

use memchr::memmem::Finder;
use serde_json::{Number, Value};

use crate::request::Request;
use crate::schema::{self, SchemaSet};

/// A field is looked up only in JSON of at most this size, because parsing takes many times as much memory.
const JSON_BYTES_MAX: usize = 4 << 20;
/// A larger buffer for lower-case text is freed after each use.
const LOWERED_BYTES_KEPT: usize = 32 << 10;
/// An `f64` holds every decimal number with this many digits.
const EXACT_DIGITS: usize = 15;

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
    pub key: Option<&'a [u8]>,
    pub value: Option<&'a [u8]>,
    pub headers: H,
}

/// Matches a text in any letter case, also where JSON has escaped it.
struct TextCondition {
    source: String,
    needles: Vec<Finder<'static>>,
    is_ascii: bool,
    lowered: Vec<u8>,
}

struct FieldCondition {
    source: String,
    path: Vec<String>,
    wanted: String,
    number: Option<Number>,
    /// A text without these bytes and without an escape cannot match, so it is not parsed.
    needle: Finder<'static>,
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

    /// A comparison without parsing holds up to this many times the record's size. An invalid byte becomes three, and so does
    /// its lower case.
    pub fn copies(&self) -> usize {
        self.text.as_ref().map_or(0, |text| if text.is_ascii { 1 } else { 8 })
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
        let mut failure = None;
        let key = record.key.map(|key| readable(key, schemas, &mut failure));
        let is_key =
            |wanted: &String| record.key.zip(key.as_deref()).is_some_and(|(raw, key)| is_key(wanted, raw, key));
        let mut is_match = self.key.as_ref().is_none_or(is_key);
        if is_match && (self.text.is_some() || self.field.is_some()) {
            let value = record.value.map(|value| readable(value, schemas, &mut failure));
            let parts = || value.as_deref().into_iter().chain(key.as_deref());
            if let Some(text) = &mut self.text {
                is_match = parts().any(|bytes| text.is_in(bytes)) || record.headers.any(|bytes| text.is_in(bytes));
            }
            if let Some(field) = self.field.as_ref().filter(|_| is_match) {
                is_match = parts().any(|bytes| field.is_in(bytes, &mut failure));
            }
        }
        failure.filter(|_| !is_match).map_or(Ok(is_match), Err)
    }
}

/// Returns the decoded JSON if the bytes have a schema, and otherwise the bytes.
fn readable<'a>(bytes: &'a [u8], schemas: &mut SchemaSet, failure: &mut Option<String>) -> Cow<'a, [u8]> {
    match schemas.decode(bytes) {
        Some(Ok(decoded)) => return Cow::Owned(decoded.json.into_bytes()),
        Some(Err(why)) => *failure = Some(why),
        None => {}
    }
    Cow::Borrowed(bytes)
}

/// A key matches as the page shows it: as text, as decoded JSON, or in hexadecimal if it is binary.
fn is_key(wanted: &str, raw: &[u8], readable: &[u8]) -> bool {
    let unquoted = readable.strip_prefix(b"\"").and_then(|rest| rest.strip_suffix(b"\"")).filter(|_| raw != readable);
    let is_binary = || raw.iter().any(u8::is_ascii_control) || std::str::from_utf8(raw).is_err();
    [Some(raw), Some(readable), unquoted].contains(&Some(wanted.as_bytes()))
        || wanted.len() == 2 * raw.len() && is_binary() && wanted.eq_ignore_ascii_case(&schema::hex(raw))
}

impl TextCondition {
    fn new(text: &str) -> TextCondition {
        // Many JSON writers escape every character outside ASCII.
        let escaped = |text: &str| {
            let unit = |unit: u16| match u8::try_from(unit) {
                Ok(ascii @ ..0x80) => char::from(ascii).to_ascii_lowercase().to_string(),
                _ => format!("\\u{unit:04x}"),
            };
            text.encode_utf16().map(unit).collect::<String>()
        };
        let mut needles = vec![text.to_lowercase(), escaped(text), escaped(&text.to_lowercase())];
        needles.dedup();
        let needles = needles.iter().map(|needle| Finder::new(needle).into_owned()).collect();
        TextCondition { source: text.to_owned(), needles, is_ascii: text.is_ascii(), lowered: Vec::new() }
    }

    fn is_in(&mut self, bytes: &[u8]) -> bool {
        if self.is_ascii || bytes.is_ascii() {
            bytes.clone_into(&mut self.lowered);
            self.lowered.make_ascii_lowercase();
        } else {
            self.lowered = String::from_utf8_lossy(bytes).to_lowercase().into_bytes();
        }
        let is_in = self.needles.iter().any(|needle| needle.find(&self.lowered).is_some());
        if self.lowered.capacity() > LOWERED_BYTES_KEPT {
            self.lowered = Vec::new();
        }
        is_in
    }
}

impl FieldCondition {
    /// Parses `customer.id=7`. A value in quotes matches only strings.
    fn parse(text: &str) -> Result<FieldCondition, &'static str> {
        const FORM: &str = "a field condition has the form path=value, for example customer.id=7";
        let (path, value) = text.split_once('=').ok_or(FORM)?;
        let path = path.trim().trim_start_matches("$.").split(['.', '[', ']']).filter(|part| !part.is_empty());
        let (path, value) = (path.map(str::to_owned).collect::<Vec<_>>(), value.trim());
        let quoted = value.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
        let (wanted, number) = (quoted.unwrap_or(value), value.parse::<Number>().ok());
        let name = path.first().ok_or(FORM)?;
        let is_respelled = number.is_some() && wanted.len() <= EXACT_DIGITS;
        let needle = if !is_respelled {
            wanted
        } else if name.parse::<usize>().is_ok() {
            ""
        } else {
            name
        };
        let needle = Finder::new(needle).into_owned();
        Ok(FieldCondition { source: text.to_owned(), needle, wanted: wanted.to_owned(), number, path })
    }

    fn is_in(&self, bytes: &[u8], failure: &mut Option<String>) -> bool {
        // A JSON Schema payload is readable without a registry.
        let json = schema::split(bytes).map_or(bytes, |(_, payload)| payload).trim_ascii_start();
        let may_match = || self.needle.find(json).is_some() || memchr::memchr(b'\\', json).is_some();
        if !matches!(json.first(), Some(b'{' | b'[')) || !may_match() {
            return false;
        }
        if json.len() > JSON_BYTES_MAX {
            *failure = Some("a field search skips JSON values above 4 MiB".to_owned());
            return false;
        }
        serde_json::from_slice(json).is_ok_and(|value| self.is_at(&value, &self.path, json))
    }

    /// Any element of an array may match, unless the path has an index.
    fn is_at(&self, value: &Value, path: &[String], json: &[u8]) -> bool {
        match (value, path.split_first()) {
            (Value::Array(items), step) => {
                match step.and_then(|(name, rest)| Some((name.parse::<usize>().ok()?, rest))) {
                    Some((index, rest)) => items.get(index).is_some_and(|item| self.is_at(item, rest, json)),
                    None => items.iter().any(|item| self.is_at(item, path, json)),
                }
            }
            (_, Some((name, rest))) => value.get(name).is_some_and(|value| self.is_at(value, rest, json)),
            (Value::String(text), None) => *text == self.wanted,
            (Value::Number(found), None) => {
                self.number.as_ref().is_some_and(|wanted| match wanted.is_f64() || found.is_f64() {
                    // A float cannot tell long numbers apart, so their digits must appear as written.
                    true => wanted.as_f64() == found.as_f64() && self.needle.find(json).is_some(),
                    false => wanted == found,
                })
            }
            (Value::Bool(found), None) => self.wanted.parse() == Ok(*found),
            (Value::Null, None) => self.wanted == "null",
            (Value::Object(_), None) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_field_matches_by_path_and_exact_value() {
        let json = br#"{"id":9007199254740993,"big":123456789012345678901234567891,"price":1.0,"ok":true,"note":null,
            "name":"M\u00fcller","items":[{"sku":"A-5"},{"sku":"B-1","qty":2}]}"#;
        let is_in = |condition: &str| FieldCondition::parse(condition).unwrap().is_in(json, &mut None);
        for condition in [
            "id=9007199254740993",
            "big=123456789012345678901234567891",
            "price=1",
            "price = 1.00",
            "ok=true",
            "note=null",
            "name=Müller",
            "items.sku=B-1",
            "$.items[0].sku=\"A-5\"",
            "items.qty=2",
        ] {
            assert!(is_in(condition), "{condition}");
        }
        for condition in [
            "id=9007199254740992",
            "big=123456789012345678901234567890",
            "price=\"1.0\"",
            "sku=A-5",
            "items.0.sku=B-1",
            "items.sku=A",
            "missing=null",
        ] {
            assert!(!is_in(condition), "{condition}");
        }
        assert!(FieldCondition::parse("id").is_err() && FieldCondition::parse("=1").is_err());
    }

    #[test]
    fn a_text_matches_in_any_case_and_through_json_escapes() {
        for text in ["Herr MÜLLER", r#"{"name":"M\u00FCller"}"#] {
            assert!(TextCondition::new("Müller").is_in(text.as_bytes()), "{text}");
        }
        assert!(TextCondition::new("ORDER").is_in(b"\xff an Order") && !TextCondition::new("Müller").is_in(b"Muller"));
    }

    #[test]
    fn only_binary_keys_match_in_hexadecimal() {
        assert!(is_key("00FF", &[0, 255], &[0, 255]) && !is_key("31", b"1", b"1"));
        assert!(is_key("a", b"\0\0\0\0\x01\x02a", b"\"a\"") && !is_key("a", b"\"a\"", b"\"a\""));
    }
}
