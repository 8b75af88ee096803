//! Runs a controller at every level of metadata.version. The oldest node that supports a level must be able to read
//! what the controller writes at that level.

use protocol::NodeId;
use protocol::error::ErrorCode;
use protocol::messages::*;
use protocol::wire::Uuid;

use super::tests::{Cluster, settings};
use super::tests_acls::topic_acl;
use super::{Bootstrap, ControllerSettings};
use crate::features::{KRAFT_VERSION, METADATA_VERSION, METADATA_VERSIONS, MetadataVersion};
use crate::image::{MetadataDelta, MetadataImage};

/// Each row has a record, the first level that may write it, and its highest version from that level on. The values
/// come from Kafka's `MetadataVersion` and from the schemas of the first release with each level.
const MAY_WRITE: &[(&str, i16, i16)] = &[
    ("RegisterBrokerRecord", 7, 1),
    ("RegisterBrokerRecord", 8, 2),
    ("RegisterBrokerRecord", 17, 3),
    ("RegisterBrokerRecord", 30, 4),
    ("UnregisterBrokerRecord", 7, 0),
    ("BrokerRegistrationChangeRecord", 7, 1),
    ("BrokerRegistrationChangeRecord", 17, 2),
    ("BrokerRegistrationChangeRecord", 30, 3),
    ("RegisterControllerRecord", 15, 0),
    ("TopicRecord", 7, 0),
    ("RemoveTopicRecord", 7, 0),
    ("PartitionRecord", 7, 0),
    ("PartitionRecord", 17, 1),
    ("PartitionRecord", 23, 2),
    ("PartitionChangeRecord", 7, 0),
    ("PartitionChangeRecord", 17, 1),
    ("PartitionChangeRecord", 23, 2),
    ("ClearElrRecord", 23, 0),
    ("ConfigRecord", 7, 0),
    ("ClientQuotaRecord", 7, 0),
    ("ProducerIdsRecord", 7, 0),
    ("FeatureLevelRecord", 7, 0),
    ("UserScramCredentialRecord", 11, 0),
    ("RemoveUserScramCredentialRecord", 11, 0),
    ("BeginTransactionRecord", 13, 0),
    ("EndTransactionRecord", 13, 0),
    ("AbortTransactionRecord", 13, 0),
    ("NoOpRecord", 7, 0),
];

fn highest(record: &str, level: i16) -> Option<i16> {
    let rows = MAY_WRITE.iter().filter(|(name, from, _)| *name == record && *from <= level);
    rows.map(|(_, _, version)| *version).max()
}

fn at(level: i16) -> ControllerSettings {
    let record = FeatureLevelRecord { name: METADATA_VERSION.into(), feature_level: level, ..Default::default() };
    let value = MetadataRecord::FeatureLevel(record).encode(0).expect("fits");
    ControllerSettings { bootstrap: Bootstrap::new(vec![value]).expect("a level that is known"), ..settings() }
}

/// Checks each record's version against the level at which it was written.
fn check_versions(cluster: &Cluster, first_level: i16) {
    let mut level = first_level;
    for value in &cluster.log {
        let record = MetadataRecord::decode(value).expect("the controller's records decode");
        // Frame version, type and version are one byte each.
        let version = i16::from(value[2]);
        if let MetadataRecord::FeatureLevel(r) = &record {
            if r.name == METADATA_VERSION {
                level = r.feature_level;
            }
        }
        let highest = highest(record.name(), level);
        assert!(
            highest.is_some_and(|highest| version <= highest),
            "{} in version {version} at {}, which allows {highest:?}",
            record.name(),
            MetadataVersion(level).name()
        );
    }
}

fn upgrade(cluster: &mut Cluster, feature: &str, level: i16, upgrade_type: i8) -> ErrorCode {
    let update = update_features_request::FeatureUpdateKey {
        feature: feature.to_owned().into(),
        max_version_level: level,
        upgrade_type,
        ..Default::default()
    };
    let request = UpdateFeaturesRequest { feature_updates: vec![update], ..Default::default() };
    let result = cluster.controller.update_features(&request, &mut |_, _| Ok(()));
    cluster.append(result.records);
    ErrorCode::from_i16(result.response.error_code)
}

