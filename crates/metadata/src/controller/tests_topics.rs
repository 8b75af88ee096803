//! Tests of the creation, placement and deletion of topics and partitions.

use std::collections::BTreeSet;

use protocol::NodeId;
use protocol::error::ErrorCode;
use protocol::messages::*;
use protocol::wire::Uuid;

use super::MutationQuota;
use super::tests::{Cluster, ids, settings, settings_with};

#[test]
fn placement_spreads_leaders_and_racks() {
    let mut cluster = Cluster::new(settings());
    for (broker, rack) in [(1, "a"), (2, "a"), (3, "b"), (4, "b"), (5, "c")] {
        let broker = NodeId(broker);
        let mut request = Cluster::registration(broker, broker.0 as u8, -1);
        request.rack = Some(rack.into());
        cluster.register(&request).unwrap();
        cluster.heartbeat(broker, |_| {});
    }
    assert_eq!(cluster.create("t", 60, 3, &[]), ErrorCode::None);
    let rack = |broker: &NodeId| cluster.committed.brokers[broker].rack.clone();
    let mut leaders = [0; 6];
    let partitions = &cluster.committed.topic("t").unwrap().partitions;
    assert_eq!(partitions.len(), 60);
    for p in partitions.values() {
        assert_eq!(p.replicas.iter().map(rack).collect::<BTreeSet<_>>().len(), 3, "{:?}", p.replicas);
        leaders[p.leader.0 as usize] += 1;
    }
    assert!(leaders[1..].iter().all(|n| *n >= 5), "leaders are spread over racks, not brokers: {leaders:?}");

    // Many partitions on few brokers, some fenced: the placer must neither loop nor repeat a broker.
    cluster.kill(NodeId(5));
    cluster.kill(NodeId(4));
    for factor in 1..=5 {
        assert_eq!(cluster.create(&format!("f{factor}"), 100, factor, &[]), ErrorCode::None);
        for p in cluster.committed.topic(&format!("f{factor}")).unwrap().partitions.values() {
            assert_eq!(p.replicas.iter().collect::<BTreeSet<_>>().len(), factor as usize);
            assert!(![4, 5].contains(&p.leader.0));
        }
    }
}

#[test]
fn bad_topics_are_refused_one_by_one() {
    let mut cluster = Cluster::of_three();
    for name in ["a.b", "c_d_e", "f.g_h"] {
        assert_eq!(cluster.create(name, 1, 3, &[]), ErrorCode::None);
    }
    for (name, partitions, factor, expected) in [
        ("", 1, 1, ErrorCode::InvalidTopicException),
        ("..", 1, 1, ErrorCode::InvalidTopicException),
        ("bad name!", 1, 1, ErrorCode::InvalidTopicException),
        ("a_b", 1, 1, ErrorCode::InvalidTopicException),
        ("c.d_e", 1, 1, ErrorCode::InvalidTopicException),
        ("f_g.h", 1, 1, ErrorCode::InvalidTopicException),
        ("a.b", 1, 1, ErrorCode::TopicAlreadyExists),
        ("__cluster_metadata", 1, 1, ErrorCode::InvalidRequest),
        ("t", 0, 1, ErrorCode::InvalidPartitions),
        ("t", -2, 1, ErrorCode::InvalidPartitions),
        ("t", 1, 0, ErrorCode::InvalidReplicationFactor),
        ("t", 1, 4, ErrorCode::InvalidReplicationFactor),
        ("t", 10_001, 1, ErrorCode::PolicyViolation),
        ("t", i32::MAX, 1, ErrorCode::PolicyViolation),
    ] {
        assert_eq!(cluster.create(name, partitions, factor, &[]), expected, "{name} {partitions} {factor}");
    }
    assert_eq!(cluster.create(&"x".repeat(250), 1, 1, &[]), ErrorCode::InvalidTopicException);
    assert_eq!(cluster.create(&"x".repeat(249), 1, 1, &[]), ErrorCode::None);

    let topic = |name: &'static str, assignment: &[&[i32]]| create_topics_request::CreatableTopic {
        name: name.into(),
        num_partitions: -1,
        replication_factor: -1,
        assignments: assignment
            .iter()
            .enumerate()
            .map(|(i, brokers)| create_topics_request::CreatableReplicaAssignment {
                partition_index: i as i32,
                broker_ids: brokers.to_vec(),
                ..Default::default()
            })
            .collect(),
        ..Default::default()
    };
    let request = CreateTopicsRequest {
        topics: vec![
            topic("m1", &[&[2, 1], &[3, 2]]),
            topic("m2", &[&[2, 2]]),
            topic("m3", &[&[2, 9]]),
            topic("m4", &[&[1], &[1, 2]]),
            topic("twice", &[&[1]]),
            topic("twice", &[&[1]]),
        ],
        validate_only: true,
        ..Default::default()
    };
    assert_eq!(cluster.create("t", 1, 1, &[("no.such.config", "1")]), ErrorCode::InvalidConfig);
    assert_eq!(cluster.create("t", 1, 1, &[("retention.ms", "abc")]), ErrorCode::InvalidConfig);
    let result = cluster.controller.create_topics(&request, &mut MutationQuota::unlimited());
    assert!(result.records.is_empty(), "validate only");
    let codes: Vec<(String, i16)> = result.response.topics.iter().map(|t| (t.name.to_string(), t.error_code)).collect();
    let bad = ErrorCode::InvalidReplicaAssignment as i16;
    let invalid = ErrorCode::InvalidRequest as i16;
    let expected = [("m1", 0), ("m2", bad), ("m3", bad), ("m4", bad), ("twice", invalid)];
    assert_eq!(codes, expected.map(|(name, code)| (name.to_owned(), code)));
}

