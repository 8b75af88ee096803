//! Authorization as the clients of a multi-node cluster see it.

use security::acl::{EVERYBODY, Operation, Permission, ResourceType, WILDCARD};

use super::*;

/// Returns a cluster without ACLs, in which every authenticated user may do everything.
fn unlocked(size: i32) -> Cluster {
    let rights = "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer\n\
                  super.users=User:node;User:c\nallow.everyone.if.no.acl.found=true\ncontrolled.shutdown.enable=false\n";
    let mut cluster = logins::secured_and(size, rights);
    cluster.run_until_ready();
    for id in 1..=size {
        assert_eq!(cluster.log_in(id, "PLAIN", "bob", "b-secret").0, ErrorCode::None);
    }
    cluster.create_topic(1, "t", 1, 1);
    cluster.run(10);
    cluster
}

/// One node with all features and the topic `t`, which allows what no ACL covers.
fn anonymous() -> Cluster {
    let more = "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer\n\
                allow.everyone.if.no.acl.found=true\noffsets.topic.replication.factor=1\n";
    let mut cluster = Cluster::configured(1, &["/data"], &|_| {}, more);
    cluster.run_until_ready();
    cluster.create_topic(1, "t", 1, 1);
    cluster
}

/// Builds an ACL that hides this topic from all users.
fn closing(name: &'static str) -> CreateAclsRequest<'static> {
    denying(Operation::All, ResourceType::Topic, name)
}

pub(super) fn denying(operation: Operation, kind: ResourceType, name: &'static str) -> CreateAclsRequest<'static> {
    let creation = create_acls_request::AclCreation {
        resource_type: kind as i8,
        resource_name: name.into(),
        principal: EVERYBODY.into(),
        host: WILDCARD.into(),
        operation: operation as i8,
        permission_type: Permission::Deny as i8,
        ..Default::default()
    };
    CreateAclsRequest { creations: vec![creation], ..Default::default() }
}

impl Cluster {
    /// Returns the result of a client's request to describe the topic.
    fn describe(&mut self, id: i32, name: &'static str) -> ErrorCode {
        let topic = metadata_request::MetadataRequestTopic { name: Some(name.into()), ..Default::default() };
        let request = MetadataRequest { topics: Some(vec![topic]), ..Default::default() };
        let bytes = self.ask(id, ApiKey::Metadata, 12, &request);
        let (_, response) = decode_response::<MetadataRequest<'_>>(&bytes, 12).expect("decodes");
        ErrorCode::from_i16(response.topics[0].error_code)
    }
}

/// Brokers answer DescribeCluster themselves, and forward DescribeQuorum to the controller.
#[test]
fn a_recording_omits_a_denied_topic_and_does_not_reveal_whether_it_exists() {
    let mut cluster = unlocked(3);
    let asked = cluster.active_controller() % 3 + 1;
    cluster.create_topic(asked, "wages", 1, 3);
    for name in ["wages", "absent"] {
        cluster.ask(asked, ApiKey::CreateAcls, 3, &closing(name));
    }
    cluster.run(100);
    let mut recordings = |topic: Option<&str>| {
        let unknown_tags =
            protocol::wire::UnknownTags::one(chronicle::TAG, &chronicle::Query::of_topic(topic).encode());
        let request = DescribeClusterRequest { unknown_tags: unknown_tags.clone(), ..Default::default() };
        let bytes = cluster.ask(asked, ApiKey::DescribeCluster, 1, &request);
        let own = decode_response::<DescribeClusterRequest>(&bytes, 1).expect("decodes").1.unknown_tags;
        let request = DescribeQuorumRequest { unknown_tags, ..Default::default() };
        let bytes = cluster.ask(asked, ApiKey::DescribeQuorum, 2, &request);
        let forwarded = decode_response::<DescribeQuorumRequest<'_>>(&bytes, 2).expect("decodes").1.unknown_tags;
        [own, forwarded].map(|tags| {
            let events = chronicle::decode(&tags.get(chronicle::TAG).expect("it has the field")[4..]);
            format!("{:?}", events.iter().map(|event| &event.kind).collect::<Vec<_>>())
        })
    };
    for text in recordings(None) {
        assert!(!text.contains("wages") && text.contains("topic: \"t\""), "{text}");
        assert!(text.contains("Withheld { lacking: [\"DESCRIBE on some topics\"] }"), "{text}");
    }
    assert_eq!(recordings(Some("wages")), recordings(Some("absent")));
}

/// The ACLs allow bob everything, but a backup has the credentials of all users.
#[test]
fn only_a_super_user_gets_a_backup_or_adopts_logs() {
    use chronicle::disasters::{BACKUP_TAG, STRAYS_TAG};
    use metadata::controller::{AdoptedPartition, Adoption};
    let mut cluster = unlocked(1);
    for is_super_user in [false, true] {
        if is_super_user {
            cluster.clients.clear();
            assert_eq!(cluster.log_in(1, "SCRAM-SHA-512", "node", "node-secret").0, ErrorCode::None);
        }
        for tag in [BACKUP_TAG, STRAYS_TAG] {
            let request = DescribeClusterRequest {
                unknown_tags: protocol::wire::UnknownTags::one(tag, &[]),
                ..Default::default()
            };
            let bytes = cluster.ask(1, ApiKey::DescribeCluster, 1, &request);
            let (_, response) = decode_response::<DescribeClusterRequest>(&bytes, 1).expect("decodes");
            assert_eq!((response.error_code == 0, !response.unknown_tags.is_empty()), (is_super_user, is_super_user));
        }
        let partitions =
            vec![AdoptedPartition { number: 0, leader_epoch: LeaderEpoch(0), holders: vec![(NodeId(1), Uuid::ZERO)] }];
        let unknown_tags = Adoption { topic_id: Uuid([7; 16]), partitions }.to_tags();
        let topic = create_topics_request::CreatableTopic {
            name: "old".into(),
            replication_factor: -1,
            unknown_tags,
            ..Default::default()
        };
        cluster.ask(
            1,
            ApiKey::CreateTopics,
            7,
            &CreateTopicsRequest { topics: vec![topic], timeout_ms: 9_000, ..Default::default() },
        );
        assert_eq!(cluster.node(1).expect("it runs").image().topic_ids.contains_key("old"), is_super_user);
    }
}

#[test]
fn super_users_guards_the_secrets_in_a_backup_without_an_authorizer() {
    let mut cluster = logins::secured_and(1, "super.users=User:node\n");
    cluster.run_until_ready();
    for (mechanism, user, password) in [("PLAIN", "bob", "b-secret"), ("SCRAM-SHA-512", "node", "node-secret")] {
        cluster.clients.clear();
        assert_eq!(cluster.log_in(1, mechanism, user, password).0, ErrorCode::None);
        let unknown_tags = protocol::wire::UnknownTags::one(chronicle::disasters::BACKUP_TAG, &[]);
        let bytes =
            cluster.ask(1, ApiKey::DescribeCluster, 1, &DescribeClusterRequest { unknown_tags, ..Default::default() });
        let (_, response) = decode_response::<DescribeClusterRequest>(&bytes, 1).expect("decodes");
        assert_eq!((response.error_code == 0, !response.unknown_tags.is_empty()), (user == "node", user == "node"));
    }
}

#[test]
fn a_follower_lists_offsets_with_the_rights_of_a_node() {
    let mut cluster = anonymous();
    cluster.ask(1, ApiKey::CreateAcls, 3, &closing("t"));
    let codes = [-1, 2].map(|replica_id| {
        let partitions = vec![list_offsets_request::ListOffsetsPartition { timestamp: -2, ..Default::default() }];
        let topics =
            vec![list_offsets_request::ListOffsetsTopic { name: "t".into(), partitions, ..Default::default() }];
        let bytes =
            cluster.ask(1, ApiKey::ListOffsets, 7, &ListOffsetsRequest { replica_id, topics, ..Default::default() });
        let (_, response) = decode_response::<ListOffsetsRequest<'_>>(&bytes, 7).expect("decodes");
        ErrorCode::from_i16(response.topics[0].partitions[0].error_code)
    });
    assert_eq!(codes, [ErrorCode::TopicAuthorizationFailed, ErrorCode::None]);
}

#[test]
fn a_stopping_node_denies_no_authorized_request() {
    let mut cluster = unlocked(3);
    let stopping = cluster.active_controller();
    assert_eq!(cluster.describe(stopping, "t"), ErrorCode::None);
    // The stopping node waits for the others to take over the quorum.
    let others: Vec<i32> = cluster.ids().into_iter().filter(|id| *id != stopping).collect();
    cluster.paused.extend(others);
    let now = cluster.now;
    cluster.node(stopping).expect("it runs").shutdown(now);
    cluster.run(100);
    assert_eq!(cluster.describe(stopping, "t"), ErrorCode::None);
}

#[test]
fn an_acknowledged_change_holds_everywhere_despite_a_controller_failover() {
    let mut cluster = unlocked(5);
    let controller = cluster.active_controller();
    let (asked, slow) = (controller % 5 + 1, (controller + 1) % 5 + 1);
    cluster.paused.insert(slow);
    let conn = cluster.send(asked, ApiKey::CreateAcls, 3, &closing("t"));
    cluster.run(100);
    let now = cluster.now;
    cluster.node(controller).expect("it runs").shutdown(now);
    // The other nodes elect a new controller.
    let leads = |cluster: &Cluster, id: &i32| cluster.members[id].node.as_ref().unwrap().status().active_controller;
    for _ in 0..200 {
        cluster.run(20);
        if cluster.ids().iter().any(|id| *id != controller && leads(&cluster, id)) {
            break;
        }
    }
    cluster.run(100);
    assert!(cluster.answers[&conn].is_empty(), "one broker has not heard of it");
    cluster.resume(slow);
    cluster.run(1_500);
    assert_eq!(cluster.answers[&conn].len(), 1);
    assert_eq!(cluster.describe(slow, "t"), ErrorCode::TopicAuthorizationFailed);
}

#[test]
fn a_stall_of_the_controller_does_not_use_up_the_wait_for_the_brokers() {
    let mut cluster = unlocked(3);
    let controller = cluster.active_controller();
    let (slow, other) = (controller % 3 + 1, (controller + 1) % 3 + 1);
    cluster.paused.insert(slow);
    let conn = cluster.send(controller, ApiKey::CreateAcls, 3, &closing("t"));
    cluster.run(50);
    cluster.paused.extend([controller, other]);
    cluster.run(1_100);
    [controller, other].into_iter().for_each(|id| cluster.resume(id));
    cluster.run(50);
    assert!(cluster.answers[&conn].is_empty(), "one broker has not heard of it");
    cluster.resume(slow);
    cluster.run(100);
    assert_eq!(cluster.answers[&conn].len(), 1);
}

#[test]
fn the_parts_of_a_large_deletion_do_not_reveal_a_hidden_topic() {
    let mut cluster = unlocked(1);
    for acl in [closing("t"), closing("absent"), denying(Operation::Delete, ResourceType::Cluster, "kafka-cluster")] {
        cluster.ask(1, ApiKey::CreateAcls, 3, &acl);
    }
    let [existing, absent] = ["t", "absent"].map(|name| {
        let topic_names =
            [name.into()].into_iter().chain((0..600).map(|number| format!("other{number}").into())).collect();
        let bytes = cluster.ask(1, ApiKey::DeleteTopics, 5, &DeleteTopicsRequest { topic_names, ..Default::default() });
        let (_, response) = decode_response::<DeleteTopicsRequest<'_>>(&bytes, 5).expect("decodes");
        response.responses.iter().position(|result| result.name.as_deref() == Some(name)).expect("it has a result")
    });
    assert_eq!(existing, absent);
}

#[test]
fn a_denied_topic_does_not_keep_a_large_creation_whole() {
    let mut cluster = unlocked(1);
    for acl in [closing("denied"), denying(Operation::Create, ResourceType::Cluster, "kafka-cluster")] {
        cluster.ask(1, ApiKey::CreateAcls, 3, &acl);
    }
    let topic = |(name, num_partitions): (&'static str, i32)| CreatableTopic {
        name: name.into(),
        num_partitions,
        replication_factor: 1,
        ..Default::default()
    };
    let topics = [("denied", 10_001), ("allowed", 1)].map(topic).into();
    let bytes = cluster.ask(1, ApiKey::CreateTopics, 7, &CreateTopicsRequest { topics, ..Default::default() });
    let (_, response) = decode_response::<CreateTopicsRequest<'_>>(&bytes, 7).expect("decodes");
    // The denied topics come last in each part.
    let codes = Vec::from_iter(response.topics.iter().map(|topic| ErrorCode::from_i16(topic.error_code)));
    assert_eq!(codes, [ErrorCode::TopicAuthorizationFailed, ErrorCode::None]);
}

#[test]
fn no_combination_of_names_and_ids_deletes_a_denied_topic() {
    let mut cluster = unlocked(1);
    for acl in [closing("t"), denying(Operation::Delete, ResourceType::Cluster, "kafka-cluster")] {
        cluster.ask(1, ApiKey::CreateAcls, 3, &acl);
    }
    let id = cluster.node(1).expect("it runs").image().topic_ids["t"];
    let entry = |number: usize| delete_topics_request::DeleteTopicState {
        name: [None, Some("t"), Some("other")][number % 3].map(Into::into),
        topic_id: [Uuid::ZERO, id, Uuid([7; 16])][number / 3 % 3],
        ..Default::default()
    };
    for number in 0..81 {
        let request =
            DeleteTopicsRequest { topics: [1, 9].map(|digit| entry(number / digit)).into(), ..Default::default() };
        cluster.ask(1, ApiKey::DeleteTopics, 6, &request);
        assert!(cluster.node(1).expect("it runs").image().topic("t").is_some(), "{request:?}");
    }
}

#[test]
fn a_regular_expression_matches_no_denied_topic_on_the_worker_either() {
    let mut cluster = anonymous();
    let open = cluster.create_topic(1, "open", 1, 1);
    cluster.ask(1, ApiKey::CreateAcls, 3, &closing("t"));
    for (group, regex) in [("quick", "t|open".to_owned()), ("slow", format!("t|open|{}", "x".repeat(2_000)))] {
        let bytes = cluster.ask(
            1,
            ApiKey::FindCoordinator,
            3,
            &FindCoordinatorRequest { key: group.into(), ..Default::default() },
        );
        let coordinator = decode_response::<FindCoordinatorRequest<'_>>(&bytes, 3).expect("decodes").1.node_id;
        let request = ConsumerGroupHeartbeatRequest {
            group_id: group.into(),
            member_id: "m".into(),
            rebalance_timeout_ms: 60_000,
            subscribed_topic_regex: Some(regex.into()),
            topic_partitions: Some(Vec::new()),
            ..Default::default()
        };
        cluster.ask(coordinator, ApiKey::ConsumerGroupHeartbeat, 1, &request);
        cluster.run(1_100);
        let bytes = cluster.ask(coordinator, ApiKey::ConsumerGroupHeartbeat, 1, &request);
        let (_, response) = decode_response::<ConsumerGroupHeartbeatRequest<'_>>(&bytes, 1).expect("decodes");
        let assigned = response.assignment.iter().flat_map(|it| &it.topic_partitions).map(|topic| topic.topic_id);
        assert_eq!(Vec::from_iter(assigned), [open], "{response:?}");
    }
}

#[test]
fn a_streams_heartbeat_without_a_topology_needs_the_right_to_describe_the_groups_topics() {
    use streams_group_heartbeat_request::{Subtopology, Topology};
    let mut cluster = anonymous();
    cluster.ask(1, ApiKey::FindCoordinator, 3, &FindCoordinatorRequest { key: "app".into(), ..Default::default() });
    cluster.run(1_000);
    let beat = |cluster: &mut Cluster, request: &StreamsGroupHeartbeatRequest<'_>| {
        let bytes = cluster.ask(1, ApiKey::StreamsGroupHeartbeat, 0, request);
        let (_, response) = decode_response::<StreamsGroupHeartbeatRequest<'_>>(&bytes, 0).expect("decodes");
        (ErrorCode::from_i16(response.error_code), response.member_epoch)
    };
    let plain = |member_epoch| StreamsGroupHeartbeatRequest {
        group_id: "app".into(),
        member_id: "m".into(),
        member_epoch,
        ..Default::default()
    };
    let subtopology = Subtopology { subtopology_id: "0".into(), source_topics: vec!["t".into()], ..Default::default() };
    let join = StreamsGroupHeartbeatRequest {
        rebalance_timeout_ms: 60_000,
        process_id: Some("p".into()),
        topology: Some(Topology { subtopologies: vec![subtopology], ..Default::default() }),
        active_tasks: Some(Vec::new()),
        standby_tasks: Some(Vec::new()),
        warmup_tasks: Some(Vec::new()),
        ..plain(0)
    };
    let (_, epoch) = beat(&mut cluster, &join);
    assert_eq!(beat(&mut cluster, &plain(epoch)), (ErrorCode::None, epoch));
    cluster.ask(1, ApiKey::CreateAcls, 3, &closing("t"));
    cluster.run(100);
    let codes = [epoch, -1].map(|epoch| beat(&mut cluster, &plain(epoch)).0);
    assert_eq!(codes, [ErrorCode::TopicAuthorizationFailed, ErrorCode::None]);
}

#[test]
fn the_order_of_a_fetch_response_does_not_reveal_a_hidden_topic() {
    let mut cluster = anonymous();
    cluster.ask(1, ApiKey::CreateAcls, 3, &closing(WILDCARD));
    let [existing, absent] = ["t", "s"].map(|name| {
        let partitions = Vec::from([1, 0].map(|partition| FetchPartition { partition, ..Default::default() }));
        let topic = |name: &'static str| FetchTopic {
            topic: name.into(),
            partitions: partitions.clone(),
            ..Default::default()
        };
        let request = FetchRequest { topics: ["a", name, "z"].map(topic).into(), ..fetch_request(Uuid::ZERO, 0) };
        let bytes = cluster.ask(1, ApiKey::Fetch, 7, &request);
        let (_, response) = decode_response::<FetchRequest<'_>>(&bytes, 7).expect("decodes");
        Vec::from_iter(response.responses.iter().map(|topic| (topic.topic == name, format!("{:?}", topic.partitions))))
    });
    assert_eq!(existing, absent);
}

