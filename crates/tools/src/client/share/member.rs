//! The membership of a share consumer. A share group has no revocation step: a member uses an assignment as soon as a
//! heartbeat returns it.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use protocol::enums::member_epoch;
use protocol::error::ErrorCode;
use protocol::messages::ShareGroupHeartbeatRequest;

use super::PartitionId;
use crate::client::groups::{CoordinatorKind, outcome};
use crate::client::{Answer, Client, ClientError, Target};
use crate::random::random_uuid;

const BACKOFF: Duration = Duration::from_millis(100);
const NOT_ENABLED: &str = "The cluster does not support the share group protocol. To use share groups, the cluster \
                           must have the share group protocol enabled.";

pub struct ShareMember {
    pub group: String,
    pub id: String,
    pub assignment: BTreeSet<PartitionId>,
    topic: String,
    epoch: i32,
    coordinator: Option<i32>,
    next_heartbeat: Instant,
    /// The pause between heartbeats while the member has no partitions. The coordinator assigns a partition only after
    /// it has initialized its state, so the first response is usually empty.
    idle_interval: Duration,
}

impl ShareMember {
    pub fn new(group: &str, topic: &str) -> ShareMember {
        ShareMember {
            group: group.to_owned(),
            id: random_uuid().to_string(),
            assignment: BTreeSet::new(),
            topic: topic.to_owned(),
            epoch: member_epoch::JOIN,
            coordinator: None,
            next_heartbeat: Instant::now(),
            idle_interval: BACKOFF,
        }
    }

    /// Sends a heartbeat if one is due, and returns only errors that a retry cannot cure.
    pub fn maybe_heartbeat(&mut self, client: &mut Client) -> Result<(), ClientError> {
        if Instant::now() < self.next_heartbeat {
            return Ok(());
        }
        let Err(error) = self.heartbeat(client) else { return Ok(()) };
        self.next_heartbeat = Instant::now() + BACKOFF;
        match (&error, error.code()) {
            (_, Some(ErrorCode::UnknownMemberId | ErrorCode::FencedMemberEpoch)) => {
                (self.epoch, self.idle_interval) = (member_epoch::JOIN, BACKOFF);
                self.assignment.clear();
            }
            (ClientError::Unsupported(_), _) | (_, Some(ErrorCode::UnsupportedVersion)) => {
                return Err(ClientError::Unsupported(NOT_ENABLED.to_owned()));
            }
            (_, Some(code @ ErrorCode::GroupAuthorizationFailed)) => {
                return Err(ClientError::Server {
                    code,
                    message: format!("Not authorized to access group: {}", self.group),
                });
            }
            _ if error.is_transient() => self.coordinator = None,
            _ => return Err(error),
        }
        Ok(())
    }

    fn heartbeat(&mut self, client: &mut Client) -> Result<(), ClientError> {
        let answer = self.send(self.epoch, client)?;
        let response = answer.get()?;
        outcome(response.error_code, response.error_message.as_deref())?;
        self.epoch = response.member_epoch;
        if let Some(assignment) = &response.assignment {
            let topics = assignment.topic_partitions.iter();
            self.assignment = topics.flat_map(|topic| topic.partitions.iter().map(|p| (topic.topic_id, *p))).collect();
        }
        let mut interval = Duration::from_millis(response.heartbeat_interval_ms.max(0) as u64).max(BACKOFF);
        if self.assignment.is_empty() {
            interval = interval.min(self.idle_interval);
            self.idle_interval = interval.mul_f64(1.25);
        }
        self.next_heartbeat = Instant::now() + interval;
        Ok(())
    }

    /// Every heartbeat names the topic, so that the coordinator repeats an assignment whose response was lost.
    fn send(
        &mut self,
        epoch: i32,
        client: &mut Client,
    ) -> Result<Answer<ShareGroupHeartbeatRequest<'static>>, ClientError> {
        let coordinator = match self.coordinator {
            Some(id) => id,
            None => client.find_coordinator(CoordinatorKind::Group, &self.group)?,
        };
        self.coordinator = Some(coordinator);
        client.once(Target::Broker(coordinator), |_| ShareGroupHeartbeatRequest {
            group_id: self.group.clone().into(),
            member_id: self.id.clone().into(),
            member_epoch: epoch,
            subscribed_topic_names: (epoch != member_epoch::LEAVE).then(|| vec![self.topic.clone().into()]),
            ..Default::default()
        })
    }

    pub fn leave(&mut self, client: &mut Client) {
        // After a failure the coordinator removes the member when its session times out.
        if self.epoch != member_epoch::JOIN && self.send(member_epoch::LEAVE, client).is_err() {
            self.coordinator = None;
            let _ = self.send(member_epoch::LEAVE, client);
        }
    }
}
