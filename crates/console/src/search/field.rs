//! The condition on a JSON field: `path=value`, `path==value` or `path!=value`.

use memchr::memmem::Finder;
use serde_json::Value;

use crate::decoder::lenient_text;

/// A field is looked up only in JSON of at most this size, because parsing takes many times as much memory.
const JSON_BYTES_MAX: usize = 4 << 20;
/// An `f64` holds every decimal number with this many digits.
const EXACT_DIGITS: usize = 15;
const FORM: &str = "a field condition has the form path=value or path!=value, for example customer.id=7";
const PATH: &str =
    "a path has names and indexes from 0, for example items[0].sku; without the index, any element counts";
const OPERATOR: &str =
    "a field condition has one operator, = or !=; put the value in quotes to search for it as written";

pub struct FieldCondition {
    pub source: String,
    path: Vec<String>,
    is_negated: bool,
    wanted: String,
    /// The number, array or object that the value spells.
    literal: Option<Value>,
    /// A text without these bytes and without an escape has no equal value.
    needle: Finder<'static>,
}

impl FieldCondition {
    /// A value in quotes does not match numbers. Other operators are refused, because they would silently match nothing.
    pub fn parse(text: &str) -> Result<FieldCondition, &'static str> {
        let (path, value) = text.split_once('=').ok_or(FORM)?;
        let (path, is_negated) = path.trim().strip_suffix('!').map_or((path.trim(), false), |path| (path, true));
        let value = value.strip_prefix("==").or(value.strip_prefix('=')).unwrap_or(value);
        let has_operator = path.ends_with(['~', '^', '*', ':', '$']) && !path.ends_with(".*");
        if path.contains(['<', '>']) || has_operator || value.starts_with(['~', '>']) {
            return Err(OPERATOR);
        }
        let is_simple = |inside: &str| {
            let is_quoted = inside.starts_with(['"', '\'']) && !inside.contains(',');
            inside == "*" || is_quoted || inside.chars().all(|c| c.is_alphanumeric() || c == '_')
        };
        let is_pattern = |part: &str| part.contains('*') && part != "*" && !part.starts_with(['"', '\'']);
        if path.contains("..")
            || path.split(['.', '[', ']']).any(is_pattern)
            || !path.split('[').skip(1).all(|rest| rest.split_once(']').is_some_and(|(inside, _)| is_simple(inside)))
        {
            return Err(PATH);
        }
        let parts = path.trim().trim_start_matches("$.").trim_start_matches("$[").split(['.', '[', ']']);
        let parts = parts.filter(|part| !part.is_empty()).map(|part| part.trim_matches(['"', '\'']));
        let (path, value) = (parts.map(str::to_owned).collect::<Vec<_>>(), value.trim());
        if path.is_empty() {
            return Err(FORM);
        }
        let wanted = unquote(value)?;
        let is_literal = |json: &Value| json.is_number() || json.is_array() || json.is_object();
        let literal = serde_json::from_str(value).ok().filter(is_literal);
        let needle = match &literal {
            None => &wanted,
            Some(Value::Number(_)) if wanted.len() > EXACT_DIGITS && wanted.contains('.') => {
                wanted.trim_end_matches('0').trim_end_matches('.')
            }
            Some(Value::Number(_)) if wanted.len() > EXACT_DIGITS => &wanted,
            // The record may spell the value differently.
            Some(_) => {
                path.iter().find(|name| *name != "*" && name.parse::<usize>().is_err()).map_or("", String::as_str)
            }
        };
        let needle = Finder::new(needle).into_owned();
        Ok(FieldCondition { source: text.to_owned(), path, is_negated, wanted, literal, needle })
    }

    /// `!=` matches if the field exists and none of its values is equal. An error means that the JSON could not be examined.
    pub fn is_in(&self, bytes: &[u8]) -> Result<bool, String> {
        let json = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes).trim_ascii_start();
        if !matches!(json.first(), Some(b'{' | b'[')) {
            return Ok(false);
        }
        let json = lenient_text(json);
        let has_needle = self.needle.find(json.as_bytes()).is_some();
        if !self.is_negated && !has_needle && !json.contains('\\') {
            return Ok(false);
        }
        if json.len() > JSON_BYTES_MAX {
            return Err("a field search skips JSON values above 4 MiB".to_owned());
        }
        let value = serde_json::from_str(&json).map_err(|error| format!("the JSON cannot be parsed: {error}"))?;
        Ok(self.compare(&value, &self.path, has_needle) == Some(!self.is_negated))
    }

    /// Returns whether a value at the path is equal, or `None` if there is none. Any element of an array counts, unless the path
    /// has an index.
    fn compare(&self, value: &Value, path: &[String], has_needle: bool) -> Option<bool> {
        let index = path.first().and_then(|name| name.parse::<usize>().ok());
        match (value, path, index) {
            (Value::Array(items), [_, rest @ ..], Some(index)) => self.compare(items.get(index)?, rest, has_needle),
            (Value::Array(items), [any, rest @ ..], _) if any == "*" => {
                items.iter().filter_map(|item| self.compare(item, rest, has_needle)).max()
            }
            (Value::Object(fields), [any, rest @ ..], _) if any == "*" => {
                fields.values().filter_map(|inner| self.compare(inner, rest, has_needle)).max()
            }
            (Value::Array(items), ..) => {
                let whole = path.is_empty().then(|| self.literal.as_ref() == Some(value));
                items.iter().map(|item| self.compare(item, path, has_needle)).fold(whole, Option::max)
            }
            (Value::Object(_), [], _) => Some(self.literal.as_ref() == Some(value)),
            // A name may contain dots.
            (Value::Object(fields), ..) => {
                let splits = fields.iter().filter_map(|(name, inner)| Some((inner, strip_name(path, name)?)));
                splits.filter_map(|(inner, rest)| self.compare(inner, rest, has_needle)).max()
            }
            (_, [_, ..], _) => None,
            (Value::String(text), ..) => Some(*text == self.wanted),
            (Value::Number(found), ..) => Some(match self.literal.as_ref().and_then(Value::as_number) {
                // A float cannot tell long numbers apart, so their digits must appear as written.
                Some(wanted) if wanted.is_f64() || found.is_f64() => {
                    wanted.as_f64() == found.as_f64() && (has_needle || self.wanted.len() <= EXACT_DIGITS)
                }
                wanted => wanted == Some(found),
            }),
            (Value::Bool(found), ..) => Some(self.wanted.parse() == Ok(*found)),
            (Value::Null, ..) => Some(self.wanted == "null"),
        }
    }
}

