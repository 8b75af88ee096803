//! `storage check`: reports whether Zwirn can start on these directories, which Apache Kafka may have written. It only
//! reads, and no other process may be using the directories.

mod metadata;
mod replica;
mod walk;

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};

use ::metadata::config::NodeConfig;
use protocol::NodeId;
use protocol::wire::Uuid;
use storage::quarantine::{self, Reason};
use storage::real::RealDisk;
use storage::{DirKind, Disk, MetaProperties, checkpoint, logs_in, parse_partition_dir};

pub use self::metadata::Cluster;
use super::remote;
use crate::terminal::Terminal;

pub const METADATA_DIR: &str = "__cluster_metadata-0";
pub const BOOTSTRAP_CHECKPOINT: &str = "bootstrap.checkpoint";
/// The report label for a directory that a running process has locked.
pub const IN_USE: &str = "in use";
pub const CLEAN_SHUTDOWN: &str = ".kafka_cleanshutdown";
const UNREACHABLE: &str = "is a dangling link or cannot be accessed: mount or restore its target";
const HIGH_WATERMARKS: &str = "replication-offset-checkpoint";
const OFFSET_CHECKPOINTS: [&str; 4] =
    ["recovery-point-offset-checkpoint", "log-start-offset-checkpoint", HIGH_WATERMARKS, "cleaner-offset-checkpoint"];

/// The variants are ordered by severity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    Ok,
    /// The node can start, but the operator should know.
    Note,
    /// The node rebuilds the file at startup, and no record is lost.
    Repair,
    /// The node would lose data, misread it or refuse to start.
    Refused,
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Ok => "ok",
            Self::Note => "note",
            Self::Repair => "repair",
            Self::Refused => "REFUSED",
        })
    }
}

/// One line of the table.
#[derive(Debug)]
pub struct Line {
    pub what: String,
    pub verdict: Verdict,
    pub detail: String,
    /// The name by which an operator accepts this loss in `zwirn.takeover.accept`.
    pub loss: Option<&'static str>,
}

#[derive(Debug, Default)]
pub struct Report {
    pub lines: Vec<Line>,
}

impl Report {
    pub fn add(&mut self, what: impl Into<String>, verdict: Verdict, detail: impl Into<String>) {
        self.lines.push(Line { what: what.into(), verdict, detail: detail.into(), loss: None });
    }

    /// Adds a refusal that the operator can override by accepting `loss`.
    pub fn lose(&mut self, loss: &'static str, what: impl Into<String>, detail: impl Into<String>) {
        let detail = format!("{} [{loss}]", detail.into());
        self.lines.push(Line { what: what.into(), verdict: Verdict::Refused, detail, loss: Some(loss) });
    }

    /// Downgrades the accepted refusals to notes.
    pub fn accept(&mut self, accepted: &[String]) {
        for line in &mut self.lines {
            if line.verdict == Verdict::Refused
                && line.loss.is_some_and(|loss| accepted.iter().any(|name| name == loss))
            {
                line.verdict = Verdict::Note;
                line.detail = format!("accepted: {}", line.detail);
            }
        }
    }

    pub fn ok(&mut self, what: impl Into<String>, detail: impl Into<String>) {
        self.add(what, Verdict::Ok, detail);
    }

    pub fn note(&mut self, what: impl Into<String>, detail: impl Into<String>) {
        self.add(what, Verdict::Note, detail);
    }

    pub fn repair(&mut self, what: impl Into<String>, detail: impl Into<String>) {
        self.add(what, Verdict::Repair, detail);
    }

    pub fn refuse(&mut self, what: impl Into<String>, detail: impl Into<String>) {
        self.add(what, Verdict::Refused, detail);
    }

    /// Notes the SCRAM users who could not log in to Apache Kafka.
    pub fn note_scram_names<'a>(&mut self, users: impl Iterator<Item = &'a str>) {
        let users: BTreeSet<&str> = users.filter(|user| !security::scram::is_name_portable(user)).collect();
        if !users.is_empty() {
            let names: Vec<String> = users.iter().take(10).map(|user| user.escape_debug().to_string()).collect();
            let more = if users.len() > names.len() { ", …" } else { "" };
            self.note("SCRAM users", format!("{}{more}: {}", names.join(", "), security::scram::NAME_WARNING));
        }
    }

    /// Notes a mirror that runs or keeps a topic read-only.
    pub fn note_mirror(&mut self, name: &str) {
        let what = "it blocks the way back, because Apache Kafka would accept writes to its topics; switch over or fail over first";
        self.note(format!("mirror {}", name.escape_debug()), what);
    }

    pub fn worst(&self) -> Verdict {
        self.lines.iter().map(|line| line.verdict).max().unwrap_or(Verdict::Ok)
    }
}

