//! `zwirn metadata recover` and `restore`: build a new quorum from the copies of the metadata that surviving nodes have, or from a backup.

use std::collections::BTreeSet;
use std::fs;
use std::io::Read;
use std::net::{TcpStream, ToSocketAddrs};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use metadata::config::NodeConfig;
use metadata::controller::{PARTITION_EPOCH_JUMP, PRODUCER_ID_JUMP};
use metadata::{Backup, MetadataDelta, MetadataImage};
use protocol::messages::MetadataRecord;
use protocol::records::crc32c;
use protocol::time::Now;
use protocol::{LeaderEpoch, NodeId, Offset};
use raft::{
    Endpoint, Endpoints, KRaftVersions, Lineage, METADATA_TOPIC, MetadataCopy, OffsetAndEpoch, ReplicaKey, Voter,
};
use storage::real::RealDisk;
use storage::{Disk, DiskRef, LogDir, MetaProperties, RETENTION_FILE, UNCONFIRMED_LINE, partition_dir};

use super::adopt::joined;
use crate::argparse::Parsed;
use crate::client::ANSWER_BYTES_MAX;
use crate::random::random_uuid;
use crate::terminal::{Terminal, timestamp, wall_ms};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// A snapshot's checksum adds less than this to its offset.
const CHECKSUM_RANGE: u32 = 1 << 19;

/// One argument of `--from` or `--backup`.
struct Source {
    path: String,
    copy: MetadataCopy,
    /// A backup belongs to no node.
    node: Option<NodeId>,
}

pub fn run(parsed: &Parsed, terminal: &mut Terminal<'_>) -> Result<(), String> {
    let path = parsed.get("config").unwrap_or_default();
    let text = crate::files::read_node_properties(path).map_err(|error| format!("{path}: {error}"))?;
    let config = crate::storage::parse(&text, path)?;
    if !config.roles.controller {
        return Err(format!("{path}: process.roles does not have the controller role"));
    }
    let disk: DiskRef = Arc::new(RealDisk::default());
    let own = LogDir::open(disk.clone(), &config.metadata_log_dir).map_err(|error| error.to_string())?;
    let is_restore = parsed.command == "restore";
    let read = |from: &String| {
        let source = if is_restore { read_backup(from, &own.meta) } else { read_copy(&disk, from, &own.meta) };
        source.map_err(|why| format!("{from}: {why}"))
    };
    let paths = parsed.all(if is_restore { "backup" } else { "from" });
    let sources: Vec<Source> = paths.iter().map(read).collect::<Result<_, String>>()?;
    sources.iter().for_each(|source| terminal.line(format_args!("{}: {}", source.path, describe(&source.copy))));
    let (from, newest) = choose(&sources)?;
    let mut image = replay(&newest.records).map_err(|why| format!("{from}: {why}"))?;
    if !newest.is_dynamic() && !config.controller_quorum_voters.iter().any(|(id, ..)| *id == config.node_id) {
        return Err(format!("the quorum is static, so controller.quorum.voters in {path} must name this controller"));
    }
    if let Some(address) = running_controller(&config, newest, &image) {
        return Err(format!("a controller still answers at {address}. Stop all controllers first"));
    }
    let committed = sources.iter().map(|source| source.copy.committed).max().unwrap_or(Offset::ZERO);
    print_plan(&config, (from, newest), &image, committed, terminal);
    let is_held = is_restore || parsed.has("hold");
    match is_held {
        true => image.begin_restore(),
        false => forget_unconfirmed_leaders(&mut image, &sources, terminal),
    }
    // This controller may have run after an earlier recovery, whose values must not repeat either.
    let earlier = MetadataCopy::read(&disk, &own.path.join(partition_dir(METADATA_TOPIC, 0))).ok();
    let id = plan_successor(newest, earlier, &sources, terminal)?;
    if !parsed.has("execute") {
        terminal.line("Nothing has changed. Add --execute to carry this out.");
        return Ok(());
    }
    if config.roles.broker {
        // The broker would take the new snapshot for its own copy, and would neither report its logs nor compare its retention.
        for path in config.log_dirs.iter().filter(|dir| dir.is_dir()).map(|dir| dir.join(RETENTION_FILE)) {
            let text = [UNCONFIRMED_LINE.as_bytes(), b"\n", &fs::read(&path).unwrap_or_default()].concat();
            disk.write_atomically(&path, &text).map_err(|error| format!("{}: {error}", path.display()))?;
        }
    }
    let old = install(&disk, &own, &config, (newest, id), image)
        .map_err(|error| format!("{}: {error}", own.path.display()))?;
    old.into_iter()
        .for_each(|old| terminal.line(format_args!("The controller's earlier metadata is kept in {}.", old.display())));
    terminal.line(match newest.is_dynamic() {
        true => "Done. Start this controller. On each other one, move only __cluster_metadata-0 away, start it, and add it with `zwirn metadata-quorum add-controller`.",
        false => "Done. Run the same command on every other controller, then start them all.",
    });
    if is_held {
        terminal.line("Start all brokers too. No partition has a leader until you run `zwirn metadata resume`.");
    }
    Ok(())
}