/// Returns the rest of a path that begins with the parts of `name`.
fn strip_name<'a>(path: &'a [String], name: &str) -> Option<&'a [String]> {
    name.split('.')
        .try_fold(path, |path, part| path.split_first().filter(|(first, _)| *first == part).map(|(_, rest)| rest))
}

/// Refuses a value that continues with a second condition.
fn unquote(value: &str) -> Result<String, &'static str> {
    let inside = |quote: char| value.strip_prefix(quote)?.strip_suffix(quote).filter(|inner| !inner.contains(quote));
    if let Some(inner) = inside('"').or(inside('\'')) {
        return Ok(inner.to_owned());
    }
    if let Ok(escaped) = serde_json::from_str::<String>(value) {
        return Ok(escaped);
    }
    let is_joined = ["&&", "||", " and ", " or "].iter().any(|word| {
        value.to_ascii_lowercase().split_once(word).is_some_and(|(_, rest)| rest.contains(['=', '<', '>']))
    });
    if is_joined { Err(OPERATOR) } else { Ok(value.to_owned()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_in(condition: &str, json: &[u8]) -> Result<bool, String> {
        FieldCondition::parse(condition).unwrap().is_in(json)
    }

    #[test]
    fn a_field_matches_by_path_and_exact_value() {
        let json = br#"{"id":9007199254740993,"big":123456789012345678901234567891,"price":1.0,"ok":true,"note":null,
            "name":"M\u00fcller","items":[{"sku":"A-5"},{"sku":"B-1","qty":2}],"k8s.pod":"a=b","tags":[]}"#;
        let matching = r#"id=9007199254740993; big=123456789012345678901234567891; price=1; price = 1.00; ok=true; note=null;
            name=Müller; items.sku=B-1; $.items[0].sku="A-5"; items.qty=2; name==Müller; name === 'Müller'; items[*].qty == 2;
            name!=Meier; ok !== false; items.sku!=C; k8s.pod=a=b; tags=[]; tags!=x"#;
        for condition in matching.split(';') {
            assert_eq!(is_in(condition, json), Ok(true), "{condition}");
        }
        let others = r#"id=9007199254740992; big=123456789012345678901234567890; price="1.0"; sku=A-5; items.0.sku=B-1;
            items.sku=A; missing=null; missing!=1; name != "Müller"; items.sku!=B-1; price!=1"#;
        for condition in others.split(';') {
            assert_eq!(is_in(condition, json), Ok(false), "{condition}");
        }
        for (condition, is_match) in [
            ("prices.*.amount=5", true),
            ("prices.eu.*=5", true),
            ("g[*][0]=3", true),
            ("g[*][0]=2", false),
            ("*.id=7", false),
        ] {
            let json = br#"{"id":7,"prices":{"eu":{"amount":5}},"g":[[1,2],[3]]}"#;
            assert_eq!(is_in(condition, json), Ok(is_match), "{condition}");
        }
        assert_eq!(is_in("name=Jürgen", b"\xef\xbb\xbf{\"name\":\"J\xfcrgen\"}"), Ok(true));
    }

    #[test]
    fn other_operators_are_refused() {
        for condition in ["id", "=1", "id>1", "id>=1", "id <= 1", "a=~b", "a~=b", "a=1 && b=2", r#"a=="x" AND b=="y""#]
        {
            assert!(FieldCondition::parse(condition).is_err(), "{condition}");
        }
        for condition in [
            "tags[-1]=b",
            "tags[0:2]=b",
            "tags[0,1]=b",
            "$..id=1",
            "o.**.sku=B",
            "item*.sku=A",
            "items[?(@.qty==2)].sku=A",
        ] {
            assert_eq!(FieldCondition::parse(condition).err(), Some(PATH), "{condition}");
        }
    }

    #[test]
    fn json_that_the_parser_refuses_is_not_a_miss() {
        for rest in [&("[".repeat(200) + &"]".repeat(200)), "1e999", "NaN"] {
            assert!(is_in("id=7", format!(r#"{{"id":7,"x":{rest}}}"#).as_bytes()).is_err());
        }
    }
}
