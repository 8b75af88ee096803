//! A member of a group of the new consumer protocol (KIP-848).

use std::time::Instant;

use protocol::error::ErrorCode;
use protocol::messages::ConsumerGroupHeartbeatRequest;
use protocol::messages::consumer_group_heartbeat_request::TopicPartitions;
use tools::client::Connection;

use crate::Failure;
use crate::nodes::{ask, is_early};

const HEARTBEAT: i16 = 1;
const LEAVING: i32 = -1;

#[derive(Clone, Debug)]
pub struct Member {
    pub group: String,
    pub id: String,
    pub epoch: i32,
    owned: Vec<TopicPartitions>,
    /// The owned partitions have not been reported to the coordinator yet.
    is_changed: bool,
}

impl Member {
    pub fn new(group: &str, id: String) -> Member {
        Member { group: group.to_owned(), id, epoch: 0, owned: Vec::new(), is_changed: true }
    }

    pub fn owned(&self) -> usize {
        self.owned.iter().map(|topic| topic.partitions.len()).sum()
    }

    /// Sends heartbeats until the owned partitions have been reported to the coordinator.
    pub fn heartbeat(&mut self, connection: &mut Connection, topic: &str) -> Result<(), Failure> {
        let since = Instant::now();
        loop {
            self.beat(connection, topic, since)?;
            if !self.is_changed {
                return Ok(());
            }
        }
    }

    fn beat(&mut self, connection: &mut Connection, topic: &str, since: Instant) -> Result<(), Failure> {
        let is_new = self.epoch == 0;
        let request = ConsumerGroupHeartbeatRequest {
            group_id: self.group.as_str().into(),
            member_id: self.id.as_str().into(),
            member_epoch: self.epoch,
            rebalance_timeout_ms: if is_new { 60_000 } else { -1 },
            subscribed_topic_names: is_new.then(|| vec![topic.into()]),
            topic_partitions: self.is_changed.then(|| self.owned.clone()),
            ..Default::default()
        };
        let answer = ask(connection, &request, HEARTBEAT)?;
        let response = answer.get().map_err(|e| e.to_string())?;
        let is_changed = std::mem::take(&mut self.is_changed);
        match ErrorCode::from_i16(response.error_code) {
            ErrorCode::None => {}
            ErrorCode::FencedMemberEpoch | ErrorCode::UnknownMemberId => {
                self.epoch = 0;
                self.owned.clear();
                self.is_changed = true;
                return Ok(());
            }
            code if is_early(code, since) => {
                self.is_changed = is_changed;
                return Ok(());
            }
            code => return Err(format!("ConsumerGroupHeartbeat of {}: {}", self.group, code.name())),
        }
        self.epoch = response.member_epoch;
        if let Some(assignment) = response.assignment {
            let topics = assignment.topic_partitions.into_iter();
            self.owned = topics
                .map(|t| TopicPartitions { topic_id: t.topic_id, partitions: t.partitions, ..Default::default() })
                .collect();
            self.is_changed = true;
        }
        Ok(())
    }

    pub fn leave(&mut self, connection: &mut Connection) -> Result<(), Failure> {
        let request = ConsumerGroupHeartbeatRequest {
            group_id: self.group.as_str().into(),
            member_id: self.id.as_str().into(),
            member_epoch: LEAVING,
            rebalance_timeout_ms: -1,
            ..Default::default()
        };
        ask(connection, &request, HEARTBEAT).map(drop)
    }
}
