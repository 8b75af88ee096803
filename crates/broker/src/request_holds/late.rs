//! Keeps a request that has outlasted its connection from undoing later work of the same client.
//!
//! A client that gives up on a connection repeats its work on another one, while the first may still have requests that wait. Each
//! request of a group's member has *subjects*: its membership, its share session, or the offsets of some partitions. A request of a closed
//! connection is dropped if its client has sent one with a common subject since the close. Nothing is noted for a client without such a
//! connection.
//!
//! DIFFERS: Kafka handles the waiting requests of a closed connection, so an old commit can replace a newer one. Zwirn drops a commit, a
//! leave, a heartbeat or an acknowledgement that its client has superseded on another connection.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, Hash};

use protocol::api::ApiKey;
use protocol::messages::{
    ConsumerGroupHeartbeatRequest, JoinGroupRequest, LeaveGroupRequest, OffsetCommitRequest, ShareAcknowledgeRequest,
    ShareFetchRequest, ShareGroupHeartbeatRequest, StreamsGroupHeartbeatRequest,
};
use protocol::wire::Uuid;
use rustc_hash::FxBuildHasher;

use crate::client_key::ClientKey;
use crate::effect::ConnId;
use crate::gateway::Context;

/// The subjects take about 2 MiB at this number. They are then forgotten, and the clients' next requests note them again.
const SUBJECTS_MAX: usize = 1 << 16;

#[derive(Hash)]
enum Subject<'a> {
    Member(&'a str),
    Instance(&'a str),
    ShareSession(&'a str),
    Offset(&'a str, Uuid, i32),
}

/// Invariant: `clients` has exactly the connections of `closed`.
#[derive(Default)]
pub(super) struct LateRequests {
    /// The number of closes so far, which serves as the time.
    closes: u64,
    /// The connections that their clients have closed and that still have requests, each with the time before its close.
    closed: BTreeMap<ConnId, (ClientKey, u64)>,
    clients: BTreeSet<(ClientKey, ConnId)>,
    /// The time of the latest request for each hash of a client, a group and a subject.
    latest: BTreeMap<u64, u64>,
}

impl LateRequests {
    pub fn on_closed(&mut self, conn: ConnId, client: ClientKey) {
        if !self.closed.contains_key(&conn) {
            self.closed.insert(conn, (client, self.closes));
            self.clients.insert((client, conn));
            self.closes += 1;
        }
    }

    /// The connection has no request left.
    pub fn forget(&mut self, conn: ConnId) {
        if let Some((client, _)) = self.closed.remove(&conn) {
            self.clients.remove(&(client, conn));
        }
        if self.closed.is_empty() {
            self.latest.clear();
        }
    }

    /// Returns whether the request may be handled, and notes it if so.
    #[inline]
    pub fn admit(&mut self, cx: &Context, body: &[u8]) -> bool {
        self.closed.is_empty() || self.compare(cx, body)
    }

    #[cold]
    fn compare(&mut self, cx: &Context, body: &[u8]) -> bool {
        let client = cx.client_key();
        if self.clients.range((client, ConnId(0))..=(client, ConnId(u64::MAX))).next().is_none() {
            return true;
        }
        let closed = cx.reply.to.conn().and_then(|conn| self.closed.get(&conn));
        let (sent, subjects) = (closed.map_or(self.closes, |(_, time)| *time), subjects(cx, body).unwrap_or_default());
        if subjects.iter().any(|subject| self.latest.get(subject).is_some_and(|latest| *latest > sent)) {
            return false;
        }
        if self.latest.len() + subjects.len() > SUBJECTS_MAX {
            self.latest.clear();
        }
        self.latest.extend(subjects.into_iter().take(SUBJECTS_MAX).map(|subject| (subject, sent)));
        true
    }

    pub fn check(&self) {
        assert_eq!(self.clients.len(), self.closed.len(), "each closed connection is listed under its client");
    }
}

fn subjects(cx: &Context, body: &[u8]) -> Option<Vec<u64>> {
    let hash = |group: &str, subject: Subject<'_>| FxBuildHasher.hash_one((cx.client_key().number(), group, subject));
    macro_rules! member {
        ($request:ident) => {{
            let request: $request<'_> = cx.decode(body).ok()?;
            (!request.member_id.is_empty())
                .then(|| vec![hash(&request.group_id, Subject::Member(&request.member_id))])?
        }};
    }
    macro_rules! share_session {
        ($request:ident) => {{
            let request: $request<'_> = cx.decode(body).ok()?;
            vec![hash(request.group_id.as_deref()?, Subject::ShareSession(request.member_id.as_deref()?))]
        }};
    }
    let classic_member = |group: &str, member: &str, instance: Option<&str>| {
        let member = (!member.is_empty()).then_some(Subject::Member(member));
        member
            .into_iter()
            .chain(instance.map(Subject::Instance))
            .map(|subject| hash(group, subject))
            .collect::<Vec<_>>()
    };
    Some(match cx.reply.key {
        ApiKey::ConsumerGroupHeartbeat => member!(ConsumerGroupHeartbeatRequest),
        ApiKey::ShareGroupHeartbeat => member!(ShareGroupHeartbeatRequest),
        ApiKey::StreamsGroupHeartbeat => member!(StreamsGroupHeartbeatRequest),
        ApiKey::ShareFetch => share_session!(ShareFetchRequest),
        ApiKey::ShareAcknowledge => share_session!(ShareAcknowledgeRequest),
        ApiKey::JoinGroup => {
            let request: JoinGroupRequest<'_> = cx.decode(body).ok()?;
            classic_member(&request.group_id, &request.member_id, request.group_instance_id.as_deref())
        }
        ApiKey::LeaveGroup => {
            let request: LeaveGroupRequest<'_> = cx.decode(body).ok()?;
            let mut all = classic_member(&request.group_id, &request.member_id, None);
            for member in &request.members {
                all.extend(classic_member(&request.group_id, &member.member_id, member.group_instance_id.as_deref()));
            }
            all
        }
        ApiKey::OffsetCommit => {
            let request: OffsetCommitRequest<'_> = cx.decode(body).ok()?;
            let offsets = request.topics.iter().flat_map(|topic| {
                topic.partitions.iter().map(|it| Subject::Offset(&topic.name, topic.topic_id, it.partition_index))
            });
            offsets.map(|subject| hash(&request.group_id, subject)).collect()
        }
        _ => return None,
    })
}
