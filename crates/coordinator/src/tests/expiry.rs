//! How long offsets stay, and the topic that they belong to.

use protocol::messages::OffsetCommitRequest;
use protocol::messages::offset_commit_request::OffsetCommitRequestTopic;
use protocol::wire::Uuid;

use super::consumer::Client;
use super::{Harness, harness};
use crate::*;

const DAY_MS: i64 = 24 * 3_600_000;

impl Harness {
    fn commit_to(&mut self, group: &str, id: Uuid, retention_time_ms: i64) {
        let topics = vec![OffsetCommitRequestTopic { partitions: vec![Default::default()], ..Default::default() }];
        let request = OffsetCommitRequest { group_id: group.into(), retention_time_ms, topics, ..Default::default() };
        let topics = [OffsetTopic { name: "t".to_owned(), id, partitions: 1, error: None }];
        self.shard.commit_offsets(&request, 4, &topics, Token(0), self.now);
        self.settle();
    }

    fn has_offset_after(&mut self, days: i64) -> bool {
        self.advance(days * DAY_MS);
        self.shard.offset("g", "t", 0).is_some()
    }
}

#[test]
fn an_offset_stays_while_its_records_can_exist_unless_its_topic_is_gone() {
    for is_recreated in [false, true] {
        let mut h = harness();
        h.cluster.offset_extension_ms = 14 * DAY_MS;
        let topic = h.cluster.put(1, "t", 1);
        h.commit_to("g", if is_recreated { Uuid([2; 16]) } else { topic }, -1);
        assert_eq!([6, 14, 1].map(|days| h.has_offset_after(days)), [true, !is_recreated, false]);
    }
}

#[test]
fn the_oldest_overdue_offsets_expire_when_memory_is_short() {
    let mut h = harness();
    h.cluster.offset_extension_ms = i64::MAX;
    let topic = h.cluster.put(1, "t", 1);
    for day in 0..400 {
        h.commit_to(&format!("g{day}"), topic, -1);
        h.advance(DAY_MS);
    }
    assert_eq!(h.shard.offset_count(), 400);
    let mut counts = Vec::new();
    while h.shard.overdue_offset_bytes() > 0 {
        h.shard.shed_overdue_offsets(h.now);
        (0..20).for_each(|_| h.advance(0));
        counts.push(h.shard.offset_count());
        assert!((400 - h.shard.offset_count()..400).all(|day| h.shard.has_group(&format!("g{day}"))));
    }
    assert!((295..305).contains(&counts[0]) && counts.last() == Some(&6), "{counts:?}");
}

#[test]
fn the_retention_of_a_consumer_groups_offsets_begins_when_its_last_member_leaves() {
    let mut h = harness();
    h.cluster.settings.session_timeout_ms = 100 * DAY_MS;
    let topic = h.cluster.put(1, "t", 1);
    h.commit_to("g", topic, -1);
    let member = Client::new("m", &["t"]);
    h.send(&member.request());
    assert!(h.has_offset_after(30));
    h.send(&Client { epoch: -1, ..member }.request());
    assert_eq!([6, 1].map(|days| h.has_offset_after(days)), [true, false]);
}

#[test]
fn a_new_coordinator_counts_from_the_last_departure_too() {
    let mut h = harness();
    h.cluster.settings.session_timeout_ms = 100 * DAY_MS;
    let topic = h.cluster.put(1, "t", 1);
    h.commit_to("g", topic, -1);
    let member = Client::new("m", &["t"]);
    h.send(&member.request());
    assert!(h.has_offset_after(30));
    h.send(&Client { epoch: -1, ..member }.request());
    h.fail_over();
    assert_eq!([6, 1].map(|days| h.has_offset_after(days)), [true, false]);
}

/// Older coordinators have stored offsets without a topic id.
#[test]
fn a_recreated_topic_inherits_no_offset_from_a_coordinator_that_has_missed_the_deletion() {
    for (has_id, retention_time_ms) in [(true, 5 * DAY_MS), (false, -1)] {
        let mut h = harness();
        let first = h.cluster.put(1, "t", 1);
        h.commit_to("g", if has_id { first } else { Uuid::ZERO }, retention_time_ms);
        h.advance(if has_id { 0 } else { h.config.retention_check_ms });
        assert_eq!(h.shard.positions("g", &h.cluster, &mut 0).len(), 1);
        h.cluster.topics.clear();
        let second = h.cluster.put(2, "t", 1);
        h.fail_over();
        assert!(!h.shard.offset("g", "t", 0).expect("the deletion was missed").is_of(second));
        assert!(h.shard.positions("g", &h.cluster, &mut 0).is_empty());
    }
}