/// Returns the id of the new snapshot, and warns if it gives up changes of the controller's `earlier` copy.
fn plan_successor(
    newest: &MetadataCopy,
    earlier: Option<MetadataCopy>,
    sources: &[Source],
    terminal: &mut Terminal<'_>,
) -> Result<OffsetAndEpoch, String> {
    let latest = sources.iter().max_by_key(|source| source.copy.quorum_epoch).expect("the option is required");
    let id = newest.successor(earlier.as_ref(), latest.copy.quorum_epoch);
    if id.epoch == LeaderEpoch::MAX {
        return Err(format!(
            "no quorum epoch is left. {} has epoch {} in its quorum-state",
            latest.path, latest.copy.quorum_epoch
        ));
    }
    let earlier = earlier.filter(|earlier| earlier.end.offset > Offset::ZERO && !earlier.is_unused_recovery());
    let is_given_up = |earlier: &&MetadataCopy| earlier.end > newest.end || newest.contradiction(earlier).is_some();
    if let Some(earlier) = earlier.as_ref().filter(is_given_up) {
        terminal.line(format_args!(
            "This controller's own copy {}, and is set aside: it is {}.\n\
             Records that were written under it stay, and win against older ones at the same offsets.",
            if earlier.end > newest.end { "is newer" } else { "has another history" },
            describe(earlier)
        ));
    }
    Ok(id)
}

/// `path` is a log directory, or a metadata directory within one.
fn read_copy(disk: &DiskRef, path: &str, own: &MetaProperties) -> Result<Source, String> {
    let from = fs::canonicalize(path).map_err(|error| error.to_string())?;
    let is_inner = from.file_name().is_some_and(|name| name.to_string_lossy().starts_with(METADATA_TOPIC));
    let (log_dir, dir) = match from.parent().filter(|_| is_inner) {
        Some(parent) => (parent, from.clone()),
        None => (from.as_path(), from.join(partition_dir(METADATA_TOPIC, 0))),
    };
    let meta = MetaProperties::read(&**disk, log_dir).map_err(|error| error.to_string())?;
    let meta = meta.ok_or("there is no meta.properties, which shows the copy's cluster")?;
    check_cluster(meta.cluster_id, own)?;
    let copy = MetadataCopy::read(disk, &dir).map_err(|error| format!("{}: {error}", dir.display()))?;
    Ok(Source { path: path.to_owned(), copy, node: meta.node_id })
}

fn read_backup(path: &str, own: &MetaProperties) -> Result<Source, String> {
    let mut bytes = Vec::new();
    let file = fs::File::open(path).and_then(|file| file.take(ANSWER_BYTES_MAX.into()).read_to_end(&mut bytes));
    file.map_err(|error| error.to_string())?;
    let backup = Backup::decode(&bytes).map_err(|why| format!("the file {why}"))?;
    check_cluster(Some(backup.cluster_id), own)?;
    let end = OffsetAndEpoch::new(backup.end_offset, backup.epoch);
    let lineage = Lineage { ids: backup.history_ids, skipped: backup.skipped };
    let copy = MetadataCopy::of_snapshot((end, backup.timestamp), backup.records, backup.voter_addresses, lineage);
    Ok(Source { path: path.to_owned(), copy, node: None })
}

fn check_cluster(theirs: Option<String>, own: &MetaProperties) -> Result<(), String> {
    if theirs == own.cluster_id {
        return Ok(());
    }
    let (theirs, ours) = (theirs.unwrap_or_default(), own.cluster_id.clone().unwrap_or_default());
    Err(format!("the copy belongs to cluster {theirs}, but this controller is formatted for {ours}"))
}

