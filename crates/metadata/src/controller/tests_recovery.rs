//! Elections after a replica may have lost records, with and without ELR.

use protocol::error::ErrorCode;
use protocol::messages::assign_replicas_to_dirs_request::{DirectoryData, PartitionData, TopicData};
use protocol::messages::*;
use protocol::wire::Uuid;
use protocol::{LeaderEpoch, NodeId, Offset, PartitionKey};

use super::tests::Cluster;
use super::unclean_recovery::RECOVERY_TIMEOUT_MS;
use super::{LogEnd, LogEndReport};
use crate::image::{DIRECTORY_LOST, NO_LEADER};

const NEW_DIRECTORY: Uuid = Uuid([200; 16]);

pub(super) fn directory(broker: NodeId) -> Uuid {
    Uuid([100 + broker.0 as u8; 16])
}

/// Returns a cluster with the topic `t`, and the replicas of its partition. The first replica leads.
pub(super) fn with_topic<const N: usize>(has_elr: bool, min_isr: &str) -> (Cluster, [NodeId; N]) {
    let mut cluster = Cluster::of_three();
    if !has_elr {
        let off = FeatureLevelRecord { name: "eligible.leader.replicas.version".into(), ..Default::default() };
        let records = cluster.controller.emit(vec![MetadataRecord::FeatureLevel(off)]);
        cluster.append(records);
    }
    assert_eq!(cluster.committed.elr_is_on(), has_elr);
    cluster.create("t", 1, N as i16, &[("min.insync.replicas", min_isr)]);
    let replicas = cluster.partition("t").replicas.try_into().expect("N replicas");
    (cluster, replicas)
}

/// The follower stops, then the leader.
fn stopped(has_elr: bool, min_isr: &str) -> (Cluster, [NodeId; 2]) {
    let (mut cluster, [leader, follower]) = with_topic(has_elr, min_isr);
    cluster.kill(follower);
    cluster.kill(leader);
    (cluster, [leader, follower])
}

impl Cluster {
    fn restart_with(&mut self, broker: NodeId, is_clean: bool, directory: Uuid) {
        self.incarnations += 1;
        let mut request = Self::registration(broker, self.incarnations, if is_clean { self.epoch(broker) } else { -1 });
        request.log_dirs = vec![directory];
        self.register(&request).expect("registered");
    }

    /// Sends a heartbeat with a log end, or without one as Apache Kafka does. Returns the leader.
    fn report(&mut self, broker: NodeId, end: Option<(i32, i64)>) -> NodeId {
        self.report_with_start(broker, end, 0)
    }

    fn report_with_start(&mut self, broker: NodeId, end: Option<(i32, i64)>, deleted_end: i64) -> NodeId {
        let (partition, leader_epoch) =
            (PartitionKey::new(self.committed.topic_ids["t"], 0), self.partition("t").leader_epoch);
        let report = end.map(|(epoch, offset)| LogEndReport {
            partition,
            leader_epoch,
            end: LogEnd { epoch: LeaderEpoch(epoch), offset: Offset(offset) },
            deleted_end: Offset(deleted_end),
        });
        self.heartbeat(broker, |r| r.unknown_tags = report.map(|r| LogEndReport::encode_all([r])).unwrap_or_default());
        self.partition("t").leader
    }

    /// Returns the leader.
    pub(super) fn assign_directory(&mut self, broker: NodeId, id: Uuid) -> NodeId {
        let topic_id = self.committed.topic_ids["t"];
        let topics = vec![TopicData { topic_id, partitions: vec![PartitionData::default()], ..Default::default() }];
        let directories = vec![DirectoryData { id, topics, ..Default::default() }];
        let (broker_id, broker_epoch) = (broker.0, self.epoch(broker));
        let request = AssignReplicasToDirsRequest { broker_id, broker_epoch, directories, ..Default::default() };
        let result = self.controller.assign_replicas_to_dirs(&request);
        self.append(result.records);
        self.partition("t").leader
    }
}

#[test]
fn a_replica_whose_directory_is_gone_waits_for_the_others() {
    for (has_elr, min_isr) in [(true, "2"), (true, "1"), (false, "1")] {
        for (is_clean, follower_end) in [(true, Some((0, 5))), (false, Some((0, 5))), (true, None)] {
            let (mut cluster, [leader, follower]) = stopped(has_elr, min_isr);
            cluster.restart_with(leader, is_clean, NEW_DIRECTORY);
            assert_eq!(cluster.report(leader, Some((-1, 0))), NO_LEADER);
            assert_eq!(cluster.assign_directory(leader, NEW_DIRECTORY), NO_LEADER);
            for _ in 0..2 {
                cluster.now_ms += RECOVERY_TIMEOUT_MS;
                assert_eq!(cluster.report(leader, Some((-1, 0))), NO_LEADER);
            }
            cluster.restart_with(follower, true, directory(follower));
            assert_eq!(cluster.report(follower, follower_end), follower);
        }
    }
}

