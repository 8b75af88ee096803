//! Node startup: opens and checks the directories, then recovers the metadata log and the replicas' logs.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use chronicle::EventKind;
use locks::{Mutex, Queue};
use metadata::config::NodeConfig;
use metadata::{MetadataDelta, MetadataImage};
use protocol::Offset;
use protocol::records::{Batches, Scratch};
use protocol::time::Now;
use raft::{Endpoint, Endpoints, Quorum, QuorumConfig};
use storage::{Backlog, DirError, DiskRef, LogDir};

use super::Node;
use super::metadata_location::check_metadata_location;
use super::stop::Shutdown;
use super::work::Tasks;
use crate::controller::ActiveController;
use crate::coordinators::Coordinators;
use crate::effect::ListenerKind;
use crate::gateway::Gateway;
use crate::health::Health;
use crate::links::Links;
use crate::mirrors::{Keys, Mirrors};
use crate::peers::Peers;
use crate::planted::PlantedFaults;
use crate::quorum::MetadataQuorum;
use crate::random::random_uuid;
use crate::recorder::Recorder;
use crate::registration::Registration;
use crate::remote_logs::RemoteLogs;
use crate::replicas::{Directories, Replicas};
use crate::share_partitions::SharePartitions;

/// The file in the metadata directory that holds the initial records of a new cluster.
const BOOTSTRAP_CHECKPOINT: &str = "bootstrap.checkpoint";

/// Why a node cannot start, in words for the operator.
#[derive(Debug)]
pub enum StartError {
    Dir(DirError),
    /// The directory belongs to another node or cluster.
    Foreign {
        dir: PathBuf,
        what: String,
    },
    Metadata {
        dir: PathBuf,
        error: String,
    },
    Log(storage::StorageError),
}

impl fmt::Display for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Dir(error) => write!(f, "{error}"),
            Self::Foreign { dir, what } => write!(f, "log.dirs: {}: {what}", dir.display()),
            Self::Metadata { dir, error } => {
                write!(f, "the metadata log in {} cannot be opened: {error}", dir.display())
            }
            Self::Log(error) => write!(f, "a partition's log cannot be opened: {error}"),
        }
    }
}

impl std::error::Error for StartError {}

impl Node {
    /// Opens everything under `log.dirs`. The returned node already has pending effects.
    pub fn start(config: Arc<NodeConfig>, disk: DiskRef, seed: u64, now: Now) -> Result<Node, StartError> {
        Node::start_with(config, disk, seed, PlantedFaults::default(), now)
    }

