//! The controller's reactions to incomplete, damaged and full replicas that brokers report.

use protocol::error::ErrorCode;
use protocol::messages::{ElectLeadersRequest, UnregisterBrokerRequest};
use protocol::time::Now;
use protocol::wire::UnknownTags;
use protocol::{NodeId, PartitionKey};

use super::Impairment::{self, DamagedLog, DamagedRanges, FullDisk};
use super::tests::{Cluster, settings};
use super::tests_recovery::{directory, with_topic};
use super::{Controller, LogEndReport, LossReport, ReplicaReport};
use crate::image::NO_LEADER;

impl Cluster {
    /// Sends a Zwirn broker's heartbeat about `t`, and returns the leader. A full broker also asks to be fenced.
    fn impair(&mut self, broker: NodeId, impairment: Option<Impairment>) -> NodeId {
        let report = ReplicaReport(
            impairment.map(|it| (PartitionKey::new(self.committed.topic_ids["t"], 0), it)).into_iter().collect(),
        );
        self.heartbeat(broker, |r| {
            r.unknown_tags = report.add_to(LogEndReport::encode_all([]));
            r.want_fence = impairment == Some(FullDisk);
        });
        self.partition("t").leader
    }

    fn elect_preferred(&mut self) -> NodeId {
        let request = ElectLeadersRequest { election_type: 0, topic_partitions: None, ..Default::default() };
        let result = self.controller.elect_leaders(&request);
        self.append(result.records);
        self.partition("t").leader
    }

    /// Restarts a broker after a clean shutdown, up to a heartbeat that it sends before it has opened its replicas.
    fn begin_restart(&mut self, broker: NodeId) {
        self.kill(broker);
        self.incarnations += 1;
        self.register(&Self::registration(broker, self.incarnations, self.epoch(broker))).expect("registered");
        self.heartbeat(broker, |r| r.current_metadata_offset = -1);
    }

    fn replace_controller(&mut self) {
        let now = Now { mono_ms: self.now_ms, wall_ms: 1_700_000_000_000 + self.now_ms };
        let (controller, records) = Controller::activate(self.committed.clone(), settings(), 8, now);
        self.controller = controller;
        self.append(records);
    }

    fn restart_with_loss(&mut self, broker: NodeId, report: &LossReport) -> NodeId {
        self.incarnations += 1;
        let mut request = Self::registration(broker, self.incarnations, -1);
        request.unknown_tags = report.add_to(UnknownTags::default());
        self.register(&request).expect("registered");
        self.impair(broker, None)
    }
}

#[test]
fn only_the_reported_replicas_count_as_incomplete() {
    for has_elr in [true, false] {
        for case in 0..5 {
            let (mut cluster, [leader, follower]) = with_topic(has_elr, "2");
            cluster.kill(follower);
            cluster.kill(leader);
            let mut report = LossReport { broker_epoch: cluster.epoch(leader), ..Default::default() };
            report.named_partitions.insert(("other".to_owned(), 0));
            match case {
                0 => {}
                1 => report.named_partitions.extend([("t".to_owned(), 0)]),
                2 => report.partitions.extend([PartitionKey::new(cluster.committed.topic_ids["t"], 0)]),
                3 => report.directories.extend([directory(leader)]),
                _ => report.broker_epoch -= 1,
            }
            let expected = if case == 0 { leader } else { NO_LEADER };
            assert_eq!(cluster.restart_with_loss(leader, &report), expected, "{has_elr} {case}");
        }
    }
}

#[test]
fn one_of_two_full_replicas_stays_and_the_other_remains_eligible() {
    for leader_asks_first in [true, false] {
        let (mut cluster, [leader, follower]) = with_topic(true, "2");
        let (first, second) = if leader_asks_first { (leader, follower) } else { (follower, leader) };
        cluster.impair(first, None);
        cluster.impair(second, None);
        cluster.impair(first, Some(FullDisk));
        assert_eq!(cluster.impair(second, None), second);
        assert_eq!(cluster.impair(second, Some(FullDisk)), second);
        assert_eq!((cluster.partition("t").isr, cluster.partition("t").elr), (vec![second], vec![first]));
        assert_eq!(cluster.alter_isr("t", &[second, first]), ErrorCode::IneligibleReplica);
        // The refused request is granted once the other replica is back.
        cluster.impair(first, None);
        assert_eq!(cluster.alter_isr("t", &[second, first]), ErrorCode::None);
        assert_eq!(cluster.impair(second, Some(FullDisk)), first);
        cluster.kill(first);
        assert_eq!(cluster.partition("t").leader, second);
    }
}