#[test]
fn a_replica_whose_directory_returns_leads_again() {
    let (mut cluster, [leader, _]) = stopped(true, "2");
    cluster.restart_with(leader, true, NEW_DIRECTORY);
    cluster.restart_with(leader, true, directory(leader));
    assert_eq!(cluster.report(leader, None), leader);
}

#[test]
fn the_most_complete_log_leads_after_an_unclean_shutdown() {
    let ends =
        [(Some((1, 11)), true), (Some((1, 10)), true), (Some((1, 9)), false), (Some((0, 99)), false), (None, false)];
    for has_elr in [true, false] {
        for (follower_end, follower_wins) in ends {
            let (mut cluster, [leader, follower]) = stopped(has_elr, "1");
            cluster.restart_with(leader, false, directory(leader));
            assert_eq!(cluster.report(leader, Some((1, 10))), NO_LEADER);
            cluster.restart_with(follower, true, directory(follower));
            let winner = if follower_wins { follower } else { leader };
            assert_eq!(cluster.report(follower, follower_end), winner, "{has_elr} {follower_end:?}");
            assert_eq!(cluster.partition("t").isr, [winner]);
            assert!(cluster.partition("t").is_recovering, "the election counts as unclean");
        }
    }
}

#[test]
fn of_two_equal_logs_the_one_that_has_missed_a_deletion_loses() {
    for (leader_start, follower_start) in [(0, 6), (6, 0)] {
        let (mut cluster, [leader, follower]) = stopped(true, "1");
        [leader, follower].into_iter().for_each(|broker| cluster.restart_with(broker, false, directory(broker)));
        cluster.report_with_start(leader, Some((1, 10)), leader_start);
        let winner = if follower_start > leader_start { follower } else { leader };
        assert_eq!(cluster.report_with_start(follower, Some((1, 10)), follower_start), winner);
    }
}

/// Returns the replicas of a partition with unclean elections, as a recovery of the metadata leaves it.
fn recovered() -> (Cluster, [NodeId; 3]) {
    let mut cluster = Cluster::of_three();
    cluster.create("t", 1, 3, &[("unclean.leader.election.enable", "true")]);
    let (topic, mut partition) = (cluster.committed.topic_ids["t"], cluster.partition("t"));
    (1..=3).map(NodeId).for_each(|broker| _ = cluster.report(broker, Some((0, 0))));
    partition.await_recovery(LeaderEpoch(0), &[]);
    let records = cluster.controller.emit(vec![crate::snapshot::partition_record(topic, 0, &partition)]);
    cluster.append(records);
    (cluster, partition.replicas.try_into().expect("three replicas"))
}

#[test]
fn after_a_recovery_a_topic_with_unclean_elections_waits_for_all_replicas() {
    let (mut cluster, [complete, stale, other]) = recovered();
    [other, complete].into_iter().for_each(|broker| cluster.kill(broker));
    assert_eq!(cluster.report(stale, Some((0, 5))), NO_LEADER);
    assert_eq!(cluster.reassign("t", Some(&[stale, complete])), ErrorCode::None);
    assert_eq!(cluster.reassign("t", None), ErrorCode::InvalidReplicaAssignment);
    [other, complete].into_iter().for_each(|broker| cluster.restart_with(broker, true, directory(broker)));
    assert_eq!(cluster.report(other, Some((0, 5))), NO_LEADER);
    assert_eq!(cluster.report(complete, Some((0, 9))), complete);
}

#[test]
fn a_partition_that_is_added_after_a_recovery_repeats_no_leader_epoch_of_a_lost_one() {
    let (mut cluster, _) = recovered();
    let wanted = create_partitions_request::CreatePartitionsTopic {
        name: "t".into(),
        count: 2,
        assignments: None,
        ..Default::default()
    };
    let request = CreatePartitionsRequest { topics: vec![wanted], ..Default::default() };
    let result = cluster.controller.create_partitions(&request, &mut super::MutationQuota::unlimited());
    cluster.append(result.records);
    let topic = cluster.committed.topic_ids["t"];
    let [old, added] = [0, 1].map(|number| cluster.committed.partition(topic, number).expect("it exists"));
    assert_eq!([old, added].map(|partition| partition.was_added_after(LeaderEpoch(2))), [false, true]);
    assert!(!added.was_added_after(added.leader_epoch));
    let lost =
        super::LogSummary { partition: PartitionKey::new(topic, 1), leader_epoch: LeaderEpoch(2), producer_id: -1 };
    let now = protocol::time::Now { mono_ms: 0, wall_ms: 0 };
    let records = cluster.controller.reconciliation_records(NodeId(1), &super::LogInventory(vec![lost]), now);
    assert!(matches!(records[..], [MetadataRecord::ProducerIds(_)]), "the lost log starts no election");
}