    pub fn start_with(
        config: Arc<NodeConfig>,
        disk: DiskRef,
        seed: u64,
        planted: PlantedFaults,
        now: Now,
    ) -> Result<Node, StartError> {
        let mut rng = fastrand::Rng::with_seed(seed);
        let backlog = Backlog::new(disk, &[config.log_dirs.clone(), vec![config.metadata_log_dir.clone()]].concat());
        let disk: DiskRef = backlog.clone();
        let OpenDirectories { log_dirs, missing, cluster_id } = open_dirs(&config, &disk)?;
        let metadata_dir = log_dirs.iter().find(|dir| dir.path == config.metadata_log_dir).expect("it is open");
        let quorum = quorum_config(&config, metadata_dir, &cluster_id, planted.raft);
        let (mut quorum, bootstrap) = open_metadata(quorum, metadata_dir, &config, &disk, rng.u64(..), now)?;
        let recorder = Recorder::open(disk.clone(), &metadata_dir.path, now);
        let (incarnation, secret) = (random_uuid(&mut rng), random_secret(&mut rng));
        let before = previous_end(metadata_dir, &quorum, &recorder).to_owned();
        let started = EventKind::Started { before, down_ms: downtime_ms(&mut quorum, now) };
        let events = start_events(started, &missing);
        let directories = Directories { backlog: backlog.clone(), online: log_dirs, missing };
        let mut node = Node {
            gateway: Gateway::new(&config),
            links: Mutex::new(Links::new(&config)),
            forwarder: Default::default(),
            loopback: Default::default(),
            effects: Queue::default(),
            quorum: MetadataQuorum::new(quorum, bootstrap),
            image: MetadataImage::default(),
            delta: MetadataDelta::default(),
            controller: ActiveController::new(planted),
            registration: Registration::new(&config, cluster_id.clone(), incarnation),
            peers: Peers::new(cluster_id),
            health: Health::new(planted.health),
            replicas: Replicas::new(&config, directories, rng.fork(), planted, now),
            coordinators: Coordinators::new(&config, rng.fork(), planted, now),
            shares: SharePartitions::new(&config, planted.share_partitions),
            remote_logs: RemoteLogs::new(&config, fastrand::Rng::with_seed(!seed), planted.tiering, now),
            topic_creation: Default::default(),
            holds: Default::default(),
            long_responses: Default::default(),
            worker_queues: Default::default(),
            barrier: Default::default(),
            memory: Arc::new(crate::memory::Memory::new(&config)),
            loggers: Default::default(),
            load: Default::default(),
            stop_check: Default::default(),
            overflow: Default::default(),
            schedule: super::TurnSchedule::default(),
            recorder,
            threads: vec![Default::default()],
            deferred: Queue::default(),
            shutdown: Shutdown::No,
            has_failed: false,
            mirrors: Mirrors::new(Keys::open(disk, config.metadata_log_dir.clone())),
            file_config: config.clone(),
            config,
            tasks: Tasks::new(backlog),
            rng,
        };
        node.quorum.defer_writes(node.replicas.dirs().writes_of(&node.config.metadata_log_dir).expect("it is open"));
        node.set_secret(secret);
        events.into_iter().for_each(|what| node.record(what, now));
        node.load_replicas(now)?;
        // The start is recorded after recovery, so a crash during the damage scan makes the next start scan again.
        node.replicas.note_start(incarnation);
        node.settle_outcomes(now);
        Ok(node)
    }

    fn load_replicas(&mut self, now: Now) -> Result<(), StartError> {
        if self.config.roles.broker {
            self.replicas.load_all_logs(&world!(self, now)).map_err(StartError::Log)?;
            self.replicas.expiry_clock_mut().load(&self.recorder.node_events(), now);
            self.replicas.load_retention(&self.config, |offset, time| self.quorum.confirm_history(offset, time));
        }
        Ok(())
    }

    pub(super) fn listener_kind(&self, listener: usize) -> ListenerKind {
        match self.config.listeners.get(listener) {
            Some(listener) if listener.kind_is_controller => ListenerKind::Controller,
            _ => ListenerKind::Broker,
        }
    }
}

/// Returns how the previous process ended, for [`EventKind::Started`].
fn previous_end(metadata_dir: &LogDir, quorum: &Quorum, recorder: &Recorder) -> &'static str {
    match metadata_dir.same_boot {
        _ if quorum.log_end().offset == Offset::ZERO => "none",
        _ if metadata_dir.was_clean => "stopped",
        Some(_) => "killed",
        // A sole voter has written to its log even at its first start.
        None if recorder.is_empty() => "none",
        None => "lost",
    }
}

/// The time since the last append to the metadata log before this start. A sole voter has already appended a few records since.
fn downtime_ms(quorum: &mut Quorum, now: Now) -> i64 {
    let latest = (quorum.log_start_offset().0..quorum.log_end().offset.0).rev().take(8);
    let last_ms = latest.filter_map(|offset| quorum.append_time_at(Offset(offset))).find(|ms| *ms != now.wall_ms);
    last_ms.map_or(0, |last_ms| now.wall_ms.saturating_sub(last_ms))
}

fn random_secret(rng: &mut fastrand::Rng) -> [u8; 32] {
    let mut secret = [0; 32];
    rng.fill(&mut secret);
    secret
}

/// Describes this start, and the directories that it could not open.
fn start_events(started: EventKind, missing: &[PathBuf]) -> Vec<EventKind> {
    let error = "it was missing, unformatted or unusable at the start; mount its disk, or give a new disk \
                 `zwirn storage format --ignore-formatted`";
    let failed = missing
        .iter()
        .map(|dir| EventKind::DirectoryFailed { dir: dir.display().to_string(), error: error.to_owned() });
    [started].into_iter().chain(failed).collect()
}

