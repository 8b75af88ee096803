//! Finds the Kafka services of a compose file and translates them for the engine.

use std::path::Path;

use serde_json::Value;

use super::engine::{Network, Service};

/// The images that Zwirn's image replaces.
pub const KAFKA: [&str; 9] = [
    "apache/kafka",
    "apache/kafka-native",
    "confluentinc/cp-kafka",
    "confluentinc/cp-server",
    "confluentinc/cp-enterprise-kafka",
    "confluentinc/confluent-local",
    "bitnami/kafka",
    "bitnamilegacy/kafka",
    "zwirn",
];

/// Compares the image's name without its registry, tag and digest.
pub fn is_kafka(service: &Value) -> bool {
    let image = service["image"].as_str().unwrap_or_default();
    let image = image.split('@').next().unwrap_or_default();
    let name = image.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(image, |(name, _)| name);
    KAFKA
        .iter()
        .any(|kafka| name.strip_suffix(kafka).is_some_and(|registry| registry.is_empty() || registry.ends_with('/')))
}

/// Returns the names of the services that run a Kafka image, and the names of the others.
pub fn service_names(file: &Value) -> (Vec<&str>, Vec<&str>) {
    let names = file["services"].as_object().into_iter().flat_map(|all| all.keys()).map(String::as_str);
    names.partition(|name| is_kafka(&file["services"][*name]))
}

/// Returns the services that run a Kafka image. Relative paths start at `dir`.
pub fn services(file: &Value, dir: &Path, network: &Network) -> Result<Vec<Service>, String> {
    service_names(file).0.into_iter().map(|name| read(name, &file["services"][name], dir, network)).collect()
}

pub fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// Returns the words of a command, which is a list or a line with shell quoting.
fn words(value: &Value) -> Vec<String> {
    if let Some(list) = value.as_array() {
        return list.iter().map(text).collect();
    }
    let (mut words, mut word, mut quote) = (Vec::new(), None::<String>, None);
    let line = value.as_str().unwrap_or_default();
    let mut letters = line.chars();
    while let Some(c) = letters.next() {
        match (quote, c) {
            (None, '"' | '\'') => {
                quote = Some(c);
                word.get_or_insert_default();
            }
            (Some(open), c) if open == c => quote = None,
            (None | Some('"'), '\\') => word.get_or_insert_default().extend(letters.next().filter(|c| *c != '\n')),
            (None, c) if c.is_whitespace() => words.extend(word.take()),
            _ => word.get_or_insert_default().push(c),
        }
    }
    words.extend(word);
    words
}

pub fn environment(service: &Value) -> Vec<(String, String)> {
    match &service["environment"] {
        Value::Object(map) => map.iter().filter(|(_, v)| !v.is_null()).map(|(k, v)| (k.clone(), text(v))).collect(),
        Value::Array(list) => {
            let pairs = list.iter().filter_map(Value::as_str).filter_map(|pair| pair.split_once('='));
            pairs.map(|(k, v)| (k.to_owned(), v.to_owned())).collect()
        }
        _ => Vec::new(),
    }
}

fn read(name: &str, service: &Value, dir: &Path, network: &Network) -> Result<Service, String> {
    let entry = words(&service["entrypoint"]);
    let mut command = words(&service["command"]);
    if entry.is_empty() && command.is_empty() {
        command.push("/etc/kafka/docker/run".to_owned());
    }
    let mut volumes = Vec::new();
    for volume in service["volumes"].as_array().into_iter().flatten() {
        let (source, target, is_read_only) = match volume.as_str() {
            Some(line) => {
                let parts: Vec<&str> = line.split(':').collect();
                match parts[..] {
                    [source, target] => (source.to_owned(), target.to_owned(), false),
                    [source, target, mode] => (source.to_owned(), target.to_owned(), mode.contains("ro")),
                    _ => (format!("anonymous-{name}"), line.to_owned(), false),
                }
            }
            None => (text(&volume["source"]), text(&volume["target"]), volume["read_only"] == true),
        };
        let path = if source.starts_with(['.', '/', '~']) {
            let path = dir.join(source.trim_start_matches("./"));
            if !path.exists() {
                std::fs::create_dir_all(&path).map_err(|error| format!("{}: {error}", path.display()))?;
            }
            path
        } else {
            network.volume(&source, &target)?
        };
        volumes.push((path, target, is_read_only));
    }
    let port = |value: &Value| {
        // A port is `HOST:CONTAINER` or an object. One without a host port is ignored.
        let line = text(value);
        let (published, target) = match value {
            Value::Object(_) => (text(&value["published"]), text(&value["target"])),
            _ => line.rsplit_once(':').map(|(host, port)| (host.to_owned(), port.to_owned()))?,
        };
        let published = published.rsplit(':').next()?.parse().ok()?;
        Some((published, target.trim_end_matches("/tcp").parse().ok()?))
    };
    let aliases = ["container_name", "hostname"].iter().filter_map(|key| service[*key].as_str());
    Ok(Service {
        name: name.to_owned(),
        aliases: aliases.filter(|alias| *alias != name).map(str::to_owned).collect(),
        env: environment(service),
        command: entry.into_iter().chain(command).collect(),
        user: if service["user"].is_null() { String::new() } else { text(&service["user"]) },
        volumes,
        ports: service["ports"].as_array().into_iter().flatten().filter_map(port).collect(),
    })
}

/// Returns the command of a service's health check.
pub fn health_check(file: &Value, name: &str) -> Option<Vec<String>> {
    let test = &file["services"][name]["healthcheck"]["test"];
    match test {
        Value::String(line) => Some(vec!["/bin/sh".to_owned(), "-c".to_owned(), line.clone()]),
        Value::Array(_) => match &words(test)[..] {
            [kind, line @ ..] if kind == "CMD-SHELL" => {
                Some(vec!["/bin/sh".to_owned(), "-c".to_owned(), line.join(" ")])
            }
            [kind, line @ ..] if kind == "CMD" => Some(line.to_vec()),
            _ => None,
        },
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_broker_images_are_replaced() {
        let is_replaced = |image: &str| is_kafka(&serde_json::json!({ "image": image }));
        for image in
            ["zwirn", "confluentinc/cp-server:7.9.0", "mirror:5000/bitnami/kafka", "apache/kafka:4.1.0@sha256:ab"]
        {
            assert!(is_replaced(image), "{image}");
        }
        for image in
            ["confluentinc/cp-kafka-connect:7.9.0", "confluentinc/cp-kafka-rest", "bitnami/kafka-exporter", "a/nozwirn"]
        {
            assert!(!is_replaced(image), "{image}");
        }
    }
}