/// Runs an operation that [`Cluster::random_step`] omits because it does not affect partition leaders.
fn other_step(cluster: &mut Cluster, rng: &mut fastrand::Rng) {
    let broker = NodeId(rng.i32(1..=3));
    match rng.u8(0..6) {
        0 => {
            use alter_user_scram_credentials_request::ScramCredentialUpsertion;
            let upsertion = ScramCredentialUpsertion {
                name: "alice".into(),
                mechanism: 1,
                iterations: 4096,
                salt: vec![1, 2, 3].into(),
                salted_password: vec![4, 5, 6].into(),
                ..Default::default()
            };
            let request = AlterUserScramCredentialsRequest { upsertions: vec![upsertion], ..Default::default() };
            let result = cluster.controller.alter_user_scram_credentials(&request);
            cluster.append(result.records);
        }
        1 => {
            let request = ControllerRegistrationRequest {
                controller_id: broker.0,
                incarnation_id: Uuid([broker.0 as u8; 16]),
                features: vec![controller_registration_request::Feature {
                    name: METADATA_VERSION.into(),
                    min_supported_version: 7,
                    max_supported_version: MetadataVersion::LATEST.0,
                    ..Default::default()
                }],
                ..Default::default()
            };
            let result = cluster.controller.register_controller(&request);
            cluster.append(result.records);
        }
        2 if cluster.committed.brokers.contains_key(&broker) => {
            let broker_epoch = cluster.epoch(broker);
            let request = AllocateProducerIdsRequest { broker_id: broker.0, broker_epoch, ..Default::default() };
            let result = cluster.controller.allocate_producer_ids(&request);
            cluster.append(result.records);
        }
        3 | 4 if cluster.committed.brokers.contains_key(&broker) => {
            use assign_replicas_to_dirs_request::{DirectoryData, PartitionData, TopicData};
            let topics = cluster.committed.topics.keys().map(|id| TopicData {
                topic_id: *id,
                partitions: vec![PartitionData { partition_index: 0, ..Default::default() }],
                ..Default::default()
            });
            let id = Uuid([100 + broker.0 as u8; 16]);
            let directory = DirectoryData { id, topics: topics.collect(), ..Default::default() };
            let request = AssignReplicasToDirsRequest {
                broker_id: broker.0,
                broker_epoch: cluster.epoch(broker),
                directories: vec![directory],
                ..Default::default()
            };
            let result = cluster.controller.assign_replicas_to_dirs(&request);
            cluster.append(result.records);
        }
        5 if cluster.committed.brokers.contains_key(&broker) => {
            cluster.heartbeat(broker, |r| r.cordoned_log_dirs = Some(vec![Uuid([100 + broker.0 as u8; 16])]));
        }
        _ => {}
    }
}

#[test]
fn every_level_writes_only_the_records_it_allows() {
    for (level, name) in METADATA_VERSIONS {
        for seed in 0..3 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let mut cluster = Cluster::new(at(*level));
            for broker in (1..=3).map(NodeId) {
                cluster.start(broker, -1);
            }
            for _ in 0..150 {
                cluster.random_step(&mut rng);
                other_step(&mut cluster, &mut rng);
            }
            assert_eq!(cluster.committed.metadata_version().0, *level, "nobody raised {name}");
            check_versions(&cluster, *level);
            let snapshot = cluster.committed.to_records().expect("its level can say all of it");
            for value in snapshot {
                let record = MetadataRecord::decode(&value).expect("own records decode");
                let highest = highest(record.name(), *level).expect("allowed at this level");
                assert!(i16::from(value[2]) <= highest, "{} in a snapshot at {name}", record.name());
            }
        }
    }
}

/// KIP-1066: the controller knows directories only by id.
#[test]
fn brokers_cordon_directories_since_4_3() {
    const KEY: &str = "cordoned.log.dirs";
    let mut cluster = Cluster::new(at(29));
    cluster.start(NodeId(2), -1);
    let of = (4, "2");
    assert_eq!(cluster.alter_config(true, of, (KEY, 0, Some("/a"))), ErrorCode::InvalidConfig);
    assert_eq!(cluster.alter_config(true, of, (KEY, 1, None)), ErrorCode::InvalidConfig);
    let mut cluster = Cluster::new(at(30));
    cluster.start(NodeId(2), -1);
    assert_eq!(cluster.alter_config(false, of, (KEY, 0, Some("/a"))), ErrorCode::InvalidConfig);
    assert_eq!(cluster.alter_config(true, of, (KEY, 0, Some("/a,/b"))), ErrorCode::None);
    assert_eq!(cluster.alter_config(false, of, (KEY, 0, Some("*"))), ErrorCode::InvalidConfig);
    assert_eq!(cluster.alter_config(false, of, (KEY, 3, Some("/a"))), ErrorCode::None);
    assert_eq!(cluster.alter_config(false, of, (KEY, 0, Some(""))), ErrorCode::None);
}