#[test]
fn another_user_neither_continues_nor_closes_a_fetch_session() {
    let mut cluster = unlocked(1);
    let topic = cluster.node(1).expect("it runs").image().topic_ids["t"];
    let mut fetch = |(mechanism, user, password), session_id, session_epoch| {
        cluster.clients.clear();
        cluster.log_in(1, mechanism, user, password);
        let bytes =
            cluster.ask(1, ApiKey::Fetch, 13, &FetchRequest { session_id, session_epoch, ..fetch_request(topic, 0) });
        let (_, response) = decode_response::<FetchRequest<'_>>(&bytes, 13).expect("decodes");
        (ErrorCode::from_i16(response.error_code), response.session_id)
    };
    let (owner, other) = (("SCRAM-SHA-512", "node", "node-secret"), ("PLAIN", "bob", "b-secret"));
    let (_, id) = fetch(owner, 0, 0);
    assert_eq!(fetch(other, id, 1), (ErrorCode::FetchSessionIdNotFound, 0));
    fetch(other, id, -1);
    assert_eq!(fetch(owner, id, 1), (ErrorCode::None, id));
}

#[test]
fn automatic_creations_count_towards_their_clients_quota_on_every_broker() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    cluster.alter_quotas(1, &[("client-id", Some("test"))], "controller_mutation_rate", 0.1);
    for (id, name) in [1, 2, 3].into_iter().cycle().zip(["a", "b", "c", "d", "e", "f"]) {
        cluster.describe(id, name);
        cluster.run(100);
    }
    assert_eq!(Vec::from_iter(cluster.node(1).expect("it runs").image().topic_ids.keys()), ["a", "b"]);
}

