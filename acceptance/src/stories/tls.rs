//! TLS everywhere: between controllers, between brokers, and with clients that know nothing of us, which show a
//! certificate. Keys are replaced while all of it runs.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use super::cluster::Cluster;
use super::process::finish;
use super::{Env, expect, wait_until, wire};
use crate::missing::require;
use crate::ports::free_ports;

const TOPIC: &str = "locked";
const SOON: Duration = Duration::from_secs(30);
/// Stores that `crates/tls` has for its tests: a node's for 127.0.0.1, a client's, and who signed both.
const STORES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../crates/tls/tests/data");

pub fn story(env: &Env, notes: &mut Vec<String>) -> Result<(), String> {
    let ports = free_ports(3)?;
    // The plain listener is there for this story's own questions.
    let mut cluster = Cluster::prepare(env, "tls", "")?;
    let key_store = cluster.dir.join("node.jks");
    fs::copy(format!("{STORES}/node.jks"), &key_store).map_err(|e| e.to_string())?;
    for id in 1..=3 {
        let path = cluster.node(id).properties.clone();
        let text = fs::read_to_string(&path).map_err(|e| e.to_string())?;
        let own = text.lines().find_map(|line| line.strip_prefix("listeners=")).ok_or("the node has no listeners")?;
        let more = format!(
            "listeners={own},SSL://127.0.0.1:{}\ninter.broker.listener.name=SSL\n\
             listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:SSL,SSL:SSL\n\
             ssl.keystore.location={}\nssl.keystore.password=changeit\nssl.client.auth=required\n\
             ssl.truststore.location={STORES}/ca.pem\nssl.principal.mapping.rules=RULE:^CN=(.*?),.*$/$1/\n",
            ports[id as usize - 1],
            key_store.display()
        );
        fs::write(&path, text + &more).map_err(|e| e.to_string())?;
        cluster.format(env, id, &[])?;
        cluster.start_node(id)?;
    }
    cluster.wait_for_brokers(3)?;
    cluster.create_topic(env, TOPIC, 1, &[])?;

    let servers = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect::<Vec<_>>().join(",");
    java_writes(env, &cluster, &servers, "one\ntwo\n")?;
    let has_kcat = env.can_run("librdkafka", &require(&["kcat"]));
    let is_read = |expected: &str| if has_kcat { kcat_reads(&servers, expected) } else { Ok(()) };
    is_read("one\ntwo\n")?;

    let leader = cluster.leader(TOPIC)?;
    cluster.kill(leader)?;
    java_writes(env, &cluster, &servers, "three\n")?;
    cluster.start_node(leader)?;
    cluster.wait_for_isr(TOPIC, 3, SOON)?;
    is_read("one\ntwo\nthree\n")?;

    replace(&cluster, &key_store, b"no store", "the previous keys stay in use")?;
    is_read("one\ntwo\nthree\n")?;
    let good = fs::read(format!("{STORES}/node.jks")).map_err(|e| e.to_string())?;
    replace(&cluster, &key_store, &good, "keys and certificates are loaded anew")?;
    is_read("one\ntwo\nthree\n")?;

    // In the clear, at the wrong door.
    expect(wire::metadata(ports[0], TOPIC).is_err(), || "a listener with TLS answers plain text".to_owned())?;
    cluster.wait_until_said("the peer sends plain text")?;
    let clients = if has_kcat { "Java's client and librdkafka" } else { "Java's client" };
    notes.push(format!("{clients}, a killed leader, a broken and a new key store"));
    cluster.done();
    Ok(())
}

fn java_writes(env: &Env, cluster: &Cluster, servers: &str, lines: &str) -> Result<(), String> {
    let properties = cluster.dir.join("client.properties");
    let text = format!(
        "security.protocol=SSL\nssl.truststore.type=PEM\nssl.truststore.location={STORES}/ca.pem\n\
         ssl.keystore.type=PKCS12\nssl.keystore.location={STORES}/client.p12\nssl.keystore.password=changeit\nacks=all\n"
    );
    fs::write(&properties, text).map_err(|e| e.to_string())?;
    let config = properties.to_string_lossy().into_owned();
    let args = ["--bootstrap-server", servers, "--topic", TOPIC, "--producer.config", &config, "--sync"];
    env.kafka("org.apache.kafka.tools.ConsoleProducer", &args, lines)?.good().map(drop)
}

fn kcat_reads(servers: &str, expected: &str) -> Result<(), String> {
    let mut command = Command::new("kcat");
    command.args(["-C", "-b", servers, "-t", TOPIC, "-o", "beginning", "-e", "-q", "-X", "security.protocol=ssl"]);
    for (key, value) in [
        ("ssl.ca.location", format!("{STORES}/ca.pem")),
        ("ssl.keystore.location", format!("{STORES}/client.p12")),
        ("ssl.keystore.password", "changeit".to_owned()),
    ] {
        command.args(["-X", &format!("{key}={value}")]);
    }
    finish(command, "", SOON)?.good()?.stdout_is(expected).map(drop)
}

/// Every node takes the file up by itself, and says so.
fn replace(cluster: &Cluster, store: &Path, bytes: &[u8], said: &str) -> Result<(), String> {
    let count = |id| cluster.output_of(id).matches(said).count();
    let before = [1, 2, 3].map(count);
    let new = store.with_extension("new");
    fs::write(&new, bytes).and_then(|()| fs::rename(&new, store)).map_err(|e| e.to_string())?;
    wait_until(SOON, "every node to look at its new key store", || {
        expect([1, 2, 3].map(count).iter().zip(before).all(|(now, before)| *now > before), || {
            format!("the log lacks: {said}")
        })
    })
    .map(drop)
}
