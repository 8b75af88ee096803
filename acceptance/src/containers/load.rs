//! Reads a compose file in YAML or JSON, and resolves its merge keys, variables and `env_file` entries.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use serde_json::{Map, Value};
use yaml_rust2::{Yaml, YamlLoader};

use super::compose::environment;

type Variables = BTreeMap<String, String>;

/// Variables come from the environment, and then from `.env` in the file's directory `dir`.
pub fn load(text: &str, dir: &Path) -> Result<Value, String> {
    let mut variables: Variables = env_lines(&fs::read_to_string(dir.join(".env")).unwrap_or_default()).collect();
    let own =
        std::env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    variables.extend(own);
    let mut file = parse(text, &variables)?;
    for service in file.get_mut("services").and_then(Value::as_object_mut).into_iter().flat_map(Map::values_mut) {
        add_env_files(service, dir)?;
    }
    Ok(file)
}

fn parse(text: &str, variables: &Variables) -> Result<Value, String> {
    let documents =
        YamlLoader::load_from_str(text.trim_start_matches('\u{feff}')).map_err(|error| error.to_string())?;
    documents.first().map_or(Ok(Value::Null), |document| to_json(document, variables))
}

fn to_json(yaml: &Yaml, variables: &Variables) -> Result<Value, String> {
    Ok(match yaml {
        Yaml::String(text) => interpolate(text, variables)?.into(),
        Yaml::Real(text) => text.as_str().into(),
        Yaml::Integer(number) => (*number).into(),
        Yaml::Boolean(flag) => (*flag).into(),
        Yaml::Array(items) => items.iter().map(|item| to_json(item, variables)).collect::<Result<_, _>>()?,
        Yaml::Hash(entries) => {
            let mut map = Map::new();
            for (key, value) in entries {
                map.insert(super::compose::text(&to_json(key, variables)?), to_json(value, variables)?);
            }
            // A mapping's own keys win over merged ones, and earlier merged mappings win over later ones.
            let merged = match map.remove("<<") {
                Some(Value::Array(mappings)) => mappings,
                mapping => mapping.into_iter().collect(),
            };
            for (key, value) in merged.iter().filter_map(Value::as_object).flatten() {
                map.entry(key).or_insert_with(|| value.clone());
            }
            Value::Object(map)
        }
        Yaml::Null | Yaml::Alias(_) | Yaml::BadValue => Value::Null,
    })
}

fn name_length(text: &str) -> usize {
    text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(text.len())
}

/// Replaces `$$`, `$NAME` and `${…}` as the Compose Specification describes.
fn interpolate(mut text: &str, variables: &Variables) -> Result<String, String> {
    let mut out = String::new();
    while let Some((before, rest)) = text.split_once('$') {
        out.push_str(before);
        let (replacement, length) = if rest.starts_with('{') {
            let mut depth = 0;
            let end = rest.find(|c| {
                depth += i32::from(c == '{') - i32::from(c == '}');
                depth == 0
            });
            let end = end.ok_or_else(|| format!("${rest}: the closing brace is missing"))?;
            (expand(&rest[1..end], variables)?, end + 1)
        } else if name_length(rest) > 0 && !rest.starts_with(|c: char| c.is_ascii_digit()) {
            (expand(&rest[..name_length(rest)], variables)?, name_length(rest))
        } else {
            ("$".to_owned(), usize::from(rest.starts_with('$')))
        };
        out.push_str(&replacement);
        text = &rest[length..];
    }
    Ok(out + text)
}

/// Expands `NAME`, optionally followed by `-default`, `+replacement` or `?error`. With a colon before the operator, an empty
/// variable counts as unset.
fn expand(expression: &str, variables: &Variables) -> Result<String, String> {
    let (name, rest) = expression.split_at(name_length(expression));
    let value = variables.get(name).filter(|value| !(rest.starts_with(':') && value.is_empty()));
    match (rest.trim_start_matches(':').split_at_checked(1), value) {
        (Some(("-", text)), None) | (Some(("+", text)), Some(_)) => interpolate(text, variables),
        (Some(("?", message)), None) => Err(format!("the variable {name} is not set: {message}")),
        _ => Ok(value.cloned().unwrap_or_default()),
    }
}

fn env_lines(text: &str) -> impl Iterator<Item = (String, String)> {
    let pairs =
        text.lines().map(str::trim).filter(|line| !line.starts_with('#')).filter_map(|line| line.split_once('='));
    pairs.map(|(name, value)| {
        let value = value.trim();
        let unquoted = ['"', '\''].into_iter().find_map(|quote| value.strip_prefix(quote)?.strip_suffix(quote));
        (name.trim_start_matches("export ").trim().to_owned(), unquoted.unwrap_or(value).to_owned())
    })
}

/// Only the files of Kafka's services are read, because the other services do not start.
fn add_env_files(service: &mut Value, dir: &Path) -> Result<(), String> {
    let entries = match &service["env_file"] {
        Value::Array(entries) => entries.clone(),
        Value::Null => return Ok(()),
        entry => vec![entry.clone()],
    };
    let mut all = Variables::new();
    for entry in entries.iter().filter(|_| super::compose::is_kafka(service)) {
        let path = dir.join(entry.as_str().or(entry["path"].as_str()).unwrap_or_default());
        match fs::read_to_string(&path) {
            Ok(text) => all.extend(env_lines(&text)),
            Err(_) if entry["required"] == false => {}
            Err(error) => return Err(format!("{}: {error}", path.display())),
        }
    }
    all.extend(environment(service));
    service["environment"] = all.into_iter().collect();
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn variables() -> Variables {
        env_lines("# A comment\nHOST='kafka'\nEMPTY=\n").collect()
    }

    #[test]
    fn yaml_with_anchors_and_json_give_the_same_file() {
        let yaml =
            "x-env: &env\n  A: 1\n  B: b\nservices:\n  k:\n    environment:\n      <<: *env\n      B: ${HOST}:9092\n";
        let expected =
            json!({"x-env": {"A": 1, "B": "b"}, "services": {"k": {"environment": {"A": 1, "B": "kafka:9092"}}}});
        assert_eq!(parse(yaml, &variables()).as_ref(), Ok(&expected));
        assert_eq!(parse(&expected.to_string(), &variables()), Ok(expected));
        assert!(parse("services: [", &variables()).is_err());
    }

    #[test]
    fn variables_expand_as_in_compose() {
        for (text, expected) in [
            ("$HOST:1 $$HOST $(id) $1 $", "kafka:1 $HOST $(id) $1 $"),
            ("${EMPTY-a}|${EMPTY:-b}|${UNSET-c}|${UNSET}", "|b|c|"),
            ("${UNSET:-${HOST}:1}|${HOST:+x}|${EMPTY:+y}", "kafka:1|x|"),
        ] {
            assert_eq!(interpolate(text, &variables()).as_deref(), Ok(expected));
        }
        assert!(interpolate("${UNSET:?set it}", &variables()).is_err() && interpolate("${HOST", &variables()).is_err());
    }
}