#[test]
fn a_controller_is_unregistered_only_at_a_level_with_that_record() {
    for (level, expected) in [(32, ErrorCode::UnsupportedVersion), (33, ErrorCode::None)] {
        let mut cluster = Cluster::new(at(level));
        for controller_id in [1, 2] {
            let request = ControllerRegistrationRequest { controller_id, ..Default::default() };
            let result = cluster.controller.register_controller(&request);
            cluster.append(result.records);
        }
        let mut unregister = |controller_id| {
            let request = UnregisterControllerRequest { controller_id, ..Default::default() };
            let result = cluster.controller.unregister_controller(&request);
            cluster.append(result.records);
            ErrorCode::from_i16(result.response.error_code)
        };
        assert_eq!(unregister(1), ErrorCode::InvalidRequest, "the active controller");
        assert_eq!(unregister(2), expected);
        assert_eq!(cluster.committed.controllers.contains_key(&NodeId(2)), expected != ErrorCode::None);
    }
}

#[test]
fn an_acl_names_a_network_only_at_a_level_whose_nodes_apply_it() {
    let creation = create_acls_request::AclCreation { host: "10.0.0.0/8".into(), ..topic_acl("t", "User:a") };
    let request = CreateAclsRequest { creations: vec![creation], ..Default::default() };
    for (level, expected) in [(31, ErrorCode::UnsupportedVersion), (32, ErrorCode::None)] {
        let result = Cluster::new(at(level)).controller.create_acls(&request);
        assert_eq!(ErrorCode::from_i16(result.response.results[0].error_code), expected);
        assert_eq!(result.records.len(), usize::from(expected == ErrorCode::None));
    }
}

#[test]
fn a_cluster_upgrades_from_the_lowest_level_to_the_latest() {
    for seed in 0..5 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut cluster = Cluster::new(at(7));
        for broker in (1..=3).map(NodeId) {
            cluster.start(broker, -1);
        }
        for (level, name) in METADATA_VERSIONS {
            for _ in 0..20 {
                cluster.random_step(&mut rng);
                other_step(&mut cluster, &mut rng);
            }
            // The controller does not know what the other voters support until they register.
            assert_eq!(upgrade(&mut cluster, METADATA_VERSION, *level, 1), ErrorCode::None, "to {name}");
        }
        check_versions(&cluster, 7);
    }
}

#[test]
fn an_older_node_blocks_an_upgrade() {
    let mut cluster = Cluster::new(at(21));
    cluster.start(NodeId(1), -1);
    let mut older = Cluster::registration(NodeId(2), 77, -1);
    for feature in older.features.iter_mut().filter(|f| f.name == METADATA_VERSION) {
        feature.max_supported_version = 21;
    }
    older.features.retain(|f| f.name != "streams.version");
    cluster.register(&older).expect("it supports what is finalized");
    assert_eq!(upgrade(&mut cluster, METADATA_VERSION, 22, 1), ErrorCode::InvalidUpdateVersion);
    assert_eq!(upgrade(&mut cluster, "streams.version", 1, 1), ErrorCode::InvalidUpdateVersion);
    assert_eq!(
        upgrade(&mut cluster, METADATA_VERSION, 20, 1),
        ErrorCode::InvalidUpdateVersion,
        "not called a downgrade"
    );
    assert_eq!(upgrade(&mut cluster, METADATA_VERSION, 18, 2), ErrorCode::None, "nothing was added in between");
    assert_eq!(upgrade(&mut cluster, METADATA_VERSION, 16, 2), ErrorCode::InvalidUpdateVersion, "directories would go");
    assert_eq!(upgrade(&mut cluster, METADATA_VERSION, 16, 3), ErrorCode::InvalidUpdateVersion);
}

