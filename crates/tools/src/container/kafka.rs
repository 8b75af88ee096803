//! The settings that the start scripts of apache/kafka and confluentinc/cp-kafka derive, and the defaults of a single node.

use super::settings::Settings;
use super::variables::{ReadFile, Variables};
use crate::cub::everywhere;

const SECRETS: &str = "/etc/kafka/secrets";

/// The variables for key and trust stores name files in [`SECRETS`]: the stores, and the files that hold their passwords.
pub fn stores(variables: &Variables, file: ReadFile<'_>, settings: &mut Settings) -> Result<(), String> {
    let locations = [
        ("KAFKA_SSL_KEYSTORE_FILENAME", "ssl.keystore.location"),
        ("KAFKA_SSL_TRUSTSTORE_FILENAME", "ssl.truststore.location"),
    ];
    for (name, key) in locations {
        if let Some(store) = variables.get(name) {
            settings.set(key, format!("{SECRETS}/{store}"), name);
        }
    }
    let passwords = [
        ("KAFKA_SSL_KEYSTORE_CREDENTIALS", "ssl.keystore.password"),
        ("KAFKA_SSL_KEY_CREDENTIALS", "ssl.key.password"),
        ("KAFKA_SSL_TRUSTSTORE_CREDENTIALS", "ssl.truststore.password"),
    ];
    for (name, key) in passwords {
        if let Some(credentials) = variables.get(name) {
            let path = format!("{SECRETS}/{credentials}");
            let password = file(&path).map_err(|error| format!("{name}={credentials}: {path}: {error}"))?;
            settings.set(key, password.trim_end_matches(['\r', '\n']), name);
        }
    }
    Ok(())
}

/// Without `listeners`, a broker listens on its advertised ports, on all addresses.
pub fn listeners(settings: &mut Settings) {
    let Some(advertised) = settings.get("advertised.listeners").map(str::to_owned) else { return };
    if settings.has("listeners") || settings.get("process.roles") == Some("controller") {
        return;
    }
    let origin = settings.origin("advertised.listeners").unwrap_or_default().to_owned();
    settings.set("listeners", everywhere(&advertised), &origin);
}

/// Drops the ZooKeeper settings of a single broker. A broker counts as single if its id is 0 or 1, and its ZooKeeper is on
/// localhost, its internal topics have one replica, or it advertises only localhost. Any other may belong to a larger cluster.
// DIFFERS: A container with a single broker ignores its ZooKeeper settings. Apache Kafka 4 refuses to start.
fn leave_zookeeper(settings: &mut Settings, remarks: &mut Vec<String>) -> Result<(), String> {
    let Some(address) = settings.get("zookeeper.connect") else { return Ok(()) };
    let origin = settings.origin("zookeeper.connect").unwrap_or("zookeeper.connect").to_owned();
    let is_first = |key| settings.get(key).is_none_or(|id| ["0", "1"].contains(&id));
    let is_local = ["localhost:", "127.0.0.1:"].iter().any(|host| address.starts_with(host)) && !address.contains(',');
    let is_single =
        is_local || settings.get(INTERNAL_REPLICATION[0]) == Some("1") || advertises_only_localhost(settings);
    if !(is_single && is_first("node.id") && is_first("broker.id")) {
        return Err(format!(
            "{origin}: Kafka needs no ZooKeeper any more. For a single node remove this variable and the zookeeper service. \
              Several nodes need KAFKA_PROCESS_ROLES=broker,controller, KAFKA_NODE_ID, \
             KAFKA_CONTROLLER_LISTENER_NAMES=CONTROLLER, KAFKA_CONTROLLER_QUORUM_VOTERS=1@first:9093,2@second:9093,… and \
             CONTROLLER://:9093 in KAFKA_LISTENERS. Migrate the data of a ZooKeeper cluster with Apache Kafka 3.9."
        ));
    }
    settings.remove_all("zookeeper.");
    let authorizer = settings.get("authorizer.class.name").unwrap_or_default();
    if ["kafka.security.authorizer.AclAuthorizer", "kafka.security.auth.SimpleAclAuthorizer"].contains(&authorizer) {
        let origin = settings.origin("authorizer.class.name").unwrap_or_default().to_owned();
        settings.set("authorizer.class.name", "org.apache.kafka.metadata.authorizer.StandardAuthorizer", &origin);
    }
    remarks.push(format!(
        "{origin} has no effect: this broker runs as a single-node cluster without ZooKeeper. If the cluster has more \
         brokers, set KAFKA_PROCESS_ROLES on all of them"
    ));
    Ok(())
}