#[test]
fn disabled_deletion_does_not_reveal_which_topics_exist() {
    let mut cluster = Cluster::new(settings_with(("delete.topic.enable", "false")));
    let state = delete_topics_request::DeleteTopicState { name: Some("nope".into()), ..Default::default() };
    let request = DeleteTopicsRequest { topics: vec![state], ..Default::default() };
    let result = cluster.controller.delete_topics(&request, 6, &mut MutationQuota::unlimited());
    assert_eq!(ErrorCode::from_i16(result.response.responses[0].error_code), ErrorCode::TopicDeletionDisabled);
}

#[test]
fn partitions_are_added_and_topics_deleted() {
    let mut cluster = Cluster::of_three();
    cluster.create("t", 1, 2, &[]);
    let add = |cluster: &mut Cluster, name: &'static str, count| {
        let topic = create_partitions_request::CreatePartitionsTopic {
            name: name.into(),
            count,
            assignments: None,
            ..Default::default()
        };
        let request = CreatePartitionsRequest { topics: vec![topic], ..Default::default() };
        let result = cluster.controller.create_partitions(&request, &mut MutationQuota::unlimited());
        cluster.append(result.records);
        let entry = &result.response.results[0];
        (ErrorCode::from_i16(entry.error_code), entry.error_message.as_deref().unwrap_or("").to_owned())
    };
    cluster.create("__consumer_offsets", 1, 2, &[]);
    assert_eq!(add(&mut cluster, "__consumer_offsets", 4).0, ErrorCode::InvalidTopicException);
    assert_eq!(add(&mut cluster, "t", 4).0, ErrorCode::None);
    assert!(cluster.committed.topic("t").unwrap().partitions.values().all(|p| p.replicas.len() == 2));
    let fewer = "The topic t currently has 4 partition(s); 2 would not be an increase.".to_owned();
    assert_eq!(add(&mut cluster, "t", 2), (ErrorCode::InvalidPartitions, fewer));
    assert_eq!(add(&mut cluster, "nope", 2).0, ErrorCode::UnknownTopicOrPartition);
    let why = cluster
        .controller
        .check_manual_assignment(&ids(&[1, 2, 3]), &[], Some(2))
        .unwrap_err()
        .message
        .unwrap_or_default();
    assert!(why.ends_with("but the previous partitions to 2"), "{why}");

    let state = |name: Option<&'static str>, topic_id| delete_topics_request::DeleteTopicState {
        name: name.map(Into::into),
        topic_id,
        ..Default::default()
    };
    let id = cluster.committed.topic_ids["t"];
    let mut delete = |topics: Vec<delete_topics_request::DeleteTopicState<'static>>| {
        let request = DeleteTopicsRequest { topics, ..Default::default() };
        let result = cluster.controller.delete_topics(&request, 6, &mut MutationQuota::unlimited());
        cluster.append(result.records);
        result.response.responses.iter().map(|r| ErrorCode::from_i16(r.error_code)).collect::<Vec<_>>()
    };
    assert_eq!(delete(vec![state(Some("t"), id)]), [ErrorCode::InvalidRequest]);
    let twice = vec![state(Some("t"), Uuid::ZERO), state(Some("t"), Uuid::ZERO)];
    assert_eq!(delete(twice), [ErrorCode::InvalidRequest]);
    assert_eq!(delete(vec![state(None, Uuid([3; 16]))]), [ErrorCode::UnknownTopicId]);
    assert_eq!(delete(vec![state(Some("u"), Uuid::ZERO)]), [ErrorCode::UnknownTopicOrPartition]);
    assert_eq!(delete(vec![state(None, id)]), [ErrorCode::None]);
    assert_eq!(delete(vec![state(None, id)]), [ErrorCode::UnknownTopicId]);
}

