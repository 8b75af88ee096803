//! Settings that a broker validates before it forwards them to the controller: its listeners and its directories.

use protocol::messages::create_topics_request::CreatableTopic;

use super::*;

const MAP: &str = "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,NEW:PLAINTEXT,OLD:SSL";

impl Cluster {
    /// Returns the brokers that are advertised to a client of the listener with this index.
    fn brokers_told(&mut self, id: i32, listener: usize) -> Vec<(i32, i32)> {
        let conn = self.connect(id, listener);
        let before = self.clients.insert(id, conn);
        let bytes = self.ask(id, ApiKey::Metadata, 12, &MetadataRequest { topics: None, ..Default::default() });
        let (_, response) = decode_response::<MetadataRequest<'_>>(&bytes, 12).expect("decodes");
        self.clients.remove(&id);
        self.clients.extend(before.map(|before| (id, before)));
        response.brokers.iter().map(|broker| (broker.node_id, broker.port)).collect()
    }

    /// Returns the directories of a broker's replicas, and those that DescribeLogDirs reports as cordoned.
    fn dirs_used(&mut self, id: i32) -> (Vec<String>, Vec<String>) {
        let request = DescribeLogDirsRequest { topics: None, ..Default::default() };
        let bytes = self.ask(id, ApiKey::DescribeLogDirs, 5, &request);
        let (_, response) = decode_response::<DescribeLogDirsRequest<'_>>(&bytes, 5).expect("decodes");
        let names = |of: &dyn Fn(&describe_log_dirs_response::DescribeLogDirsResult<'_>) -> bool| {
            response.results.iter().filter(|r| of(r)).map(|r| r.log_dir.to_string()).collect()
        };
        (names(&|r| !r.topics.is_empty()), names(&|r| r.is_cordoned))
    }

    fn try_to_create(&mut self, name: &'static str, partitions: i32, factor: i16) -> ErrorCode {
        let topic = CreatableTopic {
            name: name.into(),
            num_partitions: partitions,
            replication_factor: factor,
            ..Default::default()
        };
        let request = CreateTopicsRequest { topics: vec![topic], timeout_ms: 10_000, ..Default::default() };
        let bytes = self.ask(1, ApiKey::CreateTopics, 7, &request);
        let (_, response) = decode_response::<CreateTopicsRequest<'_>>(&bytes, 7).expect("decodes");
        self.run(100);
        ErrorCode::from_i16(response.topics[0].error_code)
    }
}

#[test]
fn a_listener_added_at_run_time_is_advertised_after_a_restart() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    let own = "PLAINTEXT://host2:9092,CONTROLLER://host2:9093";
    let listeners = |c: &Cluster| c.members[&2].node.as_ref().expect("alive").config().listeners.len();
    let set = |c: &mut Cluster, value: &str| c.alter_broker(2, "2", "listeners", Some(value));
    assert_eq!(set(&mut cluster, &format!("{own},NEW://:9094")).0, ErrorCode::InvalidRequest);
    assert_eq!(cluster.alter_broker(2, "2", "listener.security.protocol.map", Some(MAP)).0, ErrorCode::None);
    let (code, why) = set(&mut cluster, &format!("{own},NEW://:{PORT_TAKEN}"));
    assert_eq!((code, why.as_str()), (ErrorCode::InvalidRequest, "666 is taken"));
    assert_eq!(listeners(&cluster), 2, "nothing of it was done");
    assert_eq!(set(&mut cluster, &format!("{own},NEW://:9094")), (ErrorCode::None, String::new()));
    assert_eq!(listeners(&cluster), 3);
    assert_eq!(cluster.brokers_told(2, 2), [], "who comes by it finds nobody yet");
    assert_eq!(cluster.brokers_told(2, 0).len(), 3);

    cluster.kill(2);
    cluster.start(2);
    cluster.run_until_ready();
    cluster.run_until("the listener is told", |c| c.brokers_told(2, 2) == [(2, 9094)]);
    // Without advertised.listeners, every listener is advertised and so cannot be removed.
    assert_eq!(set(&mut cluster, own).0, ErrorCode::InvalidRequest);
}

