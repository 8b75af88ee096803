//! Runs a dedicated MirrorMaker 2 next to the destination.

use std::path::Path;

use acceptance::cluster::Cluster;
use acceptance::jars::{Kafka, PREVIOUS_KAFKA_VERSION};
use acceptance::process::Running;

/// The heap grows on demand, so the resident memory is not a fixed setting.
const JVM: &[&str] = &["-Xms256m", "-Xmx2g", "-XX:+UseG1GC", "-XX:MaxGCPauseMillis=20"];

/// The long session lets the worker keep its tasks while it is frozen for the backlog.
const SETTINGS: &str = "\
clusters=a,b
a->b.enabled=true
replication.policy.class=org.apache.kafka.connect.mirror.IdentityReplicationPolicy
emit.heartbeats.enabled=false
sync.topic.acls.enabled=false
sync.group.offsets.enabled=true
offset-syncs.topic.location=target
replication.factor=1
checkpoints.topic.replication.factor=1
heartbeats.topic.replication.factor=1
offset-syncs.topic.replication.factor=1
offset.storage.replication.factor=1
status.storage.replication.factor=1
config.storage.replication.factor=1
b.session.timeout.ms=120000
b.rebalance.timeout.ms=120000
a.consumer.max.partition.fetch.bytes=8388608
a.consumer.max.poll.records=5000
a.consumer.receive.buffer.bytes=-1
b.producer.batch.size=262144
b.producer.buffer.memory=67108864
b.producer.send.buffer.bytes=-1
b.producer.enable.idempotence=true
b.producer.max.in.flight.requests.per.connection=5
";

pub fn start(root: &Path, source: &str, destination: &Cluster) -> Result<Running, String> {
    let (file, servers) = (destination.dir.join("mirror-maker.properties"), destination.bootstrap());
    let tasks = std::thread::available_parallelism().map_or(1, usize::from);
    let text = format!("{SETTINGS}tasks.max={tasks}\na.bootstrap.servers={source}\nb.bootstrap.servers={servers}\n");
    std::fs::write(&file, text).map_err(|e| format!("{}: {e}", file.display()))?;
    let jars = Kafka::of_artifact(root, "connect-mirror", PREVIOUS_KAFKA_VERSION)?;
    let mut command = jars.java("org.apache.kafka.connect.mirror.MirrorMaker", JVM);
    command.arg(&file).args(["--clusters", "b"]);
    Running::heard(command, &file.with_extension("err"), drop).map(|(java, _)| java)
}
