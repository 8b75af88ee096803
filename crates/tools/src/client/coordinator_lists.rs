//! Lists to which each broker adds what it coordinates. They are complete only if no coordinator moves meanwhile.

use protocol::error::ErrorCode;

use super::metadata::Topics;
use super::{Client, ClientError};

const PASSES_MAX: usize = 5;

/// A value that changes when a coordinator moves.
#[derive(PartialEq)]
enum Placement {
    /// The leader and the leader epoch of each partition of the coordinators' topic.
    Leaders(Vec<(i32, i32)>),
    /// The user may not describe that topic, so only the brokers and the number of retried calls hint at a move.
    Hidden { brokers: Vec<i32>, retries: u64 },
}

impl Client {
    /// Joins the lists of all brokers. `topic` is the coordinators' topic, and `name` is the call's name in errors.
    // DIFFERS: Kafka's tools ask each broker once, and so omit or repeat the groups and transactions whose coordinator moves meanwhile.
    // Zwirn's ask all brokers again.
    pub(super) fn list_on_coordinators<T>(
        &mut self,
        name: &str,
        topic: &str,
        list: impl Fn(&mut Client, i32) -> Result<Vec<T>, ClientError>,
    ) -> Result<Vec<T>, ClientError> {
        let mut before = self.placement(name, topic)?;
        for _ in 0..PASSES_MAX {
            let mut all = Vec::new();
            for node in Vec::from_iter(self.metadata.brokers.keys().copied()) {
                all.extend(list(self, node)?);
            }
            let after = self.placement(name, topic)?;
            if after == before {
                return Ok(all);
            }
            before = after;
        }
        Err(ClientError::Timeout(format!("A coordinator moved during each of {PASSES_MAX} attempts. Call: {name}")))
    }

    fn placement(&mut self, name: &str, topic: &str) -> Result<Placement, ClientError> {
        let was_cached = self.metadata.topics.contains_key(topic);
        self.refresh(name, Topics::Named(&[topic]), false)?;
        let known = self.metadata.topics.get(topic);
        let placement = if known.is_some_and(|known| known.error == ErrorCode::TopicAuthorizationFailed) {
            Placement::Hidden { brokers: self.metadata.brokers.keys().copied().collect(), retries: self.retries }
        } else {
            let partitions = known.into_iter().flat_map(|known| known.partitions.values());
            Placement::Leaders(partitions.map(|partition| (partition.leader, partition.leader_epoch)).collect())
        };
        // Callers take the cached topics for those that they have asked for.
        if !was_cached {
            self.metadata.topics.remove(topic);
        }
        Ok(placement)
    }
}
