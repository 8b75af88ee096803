//! SIGUSR1, which `systemctl reload` sends: says what has changed in `server.properties` since the start, and how each change
//! takes effect. A node follows renewed certificates and `kafka-configs.sh` without being asked.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::os::unix::net::UnixStream;
use std::path::Path;

use metadata::config::{
    NodeConfig, ProviderInputs, Update, broker_key, decode_node_properties, decode_text, parse_properties,
};
use signal_hook::consts::SIGUSR1;
use signal_hook::low_level;

/// `text`: what the node has started with.
pub fn listen(path: &str, text: &str, overrides: &[(String, String)]) -> io::Result<()> {
    let (mut asked, theirs) = UnixStream::pair()?;
    low_level::pipe::register(SIGUSR1, theirs)?;
    let (path, started, overrides) = (path.to_owned(), settings(text), overrides.to_vec());
    let follow = move || {
        while asked.read(&mut [0; 64]).is_ok_and(|n| n > 0) {
            match changes(&path, &started, &overrides) {
                Ok(changes) if changes.is_empty() => tracing::info!("reload: {path} is unchanged since the start"),
                Ok(changes) => changes.iter().for_each(|change| tracing::warn!("reload: {path}: {change}")),
                Err(why) => tracing::error!("reload: the next start would fail: {why}"),
            }
        }
    };
    std::thread::Builder::new().name("reload".to_owned()).spawn(follow).map(drop)
}

fn settings(text: &str) -> BTreeMap<String, String> {
    parse_properties(text).into_iter().map(|property| (property.key, property.value)).collect()
}

/// One line for each key. Values stay where they are: some are passwords.
fn changes(
    path: &str,
    started: &BTreeMap<String, String>,
    overrides: &[(String, String)],
) -> Result<Vec<String>, String> {
    let bytes = std::fs::read(path).map_err(|error| format!("{path}: {error}"))?;
    let text = decode_node_properties(&bytes, &|dir| Path::new(dir).exists());
    let outside =
        ProviderInputs { env: &|name| std::env::var(name).ok(), file: &|path| Ok(decode_text(&std::fs::read(path)?)) };
    NodeConfig::from_text_and(&text, path, overrides, Some(&outside))
        .map_err(|errors| errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))?;
    Ok(differences(started, &settings(&text)))
}

fn differences(before: &BTreeMap<String, String>, now: &BTreeMap<String, String>) -> Vec<String> {
    let mut keys: Vec<&String> = before.keys().chain(now.keys()).collect();
    keys.sort();
    keys.dedup();
    let changed = keys.into_iter().filter(|key| before.get(*key) != now.get(*key));
    let how = |key: &str| match broker_key(key).map(|known| known.update) {
        Some(Update::PerBroker | Update::ClusterWide) => "; kafka-configs.sh --entity-type brokers changes it now",
        _ => "",
    };
    changed.map(|key| format!("{key} has changed, and holds from the next start{}", how(key))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_change_with_its_way() {
        let (before, now) = (settings("node.id=1\nlog.dirs=/a\nnum.io.threads=8"), settings("node.id=1\nlog.dirs=/b"));
        let [dirs, threads] = &differences(&before, &now)[..] else { panic!() };
        assert_eq!(dirs, "log.dirs has changed, and holds from the next start");
        assert!(threads.starts_with("num.io.threads has changed") && threads.ends_with("changes it now"));
    }
}