struct OpenDirectories {
    log_dirs: Vec<LogDir>,
    missing: Vec<PathBuf>,
    cluster_id: String,
}

/// Opens the directories. The metadata directory is required. Any other unusable directory goes offline, as long as one
/// remains.
///
/// DIFFERS: Kafka creates a missing log directory and refuses to start with an empty one. Zwirn takes both offline, because
/// their disks are usually not mounted, and serves its other directories.
fn open_dirs(config: &NodeConfig, disk: &DiskRef) -> Result<OpenDirectories, StartError> {
    check_metadata_location(config, &**disk)?.into_iter().for_each(|warning| tracing::warn!("{warning}"));
    let metadata = LogDir::open(disk.clone(), &config.metadata_log_dir).map_err(StartError::Dir)?;
    let cluster_id = check_identity(config, &metadata, None)?;
    let mut others: Vec<LogDir> = Vec::new();
    let (mut missing, mut first_error) = (Vec::new(), None);
    let wanted = config.log_dirs.iter().filter(|_| config.roles.broker);
    for path in wanted.filter(|path| **path != config.metadata_log_dir) {
        let dir = match LogDir::open(disk.clone(), path) {
            Ok(dir) => dir,
            Err(locked @ DirError::Locked(_)) => return Err(StartError::Dir(locked)),
            Err(error) => {
                tracing::error!(
                    dir = %path.display(),
                    %error,
                    cluster_id,
                    "log directory is offline; repair or replace it, then restart"
                );
                missing.push(path.clone());
                first_error.get_or_insert(error);
                continue;
            }
        };
        check_identity(config, &dir, Some(&cluster_id))?;
        if let Some(other) = others.iter().chain([&metadata]).find(|d| d.id == dir.id) {
            let what = format!("has the same directory.id as {}: it is a copy", other.path.display());
            return Err(StartError::Foreign { dir: path.clone(), what });
        }
        others.push(dir);
    }
    // No directory is marked before all of them are known to belong to this node.
    metadata.mark_in_use().map_err(StartError::Dir)?;
    others.retain(|dir| match dir.mark_in_use() {
        Ok(()) => true,
        Err(error) => {
            tracing::error!(
                dir = %dir.path.display(),
                %error,
                "log directory is offline; repair or replace it, then restart"
            );
            missing.push(dir.path.clone());
            false
        }
    });
    let serves = others.len() + usize::from(config.log_dirs.contains(&config.metadata_log_dir));
    if let (true, 0, Some(first)) = (config.roles.broker, serves, missing.first()) {
        let error = std::io::Error::other("this directory cannot be used, and no other is left");
        return Err(StartError::Dir(first_error.unwrap_or(DirError::Io(first.clone(), error))));
    }
    // The recovery and the first election may need the space of the spare files.
    for dir in others.iter().chain([&metadata]) {
        let _ = storage::free_space::measure(&**disk, &dir.path);
    }
    // The directories keep the order of `log.dirs`. A separate metadata directory comes last.
    let place = |dir: &LogDir| config.log_dirs.iter().position(|path| *path == dir.path).unwrap_or(usize::MAX);
    let mut log_dirs = others;
    log_dirs.push(metadata);
    log_dirs.sort_by_key(place);
    Ok(OpenDirectories { log_dirs, missing, cluster_id })
}

/// Checks that the directory belongs to this node and to `cluster`, and returns its cluster id.
fn check_identity(config: &NodeConfig, dir: &LogDir, cluster: Option<&str>) -> Result<String, StartError> {
    let foreign = |what: String| StartError::Foreign { dir: dir.path.clone(), what };
    match dir.meta.node_id {
        Some(id) if id == config.node_id => {}
        other => {
            let stored = other.map_or("no node id".to_owned(), |id| format!("node.id={id}"));
            return Err(foreign(format!(
                "meta.properties says {stored}, the configuration says node.id={}; use the directory of this node, or the configuration of that one",
                config.node_id
            )));
        }
    }
    let id = dir.meta.cluster_id.clone();
    let id = id.ok_or_else(|| foreign("meta.properties has no cluster.id; format the directory again".to_owned()))?;
    match cluster.filter(|known| *known != id) {
        Some(known) => Err(foreign(format!("belongs to cluster {id}, the other directories to {known}"))),
        None => Ok(id),
    }
}

