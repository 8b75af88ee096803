//! Migrates from a secured Apache Kafka, on which the mirror's user has only the documented rights. A Kafka Streams
//! application moves across, and Apache Kafka finally starts on the destination's directory.

use super::{
    AUTHORIZER, Clients, Endpoint, LIMIT, SETTINGS, TOPIC, client_jars, eventually, wait_for_equal_logs, write,
};
use crate::batch::Batch;
use crate::cluster::Cluster;
use crate::env::{Env, Side, expect};
use crate::secured::{ADD_ADMIN, Certificates};
use crate::wire;

const PASSWORD: &str = "mirror-secret";
const POLICY_VIOLATION: i16 = 44;

pub fn story(env: &Env, notes: &mut Vec<String>) -> Result<(), String> {
    let Some(jars) = client_jars(env) else { return Ok(()) };
    let source = start_source(env)?;
    let mut clients = Clients::start(&jars, &source.dir)?;
    let mut destination = Cluster::start_second(env, "mirror-kafka-b", 1, &format!("{SETTINGS}{AUTHORIZER}"))?;
    let admin = login(&source, "admin", "a-secret")?;
    let old = Endpoint { config: Some(admin), ..Endpoint::new(env, &source) };
    let new = Endpoint::new(env, &destination);
    eventually("the source's start", || wire::connect(source.node(1).port))?;
    old.create_topic(TOPIC)?;
    for rights in ["Read --operation DescribeConfigs --topic *", "Describe --group * --cluster"] {
        old.run(&format!("acls --add --allow-principal User:mirror --operation {rights}"))?;
    }
    clients.connect(&old)?.run(&["start"])?;
    let config = create_mirror(&source, &old, &new)?;
    clients.run(&["work", "stop"])?;
    eventually("the share group", || clients.run(&["set-share-offset 17"]))?;

    ["words", "counts"].iter().try_for_each(|topic| old.create_topic(topic))?;
    clients.run(&["send-words", "start-streams"])?;
    check_metadata_sync(&old, &new)?;
    // The application leaves the last words for its restart on the destination.
    clients.run(&["check-counts", "stop-streams", "send-words"])?;
    [TOPIC, "words", "counts"].iter().try_for_each(|topic| wait_for_equal_logs(&source, &destination, topic))?;
    ["offsets", "share-offsets"].iter().try_for_each(|request| clients.wait_for_equal(request, &old, &new))?;
    let (code, _) = wire::produce(destination.node(1).port, TOPIC, &Batch::good().bytes())?;
    expect(code == POLICY_VIOLATION, || format!("the copy answers a producer with error {code}"))?;
    new.run(&format!("verify --mirror dr --source-config {config}"))?;

    new.run(&format!("mirror switchover dr --source-config {config}"))?;
    clients.connect(&new)?.run(&[
        "start-streams",
        "send-words",
        "start",
        "stop",
        "check",
        "check-counts",
        "stop-streams",
    ])?;
    expect(!destination.output_of(1).contains(PASSWORD), || "the node has logged the password".to_owned())?;

    destination.stop(1, LIMIT)?;
    destination.start_as(env, Side::Kafka, 1)?;
    destination.wait_for_brokers(1)?;
    notes.push(format!("{}; {}", clients.run(&["start", "stop", "check"])?, clients.run(&["check-counts"])?));
    source.done();
    destination.done();
    Ok(())
}

fn start_source(env: &Env) -> Result<Cluster, String> {
    let mut cluster = Cluster::lay_out(env, "mirror-kafka-a", 1, &|plan| {
        let listeners = plan.combined_listeners().replace("PLAINTEXT", "SASL_SSL");
        let security = Certificates::beside(&plan.log_dir).node_settings(1);
        let voters = plan.static_voters(1);
        format!("process.roles=broker,controller\n{voters}{listeners}{security}{SETTINGS}log.retention.hours=1000\n")
    })?;
    Certificates::beside(&cluster.node(1).log_dir).make(env, 1)?;
    let user = format!("SCRAM-SHA-512=[name=mirror,password={PASSWORD}]");
    cluster.format(env, 1, &[ADD_ADMIN, ["--add-scram", &user]].concat())?;
    cluster.start_as(env, Side::Kafka, 1)?;
    Ok(cluster)
}

/// Writes a client's properties, and returns their path.
fn login(source: &Cluster, user: &str, password: &str) -> Result<String, String> {
    let admin = Certificates::beside(&source.node(1).log_dir).client_settings();
    let text = admin.replace("\"admin\"", &format!("{user:?}")).replace("a-secret", password);
    write(source.dir.join(format!("{user}.properties")), &text)
}

/// Tries a wrong password in `create` and in a running mirror. Returns the file with the right one.
fn create_mirror(source: &Cluster, old: &Endpoint<'_>, new: &Endpoint<'_>) -> Result<String, String> {
    let config = login(source, "mirror", "wrong")?;
    let create = format!("mirror create dr --from {} --acls --mirror-config {config}", old.servers);
    new.try_run(&create)?.code_is(1)?;
    login(source, "mirror", PASSWORD)?;
    new.run(&create)?;
    let alter = |password| new.run(&format!("mirror alter dr --mirror-config {}", login(source, "mirror", password)?));
    alter("wrong")?;
    new.wait_for("mirror describe dr --failed", "login")?;
    alter(PASSWORD)?;
    new.wait_for_state(TOPIC, "MIRRORING")?;
    let report = new.run("mirror describe dr --json")?;
    expect(!report.stdout.contains(PASSWORD), || report.complaint("the report shows the password"))?;
    Ok(config)
}

fn check_metadata_sync(old: &Endpoint<'_>, new: &Endpoint<'_>) -> Result<(), String> {
    let (acl, configs) = ("--deny-principal User:guest --operation Read --topic orders", "configs --topic orders");
    old.run("topics --alter --topic orders --partitions 4")?;
    old.run(&format!("{configs} --alter --add-config segment.ms=7200000"))?;
    old.run(&format!("acls --add {acl}"))?;
    new.wait_for("topics --describe --topic orders", "PartitionCount: 4")?;
    // The retention is the default of the source's broker.
    for setting in ["segment.ms=7200000", "retention.ms=3600000000"] {
        new.wait_for(&format!("{configs} --describe"), setting)?;
    }
    new.wait_for("acls --list", "User:guest")?;
    old.run(&format!("acls --remove --force {acl}"))?;
    eventually("the removal of the ACL", || {
        let list = new.run("acls --list")?.has("User:mirror")?.stdout;
        expect(!list.contains("User:guest"), || list)
    })
}