#[test]
fn levels_above_ours_and_unknown_features_are_refused() {
    let apply = |name: &str, level: i16| {
        let record = FeatureLevelRecord { name: name.to_owned().into(), feature_level: level, ..Default::default() };
        let mut image = MetadataImage::default();
        let applied = image.apply(&MetadataRecord::FeatureLevel(record), &mut MetadataDelta::default());
        applied.map(|()| image.features).map_err(|error| error.to_string())
    };
    let above = apply(METADATA_VERSION, 34).expect_err("above ours");
    assert!(above.contains("metadata.version at level 34; 33 is the highest supported level"), "{above}");
    let unknown = apply("coffee.version", 1).expect_err("unknown");
    assert!(unknown.contains("coffee.version at level 1, a feature that this release does not support"), "{unknown}");
    assert!(apply("coffee.version", 0).is_ok(), "switched off");
    assert!(apply(KRAFT_VERSION, 1).expect("skipped").is_empty(), "KAFKA-18979");
    assert_eq!(apply(METADATA_VERSION, 5).expect("a log's past").len(), 1);
}

#[test]
fn clusters_below_the_lowest_level_and_migrations_are_not_served() {
    let mut cluster = Cluster::new(at(7));
    cluster.start(NodeId(1), -1);
    let image = cluster.committed.clone();
    assert_eq!(MetadataImage::default().unsupported_cluster_reason(), None, "an empty log is a new cluster");
    assert_eq!(image.unsupported_cluster_reason(), None);
    let with = |change: fn(&mut MetadataImage)| {
        let mut image = image.clone();
        change(&mut image);
        image.unsupported_cluster_reason()
    };
    let low = with(|image| _ = image.features.insert(METADATA_VERSION.to_owned(), 5)).expect("3.2");
    assert!(low.contains("metadata.version 5; 3.3-IV3 is the lowest"), "{low}");
    let silent = with(|image| _ = image.features.remove(METADATA_VERSION)).expect("before 3.3");
    assert!(silent.contains("metadata.version 0"), "{silent}");
    assert!(with(|image| image.zk_migration = 2).is_some_and(|why| why.contains("ZooKeeper")));
    assert_eq!(with(|image| image.zk_migration = 3), None, "the migration has ended");
}

#[test]
fn the_quorum_raises_kraft_version() {
    let settings = ControllerSettings { kraft_version: 0, ..settings() };
    let mut cluster = Cluster::new(settings);
    let update = |name: &'static str, level: i16| update_features_request::FeatureUpdateKey {
        feature: name.into(),
        max_version_level: level,
        upgrade_type: 1,
        ..Default::default()
    };
    let mut ask = |updates: &[(&'static str, i16)], validate_only: bool, answer: Result<(), ErrorCode>| {
        let mut asked = Vec::new();
        let feature_updates = updates.iter().map(|(name, level)| update(name, *level)).collect();
        let request = UpdateFeaturesRequest { feature_updates, validate_only, ..Default::default() };
        let result = cluster.controller.update_features(&request, &mut |level, validate_only| {
            asked.push((level, validate_only));
            answer.map_err(|error| (error, Some("why".to_owned())))
        });
        (ErrorCode::from_i16(result.response.error_code), result.records.len(), asked)
    };
    // The change is validated first and then applied. The metadata log gets only a NoOp record to wait for.
    assert_eq!(ask(&[("kraft.version", 1)], false, Ok(())), (ErrorCode::None, 1, vec![(1, true), (1, false)]));
    assert_eq!(ask(&[("kraft.version", 1)], true, Ok(())), (ErrorCode::None, 0, vec![(1, true)]));
    let refused = Err(ErrorCode::InvalidUpdateVersion);
    let said = (ErrorCode::InvalidUpdateVersion, 0, vec![(1, true)]);
    assert_eq!(ask(&[("kraft.version", 1)], false, refused), said);
    // One invalid feature fails the whole request.
    let wrong = [("kraft.version", 1), ("no.such.version", 1)];
    assert_eq!(ask(&wrong, false, Ok(())), said);
}

#[test]
fn a_repeated_feature_cannot_enable_what_its_last_level_lacks() {
    let update = |(feature, max_version_level): (&'static str, i16)| update_features_request::FeatureUpdateKey {
        feature: feature.into(),
        max_version_level,
        ..Default::default()
    };
    let feature_updates =
        [(METADATA_VERSION, 23), (crate::features::ELR_VERSION, 1), (METADATA_VERSION, 21)].map(update).into();
    let request = UpdateFeaturesRequest { feature_updates, ..Default::default() };
    let result = Cluster::new(at(21)).controller.update_features(&request, &mut |_, _| Ok(()));
    assert_eq!((result.records.len(), result.response.error_code), (0, ErrorCode::InvalidRequest as i16));
}
