//! The check that a server runs before it touches directories that Apache Kafka used last. It reads only the metadata
//! and the group coordinators' records. Recovery checks the other logs, as at any start.

use std::fs;
use std::path::Path;

use metadata::ConfigResource;
use metadata::config::{DynamicConfigs, NodeConfig};
use storage::real::RealDisk;
use storage::{Disk, MetaProperties};

use super::keys::{self, Finding};
use super::logins;
use super::node::ACCEPT;
use crate::storage::check::{self, CLEAN_SHUTDOWN, Cluster, METADATA_DIR, NodeSettings, Report, Verdict};
use crate::storage::directories;

/// An error explains to the operator what prevents the takeover, and nothing has been written. `Ok` has a log line if
/// the directories are being taken over.
pub fn before_start(config: &NodeConfig) -> Result<Option<String>, String> {
    let mut dirs = directories(config);
    dirs.retain(|dir| config.roles.broker || *dir == config.metadata_log_dir);
    for dir in dirs.iter().filter(|dir| dir.exists()) {
        is_own(dir, config)?;
        is_free(dir, config)?;
    }
    let dir = &config.metadata_log_dir;
    if !was_kafkas(&dir.join(METADATA_DIR)) {
        return Ok(None);
    }
    let cluster = Cluster::read(dir, dir.join(CLEAN_SHUTDOWN).exists());
    let mut report = Report::default();
    cluster.report(NodeSettings::Valid(config), &mut report);
    for finding in judge_keys(config, &cluster) {
        let key = finding.key.clone();
        finding.tell(key, &mut report);
    }
    report.accept(&super::accepted(config.properties.get(ACCEPT).map(String::as_str)));
    let refused: Vec<_> = report.lines.iter().filter(|line| line.verdict == Verdict::Refused).collect();
    if refused.is_empty() {
        return Ok(Some(format!("{} was last in use by Apache Kafka: {}", dir.display(), cluster.summary())));
    }
    let mut text = format!("{} was last in use by Apache Kafka, and cannot be taken over as it is:", dir.display());
    for line in &refused {
        text.push_str(&format!("\n  {}: {}", line.what, line.detail));
    }
    text.push_str("\nNothing was changed; Apache Kafka can be started on it again. ");
    let losses: Vec<&str> = refused.iter().filter_map(|line| line.loss).collect();
    if losses.len() == refused.len() {
        let mut losses = losses;
        losses.dedup();
        text.push_str(&format!("To proceed anyway, set {ACCEPT}={}. ", losses.join(",")));
    }
    text.push_str("zwirn takeover check --config FILE shows the full report.");
    Err(text)
}

/// Returns the keys that were set for this node with `kafka-configs`.
pub fn dynamic_keys<'a>(config: &NodeConfig, cluster: &'a Cluster) -> DynamicConfigs<'a> {
    let own = ConfigResource { kind: ConfigResource::BROKER, name: config.node_id.to_string() };
    let configs = &cluster.image.configs;
    DynamicConfigs { broker: configs.get(&own), cluster: configs.get(&ConfigResource::all_brokers()) }
}

/// Judges the node's file together with its dynamic keys.
pub fn judge_keys(config: &NodeConfig, cluster: &Cluster) -> Vec<Finding> {
    let values = config.values_with(dynamic_keys(config, cluster));
    let in_file = |key: &str| config.properties.get(key).map(|value| value.trim());
    let changed = values.iter().filter(|(key, value)| in_file(key) != Some(value.trim())).map(|(key, _)| *key);
    let mut findings = keys::judge(&values);
    findings.extend(logins::dormant_keys(changed, in_file("listeners").unwrap_or_default()));
    findings
}

/// Checks that a directory belongs to this node. The node itself handles an unformatted directory, and a damaged one
/// other than the metadata directory.
fn is_own(dir: &Path, config: &NodeConfig) -> Result<(), String> {
    let at = |what: String| format!("log.dirs: {}/meta.properties: {what}", dir.display());
    let is_metadata = *dir == config.metadata_log_dir;
    let meta = match MetaProperties::read(&RealDisk::default(), dir) {
        Ok(Some(meta)) => meta,
        Err(error) if is_metadata => return Err(format!("log.dirs: {error}")),
        Ok(None) | Err(_) => return Ok(()),
    };
    match check::fault_of(&meta) {
        Some(fault) if is_metadata => return Err(at(fault.to_owned())),
        Some(_) => return Ok(()),
        None => {}
    }
    match meta.node_id {
        Some(id) if id != config.node_id => Err(at(format!(
            "says node.id={id}, the configuration says node.id={}; use the directory of this node, or the \
             configuration of that one",
            config.node_id
        ))),
        _ => Ok(()),
    }
}

fn is_free(dir: &Path, config: &NodeConfig) -> Result<(), String> {
    let mut report = Report::default();
    check::lock(dir, &mut report);
    match report.lines.first() {
        Some(line) if line.what == check::IN_USE || *dir == config.metadata_log_dir => {
            Err(format!("log.dirs: {}: {}: {}", dir.display(), line.what, line.detail))
        }
        _ => Ok(()),
    }
}

/// Every member of the quorum writes `quorum-state`. Zwirn ends the file with a newline, and Apache Kafka does not.
fn was_kafkas(metadata: &Path) -> bool {
    match fs::read(metadata.join("quorum-state")) {
        Ok(bytes) => !bytes.ends_with(b"\n"),
        // The node has never voted, but it may have fetched the log.
        Err(_) => RealDisk::default()
            .read_dir(metadata)
            .is_ok_and(|entries| entries.iter().any(|entry| entry.name.ends_with(".log") && entry.len > 0)),
    }
}
