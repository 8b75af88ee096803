//! A new share group starts at the ends that its partitions have when it subscribes.

use protocol::enums::config_resource_type::GROUP;
use protocol::messages::read_share_group_state_summary_request::ReadStateSummaryData;
use protocol::messages::{ReadShareGroupStateSummaryRequest, ShareGroupHeartbeatRequest};
use testing::Route;

use super::share_fetch::*;
use super::*;

pub(super) fn joining(member: &'static str, topics: &[&'static str]) -> ShareGroupHeartbeatRequest<'static> {
    ShareGroupHeartbeatRequest {
        group_id: "g".into(),
        member_id: member.into(),
        subscribed_topic_names: Some(topics.iter().map(|name| (*name).into()).collect()),
        ..Default::default()
    }
}

#[test]
fn a_new_group_gets_the_jobs_that_arrive_between_its_assignment_and_its_first_fetch() {
    let (mut cluster, _) = queue_with(
        3,
        "share.coordinator.state.topic.replication.factor=1\noffsets.topic.replication.factor=1\noffsets.topic.num.partitions=1\n",
        1,
        &[],
    );
    let topics = [(1, "u"), (2, "v"), (3, "w")].map(|(broker, name)| cluster.create_topic_on(&[broker], name));
    topics.iter().for_each(|topic| cluster.append(*topic, 0));
    let join = joining("a", &["u", "v", "w"]);
    let ids = cluster.node(1).expect("it runs").image().topic_ids.clone();
    let homes = ["__consumer_offsets", "__share_group_state"].map(|name| cluster.leader(ids[name]));
    // A leader that does not answer delays the other partitions only briefly.
    let frozen = (1..=3).find(|id| !homes.contains(id)).expect("a third broker");
    cluster.paused.insert(frozen);
    cluster.ask(homes[0], ApiKey::ShareGroupHeartbeat, 1, &join);
    cluster.run(2_500);
    for (_, topic) in (1..).zip(topics).filter(|(broker, _)| *broker != frozen) {
        cluster.append(topic, 1);
        let mut consumer = cluster.share_consumer("a", topic);
        assert_eq!(cluster.share_fetch(&mut consumer, 9, &[]).acquired, [(1, 1, 1)]);
    }
}

#[test]
fn a_new_group_waits_for_the_log_of_a_new_partition() {
    let (mut cluster, _) = queue_with(1, "", 1, &[]);
    cluster.new_logs = Some(Vec::new());
    let topic = cluster.create_topic(1, "u", 1, 1);
    let join = joining("a", &["u"]);
    cluster.ask(1, ApiKey::ShareGroupHeartbeat, 1, &join);
    cluster.run(500);
    cluster.finish_new_logs();
    cluster.run(200);
    cluster.append(topic, 0);
    let mut consumer = cluster.share_consumer("a", topic);
    assert_eq!(cluster.share_fetch(&mut consumer, 9, &[]).acquired, [(0, 0, 1)]);
}

#[test]
fn a_coordinator_with_stale_metadata_learns_of_a_new_groups_topic_and_setting() {
    let settings = "offsets.topic.num.partitions=3\nshare.coordinator.state.topic.replication.factor=3\n";
    let (mut cluster, _) = queue_with(3, settings, 1, &[]);
    let offsets = cluster.node(1).expect("it runs").image().topic_ids["__consumer_offsets"];
    let controller = cluster.active_controller();
    // The hashes of these names are consecutive.
    let homes = ["c", "d", "e"]
        .into_iter()
        .zip(0..)
        .map(|(group, index)| (group, cluster.node(1).unwrap().image().partition(offsets, index).unwrap().leader.0));
    let (group, coordinator) = homes.into_iter().find(|(_, home)| ![1, controller].contains(home)).unwrap();
    let old = cluster.create_topic_on(&[coordinator], "old");
    cluster.append(old, 0);
    cluster.set_route(coordinator, controller, Route::SlowController(200));
    cluster.run(500);
    let join = |topic| ShareGroupHeartbeatRequest { group_id: group.into(), ..joining("a", &[topic]) };
    let start_offsets = |cluster: &mut Cluster, topic| {
        let request = ReadShareGroupStateSummaryRequest {
            group_id: group.into(),
            topics: vec![ReadStateSummaryData {
                topic_id: topic,
                partitions: vec![Default::default()],
                ..Default::default()
            }],
            ..Default::default()
        };
        let state = cluster.node(1).unwrap().image().topic_ids["__share_group_state"];
        let response = cluster.ask(cluster.leader(state), ApiKey::ReadShareGroupStateSummary, 0, &request);
        let (_, response) = decode_response::<ReadShareGroupStateSummaryRequest<'_>>(&response, 0).unwrap();
        let summary = &response.results[0].partitions[0];
        (summary.state_epoch > 0).then_some(summary.start_offset)
    };
    let new = cluster.create_topic_with(controller, "new", 1, 1, &[]);
    cluster.ask(coordinator, ApiKey::ShareGroupHeartbeat, 1, &join("new"));
    cluster.run(2_500);
    assert_eq!(start_offsets(&mut cluster, new), Some(0));
    cluster.set_configs(GROUP, group, &[("share.auto.offset.reset", "earliest")]);
    cluster.ask(coordinator, ApiKey::ShareGroupHeartbeat, 1, &join("old"));
    cluster.run(2_500);
    assert_eq!(start_offsets(&mut cluster, old), Some(-1), "the first fetch applies `earliest`");
}
