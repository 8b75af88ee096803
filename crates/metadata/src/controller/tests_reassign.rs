//! Tests of partition reassignments.

use protocol::error::ErrorCode;
use protocol::messages::*;
use protocol::{LeaderEpoch, NodeId};

use super::MutationQuota;
use super::tests::{Cluster, ids};

impl Cluster {
    /// Reassigns partition 0 of a topic. Without replicas it cancels the reassignment.
    pub fn reassign(&mut self, topic: &str, replicas: Option<&[NodeId]>) -> ErrorCode {
        self.reassign_within(topic, replicas, true)
    }

    fn reassign_within(&mut self, topic: &str, replicas: Option<&[NodeId]>, may_change_factor: bool) -> ErrorCode {
        use alter_partition_reassignments_request::{ReassignablePartition, ReassignableTopic};
        let partition = ReassignablePartition { replicas: replicas.map(NodeId::to_wire), ..Default::default() };
        let topic = ReassignableTopic { name: topic.into(), partitions: vec![partition], ..Default::default() };
        let request = AlterPartitionReassignmentsRequest {
            topics: vec![topic],
            allow_replication_factor_change: may_change_factor,
            ..Default::default()
        };
        let result = self.controller.alter_partition_reassignments(&request);
        self.append(result.records);
        ErrorCode::from_i16(result.response.responses[0].partitions[0].error_code)
    }

    /// A topic of one partition with these replicas, all in sync.
    fn assigned(&mut self, name: &str, replicas: &[i32]) {
        use create_topics_request::{CreatableReplicaAssignment, CreatableTopic};
        let assignment = CreatableReplicaAssignment { broker_ids: replicas.to_vec(), ..Default::default() };
        let topic = CreatableTopic {
            name: name.to_owned().into(),
            num_partitions: -1,
            replication_factor: -1,
            assignments: vec![assignment],
            ..Default::default()
        };
        let request = CreateTopicsRequest { topics: vec![topic], ..Default::default() };
        let result = self.controller.create_topics(&request, &mut MutationQuota::unlimited());
        self.append(result.records);
        assert_eq!(result.response.topics[0].error_code, 0);
    }

    fn of_five() -> Cluster {
        let mut cluster = Cluster::of_three();
        cluster.start(NodeId(4), -1);
        cluster.start(NodeId(5), -1);
        cluster
    }

    fn listed(&self) -> Vec<(Vec<i32>, Vec<i32>, Vec<i32>)> {
        let request = ListPartitionReassignmentsRequest { topics: None, ..Default::default() };
        let response = self.controller.list_partition_reassignments(&request).response;
        let partitions = response.topics.into_iter().flat_map(|topic| topic.partitions);
        partitions.map(|p| (p.replicas, p.adding_replicas, p.removing_replicas)).collect()
    }
}

#[test]
fn a_reassignment_completes_when_all_new_replicas_are_in_sync() {
    let mut cluster = Cluster::of_five();
    cluster.assigned("t", &[1, 2, 3]);
    assert_eq!(cluster.reassign("t", Some(&ids(&[4, 5, 3]))), ErrorCode::None);
    let p = cluster.partition("t");
    assert_eq!((&p.replicas, &p.adding, &p.removing), (&ids(&[4, 5, 3, 1, 2]), &ids(&[4, 5]), &ids(&[1, 2])));
    assert_eq!((p.leader.0, &p.isr), (1, &ids(&[1, 2, 3])), "nothing else changed yet");
    assert_eq!(cluster.listed(), [(vec![4, 5, 3, 1, 2], vec![4, 5], vec![1, 2])]);
    assert_eq!(cluster.alter_isr("t", &ids(&[1, 2, 3, 4])), ErrorCode::None);
    assert!(cluster.partition("t").is_reassigning(), "5 is missing");
    // The last new replica joins the ISR, which removes the leader. Its request takes effect despite the error.
    assert_eq!(cluster.alter_isr("t", &ids(&[1, 2, 3, 4, 5])), ErrorCode::NewLeaderElected);
    let p = cluster.partition("t");
    assert_eq!((&p.replicas, p.leader.0, p.is_reassigning()), (&ids(&[4, 5, 3]), 4, false));
    assert_eq!(p.isr, ids(&[3, 4, 5]));
    assert!(p.leader_epoch > LeaderEpoch(0) && p.directories.len() == 3);
    assert!(cluster.listed().is_empty());
}