#[test]
fn only_a_broker_itself_is_asked_for_its_settings() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    assert_eq!(cluster.alter_broker(1, "2", "log.cleaner.threads", Some("2")).0, ErrorCode::InvalidRequest);
    let resource = |kind: i8, name: &'static str, key: &'static str| AlterConfigsResource {
        resource_type: kind,
        resource_name: name.into(),
        configs: vec![AlterableConfig { name: key.into(), value: Some("2".into()), ..Default::default() }],
        ..Default::default()
    };
    // The other resources go to the controller, and each result keeps its position.
    let resources = vec![
        resource(BROKER, "3", "log.cleaner.threads"),
        resource(BROKER, "", "log.cleaner.threads"),
        resource(BROKER, "2", "log.cleaner.threads"),
        resource(2, "nobody", "retention.ms"),
    ];
    let request = IncrementalAlterConfigsRequest { resources, ..Default::default() };
    for id in 1..=3 {
        let bytes = cluster.ask(id, ApiKey::IncrementalAlterConfigs, 1, &request);
        let (_, response) = decode_response::<IncrementalAlterConfigsRequest<'_>>(&bytes, 1).expect("decodes");
        let answers: Vec<(&str, ErrorCode)> =
            response.responses.iter().map(|r| (&*r.resource_name, ErrorCode::from_i16(r.error_code))).collect();
        let of = |broker: i32| if broker == id { ErrorCode::None } else { ErrorCode::InvalidRequest };
        let unknown = ErrorCode::UnknownTopicOrPartition;
        assert_eq!(answers, [("3", of(3)), ("", ErrorCode::None), ("2", of(2)), ("nobody", unknown)]);
    }
}

#[test]
fn cordoned_directories_take_no_new_replicas() {
    let mut cluster = Cluster::with_dirs(3, &["/data", "/more"]);
    cluster.run_until_ready();
    let key = "cordoned.log.dirs";
    for (wrong, dirs) in [(true, "/nowhere"), (true, "*,/data"), (false, "/data")] {
        for id in 1..=3 {
            let code = cluster.alter_broker(id, &id.to_string(), key, Some(dirs)).0;
            assert_eq!(code, if wrong { ErrorCode::InvalidRequest } else { ErrorCode::None }, "{dirs}");
        }
    }
    assert_eq!(cluster.try_to_create("t", 6, 3), ErrorCode::None);
    let (data, more) = (vec!["/data".to_owned()], vec!["/more".to_owned()]);
    for id in 1..=3 {
        assert_eq!(cluster.dirs_used(id), (more.clone(), data.clone()));
    }
    assert_eq!(cluster.alter_dir(1, "t", 0, "/data"), ErrorCode::InvalidReplicaAssignment);

    // A broker with only cordoned directories gets no replicas, even after it or the controller has restarted.
    for id in [1, 2] {
        assert_eq!(cluster.alter_broker(id, &id.to_string(), key, Some("*")).0, ErrorCode::None);
    }
    for id in 1..=3 {
        assert_eq!(cluster.try_to_create("u", 1, 2), ErrorCode::InvalidReplicationFactor);
        cluster.kill(id);
        cluster.start(id);
        cluster.run_until_ready();
        cluster.run(1_000);
    }
    assert_eq!(cluster.try_to_create("v", 6, 1), ErrorCode::None);
    let image = cluster.node(1).expect("alive").image();
    let placed = image.topics.values().find(|t| t.name == "v").expect("it was created");
    assert!(placed.partitions.values().all(|p| p.replicas == [NodeId(3)]));
    assert_eq!(image.brokers[&NodeId(1)].cordoned_log_dirs.as_ref().map(Vec::len), Some(2));
    assert_eq!(cluster.dirs_used(3), (more, data));
}

/// A lone node waits for a controller to approve its shutdown. With controlled shutdown disabled, it stops at once.
#[test]
fn a_stop_is_controlled_unless_the_settings_say_no() {
    for is_controlled in [true, false] {
        let mut cluster = Cluster::new(3);
        cluster.run_until_ready();
        cluster.restart_with(&format!("controlled.shutdown.enable={is_controlled}\n"), |_| {});
        let now = cluster.now;
        let active =
            cluster.ids().into_iter().find(|id| cluster.members[id].node.as_ref().unwrap().status().active_controller);
        let last = active.expect("a controller") % 3 + 1;
        cluster.ids().into_iter().filter(|id| *id != last).for_each(|id| cluster.kill(id));
        cluster.node(last).expect("alive").shutdown(now);
        cluster.run(500);
        assert_eq!(cluster.ids().is_empty(), !is_controlled);
    }
}

#[test]
fn a_deleted_log_leaves_the_disk_after_its_delay_and_before_the_next_checkpoint() {
    let mut cluster = Cluster::new(1);
    cluster.run_until_ready();
    cluster.create_topic_with(1, "t", 1, 1, &[("file.delete.delay.ms", "1000")]);
    cluster.run(100);
    cluster.delete_topic(1, "t");
    for (ms, is_kept) in [(900, true), (200, false)] {
        cluster.run(ms);
        let paths = cluster.members[&1].disk.paths();
        assert_eq!(paths.iter().any(|path| path.to_string_lossy().contains("-delete/")), is_kept);
    }
}