#[test]
fn a_tiered_topic_loses_its_remote_records_only_on_request() {
    let mut settings = super::tests::settings();
    std::sync::Arc::make_mut(&mut settings.node).remote_log_storage_system_enable = true;
    let mut cluster = Cluster::new(settings);
    cluster.start(NodeId(1), -1);
    let tiered = [("remote.storage.enable", "true")];
    assert_eq!(Cluster::of_three().create("t", 1, 1, &tiered), ErrorCode::InvalidConfig);
    assert_eq!(cluster.create("t", 1, 1, &tiered), ErrorCode::None);
    let (topic, brokers, set, delete) = ((2, "t"), (4, ""), 0, 1);
    for (resource, change, expected) in [
        (topic, ("remote.storage.enable", set, Some("false")), ErrorCode::InvalidConfig),
        (topic, ("remote.storage.enable", delete, None), ErrorCode::InvalidConfig),
        (brokers, ("log.cleanup.policy", set, Some("compact")), ErrorCode::InvalidRequest),
        (topic, ("cleanup.policy", set, Some("delete")), ErrorCode::None),
        (brokers, ("log.cleanup.policy", set, Some("compact")), ErrorCode::None),
        (topic, ("cleanup.policy", delete, None), ErrorCode::InvalidConfig),
        (topic, ("remote.log.delete.on.disable", set, Some("true")), ErrorCode::None),
        (topic, ("remote.storage.enable", delete, None), ErrorCode::None),
    ] {
        assert_eq!(cluster.alter_config(true, resource, change), expected, "{change:?}");
    }
}

#[test]
fn each_partition_has_a_directory_name_that_fits() {
    for (len, count) in [(249, 100_000), (249, 100_001), (248, 1_000_000), (248, 1_000_001), (1, i32::MAX as usize)] {
        let name = "t".repeat(len);
        let fits = format!("{name}-{}", count - 1).len() <= 255;
        assert_eq!(super::topics::check_partition_count(&name, count).is_ok(), fits, "{len} and {count}");
    }
}

#[test]
fn only_the_lists_of_throttled_replicas_may_be_long() {
    let mut cluster = Cluster::new(settings());
    cluster.register(&Cluster::registration(NodeId(1), 1, -1)).unwrap();
    cluster.heartbeat(NodeId(1), |_| {});
    assert_eq!(cluster.create("t", 1, 1, &[("min.insync.replicas", &format!("{:300}", 1))]), ErrorCode::InvalidConfig);
    let list = Vec::from_iter((0..300).map(|number| format!("{number}:1"))).join(",");
    assert_eq!(cluster.create("t", 1, 1, &[("leader.replication.throttled.replicas", &list)]), ErrorCode::None);
}
