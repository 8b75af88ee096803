//! What the start scripts of apache/kafka and confluentinc/cp-kafka do besides translating variables, and the node that
//! a container is if nobody says anything else.

use super::settings::Settings;
use super::variables::{ReadFile, Variables};
use crate::cub::everywhere;

const SECRETS: &str = "/etc/kafka/secrets";

/// The variables for key and trust stores name files below [`SECRETS`]: the stores, and those with their passwords.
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

/// A broker that says only where it is to be found listens there on all addresses.
pub fn listeners(settings: &mut Settings) {
    let Some(advertised) = settings.get("advertised.listeners").map(str::to_owned) else { return };
    if settings.has("listeners") || settings.get("process.roles") == Some("controller") {
        return;
    }
    let origin = settings.origin("advertised.listeners").unwrap_or_default().to_owned();
    settings.set("listeners", everywhere(&advertised), &origin);
}

/// A broker that had a ZooKeeper for itself does without: one with the id of a first broker, whose ZooKeeper is beside it, or
/// whose internal topics have one copy, or that only its own machine finds. Any other may have been one of several.
// DIFFERS: Apache Kafka 4 refuses every configuration of the time of ZooKeeper.
fn leave_zookeeper(settings: &mut Settings, remarks: &mut Vec<String>) -> Result<(), String> {
    let Some(address) = settings.get("zookeeper.connect") else { return Ok(()) };
    let origin = settings.origin("zookeeper.connect").unwrap_or("zookeeper.connect").to_owned();
    let is_first = |key| settings.get(key).is_none_or(|id| ["0", "1"].contains(&id));
    let is_beside = ["localhost:", "127.0.0.1:"].iter().any(|host| address.starts_with(host)) && !address.contains(',');
    let is_single = is_beside || settings.get(COPIES[0]) == Some("1") || is_found_here_only(settings);
    if !(is_single && is_first("node.id") && is_first("broker.id")) {
        return Err(format!(
            "{origin}: Kafka needs no ZooKeeper any more. For a single node remove this variable and the service zookeeper, \
             nothing else is needed. Several nodes need KAFKA_PROCESS_ROLES=broker,controller, KAFKA_NODE_ID, \
             KAFKA_CONTROLLER_LISTENER_NAMES=CONTROLLER, KAFKA_CONTROLLER_QUORUM_VOTERS=1@first:9093,2@second:9093,… and in \
             KAFKA_LISTENERS a CONTROLLER://:9093 as well. Data of a cluster with ZooKeeper are migrated with Apache Kafka 3.9."
        ));
    }
    settings.remove_all("zookeeper.");
    let authorizer = settings.get("authorizer.class.name").unwrap_or_default();
    if ["kafka.security.authorizer.AclAuthorizer", "kafka.security.auth.SimpleAclAuthorizer"].contains(&authorizer) {
        let origin = settings.origin("authorizer.class.name").unwrap_or_default().to_owned();
        settings.set("authorizer.class.name", "org.apache.kafka.metadata.authorizer.StandardAuthorizer", &origin);
    }
    remarks.push(format!(
        "{origin} has no effect: this broker is a cluster of its own, and needs no ZooKeeper. If it had others beside it, give \
         all of them KAFKA_PROCESS_ROLES"
    ));
    Ok(())
}

/// A node of its own, broker and controller, unless a role is given.
pub fn single_node(settings: &mut Settings, remarks: &mut Vec<String>) -> Result<(), String> {
    if settings.has("process.roles") {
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
            let port = (9093..).find(|port| !taken(port)).unwrap_or(9093);
            append(settings, "listeners", &format!("{start}localhost:{port}"));
            port.to_string()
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
    one_copy(settings);
    Ok(())
}

/// Whom nobody else can find has no other brokers, and nowhere to put the copies of internal topics that Kafka wants if
/// nothing is said.
// DIFFERS: Apache Kafka's image leaves such a node without consumer groups.
pub fn alone(settings: &mut Settings, remarks: &mut Vec<String>) {
    let get = |key: &str| settings.get(key).unwrap_or_default();
    let is_all = ["broker", "controller"].iter().all(|role| get("process.roles").contains(role))
        && !get("controller.quorum.voters").contains(',')
        && !get("controller.quorum.bootstrap.servers").contains(',');
    if is_all && is_found_here_only(settings) && !settings.has(COPIES[0]) {
        one_copy(settings);
        remarks.push("advertised on localhost only: this node is alone, and internal topics have one copy".to_owned());
    }
}

fn is_found_here_only(settings: &Settings) -> bool {
    let is_here = |listener: &str| {
        let host = listener.split_once("://").and_then(|(_, address)| address.rsplit_once(':')).map(|(host, _)| host);
        host.is_some_and(|host| ["localhost", "127.0.0.1"].contains(&host))
    };
    settings.get("advertised.listeners").is_some_and(|advertised| advertised.split(',').all(is_here))
}

const COPIES: [&str; 5] = [
    "offsets.topic.replication.factor",
    "transaction.state.log.replication.factor",
    "transaction.state.log.min.isr",
    "share.coordinator.state.topic.replication.factor",
    "share.coordinator.state.topic.min.isr",
];

/// Internal topics as Kafka's own file for a single node has them.
pub fn one_copy(settings: &mut Settings) {
    for key in COPIES {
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
        alone(&mut settings, &mut Vec::new());
        Ok(settings)
    }

    #[test]
    fn a_node_of_its_own() {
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
        let copies = (COPIES[0], "1");
        let (here, acls) = (
            ("advertised.listeners", "A://localhost:9092"),
            ("authorizer.class.name", "kafka.security.authorizer.AclAuthorizer"),
        );
        for alone in [&[there, copies][..], &[there, copies, ("broker.id", "1")], &[beside], &[there, here, acls]] {
            let made = made_of(alone).unwrap();
            assert!(!made.has("zookeeper.connect") && made.has("controller.quorum.voters"));
            assert!(made.get(acls.0).is_none_or(|name| name.ends_with(".StandardAuthorizer")));
        }
        for one_of_several in [&[there][..], &[there, copies, ("broker.id", "2")], &[there, (COPIES[0], "3")]] {
            assert!(made_of(one_of_several).unwrap_err().starts_with("KAFKA_X: Kafka needs no ZooKeeper"));
        }
    }

    #[test]
    fn only_who_is_alone_has_single_copies() {
        let copies = |address: &str| {
            let roles = [("process.roles", "broker,controller"), ("controller.quorum.voters", "1@a:9093")];
            let made = made_of(&[roles[0], roles[1], ("advertised.listeners", address)]).unwrap();
            made.get("offsets.topic.replication.factor").map(str::to_owned)
        };
        assert_eq!(copies("A://localhost:9092").as_deref(), Some("1"));
        assert_eq!(copies("A://localhost:9092,B://a:9092"), None);
    }
}
