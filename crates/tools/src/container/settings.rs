//! The generated `server.properties`, with the origin of each key.

use std::collections::BTreeMap;
use std::fmt::Write;

#[derive(Debug, Default)]
pub struct Settings(BTreeMap<String, (String, String)>);

impl Settings {
    /// `origin` is the variable or file that messages name. It is empty for a default.
    pub fn set(&mut self, key: &str, value: impl Into<String>, origin: &str) {
        self.0.insert(key.to_owned(), (value.into(), origin.to_owned()));
    }

    /// Sets a key unless it has a value.
    pub fn offer(&mut self, key: &str, value: impl Into<String>) {
        if !self.has(key) {
            self.set(key, value, "");
        }
    }

    pub fn remove_all(&mut self, prefix: &str) {
        self.0.retain(|key, _| !key.starts_with(prefix));
    }

    pub fn remove(&mut self, key: &str) {
        self.0.remove(key);
    }

    /// An empty value counts as unset.
    pub fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(|(value, _)| value.trim()).filter(|value| !value.is_empty())
    }

    pub fn has(&self, key: &str) -> bool {
        self.get(key).is_some()
    }

    /// Returns the variable or file that set a key.
    pub fn origin(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(|(_, origin)| origin.as_str()).filter(|origin| !origin.is_empty())
    }

    /// Returns each key that is not a default, with its origin.
    pub fn origins(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0
            .iter()
            .filter(|(_, (_, origin))| !origin.is_empty())
            .map(|(key, (_, origin))| (key.as_str(), origin.as_str()))
    }

    pub fn text(&self) -> String {
        let mut out = String::new();
        for (key, (value, _)) in &self.0 {
            escape(key, true, &mut out);
            out.push('=');
            escape(value, false, &mut out);
            out.push('\n');
        }
        out
    }
}

/// Escapes text so that `java.util.Properties` reads it back unchanged.
fn escape(text: &str, is_key: bool, out: &mut String) {
    for (at, c) in text.char_indices() {
        match c {
            '\\' => out.push_str("\\\\"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            ' ' if at == 0 || is_key => out.push_str("\\ "),
            '=' | ':' | '#' | '!' if is_key => out.extend(['\\', c]),
            ' '..='~' => out.push(c),
            c => {
                for unit in c.encode_utf16(&mut [0; 2]) {
                    // Writing to a string does not fail.
                    let _ = write!(out, "\\u{unit:04x}");
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use metadata::config::parse_properties;

    use super::*;

    #[test]
    fn special_characters_survive_a_round_trip() {
        let mut settings = Settings::default();
        let value = " ü\u{1f980}\\ a=b:c\n\tpassword=\"x#!\" ";
        settings.set("a b=c", value, "KAFKA_X");
        let [property] = &parse_properties(&settings.text())[..] else { panic!() };
        assert_eq!((property.key.as_str(), property.value.as_str()), ("a b=c", value));
    }
}
