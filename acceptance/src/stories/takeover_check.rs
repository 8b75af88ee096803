//! Tests `zwirn takeover check` and the server's own check on a real Apache Kafka node. The node is first one that
//! Zwirn can take over, and then one with many features, among them a plugin for tiered storage that Zwirn cannot replace.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use super::cluster::{CLUSTER_ID, Cluster, Plan, files_under};
use super::process::Output;
use super::{Env, Side, expect, wait_until, wire};
use crate::process;
use crate::tiered::{ONE_NODE, Store};

const SETTINGS: &str = "offsets.topic.replication.factor=1\noffsets.topic.num.partitions=3\n\
    transaction.state.log.replication.factor=1\ntransaction.state.log.min.isr=1\n\
    share.coordinator.state.topic.replication.factor=1\nshare.coordinator.state.topic.min.isr=1\n\
    share.coordinator.state.topic.num.partitions=3\n\
    group.coordinator.rebalance.protocols=classic,consumer,share,streams\ngroup.initial.rebalance.delay.ms=0\n";

fn plain(plan: &Plan) -> String {
    format!("process.roles=broker,controller\n{}{}{SETTINGS}", plan.static_voters(1), plan.combined_listeners())
}

/// The further settings for the node's second start. `port` is free, and `classes` holds a remote storage that keeps
/// nothing.
fn rich(port: u16, listeners: &str, classes: &str) -> String {
    format!(
        "listeners={listeners},SECURE://127.0.0.1:{port}\n\
         listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,SECURE:SASL_PLAINTEXT\n\
         sasl.enabled.mechanisms=SCRAM-SHA-256\n\
         listener.name.secure.scram-sha-256.sasl.jaas.config=\
         org.apache.kafka.common.security.scram.ScramLoginModule required;\n\
         delegation.token.secret.key=not-a-secret\n\
         authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer\n\
         super.users=User:ANONYMOUS\n\
         replica.selector.class=org.apache.kafka.common.replica.RackAwareReplicaSelector\n\
         remote.log.storage.system.enable=true\nremote.log.storage.manager.class.name=NowhereStorage\n\
         remote.log.storage.manager.class.path={classes}\nremote.log.metadata.manager.listener.name=PLAINTEXT\n\
         rlmm.config.remote.log.metadata.topic.replication.factor=1\n\
         rlmm.config.remote.log.metadata.topic.num.partitions=1\n"
    )
}

/// The lines that the check must print for the running cluster, and for the files.
const RUNNING: &[&str] = &[
    "ok       share groups",
    "REFUSED  tiered",
    "remote.log.storage.system.enable=true: records in remote storage",
    "access control",
];
const FILES: &[&str] = &[
    "ok       share.version",
    "REFUSED  tiered",
    "remote.log.storage.system.enable=true: records in remote storage",
    "access control",
    "ok       meta.properties",
    "ok       metadata.version",
];

struct Node<'a> {
    env: &'a Env,
    cluster: Cluster,
    servers: String,
    properties: String,
}

pub fn story(env: &Env, notes: &mut Vec<String>) -> Result<(), String> {
    let cluster = Cluster::prepare_as(env, "takeover-check", &plain)?;
    let servers = format!("127.0.0.1:{}", cluster.node(1).port);
    let properties = cluster.node(1).properties.to_string_lossy().into_owned();
    let mut node = Node { env, cluster, servers, properties };
    node.plain_life()?;
    node.rich_life()?;
    notes.push(format!(
        "a plain node can go on, and one with tiered topics only with Aiven's plugin: {} lines",
        RUNNING.len() + FILES.len()
    ));
    node.cluster.done();
    Ok(())
}