/// Opens the metadata log and reads the bootstrap records that `storage format` wrote.
fn open_metadata(
    quorum: QuorumConfig,
    dir: &LogDir,
    config: &NodeConfig,
    disk: &DiskRef,
    seed: u64,
    now: Now,
) -> Result<(Quorum, Vec<Vec<u8>>), StartError> {
    let path = dir.path.join("__cluster_metadata-0");
    let failed = |error: std::io::Error| StartError::Metadata { dir: path.clone(), error: error.to_string() };
    disk.create_dir_all(&path).map_err(failed)?;
    let log_config = crate::settings::metadata_log_config(config);
    let quorum = Quorum::open(quorum, disk.clone(), &path, log_config, dir.evidence(), now, seed).map_err(failed)?;
    Ok((quorum, read_bootstrap(disk, &dir.path).map_err(failed)?))
}

fn quorum_config(config: &NodeConfig, dir: &LogDir, cluster_id: &str, planted: raft::PlantedFaults) -> QuorumConfig {
    let mut quorum = QuorumConfig::new(config.node_id, dir.id, cluster_id);
    quorum.can_be_voter = config.roles.controller;
    quorum.auto_join = config.controller_quorum_auto_join_enable;
    quorum.static_voters = config
        .controller_quorum_voters
        .iter()
        .map(|(id, host, port)| (*id, Endpoint::new(host.clone(), *port)))
        .collect();
    quorum.bootstrap_servers = config
        .controller_quorum_bootstrap_servers
        .iter()
        .map(|(host, port)| Endpoint::new(host.clone(), *port))
        .collect();
    if let Some(name) = config.controller_listener_names.first() {
        quorum.listener_name.clone_from(name);
    }
    let mut listeners = Endpoints::none();
    if config.roles.controller {
        for endpoint in &config.controller_advertised {
            listeners.insert(&endpoint.name, Endpoint::new(endpoint.host.clone(), endpoint.port));
        }
    }
    quorum.listeners = listeners;
    quorum.election_timeout_ms = config.controller_quorum_election_timeout_ms;
    quorum.fetch_timeout_ms = config.controller_quorum_fetch_timeout_ms;
    quorum.election_backoff_max_ms = config.controller_quorum_election_backoff_max_ms;
    quorum.request_timeout_ms = config.controller_quorum_request_timeout_ms;
    quorum.retry_backoff_ms = config.controller_quorum_retry_backoff_ms;
    quorum.fetch_max_bytes = config.controller_quorum_fetch_max_bytes;
    quorum.fetch_snapshot_max_bytes = config.controller_quorum_fetch_snapshot_max_bytes;
    quorum.retention_bytes = config.metadata_max_retention_bytes;
    quorum.retention_ms = config.metadata_max_retention_ms;
    quorum.planted = planted;
    quorum
}

/// The records of `bootstrap.checkpoint`, none if there is no such file.
fn read_bootstrap(disk: &DiskRef, dir: &std::path::Path) -> std::io::Result<Vec<Vec<u8>>> {
    let path = dir.join(BOOTSTRAP_CHECKPOINT);
    if !disk.exists(&path) {
        return Ok(Vec::new());
    }
    let bytes = disk.read(&path)?;
    let damaged = |error: &dyn fmt::Display| {
        std::io::Error::new(std::io::ErrorKind::InvalidData, format!("{}: {error}", path.display()))
    };
    let mut scratch = Scratch::default();
    let mut out = Vec::new();
    for batch in Batches::new(&bytes) {
        let batch = batch.map_err(|e| damaged(&e))?;
        batch.verify_crc().map_err(|e| damaged(&e))?;
        if batch.header.is_control() {
            continue;
        }
        for record in batch.records(&mut scratch).map_err(|e| damaged(&e))? {
            let record = record.map_err(|e| damaged(&e))?;
            out.push(record.value.unwrap_or_default().to_vec());
        }
    }
    Ok(out)
}