pub fn contents(image: &MetadataImage) -> String {
    let partitions: usize = image.topics.values().map(|topic| topic.partitions.len()).sum();
    format!("brokers: {}, topics: {}, partitions: {partitions}", image.brokers.len(), image.topics.len())
}

fn describe(copy: &MetadataCopy) -> String {
    let end = match copy.end.offset {
        Offset::ZERO => "no intact record".to_owned(),
        offset => format!("intact up to offset {offset}, epoch {}, {} UTC", copy.end.epoch, timestamp(copy.timestamp)),
    };
    copy.problem.as_ref().map_or(end.clone(), |problem| format!("{end}; {problem}"))
}

/// The newest copy is the one that an election would choose. It must have all that the others know to be committed.
fn choose(sources: &[Source]) -> Result<(&str, &MetadataCopy), String> {
    let Source { path: from, copy: newest, .. } =
        sources.iter().max_by_key(|source| source.copy.end).expect("the option is required");
    if newest.is_unused_recovery() {
        return Err(format!(
            "{from} is the result of a recovery and has not run yet. Start its controller, or pass the same copies as before; that controller's earlier one ends with -stray"
        ));
    }
    for Source { path: other, copy, .. } in sources {
        if let Some(offset) = newest.contradiction(copy) {
            return Err(format!(
                "{from} and {other} have different histories from offset {offset} on. Leave out the one whose changes you give up"
            ));
        }
    }
    Ok((from, newest))
}

/// A broker whose copy is missing or damaged may have led since the chosen one, and would then have records that the recorded leader
/// lacks. Its partitions therefore elect their most complete log.
fn forget_unconfirmed_leaders(image: &mut MetadataImage, sources: &[Source], terminal: &mut Terminal<'_>) {
    let is_intact = |copy: &MetadataCopy| copy.problem.is_none() && copy.end.offset >= copy.committed.max(Offset(1));
    let confirmed: BTreeSet<NodeId> =
        sources.iter().filter(|source| is_intact(&source.copy)).filter_map(|source| source.node).collect();
    let unconfirmed: BTreeSet<NodeId> = image.brokers.keys().copied().filter(|id| !confirmed.contains(id)).collect();
    let partitions = image.topics.values_mut().flat_map(|topic| topic.partitions.values_mut());
    let affected = partitions.filter(|p| p.replicas.len() > 1 && p.replicas.iter().any(|id| unconfirmed.contains(id)));
    let mut count = 0;
    for partition in affected {
        partition.forget_leadership();
        count += 1;
    }
    if count > 0 {
        terminal.line(format_args!(
            "Brokers without an intact copy here: {}. They may have led since, so their partitions ({count}) elect the most complete log.\n\
             Such a partition has no leader until all its brokers run, and its reassignment ends with all replicas kept.\n\
             Unregister a broker that is gone for good with `zwirn cluster unregister`.",
            joined(unconfirmed.iter().map(|id| id.0))
        ));
    }
    if !unconfirmed.is_empty() {
        terminal.line("Add --hold if the cluster has run on after this copy, and a broker will start without its own. A partition that has moved since would otherwise start empty.");
    }
}

/// A metadata transaction that has not ended is left out.
pub fn replay(records: &[Vec<u8>]) -> Result<MetadataImage, String> {
    let (mut image, mut held) = (MetadataImage::default(), None::<Vec<MetadataRecord<'_>>>);
    for bytes in records {
        let record =
            MetadataRecord::decode(bytes).map_err(|error| format!("this release cannot read a record: {error}"))?;
        let ready = match (record, &mut held) {
            (MetadataRecord::BeginTransaction(_), held) => held.replace(Vec::new()).and(None),
            (MetadataRecord::AbortTransaction(_), held) => held.take().and(None),
            (MetadataRecord::EndTransaction(_), held) => held.take(),
            (record, Some(held)) => {
                held.push(record);
                None
            }
            (record, None) => Some(vec![record]),
        };
        for record in ready.unwrap_or_default() {
            image
                .apply(&record, &mut MetadataDelta::default())
                .map_err(|error| format!("a record does not apply: {error}"))?;
        }
    }
    if image.features.is_empty() { Err("the newest copy holds no metadata".to_owned()) } else { Ok(image) }
}

/// A running controller could go on with the old quorum, beside the new one.
fn running_controller(config: &NodeConfig, copy: &MetadataCopy, image: &MetadataImage) -> Option<String> {
    let voters = config.controller_quorum_voters.iter().map(|(_, host, port)| (host.clone(), *port));
    // Only the registrations show a static quorum's earlier addresses.
    let registered =
        image.controllers.values().filter(|_| !copy.is_dynamic()).flat_map(|controller| &controller.endpoints);
    let recorded = copy.voter_addresses.iter().cloned().chain(registered.map(|at| (at.host.clone(), at.port)));
    let mut all: Vec<_> = voters.chain(config.controller_quorum_bootstrap_servers.clone()).chain(recorded).collect();
    all.sort();
    all.dedup();
    let answers = |(host, port): &(String, u16)| {
        let mut addresses = (host.as_str(), *port).to_socket_addrs().into_iter().flatten();
        addresses.any(|address| TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).is_ok())
    };
    all.into_iter().find(answers).map(|(host, port)| format!("{host}:{port}"))
}