/// Makes the node a single broker and controller, unless the settings give it roles and a quorum.
pub fn single_node(settings: &mut Settings, remarks: &mut Vec<String>) -> Result<(), String> {
    if settings.has("process.roles") && !is_incomplete_combined_node(settings) {
        return Ok(());
    }
    leave_zookeeper(settings, remarks)?;
    let id = settings.get("node.id").or(settings.get("broker.id")).unwrap_or("1").to_owned();
    settings.offer("process.roles", "broker,controller");
    settings.offer("node.id", id.clone());
    settings.offer("controller.listener.names", "CONTROLLER");
    if !settings.has("listeners") {
        settings.offer("listeners", "PLAINTEXT://:9092");
        settings.offer("advertised.listeners", "PLAINTEXT://localhost:9092");
    }
    let controller = settings.get("controller.listener.names").unwrap_or_default();
    let controller = controller.split(',').next().unwrap_or_default().trim().to_owned();
    let listeners = settings.get("listeners").unwrap_or_default().to_owned();
    let start = format!("{controller}://");
    let port = match listeners.split(',').find_map(|listener| listener.trim().strip_prefix(&start)) {
        Some(address) => address.rsplit(':').next().unwrap_or_default().to_owned(),
        None => {
            let taken = |port: &u16| listeners.split(',').any(|l| l.trim().ends_with(&format!(":{port}")));
            let free = || format!("localhost:{}", (9093..).find(|port| !taken(port)).unwrap_or(9093));
            let mut voters = settings.get("controller.quorum.voters").unwrap_or_default().split(',');
            let own = voters.find_map(|voter| voter.trim().strip_prefix(&format!("{id}@")));
            let address = own.map_or_else(free, str::to_owned);
            append(settings, "listeners", &format!("{start}{address}"));
            address.rsplit(':').next().unwrap_or_default().to_owned()
        }
    };
    // Beside an SSL or SASL listener, the controller listener has no default protocol.
    if ["SSL://", "SASL_PLAINTEXT://"].iter().any(|secure| listeners.to_uppercase().contains(secure)) {
        let builtin = "PLAINTEXT:PLAINTEXT,SSL:SSL,SASL_PLAINTEXT:SASL_PLAINTEXT,SASL_SSL:SASL_SSL";
        settings.offer("listener.security.protocol.map", builtin);
    }
    let is_mapped = |map: &str| map.split(',').any(|pair| pair.trim().starts_with(&format!("{controller}:")));
    if !settings.get("listener.security.protocol.map").is_none_or(is_mapped) {
        append(settings, "listener.security.protocol.map", &format!("{controller}:PLAINTEXT"));
    }
    let names = listeners.split(',').filter_map(|listener| Some(listener.trim().split_once("://")?.0));
    let names: Vec<&str> = names.filter(|name| *name != controller).collect();
    if !names.contains(&"PLAINTEXT") && !settings.has("security.inter.broker.protocol") {
        settings.offer("inter.broker.listener.name", names.first().copied().unwrap_or_default());
    }
    if !settings.has("controller.quorum.bootstrap.servers") {
        settings.offer("controller.quorum.voters", format!("{id}@localhost:{port}"));
    }
    one_replica(settings);
    Ok(())
}

/// Such a node cannot start as it is. confluentinc/confluent-local fills in the rest.
fn is_incomplete_combined_node(settings: &Settings) -> bool {
    let needed: [&[&str]; 3] = [
        &["node.id", "broker.id"],
        &["controller.listener.names"],
        &["controller.quorum.voters", "controller.quorum.bootstrap.servers"],
    ];
    is_only_controller(settings) && !needed.iter().all(|keys| keys.iter().any(|key| settings.has(key)))
}

/// Whether the node is a broker and names no controller but itself.
pub fn is_only_controller(settings: &Settings) -> bool {
    let get = |key: &str| settings.get(key).unwrap_or_default();
    ["broker", "controller"].iter().all(|role| get("process.roles").contains(role))
        && !get("controller.quorum.voters").contains(',')
        && !get("controller.quorum.bootstrap.servers").contains(',')
}

/// A node that advertises only localhost has no other brokers, so its internal topics cannot have three replicas.
// DIFFERS: A container that advertises only localhost gives internal topics one replica. In Apache Kafka's image, consumer
// groups do not work on such a node.
pub fn localhost_only(settings: &mut Settings, remarks: &mut Vec<String>) {
    if is_only_controller(settings) && advertises_only_localhost(settings) && !settings.has(INTERNAL_REPLICATION[0]) {
        one_replica(settings);
        remarks.push("this node advertises only localhost, so internal topics have one replica".to_owned());
    }
}

