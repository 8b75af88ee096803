//! Compares a message's `Debug` output with the JSON that Kafka's converter produced from the same bytes. This works
//! for every message and compares every field, so it detects swapped fields.

use serde_json::Value;

/// The parsed `Debug` output.
#[derive(Debug)]
enum DebugValue {
    Null,
    /// Numbers, booleans, ids.
    Word(String),
    Text(String),
    List(Vec<DebugValue>),
    Struct(Vec<(String, DebugValue)>),
}

/// Checks that the message has every value of the JSON under the same name. The JSON omits fields that its version
/// lacks and tagged fields that were not written.
pub fn assert_shows(debug: &str, json: &Value) -> Result<(), String> {
    let mut parser = Parser { text: debug, at: 0 };
    let shown = parser.value()?;
    if parser.at != debug.len() {
        return Err(format!("text after the value: {:?}", &debug[parser.at..]));
    }
    same(&shown, json, "")
}

fn same(shown: &DebugValue, json: &Value, path: &str) -> Result<(), String> {
    let equal = match (shown, json) {
        (DebugValue::Null, Value::Null) => true,
        (DebugValue::Word(word), Value::Bool(b)) => *word == b.to_string(),
        (DebugValue::Word(word), Value::Number(n)) if n.is_f64() => nearly(word.parse().ok(), n.as_f64()),
        (DebugValue::Word(word), Value::Number(n)) => *word == n.to_string() || word.parse::<f64>().ok() == n.as_f64(),
        // Ids are shown as Kafka shows them.
        (DebugValue::Word(word), Value::String(s)) => word == s,
        (DebugValue::Text(text), Value::String(s)) => text == s,
        (DebugValue::List(items), Value::String(s)) => base64(items)? == *s,
        (DebugValue::List(items), Value::Array(values)) => {
            if items.len() != values.len() {
                return Err(format!("{path}: {} elements, not {}", items.len(), values.len()));
            }
            for (i, (item, value)) in items.iter().zip(values).enumerate() {
                same(item, value, &format!("{path}[{i}]"))?;
            }
            true
        }
        (DebugValue::Struct(fields), Value::Object(object)) => {
            for (key, value) in object {
                field(fields, key, value, path)?;
            }
            true
        }
        _ => false,
    };
    if equal { Ok(()) } else { Err(format!("{path}: {shown:?} is not {json}")) }
}

/// The JSON parser may be off in the last bit.
fn nearly(a: Option<f64>, b: Option<f64>) -> bool {
    a.zip(b).is_some_and(|(a, b)| (a - b).abs() <= a.abs() * f64::EPSILON)
}

fn field(fields: &[(String, DebugValue)], key: &str, value: &Value, path: &str) -> Result<(), String> {
    // The converter gives the size of records only.
    let (name, is_size) = match key.strip_suffix("SizeInBytes") {
        Some(name) if value.is_number() && !fields.iter().any(|(n, _)| plain(n) == plain(key)) => (name, true),
        _ => (key, false),
    };
    let found = fields.iter().find(|(n, _)| plain(n) == plain(name));
    let Some((_, shown)) = found else { return Err(format!("{path}: no field {key}")) };
    match shown {
        DebugValue::List(bytes) if is_size && value.as_u64() == Some(bytes.len() as u64) => Ok(()),
        _ if is_size => Err(format!("{path}.{key}: {shown:?} has not {value} bytes")),
        _ => same(shown, value, &format!("{path}.{key}")),
    }
}

/// `topic_id`, `topicId` and `TopicID` are one name.
fn plain(name: &str) -> String {
    name.chars().filter(|c| *c != '_').flat_map(char::to_lowercase).collect()
}

fn base64(bytes: &[DebugValue]) -> Result<String, String> {
    const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let byte = |shown: &DebugValue| match shown {
        DebugValue::Word(word) => word.parse::<u8>().map_err(|e| format!("{word}: {e}")),
        other => Err(format!("{other:?} is no byte")),
    };
    let bytes = bytes.iter().map(byte).collect::<Result<Vec<u8>, _>>()?;
    let mut out = String::new();
    for chunk in bytes.chunks(3) {
        let n = chunk.iter().chain([0, 0].iter()).take(3).fold(0u32, |n, b| (n << 8) | u32::from(*b));
        for i in 0..4 {
            let digit = DIGITS[(n >> (18 - 6 * i)) as usize & 63] as char;
            out.push(if i <= chunk.len() { digit } else { '=' });
        }
    }
    Ok(out)
}

struct Parser<'t> {
    text: &'t str,
    at: usize,
}

impl<'t> Parser<'t> {
    fn rest(&self) -> &'t str {
        &self.text[self.at..]
    }

    fn skip(&mut self, token: &str) -> bool {
        let found = self.rest().starts_with(token);
        self.at += if found { token.len() } else { 0 };
        found
    }

    fn expect(&mut self, token: &str) -> Result<(), String> {
        if self.skip(token) { Ok(()) } else { Err(format!("{token:?} expected at {:?}", self.rest())) }
    }

    fn word(&mut self) -> &'t str {
        let rest = self.rest();
        let end = rest.find(|c: char| !c.is_alphanumeric() && !"_-+.".contains(c)).unwrap_or(rest.len());
        self.at += end;
        &rest[..end]
    }

    fn value(&mut self) -> Result<DebugValue, String> {
        if self.rest().starts_with('"') {
            return self.string();
        }
        if self.skip("[") {
            return Ok(DebugValue::List(self.until("]", Self::value)?));
        }
        let word = self.word();
        if self.skip(" { ") {
            let field = |p: &mut Self| {
                let name = p.word().to_owned();
                p.expect(": ")?;
                Ok((name, p.value()?))
            };
            return Ok(DebugValue::Struct(self.until(" }", field)?));
        }
        // Some(x), Inline(bytes) and UnknownTags(None) are unwrapped.
        if self.skip("(") {
            let mut items = self.until(")", Self::value)?;
            return Ok(if items.len() == 1 { items.remove(0) } else { DebugValue::List(items) });
        }
        Ok(if word == "None" { DebugValue::Null } else { DebugValue::Word(word.to_owned()) })
    }

    fn until<T>(&mut self, end: &str, mut item: impl FnMut(&mut Self) -> Result<T, String>) -> Result<Vec<T>, String> {
        let mut items = Vec::new();
        while !self.skip(end) {
            if !items.is_empty() {
                self.expect(", ")?;
            }
            items.push(item(self)?);
        }
        Ok(items)
    }

    fn string(&mut self) -> Result<DebugValue, String> {
        let mut out = String::new();
        let mut chars = self.rest().char_indices().skip(1);
        while let Some((i, c)) = chars.next() {
            match c {
                '"' => {
                    self.at += i + 1;
                    return Ok(DebugValue::Text(out));
                }
                '\\' => match chars.next().map(|(_, c)| c) {
                    Some('n') => out.push('\n'),
                    Some('t') => out.push('\t'),
                    Some('r') => out.push('\r'),
                    Some('u') => {
                        let digits: String = chars.by_ref().map(|(_, c)| c).skip(1).take_while(|c| *c != '}').collect();
                        let code = u32::from_str_radix(&digits, 16).map_err(|e| format!("{digits}: {e}"))?;
                        out.push(char::from_u32(code).ok_or_else(|| format!("{digits} is no character"))?);
                    }
                    Some('0') => out.push('\0'),
                    Some(c @ ('"' | '\\' | '\'')) => out.push(c),
                    other => return Err(format!("escape {other:?}")),
                },
                c => out.push(c),
            }
        }
        Err("a string without end".into())
    }
}