fn print_plan(
    config: &NodeConfig,
    (from, copy): (&str, &MetadataCopy),
    image: &MetadataImage,
    committed: Offset,
    terminal: &mut Terminal<'_>,
) {
    terminal.line(format_args!("\nController {} starts from {from}, with {}.", config.node_id, contents(image)));
    if copy.is_dynamic() {
        terminal.line("It becomes the only voter.");
    }
    terminal.line(format_args!(
        "Changes of the metadata after {} UTC are lost, if there were any.",
        timestamp(copy.timestamp)
    ));
    terminal
        .line("Adopt a partition that was added later. If you add it again instead, reset the groups' offsets for it.");
    if committed > copy.end.offset {
        terminal.line(format_args!(
            "There were: a damaged copy had committed changes up to offset {committed}. Look for a better copy first."
        ));
    }
}

/// Builds the new directory beside the old one and swaps them. Returns the old one's new path, if there was one.
fn install(
    disk: &DiskRef,
    own: &LogDir,
    config: &NodeConfig,
    (copy, mut id): (&MetadataCopy, OffsetAndEpoch),
    mut image: MetadataImage,
) -> std::io::Result<Option<PathBuf>> {
    let name = partition_dir(METADATA_TOPIC, 0);
    // The copy may lack the last changes, so the counters continue far behind its values.
    let recoveries = copy.recoveries_until(id);
    let epoch_jump = i32::try_from(recoveries.saturating_mul(PARTITION_EPOCH_JUMP.into())).unwrap_or(i32::MAX);
    for partition in image.topics.values_mut().flat_map(|topic| topic.partitions.values_mut()) {
        partition.leader_epoch = partition.leader_epoch.saturating_add(epoch_jump);
        partition.partition_epoch = partition.partition_epoch.saturating_add(epoch_jump);
    }
    image.producer_ids_next = image.producer_ids_next.saturating_add(recoveries.saturating_mul(PRODUCER_ID_JUMP));
    let mut endpoints = Endpoints::default();
    for listener in &config.controller_advertised {
        endpoints.insert(&listener.name, Endpoint::new(listener.host.clone(), listener.port));
    }
    let voter =
        Voter { key: ReplicaKey::new(config.node_id, own.id), endpoints, kraft_versions: KRaftVersions::SUPPORTED };
    // Neither Zwirn nor Kafka opens or deletes a directory with such a name.
    let aside = || own.path.join(format!("{name}.{:032x}-stray", u128::from_be_bytes(random_uuid().0)));
    let (new, live) = (aside(), own.path.join(&name));
    disk.create_dir_all(&new)?;
    let records = image.to_records().map_err(std::io::Error::other)?;
    // Controllers that were given different copies must not take their snapshots for the same one.
    let mut content = records.concat();
    content.extend(id.epoch.0.to_be_bytes());
    id.offset = id.offset.saturating_add((crc32c(&content) % CHECKSUM_RANGE).into());
    copy.write_successor(disk, (&new, id), voter, records, Now { mono_ms: 0, wall_ms: wall_ms() })?;
    let old = live.exists().then(aside);
    old.iter().try_for_each(|old| fs::rename(&live, old))?;
    fs::rename(&new, &live)?;
    RealDisk::default().sync_dir(&own.path).map(|()| old)
}