#[test]
fn replicas_can_be_reordered_or_only_removed() {
    let mut cluster = Cluster::of_five();
    cluster.assigned("t", &[1, 2, 3]);
    assert_eq!(cluster.reassign("t", Some(&ids(&[3, 1, 2]))), ErrorCode::None);
    let p = cluster.partition("t");
    assert_eq!((&p.replicas, p.leader.0, p.is_reassigning()), (&ids(&[3, 1, 2]), 1, false), "the leader stays");
    assert_eq!(cluster.reassign_within("t", Some(&ids(&[1])), false), ErrorCode::InvalidReplicationFactor);
    assert_eq!(cluster.reassign("t", Some(&ids(&[2, 3]))), ErrorCode::None);
    let p = cluster.partition("t");
    assert_eq!(
        (&p.replicas, p.leader.0, p.is_reassigning()),
        (&ids(&[2, 3]), 2, false),
        "at once, and led by one that stays"
    );
    cluster.kill(NodeId(3));
    assert_eq!(cluster.reassign("t", Some(&ids(&[3]))), ErrorCode::None);
    let p = cluster.partition("t");
    assert_eq!((p.leader.0, p.is_reassigning()), (2, true), "the one that is to stay is not in sync");
}

#[test]
fn a_reassignment_can_be_cancelled_or_replaced() {
    let mut cluster = Cluster::of_five();
    cluster.assigned("t", &[1, 2, 3]);
    assert_eq!(cluster.reassign("t", None), ErrorCode::NoReassignmentInProgress);
    assert_eq!(cluster.reassign("t", Some(&ids(&[4, 2, 3]))), ErrorCode::None);
    assert_eq!(cluster.reassign("t", Some(&ids(&[4, 2, 3]))), ErrorCode::None, "said again");
    assert_eq!(cluster.listed(), [(vec![4, 2, 3, 1], vec![4], vec![1])]);
    assert_eq!(cluster.reassign("t", Some(&ids(&[1, 4, 5]))), ErrorCode::None, "1 may stay after all, 5 comes as well");
    assert_eq!(cluster.listed(), [(vec![1, 4, 5, 2, 3], vec![4, 5], vec![2, 3])]);
    assert_eq!(cluster.alter_isr("t", &ids(&[1, 2, 3, 4])), ErrorCode::None);
    assert_eq!(cluster.reassign("t", None), ErrorCode::None);
    let p = cluster.partition("t");
    assert_eq!((&p.replicas, &p.isr, p.is_reassigning()), (&ids(&[1, 2, 3]), &ids(&[1, 2, 3]), false));
    assert_eq!(p.leader.0, 1);
}

#[test]
fn a_cancellation_keeps_the_only_in_sync_replica_even_if_elections_may_be_unclean() {
    let mut cluster = Cluster::of_five();
    cluster.create("t", 1, 1, &[("unclean.leader.election.enable", "true")]);
    let original = cluster.partition("t").leader;
    let new = [original.0 % 5 + 1, (original.0 + 1) % 5 + 1].map(NodeId);
    assert_eq!(cluster.reassign("t", Some(&new)), ErrorCode::None);
    assert_eq!(cluster.alter_isr("t", &[original, new[0]]), ErrorCode::None);
    cluster.kill(original);
    assert_eq!(cluster.reassign("t", None), ErrorCode::InvalidReplicaAssignment);
    assert_eq!(cluster.partition("t").isr, [new[0]]);
}

