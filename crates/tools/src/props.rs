//! Properties of clients: files of `--command-config` and pairs of `--command-property`. Keys that only change how a JVM
//! client works are accepted and ignored.

use std::collections::BTreeMap;

use metadata::config::parse_properties;

#[derive(Clone, Debug, Default)]
pub struct Props(BTreeMap<String, String>);

impl Props {
    pub fn load(path: &str) -> Result<Props, String> {
        let text = crate::files::read_properties(path).map_err(|error| format!("{path}: {error}"))?;
        Ok(Props::parse(&text))
    }

    pub fn parse(text: &str) -> Props {
        Props(parse_properties(text).into_iter().map(|property| (property.key, property.value)).collect())
    }

    pub fn set(&mut self, key: &str, value: impl Into<String>) {
        self.0.insert(key.to_owned(), value.into());
    }

    /// Returns the value without surrounding whitespace, as Kafka's clients read it.
    pub fn get(&self, key: &str) -> Option<&str> {
        self.get_untrimmed(key).map(|value| value.trim_matches(|c| c <= ' '))
    }

    /// Whitespace counts in the separators of formatters and readers.
    pub fn get_untrimmed(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(String::as_str)
    }

    pub fn values(&self) -> &BTreeMap<String, String> {
        &self.0
    }

    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(k, v)| (k.as_str(), v.as_str()))
    }

    /// Kafka's message for a value of the wrong type, so that scripts recognize it.
    pub fn number<T: std::str::FromStr>(&self, key: &str, kind: &str) -> Result<Option<T>, String> {
        self.get(key)
            .map(|text| {
                text.trim()
                    .parse()
                    .map_err(|_| format!("Invalid value {text} for configuration {key}: Not a number of type {kind}"))
            })
            .transpose()
    }

    /// Reads a client's setting. Kafka's clients refuse other words than true and false.
    pub fn strict_bool(&self, key: &str) -> Result<Option<bool>, String> {
        let Some(text) = self.get(key) else { return Ok(None) };
        let wrong =
            |_| format!("Invalid value {text} for configuration {key}: Expected value to be either true or false");
        text.to_ascii_lowercase().parse().map(Some).map_err(wrong)
    }

    /// Reads a setting of a formatter or a reader, for which every other word than true means false.
    pub fn bool(&self, key: &str, default: bool) -> bool {
        self.get(key).map_or(default, |text| text.trim().eq_ignore_ascii_case("true"))
    }
}

#[cfg(test)]
mod tests {
    use super::Props;

    #[test]
    fn the_properties_format() {
        let text = "# c\n! c\na=1\n b : 2 \nc 3\nd=x\\\n   y\ne\\=f=\\u0041\\tb\n\nempty=\n";
        let props = Props::parse(text);
        let pairs: Vec<_> = props.iter().collect();
        assert_eq!(pairs, [("a", "1"), ("b", "2 "), ("c", "3"), ("d", "xy"), ("e=f", "A\tb"), ("empty", "")]);
        assert_eq!((props.get("b"), props.get_untrimmed("b")), (Some("2"), Some("2 ")));
    }
}