#[test]
fn a_full_broker_is_fenced_only_while_a_kafka_broker_serves_its_partitions() {
    let (mut cluster, [kafka, full]) = with_topic(true, "2");
    cluster.impair(full, Some(FullDisk));
    assert!(!cluster.committed.brokers[&full].fenced);
    cluster.heartbeat(kafka, |_| {});
    cluster.impair(full, Some(FullDisk));
    assert!(cluster.committed.brokers[&full].fenced);
    cluster.kill(kafka);
    assert_eq!(cluster.impair(full, Some(FullDisk)), full);
}

#[test]
fn a_damaged_replica_leads_only_if_no_other_can() {
    let (mut cluster, [a, b, c]) = with_topic(true, "2");
    cluster.impair(b, Some(DamagedRanges));
    assert_eq!(cluster.impair(a, Some(DamagedRanges)), a);
    assert_eq!(cluster.impair(a, Some(DamagedLog)), c);
    assert_eq!((cluster.elect_preferred(), cluster.partition("t").isr.len()), (c, 3));
    cluster.impair(a, None);
    assert_eq!(cluster.elect_preferred(), a);
    for broker in [b, c, a] {
        assert_eq!(cluster.impair(broker, Some(DamagedLog)), a);
    }
    cluster.kill(a);
    assert_eq!(cluster.partition("t").leader, b);
}

#[test]
fn a_reassignment_keeps_the_other_replica_until_the_repair() {
    for damage in [DamagedRanges, DamagedLog, Impairment::Refetching] {
        let (mut cluster, [stays, leaves]) = with_topic(true, "1");
        cluster.impair(stays, Some(damage));
        cluster.reassign("t", Some(&[stays]));
        // Its damage may lie elsewhere.
        cluster.impair(leaves, Some(damage));
        cluster.impair(stays, Some(damage));
        assert_eq!(cluster.partition("t").removing, [leaves]);
        assert_eq!(cluster.impair(stays, None), stays);
        assert_eq!(cluster.partition("t").replicas, [stays]);
    }
}

#[test]
fn a_reassignment_keeps_the_undamaged_replica_until_its_broker_is_unregistered() {
    for has_elr in [true, false] {
        let (mut cluster, [stays, leaves]) = with_topic(has_elr, "1");
        cluster.impair(stays, Some(DamagedLog));
        cluster.reassign("t", Some(&[stays]));
        cluster.begin_restart(leaves);
        cluster.begin_restart(stays);
        assert_eq!(cluster.impair(stays, Some(DamagedLog)), stays);
        cluster.replace_controller();
        cluster.impair(leaves, None);
        cluster.impair(stays, Some(DamagedLog));
        cluster.kill(leaves);
        assert_eq!(cluster.partition("t").removing, [leaves], "{has_elr}");
        let request = UnregisterBrokerRequest { broker_id: leaves.0, ..Default::default() };
        let result = cluster.controller.unregister_broker(&request);
        cluster.append(result.records);
        assert_eq!((cluster.partition("t").replicas, cluster.partition("t").leader), (vec![stays], stays));
    }
}

#[test]
fn a_cancellation_waits_while_a_new_replica_has_the_only_intact_copy() {
    let (mut cluster, [old]) = with_topic(true, "1");
    let others: Vec<NodeId> = cluster.committed.brokers.keys().copied().filter(|id| *id != old).collect();
    cluster.reassign("t", Some(&others));
    cluster.alter_isr("t", &[old, others[0]]);
    cluster.impair(old, Some(DamagedRanges));
    cluster.kill(others[0]);
    assert_eq!(cluster.reassign("t", None), ErrorCode::InvalidReplicaAssignment);
    cluster.replace_controller();
    assert_eq!(cluster.reassign("t", None), ErrorCode::InvalidReplicaAssignment);
    cluster.reassign("t", Some(&[old]));
    assert!(cluster.partition("t").replicas.contains(&others[0]));
    cluster.impair(old, None);
    assert_eq!(cluster.partition("t").replicas, [old]);
}

#[test]
fn a_reassignment_completes_if_one_remaining_replica_is_undamaged() {
    let (mut cluster, [damaged, undamaged, _]) = with_topic(true, "1");
    cluster.impair(damaged, Some(DamagedLog));
    cluster.reassign("t", Some(&[damaged, undamaged]));
    assert_eq!(cluster.partition("t").replicas, [damaged, undamaged]);
}

#[test]
fn a_full_replica_does_not_step_back_for_a_silent_broker() {
    for is_leader_full in [true, false] {
        let (mut cluster, [leader, follower]) = with_topic(true, "1");
        let (full, silent) = if is_leader_full { (leader, follower) } else { (follower, leader) };
        cluster.impair(silent, None);
        for _ in 0..3 {
            assert_eq!(cluster.impair(full, Some(FullDisk)), leader);
        }
        cluster.kill(silent);
        assert_eq!(cluster.partition("t").leader, full);
    }
}
