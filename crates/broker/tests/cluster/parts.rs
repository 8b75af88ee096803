//! A broker forwards a large change in parts, and the client gets one response.

use super::*;

impl Cluster {
    /// Only validates topics of 100 partitions each, and returns the results by name.
    fn try_topics(&mut self, id: i32, version: i16, numbers: impl Iterator<Item = usize>) -> Vec<(String, ErrorCode)> {
        let topic = |number| CreatableTopic {
            name: format!("t{number}").into(),
            num_partitions: 100,
            replication_factor: 1,
            ..Default::default()
        };
        let request =
            CreateTopicsRequest { topics: numbers.map(topic).collect(), validate_only: true, ..Default::default() };
        let bytes = self.ask(id, ApiKey::CreateTopics, version, &request);
        let (correlation_id, response) = decode_response::<CreateTopicsRequest<'_>>(&bytes, version).unwrap();
        assert_eq!(correlation_id, 7);
        response.topics.iter().map(|topic| (topic.name.to_string(), ErrorCode::from_i16(topic.error_code))).collect()
    }
}

#[test]
fn the_rules_for_a_whole_request_hold_across_its_parts() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    for (id, version) in [(1, 2), (2, 7), (3, 5)] {
        let mut results = cluster.try_topics(id, version, (0..40).chain([1]));
        assert_eq!(results.len(), 40);
        results.retain(|(_, code)| *code != ErrorCode::None);
        assert_eq!(results, [("t1".to_owned(), ErrorCode::InvalidRequest)]);
        assert!(cluster.try_topics(id, version, 0..101).iter().all(|(_, code)| *code == ErrorCode::PolicyViolation));
    }
}

#[test]
fn a_request_that_loses_the_quorum_half_way_reports_which_parts_took_effect() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    let config = AlterableConfig {
        name: "share.auto.offset.reset".into(),
        value: Some("earliest".into()),
        ..Default::default()
    };
    let resource = |number| AlterConfigsResource {
        resource_type: protocol::enums::config_resource_type::GROUP,
        resource_name: format!("g{number}").into(),
        configs: vec![config.clone()],
        ..Default::default()
    };
    let request =
        IncrementalAlterConfigsRequest { resources: (0..2_000).map(resource).collect(), ..Default::default() };
    let codes = |bytes: &[u8]| {
        let (_, response) = decode_response::<IncrementalAlterConfigsRequest<'_>>(bytes, 1).unwrap();
        assert!(
            response
                .responses
                .iter()
                .map(|of| &of.resource_name)
                .eq(request.resources.iter().map(|of| &of.resource_name))
        );
        let mut codes: Vec<_> = response.responses.iter().map(|of| ErrorCode::from_i16(of.error_code)).collect();
        codes.dedup();
        codes
    };
    let conn = cluster.send(1, ApiKey::IncrementalAlterConfigs, 1, &request);
    (0..4).for_each(|_| cluster.run(5));
    [2, 3].into_iter().for_each(|id| cluster.kill(id));
    cluster.run(31_000);
    let bytes = cluster.answers.get_mut(&conn).and_then(VecDeque::pop_front).unwrap();
    assert!(matches!(codes(&bytes)[..], [ErrorCode::None, .., ErrorCode::RequestTimedOut]), "{:?}", codes(&bytes));
    [2, 3].into_iter().for_each(|id| cluster.start(id));
    assert_eq!(codes(&cluster.ask(1, ApiKey::IncrementalAlterConfigs, 1, &request)), [ErrorCode::None]);
}

#[test]
fn clients_take_turns_after_each_part() {
    let (mut cluster, _) = limits::small_node();
    let topic_names = (0..19_000).map(|number| format!("none{number}").into()).collect();
    cluster.reconnect_from(1);
    let long = cluster.send(1, ApiKey::DeleteTopics, 5, &DeleteTopicsRequest { topic_names, ..Default::default() });
    cluster.run(10);
    cluster.reconnect_from(2);
    assert_eq!(cluster.try_topics(1, 7, 0..20).len(), 20);
    assert!(!cluster.has_answer(long));
}

#[test]
fn a_topic_that_a_deletion_lists_by_name_and_by_id_stays() {
    let (mut cluster, topic_id) = limits::small_node();
    let names = ["t".to_owned()].into_iter().chain((0..600).map(|number| format!("none{number}")));
    let named = names.map(|name| DeleteTopicState { name: Some(name.into()), ..Default::default() });
    let topics = named.chain([DeleteTopicState { name: None, topic_id, ..Default::default() }]).collect();
    cluster.ask(1, ApiKey::DeleteTopics, 6, &DeleteTopicsRequest { topics, ..Default::default() });
    cluster.run(100);
    assert!(cluster.members[&1].disk.exists(Path::new("/data/t-0")));
}

#[test]
fn a_request_that_reaches_its_deadline_does_not_make_the_broker_repeat_others() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    let controller = cluster.active_controller();
    let broker = controller % 3 + 1;
    cluster.set_route(broker, controller, testing::Route::SlowController(900));
    let topic_names = (0..19_000).map(|number| format!("none{number}").into()).collect();
    let long =
        cluster.send(broker, ApiKey::DeleteTopics, 5, &DeleteTopicsRequest { topic_names, ..Default::default() });
    cluster.run(29_800);
    assert!(!cluster.has_answer(long));
    cluster.clients.remove(&broker);
    // A second attempt would get TOPIC_ALREADY_EXISTS.
    cluster.create_topic(broker, "t", 1, 1);
}
