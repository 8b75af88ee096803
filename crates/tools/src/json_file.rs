//! Checks the JSON files of `reassign-partitions`, `delete-records` and `leader-election` for what Kafka's tools ignore: a second
//! document, a repeated key and an unknown key. Only `zwirn NAME` applies these checks.

use std::collections::BTreeSet;

use serde_json::Value;

/// A file is an object with a version and one list of objects.
pub struct Layout {
    list: &'static str,
    entry_keys: &'static [&'static str],
}

const REASSIGNMENT_KEYS: &[&str] = &["topic", "partition", "replicas", "log_dirs"];
pub const TOPICS: Layout = Layout { list: "topics", entry_keys: &["topic"] };
pub const REASSIGNMENT: Layout = Layout { list: "partitions", entry_keys: REASSIGNMENT_KEYS };
pub const OFFSETS: Layout = Layout { list: "partitions", entry_keys: &["topic", "partition", "offset"] };
/// Operators elect the preferred leaders with the plan that they have just executed.
pub const ELECTION: Layout = REASSIGNMENT;

impl Layout {
    /// The error names the file and the position.
    pub fn check(&self, path: &str, text: &str) -> Result<(), String> {
        self.check_text(text).map_err(|why| format!("{path} {why}"))
    }

    fn check_text(&self, text: &str) -> Result<(), String> {
        let mut documents = serde_json::Deserializer::from_str(text).into_iter::<Value>();
        let document = documents.next().ok_or("is empty")?.map_err(|error| format!("is not valid JSON: {error}"))?;
        let end = documents.byte_offset();
        // The closing sentences of `--execute` may follow a rollback plan.
        if let Some(at) = text[end..].find(['{', '[', '}', ']']) {
            return Err(format!("has more JSON after its first document, at {}; keep one", position(text, end + at)));
        }
        if document.is_object() {
            self.check_keys(&text[..end])?;
        }
        match document.get(self.list) {
            Some(Value::Array(_)) => Ok(()),
            _ => Err(format!("has no list \"{}\"", self.list)),
        }
    }

    /// `text` is valid JSON. `Value` keeps neither the repeated keys nor the positions, so this function scans the text.
    fn check_keys(&self, text: &str) -> Result<(), String> {
        let mut objects: Vec<BTreeSet<String>> = Vec::new();
        let mut at = 0;
        while let Some(skipped) = text[at..].find(['{', '}', '"']) {
            let start = at + skipped;
            at = start + 1;
            match text.as_bytes()[start] {
                b'{' => objects.push(BTreeSet::new()),
                b'}' => drop(objects.pop()),
                _ => {
                    let mut strings = serde_json::Deserializer::from_str(&text[start..]).into_iter::<String>();
                    let Some(Ok(key)) = strings.next() else { continue };
                    at = start + strings.byte_offset();
                    if text[at..].trim_start().starts_with(':') {
                        self.check_key(key, &mut objects)
                            .map_err(|why| format!("{why} at {}", position(text, start)))?;
                    }
                }
            }
        }
        Ok(())
    }

    fn check_key(&self, key: String, objects: &mut [BTreeSet<String>]) -> Result<(), String> {
        let known = if objects.len() == 1 { &["version", self.list][..] } else { self.entry_keys };
        // JSON has no comments, so people write them as keys.
        if key == "comment" || key.starts_with(['_', '#', '/']) {
            return Ok(());
        }
        if !known.contains(&key.as_str()) {
            return Err(format!("has the unknown key {key:?} (expected: {})", known.join(", ")));
        }
        match objects.last_mut().and_then(|keys| keys.replace(key)) {
            Some(key) => Err(format!("repeats the key {key:?}")),
            None => Ok(()),
        }
    }
}

fn position(text: &str, at: usize) -> String {
    let column = text[..at].chars().rev().take_while(|c| *c != '\n').count() + 1;
    format!("line {} column {column}", text[..at].matches('\n').count() + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_kafka_ignores_is_refused_with_its_position() {
        for (text, problem) in [
            ("{\"topics\": [\n{\"topic\": \"a\"},]}", "is not valid JSON: trailing comma at line 2"),
            ("{\"topics\": []}\nProposed\n{\"topics\": []}", "first document, at line 3 column 1"),
            (
                "{\"topic\": [{\"topic\": \"a\"}]}",
                "unknown key \"topic\" (expected: version, topics) at line 1 column 2",
            ),
            ("{\"topics\": [{\"topic\": \"a\",\n \"topic\": \"b\"}]}", "repeats the key \"topic\" at line 2 column 2"),
            ("{\"topics\": [], \"t\\u006fpics\": []}", "repeats the key \"topics\""),
            ("{\"topics\": {\"topic\": \"a\"}}", "has no list \"topics\""),
            ("[{\"topic\": \"a\"}]", "has no list"),
            (" \n", "is empty"),
        ] {
            let error = TOPICS.check("f", text).expect_err(text);
            assert!(error.contains(problem), "{error}");
        }
    }

    #[test]
    fn comments_and_closing_sentences_are_accepted() {
        let text =
            "{\"_note\": \"ä \\\" {\", \"topics\": [{\"topic\": \"a\"}, {\"topic\": \"b\"}]}\n\nSave this to use";
        assert_eq!(TOPICS.check("f", text), Ok(()));
    }
}