#[test]
fn a_cancellation_restores_the_original_replicas_after_any_change_of_plan() {
    for isr in [&[1][..], &[1, 3]] {
        for second in [&[2][..], &[4], &[1, 2], &[3, 4]] {
            let mut cluster = Cluster::of_five();
            cluster.assigned("t", &[1]);
            assert_eq!(cluster.reassign("t", Some(&ids(&[2, 3]))), ErrorCode::None);
            assert_eq!(cluster.alter_isr("t", &ids(isr)), ErrorCode::None);
            assert_eq!(cluster.reassign("t", Some(&ids(second))), ErrorCode::None);
            assert_eq!(cluster.partition("t").replicas.contains(&NodeId(3)), second.contains(&3));
            assert_eq!(cluster.reassign("t", None), ErrorCode::None);
            let p = cluster.partition("t");
            assert_eq!((p.replicas, p.isr), (ids(&[1]), ids(&[1])), "{isr:?}, {second:?}");
        }
    }
}

#[test]
fn a_change_of_plan_keeps_the_only_complete_replica_until_it_is_copied() {
    let mut cluster = Cluster::of_five();
    cluster.assigned("t", &[1]);
    assert_eq!(cluster.reassign("t", Some(&ids(&[2, 3]))), ErrorCode::None);
    assert_eq!(cluster.alter_isr("t", &ids(&[1, 3])), ErrorCode::None);
    cluster.kill(NodeId(1));
    assert_eq!(cluster.reassign("t", Some(&ids(&[2]))), ErrorCode::None);
    assert_eq!(cluster.listed(), [(vec![2, 1, 3], vec![2, 3], vec![1, 3])]);
    assert_eq!(cluster.reassign("t", None), ErrorCode::InvalidReplicaAssignment);
    assert_eq!(cluster.alter_isr("t", &ids(&[3, 2])), ErrorCode::NewLeaderElected);
    assert_eq!(cluster.partition("t").replicas, ids(&[2]));
}

#[test]
fn a_move_back_must_not_lose_records() {
    let mut cluster = Cluster::of_five();
    cluster.assigned("t", &[1]);
    assert_eq!(cluster.reassign("t", Some(&ids(&[4, 5]))), ErrorCode::None);
    assert_eq!(cluster.alter_isr("t", &ids(&[1, 4])), ErrorCode::None);
    cluster.kill(NodeId(1));
    let p = cluster.partition("t");
    assert_eq!((p.leader.0, &p.isr, p.is_reassigning()), (4, &ids(&[4]), true));
    assert_eq!(cluster.reassign("t", None), ErrorCode::InvalidReplicaAssignment);
    assert_eq!(cluster.alter_isr("t", &ids(&[4, 5])), ErrorCode::None);
    assert_eq!(cluster.partition("t").replicas, ids(&[4, 5]), "what was to go is gone already");
}

#[test]
fn invalid_reassignments_are_refused() {
    let mut cluster = Cluster::of_three();
    cluster.assigned("t", &[1, 2]);
    assert_eq!(cluster.reassign("u", Some(&ids(&[1]))), ErrorCode::UnknownTopicOrPartition);
    for wrong in [&[][..], &[1, 1], &[1, 9], &[-1]] {
        assert_eq!(cluster.reassign("t", Some(&ids(wrong))), ErrorCode::InvalidReplicaAssignment, "{wrong:?}");
    }
    assert_eq!(cluster.reassign("t", Some(&ids(&[2, 3]))), ErrorCode::None);
    let request = DeleteTopicsRequest { topic_names: vec!["t".into()], ..Default::default() };
    let result = cluster.controller.delete_topics(&request, 5, &mut MutationQuota::unlimited());
    cluster.append(result.records);
    assert!(cluster.listed().is_empty(), "deleted on its way");
}
