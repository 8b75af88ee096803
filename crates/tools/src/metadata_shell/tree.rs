//! Presents the cluster metadata as files and directories, with the names and formats of Apache Kafka's shell.

use std::collections::BTreeMap;
use std::fmt::Display;

use metadata::config::double_to_string;
use metadata::features::METADATA_VERSION;
use metadata::image::{BrokerRegistration, ControllerRegistration, Endpoint, Partition, Topic};
use metadata::{ConfigResource, MetadataImage};
use protocol::messages::{DelegationTokenRecord, UserScramCredentialRecord};

use crate::jopt::KAFKA_VERSION;
use crate::storage::check::Cluster;

#[derive(Debug, PartialEq)]
pub enum Node {
    Dir(BTreeMap<String, Node>),
    File(String),
}

fn dir<K: Into<String>>(entries: impl IntoIterator<Item = (K, Node)>) -> Node {
    Node::Dir(entries.into_iter().map(|(name, node)| (name.into(), node)).collect())
}

fn file(value: impl Display) -> Node {
    Node::File(value.to_string())
}

pub fn of(cluster: &Cluster) -> Node {
    let image = &cluster.image;
    let features = image.features.iter().filter(|(name, _)| *name != METADATA_VERSION);
    let features = features.map(|(name, level)| (format!("finalized_{name}"), file(level)));
    let version = ("metadataVersion".to_owned(), file(image.metadata_version().name()));
    let quota = |values: &BTreeMap<String, f64>| dir(values.iter().map(|(key, v)| (key, file(double_to_string(*v)))));
    let entries = [
        ("provenance", file(cluster.provenance())),
        ("features", dir(features.chain([version]))),
        (
            "cluster",
            dir([
                ("brokers", dir(image.brokers.iter().map(|(id, it)| (id.to_string(), broker(it))))),
                ("controllers", dir(image.controllers.iter().map(|(id, it)| (id.to_string(), controller(it))))),
            ]),
        ),
        (
            "topics",
            dir([
                ("byName", dir(image.topics.values().map(|it| (it.name.clone(), topic(it))))),
                ("byId", dir(image.topics.values().map(|it| (it.id.to_string(), topic(it))))),
            ]),
        ),
        ("configs", dir(image.configs.iter().map(|(resource, values)| (resource_name(resource), texts(values))))),
        ("clientQuotas", dir(image.quotas.iter().map(|(entity, values)| (quota_name(entity), quota(values))))),
        ("producerIds", dir([("nextProducerId", file(image.producer_ids_next))])),
        ("acls", dir([("byId", dir(image.acls.iter().map(|(id, it)| (id.to_string(), file(it)))))])),
        ("scram", scram(image)),
        ("delegationToken", dir(image.tokens.iter().map(|(id, it)| (id, token(it))))),
    ];
    let local = dir([("version", file(KAFKA_VERSION)), ("commitId", file(env!("CARGO_PKG_VERSION")))]);
    dir([("image", dir(entries)), ("local", local)])
}

fn texts(values: &BTreeMap<String, String>) -> Node {
    dir(values.iter().map(|(key, value)| (key, file(value))))
}