/// The input of a check.
pub struct CheckInput<'a> {
    pub dirs: &'a [PathBuf],
    /// The node that must own the directories, if a configuration was given.
    pub node_id: Option<NodeId>,
    pub accepted: &'a [String],
    pub settings: NodeSettings<'a>,
}

/// The check's view of the node's server.properties.
#[derive(Clone, Copy)]
pub enum NodeSettings<'a> {
    Unknown,
    Invalid,
    Valid(&'a NodeConfig),
}

/// Exit code 0 if all directories can be taken over, 1 if one cannot.
pub fn run(dirs: &[PathBuf], config: Option<&NodeConfig>, terminal: &mut Terminal<'_>) -> u8 {
    let settings = config.map_or(NodeSettings::Unknown, NodeSettings::Valid);
    let worst = look(&CheckInput { dirs, node_id: None, accepted: &[], settings }, terminal);
    conclude(worst, terminal)
}

/// Prints the conclusion for the worst verdict and returns the exit code.
pub fn conclude(worst: Verdict, terminal: &mut Terminal<'_>) -> u8 {
    terminal.line(match worst {
        Verdict::Ok | Verdict::Note => "Can be taken over as it is.",
        Verdict::Repair => "Can be taken over; the first start rebuilds the items marked \"repair\".",
        Verdict::Refused => "Cannot be taken over as it is: see the items marked \"REFUSED\".",
    });
    u8::from(worst == Verdict::Refused)
}

fn offloaded_logs(dirs: &[PathBuf]) -> remote::Offloaded {
    let mut offloaded = remote::Offloaded::new();
    for dir in dirs {
        for log in logs_in(&RealDisk::default(), dir).unwrap_or_default() {
            if let Some((topic, partition, DirKind::Replica)) = parse_partition_dir(&log)
                && replica::has_remote_head(&dir.join(log))
            {
                offloaded.entry(topic).or_default().push(partition);
            }
        }
    }
    offloaded
}

/// Prints the table of each directory and of the remote store, and returns the worst verdict.
pub fn look(asked: &CheckInput<'_>, terminal: &mut Terminal<'_>) -> Verdict {
    let mut worst = Verdict::Ok;
    let dirs = asked.dirs;
    let cluster = find_cluster(dirs);
    let mut owners: Vec<(PathBuf, MetaProperties)> = Vec::new();
    for dir in dirs {
        let mut report = Report::default();
        if let Some(meta) = directory(dir, cluster.as_ref().map(|(_, cluster)| cluster), &mut report) {
            belongs_to(&meta, asked.node_id, &mut report);
            same_owner(dir, &meta, &owners, &mut report);
            owners.push((dir.clone(), meta));
        }
        if let Some((_, cluster)) = cluster.as_ref().filter(|(of, _)| of == dir) {
            cluster.report(asked.settings, &mut report);
        }
        report.accept(asked.accepted);
        worst = worst.max(report.worst());
        print(&dir.display().to_string(), &report, terminal);
    }
    if let NodeSettings::Valid(config) = asked.settings
        && let Some(store) = config.remote_storage()
    {
        let (mut report, location) = (Report::default(), remote::location(&store));
        let cluster = cluster.as_ref().map(|(_, cluster)| cluster).filter(|cluster| cluster.has_log);
        remote::survey(store, cluster.map(|cluster| &cluster.image), &offloaded_logs(dirs), &mut report);
        report.accept(asked.accepted);
        worst = worst.max(report.worst());
        print(&location, &report, terminal);
    }
    worst
}

/// Reads the metadata log, or before the first start the bootstrap snapshot that `format` wrote.
fn find_cluster(dirs: &[PathBuf]) -> Option<(PathBuf, Cluster)> {
    let holds = |name: &str| dirs.iter().find(|dir| dir.join(name).exists());
    let dir = holds(METADATA_DIR).or_else(|| holds(BOOTSTRAP_CHECKPOINT))?;
    Some((dir.clone(), Cluster::read(dir, dir.join(CLEAN_SHUTDOWN).exists())))
}

pub fn print(head: &str, report: &Report, terminal: &mut Terminal<'_>) {
    let width = report.lines.iter().map(|line| line.what.len()).max().unwrap_or(0);
    terminal.line(head);
    for line in &report.lines {
        terminal
            .line(format_args!("  {:<7}  {:<width$}  {}", line.verdict, line.what, line.detail).to_string().trim_end());
    }
    terminal.line("");
}