#[test]
fn a_restore_gives_no_broker_a_new_replica() {
    let (mut cluster, [a, b, _]) = recovered();
    cluster.controller.image.begin_restore();
    cluster.committed.begin_restore();
    assert_eq!(cluster.reassign("t", Some(&[a, b])), ErrorCode::PolicyViolation);
    let topic = create_partitions_request::CreatePartitionsTopic { name: "t".into(), count: 2, ..Default::default() };
    let request = CreatePartitionsRequest { topics: vec![topic], ..Default::default() };
    let result = cluster.controller.create_partitions(&request, &mut super::MutationQuota::unlimited());
    assert_eq!(ErrorCode::from_i16(result.response.results[0].error_code), ErrorCode::PolicyViolation);
}

#[test]
fn after_a_recovery_only_an_operator_passes_over_a_log_of_apache_kafka() {
    let (mut cluster, [kafka, stale, other]) = recovered();
    cluster.report(kafka, None);
    cluster.report(other, Some((0, 4)));
    assert_eq!(cluster.report(stale, Some((0, 5))), NO_LEADER);
    let request = ElectLeadersRequest { election_type: 1, topic_partitions: None, ..Default::default() };
    let result = cluster.controller.elect_leaders(&request);
    cluster.append(result.records);
    assert_eq!(cluster.partition("t").leader, stale);
}

#[test]
fn the_last_leader_stops_waiting_for_an_absent_replica() {
    for has_elr in [true, false] {
        let (mut cluster, [leader, _]) = stopped(has_elr, "1");
        cluster.restart_with(leader, false, directory(leader));
        assert_eq!(cluster.report(leader, Some((1, 10))), NO_LEADER);
        cluster.now_ms += RECOVERY_TIMEOUT_MS;
        assert_eq!(cluster.report(leader, Some((1, 10))), leader);
        assert!(cluster.partition("t").is_recovering, "the election counts as unclean");
    }
}

/// The JVM broker's log may be empty, or an operator may have copied it to the new directory.
#[test]
fn an_operator_decides_when_logs_cannot_be_compared() {
    let (mut cluster, [leader, follower]) = stopped(true, "1");
    cluster.restart_with(leader, true, NEW_DIRECTORY);
    cluster.assign_directory(leader, NEW_DIRECTORY);
    cluster.report(leader, None);
    cluster.restart_with(follower, true, directory(follower));
    assert_eq!(cluster.report(follower, Some((0, 5))), NO_LEADER);
    let request = ElectLeadersRequest { election_type: 1, topic_partitions: None, ..Default::default() };
    let result = cluster.controller.elect_leaders(&request);
    cluster.append(result.records);
    assert_eq!(cluster.partition("t").leader, follower);
}

#[test]
fn a_lost_replica_is_neither_in_sync_nor_eligible() {
    for has_elr in [true, false] {
        let (mut cluster, [leader, follower]) = with_topic(has_elr, "2");
        assert_eq!(cluster.assign_directory(leader, DIRECTORY_LOST), follower);
        assert_eq!((cluster.partition("t").isr, cluster.partition("t").elr), (vec![follower], vec![]));
        assert_eq!(cluster.alter_isr("t", &[follower, leader]), ErrorCode::IneligibleReplica);
        cluster.kill(follower);
        assert_eq!(cluster.assign_directory(leader, directory(leader)), NO_LEADER);
    }
}

#[test]
fn a_sole_replica_leads_again_once_it_has_a_directory() {
    for has_elr in [true, false] {
        let (mut cluster, [only]) = with_topic(has_elr, "1");
        assert_eq!(cluster.assign_directory(only, DIRECTORY_LOST), NO_LEADER);
        assert_eq!(cluster.assign_directory(only, directory(only)), only);
        cluster.kill(only);
        cluster.restart_with(only, false, NEW_DIRECTORY);
        assert_eq!(cluster.report(only, None), NO_LEADER);
        assert_eq!(cluster.assign_directory(only, NEW_DIRECTORY), only);
    }
}

#[test]
fn a_reassignment_keeps_the_old_replica_until_every_new_one_is_in_sync() {
    let (mut cluster, [old]) = with_topic(true, "1");
    let new = [old.0 % 3 + 1, (old.0 + 1) % 3 + 1].map(NodeId);
    cluster.reassign("t", Some(&new));
    cluster.alter_isr("t", &[old, new[0]]);
    cluster.assign_directory(new[0], DIRECTORY_LOST);
    cluster.alter_isr("t", &[old, new[1]]);
    cluster.alter_isr("t", &[old, new[0], new[1]]);
    assert_eq!(cluster.assign_directory(new[0], directory(new[0])), old);
    cluster.alter_isr("t", &[old, new[0], new[1]]);
    assert_eq!(cluster.partition("t").replicas, new);
}