fn list<T: Display>(items: &[T]) -> String {
    format!("[{}]", items.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "))
}

fn listeners(endpoints: &[Endpoint]) -> String {
    let mut endpoints: Vec<&Endpoint> = endpoints.iter().collect();
    endpoints.sort_by_key(|endpoint| &endpoint.name);
    let one = |endpoint: &&Endpoint| {
        let protocols = ["PLAINTEXT", "SSL", "SASL_PLAINTEXT", "SASL_SSL"];
        let protocol = usize::try_from(endpoint.security_protocol).ok().and_then(|at| protocols.get(at));
        format!(
            "Endpoint(listenerName='{}', securityProtocol={}, host='{}', port={})",
            endpoint.name,
            protocol.unwrap_or(&"UNKNOWN"),
            endpoint.host,
            endpoint.port
        )
    };
    format!("[{}]", endpoints.iter().map(one).collect::<Vec<_>>().join(", "))
}

fn ranges(features: &[(String, i16, i16)]) -> String {
    let mut features: Vec<_> = features.iter().collect();
    features.sort();
    let one = |(name, min, max): &&(String, i16, i16)| match (min, max) {
        (min, max) if min == max => format!("{name}: {min}"),
        (min, &i16::MAX) => format!("{name}: {min}+"),
        (min, max) => format!("{name}: {min}-{max}"),
    };
    format!("{{{}}}", features.iter().map(one).collect::<Vec<_>>().join(", "))
}

fn broker(it: &BrokerRegistration) -> Node {
    file(format_args!(
        "BrokerRegistration(id={}, epoch={}, incarnationId={}, listeners={}, supportedFeatures={}, rack={}, fenced={}, \
         inControlledShutdown={}, isMigratingZkBroker={}, directories={}, cordonedDirectories={})",
        it.id,
        it.epoch,
        it.incarnation,
        listeners(&it.endpoints),
        ranges(&it.features),
        it.rack.as_ref().map_or("Optional.empty".to_owned(), |rack| format!("Optional[{rack}]")),
        it.fenced,
        it.in_controlled_shutdown,
        it.is_migrating_zk,
        list(&it.log_dirs),
        list(it.cordoned_log_dirs.as_deref().unwrap_or_default()),
    ))
}

fn controller(it: &ControllerRegistration) -> Node {
    file(format_args!(
        "ControllerRegistration(id={}, incarnationId={}, zkMigrationReady={}, listeners={}, supportedFeatures={})",
        it.id,
        it.incarnation,
        it.zk_migration_ready,
        listeners(&it.endpoints),
        ranges(&it.features),
    ))
}

fn topic(it: &Topic) -> Node {
    let partitions = it.partitions.iter().map(|(number, it)| (number.to_string(), partition(it)));
    dir([("name".to_owned(), file(&it.name)), ("id".to_owned(), file(it.id))].into_iter().chain(partitions))
}

fn partition(it: &Partition) -> Node {
    file(format_args!(
        "PartitionRegistration(replicas={}, directories={}, isr={}, removingReplicas={}, addingReplicas={}, elr={}, \
         lastKnownElr={}, leader={}, leaderRecoveryState={}, leaderEpoch={}, partitionEpoch={})",
        list(&it.replicas),
        list(&it.directories),
        list(&it.isr),
        list(&it.removing),
        list(&it.adding),
        list(&it.elr),
        list(&it.last_known_elr),
        it.leader,
        if it.is_recovering { "RECOVERING" } else { "RECOVERED" },
        it.leader_epoch,
        it.partition_epoch,
    ))
}

fn resource_name(resource: &ConfigResource) -> String {
    let kind = match resource.kind {
        ConfigResource::TOPIC => "TOPIC",
        ConfigResource::BROKER => "BROKER",
        ConfigResource::CLIENT_METRICS => "CLIENT_METRICS",
        32 => "GROUP",
        _ => "UNKNOWN",
    };
    if resource.name.is_empty() { kind.to_owned() } else { format!("{kind}:{}", resource.name) }
}

fn quota_name(entity: &[(String, Option<String>)]) -> String {
    let escape = |text: &str| text.replace('\\', "\\\\").replace('(', "\\(").replace(')', "\\)");
    let kinds = [("client-id", "clientId"), ("ip", "ip"), ("user", "user")];
    let of_kind = |(kind, shown): (&str, &str)| {
        let (_, name) = entity.iter().find(|(known, _)| known == kind)?;
        Some(format!("{shown}({})", escape(name.as_deref().unwrap_or_default())))
    };
    kinds.into_iter().filter_map(of_kind).collect::<Vec<_>>().join("_")
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn scram(image: &MetadataImage) -> Node {
    let one = |it: &UserScramCredentialRecord<'_>| {
        file(format_args!(
            "ScramCredentialData(salt={}, storedKey={}, serverKey={}, iterations={})",
            hex(&it.salt),
            hex(&it.stored_key),
            hex(&it.server_key),
            it.iterations
        ))
    };
    let of = |mechanism: i8| {
        let credentials = image.scram.iter().filter(move |((_, of), _)| *of == mechanism);
        dir(credentials.map(|((user, _), it)| (user, one(it))))
    };
    dir([("SCRAM-SHA-256", of(1)), ("SCRAM-SHA-512", of(2))])
}

fn token(it: &DelegationTokenRecord<'_>) -> Node {
    let renewers: Vec<&str> = it.renewers.iter().map(AsRef::as_ref).collect();
    file(format_args!(
        "DelegationTokenData(owner={}, tokenRequester={}, renewers={}, issueTimestamp={}, maxTimestamp={}, \
         expiryTimestamp={})",
        it.owner,
        it.requester,
        renewers.join(" "),
        it.issue_timestamp,
        it.max_timestamp,
        it.expiration_timestamp
    ))
}