fn directory(dir: &Path, cluster: Option<&Cluster>, report: &mut Report) -> Option<MetaProperties> {
    if !dir.is_dir() {
        report.refuse("directory", if dir.exists() { "is not a directory" } else { "does not exist" });
        return None;
    }
    let meta = owner(dir, report);
    lock(dir, report);
    let was_clean = dir.join(CLEAN_SHUTDOWN).exists();
    if was_clean {
        report.ok("last stop", "in order");
    } else if dir.join(METADATA_DIR).exists()
        && !OFFSET_CHECKPOINTS.iter().any(|name| dir.join(name).exists())
        && logs_in(&RealDisk::default(), dir).is_ok_and(|logs| logs.iter().all(|log| log == METADATA_DIR))
    {
        // Only a broker's log manager writes the marker.
        report.ok("last stop", "is not recorded in a directory that holds only the metadata log");
    } else {
        report.note("last stop", "unclean, or the node never ran; the start verifies the latest segments");
    }
    for name in OFFSET_CHECKPOINTS {
        match checkpoint::read_offsets(&RealDisk::default(), &dir.join(name)) {
            Ok(entries) if entries.is_empty() => {}
            Ok(entries) => report.ok(name, format!("{} partitions", entries.len())),
            Err(error) => {
                report.refuse(name, format!("{error}; without it old records might come back: restore the file"))
            }
        }
    }
    replicas(dir, meta.as_ref(), was_clean, cluster, report);
    quarantined(dir, report);
    meta
}

fn quarantined(dir: &Path, report: &mut Report) {
    // The check of the replicas reports a directory that cannot be listed.
    let entries = quarantine::list(&RealDisk::default(), dir).unwrap_or_default();
    if entries.is_empty() {
        return;
    }
    let count = |reason: &Reason| {
        let count = entries.iter().filter(|entry| entry.reason == *reason).count();
        (count > 0).then(|| format!("{count} {}", reason.name()))
    };
    let counts = Reason::ALL.iter().filter_map(count).collect::<Vec<_>>().join(", ");
    let bytes: u64 = entries.iter().map(|entry| entry.bytes).sum();
    let verdict = if entries.iter().all(|entry| entry.reason.is_routine()) { Verdict::Ok } else { Verdict::Note };
    let detail = format!("holds {bytes} bytes ({counts}); Apache Kafka ignores these files: see docs/repair.md");
    report.add("quarantine", verdict, detail);
}

/// Reads meta.properties and checks it as a starting node would.
fn owner(dir: &Path, report: &mut Report) -> Option<MetaProperties> {
    const NAME: &str = "meta.properties";
    let meta = match MetaProperties::read(&RealDisk::default(), dir) {
        Ok(Some(meta)) => meta,
        Ok(None) => {
            let has_data = logs_in(&RealDisk::default(), dir).is_ok_and(|logs| !logs.is_empty());
            report.refuse(
                NAME,
                match has_data {
                    true => "is lost, but the data remain: zwirn storage restore -c FILE recreates it; do not format",
                    false => "is not there: the directory is not formatted",
                },
            );
            return None;
        }
        Err(error) => {
            report.refuse(NAME, error.to_string());
            return None;
        }
    };
    match fault_of(&meta) {
        Some(fault) => report.refuse(NAME, fault),
        None => report.ok(
            NAME,
            format!(
                "cluster {}, node {}, directory {}",
                meta.cluster_id.as_deref().unwrap_or_default(),
                meta.node_id.unwrap_or(NodeId::NONE),
                meta.directory_id.unwrap_or_default()
            ),
        ),
    }
    Some(meta)
}

/// Returns the reason why a node cannot use a directory with this meta.properties.
pub fn fault_of(meta: &MetaProperties) -> Option<&'static str> {
    match meta {
        MetaProperties { version: 0, .. } => Some(
            "version=0 belongs to a ZooKeeper-mode broker: migrate the cluster to KRaft with Apache Kafka 3.9 first",
        ),
        MetaProperties { version: 2.., .. } | MetaProperties { version: ..0, .. } => {
            Some("has an unknown version: a later release wrote it")
        }
        MetaProperties { cluster_id: None, .. } => Some("has no cluster.id: it is damaged, restore the file"),
        MetaProperties { node_id: None, .. } => Some("has no node.id: it is damaged, restore the file"),
        MetaProperties { directory_id: None, .. } => {
            Some("has no directory.id, as before 3.7: zwirn storage restore -c FILE gives it one, as Apache Kafka does")
        }
        _ => None,
    }
}

