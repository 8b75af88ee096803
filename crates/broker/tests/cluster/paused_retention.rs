//! Metadata that have gone backwards must not delete records with an older, shorter retention.

use metadata::controller::{AdoptedPartition, Adoption};
use protocol::PartitionKey;

use super::damage::filled;
use super::*;

fn paused_topics(cluster: &Cluster, id: i32) -> usize {
    let status = cluster.members[&id].node.as_ref().expect("alive").status();
    status.broker.expect("a broker").topics_with_paused_retention
}

fn adopt_with_short_retention(cluster: &mut Cluster, topic_id: Uuid) {
    let partitions =
        vec![AdoptedPartition { number: 0, leader_epoch: LeaderEpoch(0), holders: vec![(NodeId(1), Uuid::ZERO)] }];
    let topic = CreatableTopic {
        name: "t".into(),
        replication_factor: -1,
        configs: vec![CreatableTopicConfig {
            name: "retention.ms".into(),
            value: Some("1".into()),
            ..Default::default()
        }],
        unknown_tags: Adoption { topic_id, partitions }.to_tags(),
        ..Default::default()
    };
    cluster.ask(
        1,
        ApiKey::CreateTopics,
        7,
        &CreateTopicsRequest { topics: vec![topic], timeout_ms: 9_000, ..Default::default() },
    );
    cluster.run(60_000);
}

#[test]
fn a_topic_that_returns_after_several_starts_is_compared_with_its_earlier_retention() {
    let (mut cluster, topic_id, _) = filled(1);
    cluster.run(10_000);
    cluster
        .restart_changed(&[1], |_, disk| disk.remove_dir_all(Path::new("/data/__cluster_metadata-0")).expect("memory"));
    cluster.run(20_000);
    cluster.restart_changed(&[1], |_, _| {});
    cluster.run(20_000);
    adopt_with_short_retention(&mut cluster, topic_id);
    assert_eq!((cluster.fetch(1, topic_id, 0).1, paused_topics(&cluster, 1)), (vec!["0".into(), "1".into()], 1));
    cluster.restart_changed(&[1], |_, disk| disk.plant("/data/t-0", Op::Open, std::io::ErrorKind::PermissionDenied));
    cluster.run(20_000);
    assert_eq!(cluster.fetch(1, topic_id, 0).0, ErrorCode::KafkaStorageError);
    cluster.restart_changed(&[1], |_, disk| disk.heal());
    cluster.run(60_000);
    assert_eq!(cluster.fetch(1, topic_id, 0).1, ["0", "1"], "the pause outlasts a start with an offline log");
}

#[test]
fn damage_in_the_retention_file_neither_prevents_nor_ends_a_pause() {
    let (mut cluster, topic_id, _) = filled(1);
    let damage = |disk: &MemDisk| {
        let text = String::from_utf8(disk.read(Path::new("/data/zwirn-retention")).expect("it exists")).expect("text");
        disk.put("/data/zwirn-retention", text.replace(&topic_id.to_string(), &Uuid([9; 16]).to_string()).as_bytes());
    };
    cluster.run(10_000);
    cluster.restart_changed(&[1], |_, disk| damage(disk));
    cluster.run(20_000);
    assert_eq!(paused_topics(&cluster, 1), 0, "damage alone pauses nothing");
    cluster.restart_changed(&[1], |_, disk| {
        disk.remove_dir_all(Path::new("/data/__cluster_metadata-0")).expect("memory");
        damage(disk);
    });
    cluster.run(20_000);
    adopt_with_short_retention(&mut cluster, topic_id);
    let other = format!("{} -1 -1 true false applied\n", Uuid([9; 16]));
    for change in [&damage as &dyn Fn(&MemDisk), &|disk| disk.put("/data/zwirn-retention", b""), &|disk| {
        disk.put("/data/zwirn-retention", other.as_bytes())
    }] {
        cluster.restart_changed(&[1], |_, disk| change(disk));
        cluster.run(60_000);
        assert_eq!((cluster.fetch(1, topic_id, 0).1, paused_topics(&cluster, 1)), (vec!["0".into(), "1".into()], 1));
    }
}

#[test]
fn followers_adopt_the_pause_of_their_leader() {
    let (mut cluster, topic, _) = filled(3);
    let line = format!("{topic} 604800000 -1 true false held\noffset 0\n");
    cluster.restart_changed(&[1, 2], |_, disk| disk.put("/data/zwirn-retention", line.as_bytes()));
    cluster.run(20_000);
    cluster.restart_changed(&[3], |_, _| {});
    cluster.run(20_000);
    cluster.produce_somewhere(PartitionKey::new(topic, 0), "more");
    assert_eq!([1, 2, 3].map(|id| paused_topics(&cluster, id)), [1; 3]);
}
