//! A member of a group of the classic protocol.

use std::time::Instant;

use protocol::error::ErrorCode;
use protocol::messages::join_group_request::JoinGroupRequestProtocol;
use protocol::messages::leave_group_request::MemberIdentity;
use protocol::messages::sync_group_request::SyncGroupRequestAssignment;
use protocol::messages::{HeartbeatRequest, JoinGroupRequest, LeaveGroupRequest, SyncGroupRequest};
use protocol::wire::{Reader, Writer};
use tools::client::Connection;

use crate::Failure;
use crate::nodes::{ask, is_early};

const JOIN: i16 = 5;
const SYNC: i16 = 3;
const HEARTBEAT: i16 = 3;
const LEAVE: i16 = 3;

#[derive(Clone, Debug)]
pub struct Member {
    pub group: String,
    pub id: String,
    pub generation: i32,
    pub session_timeout_ms: i32,
    since: Instant,
}

impl Member {
    pub fn new(group: &str, session_timeout_ms: i32) -> Member {
        Member { group: group.to_owned(), id: String::new(), generation: -1, session_timeout_ms, since: Instant::now() }
    }

    /// Repeats JoinGroup and SyncGroup until they succeed and returns the number of assigned partitions. The group
    /// leader assigns round-robin.
    pub fn join(&mut self, connection: &mut Connection, topic: &str, partitions: i32) -> Result<usize, Failure> {
        self.since = Instant::now();
        loop {
            if let Some(count) = self.try_join(connection, topic, partitions)? {
                return Ok(count);
            }
        }
    }

    fn try_join(
        &mut self,
        connection: &mut Connection,
        topic: &str,
        partitions: i32,
    ) -> Result<Option<usize>, Failure> {
        // The response type is tied to the request, which borrows these strings.
        let (group, id) = (self.group.clone(), self.id.clone());
        let metadata = subscription(topic);
        let request = JoinGroupRequest {
            group_id: group.as_str().into(),
            session_timeout_ms: self.session_timeout_ms,
            rebalance_timeout_ms: 60_000,
            member_id: id.as_str().into(),
            protocol_type: "consumer".into(),
            protocols: vec![JoinGroupRequestProtocol {
                name: "dealt".into(),
                metadata: metadata.into(),
                ..Default::default()
            }],
            ..Default::default()
        };
        let answer = ask(connection, &request, JOIN)?;
        let joined = answer.get().map_err(|e| e.to_string())?;
        self.id = joined.member_id.clone().into_owned();
        if !self.goes_on(joined.error_code, "JoinGroup")? {
            return Ok(None);
        }
        self.generation = joined.generation_id;
        let mut ids: Vec<&str> = joined.members.iter().map(|member| member.member_id.as_ref()).collect();
        ids.sort_unstable();
        let deal = ids.iter().enumerate().map(|(i, id)| SyncGroupRequestAssignment {
            member_id: (*id).into(),
            assignment: assignment(topic, (i as i32..partitions).step_by(ids.len())).into(),
            ..Default::default()
        });
        let id = self.id.clone();
        let request = SyncGroupRequest {
            group_id: group.as_str().into(),
            generation_id: self.generation,
            member_id: id.as_str().into(),
            assignments: deal.collect(),
            ..Default::default()
        };
        let answer = ask(connection, &request, SYNC)?;
        let synced = answer.get().map_err(|e| e.to_string())?;
        if !self.goes_on(synced.error_code, "SyncGroup")? {
            return Ok(None);
        }
        Ok(Some(assigned(&synced.assignment)))
    }

    /// Returns false if the member must rejoin.
    pub fn heartbeat(&mut self, connection: &mut Connection) -> Result<bool, Failure> {
        let (group, id) = (self.group.clone(), self.id.clone());
        let request = HeartbeatRequest {
            group_id: group.as_str().into(),
            generation_id: self.generation,
            member_id: id.as_str().into(),
            ..Default::default()
        };
        let answer = ask(connection, &request, HEARTBEAT)?;
        let code = answer.get().map_err(|e| e.to_string())?.error_code;
        self.goes_on(code, "Heartbeat")
    }

    pub fn leave(&mut self, connection: &mut Connection) -> Result<(), Failure> {
        let member = MemberIdentity { member_id: self.id.as_str().into(), ..Default::default() };
        let request =
            LeaveGroupRequest { group_id: self.group.as_str().into(), members: vec![member], ..Default::default() };
        ask(connection, &request, LEAVE).map(drop)
    }

    fn goes_on(&mut self, code: i16, what: &str) -> Result<bool, Failure> {
        match ErrorCode::from_i16(code) {
            ErrorCode::None => Ok(true),
            ErrorCode::MemberIdRequired | ErrorCode::RebalanceInProgress | ErrorCode::IllegalGeneration => Ok(false),
            ErrorCode::UnknownMemberId => {
                self.id.clear();
                Ok(false)
            }
            code if is_early(code, self.since) => Ok(false),
            code => Err(format!("{what} of {}: {}", self.group, code.name())),
        }
    }
}

fn bytes(writer: Writer) -> Vec<u8> {
    writer.finish_inline().expect("a name and numbers")
}

/// Kafka's ConsumerProtocolSubscription, version 0.
fn subscription(topic: &str) -> Vec<u8> {
    let mut w = Writer::new();
    w.i16(0);
    w.i32(1);
    w.i16(topic.len() as i16);
    w.raw(topic.as_bytes());
    w.i32(-1);
    bytes(w)
}

/// Kafka's ConsumerProtocolAssignment, version 0.
fn assignment(topic: &str, partitions: impl Iterator<Item = i32>) -> Vec<u8> {
    let partitions: Vec<i32> = partitions.collect();
    let mut w = Writer::new();
    w.i16(0);
    w.i32(1);
    w.i16(topic.len() as i16);
    w.raw(topic.as_bytes());
    w.i32(partitions.len() as i32);
    partitions.iter().for_each(|partition| w.i32(*partition));
    w.i32(-1);
    bytes(w)
}

/// How many partitions of the one topic an assignment has.
fn assigned(bytes: &[u8]) -> usize {
    let mut r = Reader::new(bytes);
    let mut count = || {
        r.i16().ok()?;
        r.i32().ok()?;
        let name = r.i16().ok()?;
        (0..name).try_for_each(|_| r.i8().map(drop)).ok()?;
        r.i32().ok()
    };
    count().map_or(0, |count| count.max(0) as usize)
}
