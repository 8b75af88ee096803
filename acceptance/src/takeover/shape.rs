//! The layout of a cluster: combined or separate roles, and static or dynamic voters.

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::Ground;
use crate::cluster::{CLUSTER_ID, Cluster, Plan};
use crate::process::finish;
use crate::secured::{ADD_ADMIN, Certificates};
use crate::tiered::{SHORT_INTERVALS, Store};

#[derive(Clone, Copy)]
pub struct Shape {
    /// The cluster has three controllers and three brokers instead of three combined nodes.
    pub is_apart: bool,
    /// The voters are in the log (`--initial-controllers`), not in `controller.quorum.voters`.
    pub is_dynamic: bool,
    /// Every node has two log directories.
    pub has_two_dirs: bool,
    /// Every listener has TLS and logins, and ACLs are enforced.
    pub is_secured: bool,
    /// Aiven's plugin writes compressed and encrypted segments to a file store.
    pub is_tiered: bool,
}

/// These limits are small, so that snapshots, rolls, compaction and metadata retention happen within minutes.
const SETTINGS: &str = "\
    metadata.log.max.record.bytes.between.snapshots=4096\n\
    metadata.log.max.snapshot.interval.ms=5000\n\
    metadata.max.retention.bytes=40000\n\
    offsets.topic.num.partitions=3\n\
    transaction.state.log.num.partitions=3\n\
    group.initial.rebalance.delay.ms=0\n\
    log.cleaner.dedupe.buffer.size=4194304\n\
    log.cleaner.backoff.ms=1000\n\
    log.retention.hours=1000\n";

/// A segment has several chunks, and the topic for remote metadata is small, because a JVM is slow to load its partitions.
const TIERED_SETTINGS: &str = "rsm.config.chunk.size=8192\nrlmm.config.remote.log.metadata.topic.num.partitions=3\n";

impl Shape {
    pub fn nodes(self) -> Vec<i32> {
        (1..=if self.is_apart { 6 } else { 3 }).collect()
    }

    pub fn is_controller(self, id: i32) -> bool {
        id <= 3
    }

    pub fn is_broker(self, id: i32) -> bool {
        !self.is_apart || id > 3
    }

    fn properties(self, plan: &Plan, plugin: Option<&str>) -> String {
        let quorum = if self.is_dynamic { plan.dynamic_voters() } else { plan.static_voters(3) };
        let clients = if self.is_secured { "SASL_SSL" } else { "PLAINTEXT" };
        let (broker, controller) = (plan.client_port(), plan.controller_port(plan.id));
        let (broker, controller) =
            (format!("{clients}://127.0.0.1:{broker}"), format!("CONTROLLER://127.0.0.1:{controller}"));
        let mut role = match (self.is_apart, plan.id) {
            (false, _) => format!("process.roles=broker,controller\nlisteners={broker},{controller}\n"),
            (true, 1..=3) => format!("process.roles=controller\nlisteners={controller}\n"),
            (true, _) => format!("process.roles=broker\nlisteners={broker}\n"),
        };
        role += &match self.is_secured {
            true => Certificates::beside(&plan.log_dir).node_settings(plan.id),
            false => "inter.broker.listener.name=PLAINTEXT\n".to_owned(),
        };
        if plugin.is_some() {
            let store = Store::beside(&plan.log_dir);
            role +=
                &format!("{}{}{SHORT_INTERVALS}{TIERED_SETTINGS}", store.settings(plugin), store.encryption_settings());
        }
        let dirs: Vec<String> = self.dirs_in(&plan.log_dir).iter().map(|dir| dir.display().to_string()).collect();
        format!("{role}{quorum}{SETTINGS}log.dirs={}\n", dirs.join(","))
    }

    fn dirs_in(self, dir: &Path) -> Vec<PathBuf> {
        if self.has_two_dirs { vec![dir.join("a"), dir.join("b")] } else { vec![dir.to_owned()] }
    }

    /// The first directory holds the metadata log.
    pub fn log_dirs(self, cluster: &Cluster, id: i32) -> Vec<PathBuf> {
        self.dirs_in(&cluster.node(id).log_dir)
    }

    /// Lays out the cluster and formats it with Apache Kafka's tool.
    pub fn cluster(self, ground: &Ground, name: &str) -> Result<Cluster, String> {
        let nodes = self.nodes();
        let plugin = self.is_tiered.then(|| ground.kafka.aiven_plugin()).transpose()?;
        let cluster =
            Cluster::lay_out(&ground.env, name, nodes.len(), &|plan| self.properties(plan, plugin.as_deref()))?;
        if self.is_tiered {
            Store::beside(&cluster.node(1).log_dir).create_key_pair()?;
        }
        if self.is_secured {
            Certificates::beside(&cluster.node(1).log_dir).make(&ground.env, nodes.len())?;
        }
        let voters = cluster.initial_controllers();
        // Each format needs a JVM, so they run in parallel.
        std::thread::scope(|scope| {
            let formats: Vec<_> = nodes
                .iter()
                .map(|id| {
                    let mut command = ground.kafka.tool("kafka.tools.StorageTool");
                    command.args(["format", "-t", CLUSTER_ID, "-c"]).arg(&cluster.node(*id).properties);
                    if self.is_dynamic && self.is_controller(*id) {
                        command.args(["--initial-controllers", &voters]);
                    }
                    if self.is_secured {
                        command.args(ADD_ADMIN);
                    }
                    scope.spawn(|| finish(command, "", Duration::from_secs(90))?.good().map(drop))
                })
                .collect();
            formats.into_iter().try_for_each(|f| f.join().map_err(|_| "a thread panicked".to_owned())?)
        })?;
        Ok(cluster)
    }
}
