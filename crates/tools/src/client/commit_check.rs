//! Finds committed offsets that belong to records which the log has lost, as after an unclean election. New records have
//! reused those offsets, so the end offset minus the commit is not the lag.

use std::collections::{BTreeMap, BTreeSet};

use protocol::messages::OffsetForLeaderEpochRequest;
use protocol::messages::offset_for_leader_epoch_request::{OffsetForLeaderPartition, OffsetForLeaderTopic};

use super::consumer::TopicPartition;
use super::groups::Committed;
use super::lag::{Doubt, NO_OFFSETS};
use super::{Client, Metadata, Target};

/// A request names one epoch of each partition. Further epochs than this stay unknown.
const REQUESTS_MAX: usize = 100;

type Epochs = BTreeMap<TopicPartition, BTreeSet<i32>>;
/// The leaders' answers by partition and epoch: the latest epoch of the log up to that one, and its end offset.
pub type EpochEnds = BTreeMap<(TopicPartition, i32), (i32, i64)>;

/// The leader epochs of commits that differ from their partition's epoch.
#[derive(Default)]
pub struct CommitCheck {
    by_leader: BTreeMap<i32, Epochs>,
}

impl CommitCheck {
    pub fn new<'a>(metadata: &Metadata, commits: impl Iterator<Item = (&'a TopicPartition, Committed)>) -> CommitCheck {
        let mut check = CommitCheck::default();
        for (key, Committed { leader_epoch, .. }) in commits {
            let state = metadata.partition(&key.0, key.1).filter(|state| state.leader >= 0);
            if let Some(state) = state.filter(|state| leader_epoch >= 0 && leader_epoch != state.leader_epoch) {
                check.by_leader.entry(state.leader).or_default().entry(key.clone()).or_default().insert(leader_epoch);
            }
        }
        check
    }

    pub fn leaders(&self) -> Vec<i32> {
        self.by_leader.keys().copied().collect()
    }

    /// Asks one of the [`CommitCheck::leaders`].
    pub fn ask(&self, client: &mut Client, leader: i32) -> Option<EpochEnds> {
        let (mut left, mut ends) = (self.by_leader.get(&leader)?.clone(), EpochEnds::new());
        for _ in 0..REQUESTS_MAX {
            let next = left.iter_mut().filter_map(|(key, epochs)| Some((key, epochs.pop_last()?)));
            let asked: BTreeMap<&TopicPartition, i32> = next.collect();
            if asked.is_empty() {
                break;
            }
            let answer = client.once(Target::Broker(leader), |_| request(&asked)).ok()?;
            for topic in answer.get().ok()?.topics {
                for found in topic.partitions.iter().filter(|found| found.error_code == 0) {
                    let key = (topic.topic.to_string(), found.partition);
                    ends.extend(
                        asked.get(&key).map(|epoch| ((key.clone(), *epoch), (found.leader_epoch, found.end_offset))),
                    );
                }
            }
        }
        Some(ends)
    }

    /// Returns why the commit gives no lag.
    pub fn doubt(&self, ends: &EpochEnds, key: &TopicPartition, commit: Committed) -> Option<Doubt> {
        let has_epoch = |epochs: &Epochs| epochs.get(key).is_some_and(|all| all.contains(&commit.leader_epoch));
        match ends.get(&(key.clone(), commit.leader_epoch)) {
            Some(answer) => (!fits_log(commit, *answer)).then_some(Doubt::Truncated),
            None => self.by_leader.values().any(has_epoch).then_some(NO_OFFSETS),
        }
    }
}

/// A log forgets an epoch without records, so a commit at the end of the previous epoch can name one that the log lacks.
/// The end offset is −1 for an epoch that is newer than the log.
fn fits_log(commit: Committed, (epoch, end): (i32, i64)) -> bool {
    if epoch == commit.leader_epoch { commit.offset <= end } else { commit.offset == end }
}

fn request<'a>(asked: &BTreeMap<&'a TopicPartition, i32>) -> OffsetForLeaderEpochRequest<'a> {
    let mut topics: Vec<OffsetForLeaderTopic<'a>> = Vec::new();
    for (&(name, partition), &leader_epoch) in asked {
        let one = OffsetForLeaderPartition {
            partition: *partition,
            current_leader_epoch: -1,
            leader_epoch,
            ..Default::default()
        };
        match topics.last_mut().filter(|last| last.topic == name.as_str()) {
            Some(last) => last.partitions.push(one),
            None => topics.push(OffsetForLeaderTopic {
                topic: name.as_str().into(),
                partitions: vec![one],
                ..Default::default()
            }),
        }
    }
    OffsetForLeaderEpochRequest { replica_id: -1, topics, ..Default::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_commit_fits_only_inside_its_epoch_or_at_an_empty_one() {
        let answers = [(2, 300), (2, 210), (0, 210), (2, 10), (0, 510), (-1, -1)];
        let fits = answers.map(|answer| fits_log(Committed { offset: 210, leader_epoch: 2 }, answer));
        assert_eq!(fits, [true, true, true, false, false, false]);
    }
}