fn advertises_only_localhost(settings: &Settings) -> bool {
    let is_here = |listener: &str| {
        let host = listener.split_once("://").and_then(|(_, address)| address.rsplit_once(':')).map(|(host, _)| host);
        host.is_some_and(|host| ["localhost", "127.0.0.1"].contains(&host))
    };
    settings.get("advertised.listeners").is_some_and(|advertised| advertised.split(',').all(is_here))
}

const INTERNAL_REPLICATION: [&str; 5] = [
    "offsets.topic.replication.factor",
    "transaction.state.log.replication.factor",
    "transaction.state.log.min.isr",
    "share.coordinator.state.topic.replication.factor",
    "share.coordinator.state.topic.min.isr",
];

/// Gives internal topics one replica, as Kafka's own file for a single node does.
pub fn one_replica(settings: &mut Settings) {
    for key in INTERNAL_REPLICATION {
        settings.offer(key, "1");
    }
}

fn append(settings: &mut Settings, key: &str, what: &str) {
    let value = format!("{},{what}", settings.get(key).unwrap_or_default());
    let origin = settings.origin(key).unwrap_or_default().to_owned();
    settings.set(key, value, &origin);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn made_of(pairs: &[(&str, &str)]) -> Result<Settings, String> {
        let mut settings = Settings::default();
        pairs.iter().for_each(|(key, value)| settings.set(key, *value, "KAFKA_X"));
        listeners(&mut settings);
        single_node(&mut settings, &mut Vec::new())?;
        localhost_only(&mut settings, &mut Vec::new());
        Ok(settings)
    }

    #[test]
    fn a_single_node_gets_a_controller_listener() {
        let map = ("listener.security.protocol.map", "HOST:PLAINTEXT");
        let made = made_of(&[("advertised.listeners", "HOST://localhost:9093"), map]).unwrap();
        assert_eq!(made.get("listeners"), Some("HOST://0.0.0.0:9093,CONTROLLER://localhost:9094"));
        assert_eq!(made.get("controller.quorum.voters"), Some("1@localhost:9094"));
        assert_eq!(made.get("inter.broker.listener.name"), Some("HOST"));
        assert_eq!(made.get("listener.security.protocol.map"), Some("HOST:PLAINTEXT,CONTROLLER:PLAINTEXT"));
        let secure = made_of(&[("advertised.listeners", "SASL_SSL://localhost:9092")]).unwrap();
        assert!(secure.get(map.0).is_some_and(|map| map.ends_with("SASL_SSL:SASL_SSL,CONTROLLER:PLAINTEXT")));
    }

    #[test]
    fn only_a_single_broker_leaves_its_zookeeper() {
        let (there, beside) = (("zookeeper.connect", "z:2181"), ("zookeeper.connect", "localhost:2181"));
        let copies = (INTERNAL_REPLICATION[0], "1");
        let (here, acls) = (
            ("advertised.listeners", "A://localhost:9092"),
            ("authorizer.class.name", "kafka.security.authorizer.AclAuthorizer"),
        );
        for alone in [&[there, copies][..], &[there, copies, ("broker.id", "1")], &[beside], &[there, here, acls]] {
            let made = made_of(alone).unwrap();
            assert!(!made.has("zookeeper.connect") && made.has("controller.quorum.voters"));
            assert!(made.get(acls.0).is_none_or(|name| name.ends_with(".StandardAuthorizer")));
        }
        for one_of_several in
            [&[there][..], &[there, copies, ("broker.id", "2")], &[there, (INTERNAL_REPLICATION[0], "3")]]
        {
            assert!(made_of(one_of_several).unwrap_err().starts_with("KAFKA_X: Kafka needs no ZooKeeper"));
        }
    }

    #[test]
    fn only_an_unreachable_node_defaults_to_one_replica() {
        let copies = |address: &str| {
            let roles = [("process.roles", "broker,controller"), ("controller.quorum.voters", "1@a:9093")];
            let own = [("node.id", "1"), ("controller.listener.names", "C")];
            let made = made_of(&[roles[0], roles[1], own[0], own[1], ("advertised.listeners", address)]).unwrap();
            made.get("offsets.topic.replication.factor").map(str::to_owned)
        };
        assert_eq!(copies("A://localhost:9092").as_deref(), Some("1"));
        assert_eq!(copies("A://localhost:9092,B://a:9092"), None);
    }
}