#[test]
fn a_group_gets_no_dead_letter_topic_that_its_user_may_not_write() {
    use alter_configs_request::{AlterConfigsResource, AlterableConfig};
    use metadata::config::DEAD_LETTER_TOPIC;
    use protocol::enums::config_resource_type::GROUP;
    let (ok, denied) = (ErrorCode::None, ErrorCode::TopicAuthorizationFailed);
    let mut cluster = anonymous();
    assert_eq!(cluster.alter_config(1, (GROUP, "g"), DEAD_LETTER_TOPIC, Some("dlq.t")).0, ok);
    cluster.ask(1, ApiKey::CreateAcls, 3, &closing("dlq.t"));
    for (topic, expected) in [("dlq.t", ok), ("", ok), ("dlq.t", denied), (" dlq.t\t", denied), ("dlq.own", ok)] {
        assert_eq!(cluster.alter_config(1, (GROUP, "g"), DEAD_LETTER_TOPIC, Some(topic)).0, expected, "{topic:?}");
        let configs =
            vec![AlterableConfig { name: DEAD_LETTER_TOPIC.into(), value: Some(topic.into()), ..Default::default() }];
        let resource =
            AlterConfigsResource { resource_type: GROUP, resource_name: "g".into(), configs, ..Default::default() };
        let request = AlterConfigsRequest { resources: vec![resource], ..Default::default() };
        let bytes = cluster.ask(1, ApiKey::AlterConfigs, 2, &request);
        let (_, response) = decode_response::<AlterConfigsRequest<'_>>(&bytes, 2).expect("decodes");
        assert_eq!(ErrorCode::from_i16(response.responses[0].error_code), expected, "{topic:?}");
    }
}