fn belongs_to(meta: &MetaProperties, wanted: Option<NodeId>, report: &mut Report) {
    if let (Some(wanted), Some(found)) = (wanted, meta.node_id.filter(|id| Some(*id) != wanted)) {
        let what =
            format!("node.id={found}, the configuration says node.id={wanted}: these files belong to another node");
        report.refuse("meta.properties", what);
    }
}

fn same_owner(dir: &Path, meta: &MetaProperties, others: &[(PathBuf, MetaProperties)], report: &mut Report) {
    for (other, theirs) in others {
        let fault = if other == dir {
            "is named twice"
        } else if theirs.cluster_id != meta.cluster_id {
            "belongs to another cluster"
        } else if theirs.node_id != meta.node_id {
            "belongs to another node"
        } else if theirs.directory_id == meta.directory_id {
            "has the same directory.id: one is a copy of the other"
        } else {
            continue;
        };
        report.refuse("directories", format!("{} {fault}", other.display()));
    }
}

/// Checks the directory's `.lock`, which a running Kafka or Zwirn node holds.
pub fn lock(dir: &Path, report: &mut Report) {
    let path = dir.join(".lock");
    // This command is read-only, so it does not create the file.
    if !path.exists() {
        return;
    }
    match RealDisk::default().lock(&path) {
        Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {
            report.refuse(IN_USE, "a running process holds .lock: stop it first, and wait until it has ended");
        }
        Err(error) => report.refuse(".lock", error.to_string()),
        Ok(_) => {}
    }
}

fn replicas(
    dir: &Path,
    meta: Option<&MetaProperties>,
    was_clean: bool,
    cluster: Option<&Cluster>,
    report: &mut Report,
) {
    let entries = match RealDisk::default().read_dir(dir) {
        Ok(entries) => entries,
        Err(error) => return report.refuse("directory", error.to_string()),
    };
    for entry in entries.iter().filter(|entry| entry.is_unreachable && parse_partition_dir(&entry.name).is_some()) {
        report.refuse(&entry.name, UNREACHABLE);
    }
    let (mut good, mut bytes) = (0, 0);
    let mut found = BTreeSet::new();
    for entry in entries.iter().filter(|entry| entry.is_dir && entry.name != METADATA_DIR) {
        let Some((topic, partition, kind)) = parse_partition_dir(&entry.name) else {
            report.note(&entry.name, "is not a replica directory, and is left alone");
            continue;
        };
        match kind {
            DirKind::Deleted => report.note(&entry.name, "was deleted, and is removed at the start"),
            DirKind::Stray => report.note(&entry.name, "is a stray replica, and is left alone"),
            DirKind::Future => report
                .note(&entry.name, "is a replica that is moving between two directories; the start resumes the move"),
            DirKind::Replica => {
                let replica = replica::look(&dir.join(&entry.name), was_clean);
                let name = &entry.name;
                found.insert((topic.clone(), partition));
                if let (Some(cluster), Some(node)) = (cluster, meta.and_then(|meta| meta.node_id)) {
                    cluster.compare(&topic, partition, node, replica.topic_id, name, report);
                }
                if replica.report.lines.is_empty() {
                    good += 1;
                    bytes += replica.bytes;
                }
                let named = |line: Line| Line { what: format!("{name} {}", line.what), ..line };
                report.lines.extend(replica.report.lines.into_iter().map(named));
            }
        }
    }
    if good > 0 {
        report.ok("replicas", format!("{good} whole, {bytes} bytes of batches read"));
    }
    match (cluster, meta) {
        (Some(cluster), Some(meta)) if cluster.has_log => {
            let had = checkpoint::read_offsets(&RealDisk::default(), &dir.join(HIGH_WATERMARKS)).unwrap_or_default();
            cluster.missing(meta, &found, &had, report);
        }
        _ if found.is_empty() => {}
        _ => report.refuse(
            METADATA_DIR,
            "is in none of the directories: name all of log.dirs, and metadata.log.dir, or the topics cannot be judged",
        ),
    }
}

/// The topic id that `partition.metadata` names.
fn topic_id(dir: &Path) -> Result<Option<Uuid>, String> {
    let path = dir.join("partition.metadata");
    if !path.exists() {
        return Ok(None);
    }
    let text = std::fs::read_to_string(&path).map_err(|error| error.to_string())?;
    let id = text.lines().find_map(|line| Uuid::parse(line.strip_prefix("topic_id:")?.trim()));
    id.map(Some).ok_or_else(|| "names no topic id".to_owned())
}

#[cfg(test)]
pub(crate) mod tests;