impl Node<'_> {
    fn plain_life(&mut self) -> Result<(), String> {
        let format = ["format", "-t", CLUSTER_ID, "-c", &self.properties];
        self.env.kafka("kafka.tools.StorageTool", &format, "")?.good()?;
        self.start_kafka()?;
        self.zwirn(&["topics", "--create", "--topic", "plain", "--partitions", "2"])?.good()?;
        self.produce("plain")?;
        self.zwirn(&[
            "console-consumer",
            "--topic",
            "plain",
            "--group",
            "g",
            "--from-beginning",
            "--max-messages",
            "3",
        ])?
        .good()?;
        self.zwirn(&["takeover", "check"])?
            .good()?
            .has("ok       classic groups")?
            .has("Can be taken over as it is.")?;
        // A running JVM must block every command that would touch its files.
        self.check_files(&[])?.code_is(1)?.has("in use")?;
        refused(&self.server(&[])?, "a running process holds .lock")?;
        self.stop()?;
        self.check_files(&[])?.good()?.has("Can be taken over as it is.")?;
        let before = self.content();
        let other = ["--override", "node.id=2", "--override", "controller.quorum.voters=2@127.0.0.1:1"];
        refused(&self.server(&other)?, "says node.id=1, the configuration says node.id=2")?;
        self.is_untouched(&before)?;
        self.start_zwirn()?;
        self.reads("plain")?;
        self.stop()?;
        self.check_files(&[])?.good().map(drop)
    }

    fn rich_life(&mut self) -> Result<(), String> {
        let was = fs::read_to_string(&self.properties).map_err(|e| e.to_string())?;
        let listeners = was.lines().rev().find_map(|line| line.strip_prefix("listeners=")).unwrap_or_default();
        let port = self.cluster.node(2).port;
        let text = format!("{was}{}", rich(port, listeners, &self.storage_class()?));
        fs::write(&self.properties, text).map_err(|e| e.to_string())?;
        self.start_kafka()?;
        self.use_everything()?;
        let said = self.zwirn(&["takeover", "check"])?.code_is(1)?;
        RUNNING.iter().try_fold(said, |said, line| said.has(line))?;
        self.stop()?;
        let said = self.check_files(&[])?.code_is(1)?;
        FILES.iter().try_fold(said, |said, line| said.has(line))?;
        let before = self.content();
        refused(&self.server(&[])?, "remote.log.storage.system.enable")?;
        // The keys are removed, but the data that they produced remains.
        fs::write(&self.properties, &was).map_err(|e| e.to_string())?;
        refused(&self.server(&[])?, "set zwirn.takeover.accept=tiered-topics")?;
        self.is_untouched(&before)?;
        self.accepts_aivens_plugin(&was)?;
        fs::write(&self.properties, &was).map_err(|e| e.to_string())?;
        let accepted = "tiered-topics";
        self.check_files(&["--accept", accepted])?.good()?;
        fs::write(&self.properties, format!("{was}zwirn.takeover.accept={accepted}\n")).map_err(|e| e.to_string())?;
        self.start_zwirn()?;
        self.reads("plain")?;
        self.lists_share_group()?;
        self.stop()?;
        self.start_kafka()?;
        self.lists_share_group()?;
        self.stop()
    }

    /// The same files are accepted if the properties name Aiven's plugin. Zwirn does not need its jars.
    fn accepts_aivens_plugin(&mut self, plain: &str) -> Result<(), String> {
        let plugin = Store::beside(&self.cluster.node(1).log_dir).settings(Some("/no/such/jars/*"));
        fs::write(&self.properties, format!("{plain}{plugin}{ONE_NODE}")).map_err(|e| e.to_string())?;
        self.check_files(&[])?.good()?.has("tiered topics")?;
        self.start_zwirn()?;
        self.produce("tiered")?;
        self.reads("tiered")?;
        self.stop()
    }

    fn lists_share_group(&self) -> Result<(), String> {
        let list = format!("--bootstrap-server {} --list", self.servers);
        // A JVM lists no groups until its coordinator has loaded them.
        wait_until(Duration::from_secs(30), "the share group", || {
            self.env.kafka_line("consumer.group.ShareGroupCommand", &list)?.good()?.has("g-share").map(drop)
        })
        .map(drop)
    }

    /// Compiles the remote storage and returns its class directory.
    fn storage_class(&self) -> Result<String, String> {
        let kafka = self.env.kafka.as_ref().map_err(String::from)?;
        let dir = self.cluster.dir.join("classes");
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("java/NowhereStorage.java");
        let mut javac = Command::new("javac");
        javac.arg("-cp").arg(kafka.libs().join("*")).arg("-d").arg(&dir).arg(source);
        process::run(javac)?;
        Ok(format!("{}/", dir.display()))
    }

    fn use_everything(&self) -> Result<(), String> {
        let tiered = ["topics", "--create", "--topic", "tiered", "--config", "remote.storage.enable=true"];
        self.zwirn(&tiered)?.good()?;
        let servers = &self.servers;
        self.env.kafka("org.apache.kafka.tools.ConfigCommand", &self.scram(), "")?.good()?;
        let acl = format!("--bootstrap-server {servers} --add --allow-principal User:a --operation Read --topic plain");
        self.env.kafka("org.apache.kafka.tools.AclCommand", &acl.split(' ').collect::<Vec<_>>(), "")?.good()?;
        let share = format!("--bootstrap-server {servers} --topic plain --group g-share --timeout-ms 5000");
        self.env.kafka_line("consumer.ConsoleShareConsumer", &share)?.good().map(drop)
    }

    fn scram(&self) -> [&str; 8] {
        let credentials = "SCRAM-SHA-256=[iterations=4096,password=x]";
        let who = ["--bootstrap-server", &self.servers, "--alter", "--add-config", credentials];
        [who[0], who[1], who[2], who[3], who[4], "--entity-type", "users", "--entity-name=a"]
    }

    fn zwirn(&self, args: &[&str]) -> Result<Output, String> {
        self.env.zwirn(&[args, &["--bootstrap-server", &self.servers]].concat())
    }

    fn check_files(&self, more: &[&str]) -> Result<Output, String> {
        self.env.zwirn(&[&["takeover", "check", "--config", &self.properties][..], more].concat())
    }

    /// Runs a node that is expected to exit by itself.
    fn server(&self, more: &[&str]) -> Result<Output, String> {
        self.env.zwirn(&[&["server", &self.properties][..], more].concat())
    }

    fn produce(&self, topic: &str) -> Result<(), String> {
        let args = ["console-producer", "--bootstrap-server", &self.servers, "--topic", topic, "--sync"];
        self.env.zwirn_with_input(&args, "a\nb\nc\n")?.good().map(drop)
    }

    fn reads(&self, topic: &str) -> Result<(), String> {
        let read =
            self.zwirn(&["console-consumer", "--topic", topic, "--from-beginning", "--max-messages", "3"])?.good()?;
        let mut lines: Vec<&str> = read.stdout.lines().collect();
        lines.sort_unstable();
        expect(lines == ["a", "b", "c"], || format!("read {lines:?}"))
    }

    fn start_kafka(&mut self) -> Result<(), String> {
        self.cluster.start_as(self.env, Side::Kafka, 1)?;
        self.serves()
    }

    fn start_zwirn(&mut self) -> Result<(), String> {
        self.cluster.start_node(1)?;
        self.serves()
    }

    fn serves(&self) -> Result<(), String> {
        wait_until(Duration::from_secs(60), "the node to serve", || {
            let brokers = wire::metadata(self.cluster.node(1).port, "no-such-topic")?.brokers;
            expect(brokers == [1], || format!("it sees {brokers:?}"))
        })
        .map(drop)
    }

    fn stop(&mut self) -> Result<(), String> {
        self.cluster.stop(1, Duration::from_secs(60)).map(drop)
    }

    /// Returns every file of the node.
    fn content(&self) -> BTreeMap<String, Vec<u8>> {
        let files = files_under(&self.cluster.node(1).log_dir, "");
        files.into_iter().map(|path| (path.display().to_string(), fs::read(&path).unwrap_or_default())).collect()
    }

    fn is_untouched(&self, before: &BTreeMap<String, Vec<u8>>) -> Result<(), String> {
        let now = self.content();
        let changed = before.iter().find(|(path, bytes)| now.get(*path) != Some(bytes));
        expect(changed.is_none() && now.len() == before.len(), || {
            format!("a server that did not start has written: {:?}", changed.map(|(path, _)| path))
        })
    }
}

fn refused(output: &Output, why: &str) -> Result<(), String> {
    let is_refused = output.code == Some(1) && output.stderr.contains(why);
    expect(is_refused, || output.complaint(&format!("it should be refused: {why}")))
}
