//! Share sessions. A session lists a member's partitions on this broker, and lives as long as the connection that opened it.
//! The leader never asks the group coordinator about a member.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use chronicle::{EventKind, Repeats};
use coordinator::share_partition::Member;
use protocol::PartitionKey;
use protocol::error::ErrorCode;

use super::{GroupId, GroupSettings, Outcome, RequestId, SharePartitions};
use crate::client_key::ClientKey;
use crate::effect::ConnId;
use crate::world::World;

pub(crate) const OPEN_EPOCH: i32 = 0;
pub(crate) const CLOSE_EPOCH: i32 = -1;
/// The counters of a group with a longer name end with the group, because no share counts them afterwards.
const METRIC_NAME_BYTES_MAX: usize = 255;

pub(super) struct Group {
    pub name: Arc<str>,
    pub settings: GroupSettings,
    /// The sessions by member id.
    pub sessions: BTreeMap<String, Session>,
    /// Its cached share partitions.
    pub partitions: BTreeSet<PartitionKey>,
    /// The sum of their [`super::cache::CachedPartition::extra_ranges`].
    pub extra_ranges: usize,
    /// The memory of their [`super::cache::CachedPartition::failures`].
    pub failure_bytes: usize,
}

pub(super) struct Session {
    pub member: Arc<Member>,
    pub conn: ConnId,
    pub client: ClientKey,
    next_epoch: i32,
    /// A partition's flag says that the next response lists it even without records, because it is new or had an error.
    pub partitions: BTreeMap<PartitionKey, bool>,
    /// The member may hold records only in these partitions.
    pub acquired_from: BTreeSet<PartitionKey>,
    /// Whether its latest response with records was a last delivery, which has its response to itself.
    pub was_isolated: Option<bool>,
    /// Its pending fetch.
    pub fetch: Option<RequestId>,
}

/// A connection that has sent share requests.
#[derive(Default)]
pub(super) struct Connection {
    pub sessions: BTreeSet<(GroupId, String)>,
    /// Its latest request, which may have been answered.
    pub request: Option<RequestId>,
    /// It has exceeded its fetch quota, and its fetches acquire nothing before this time.
    pub throttled_until_ms: Option<i64>,
}

/// A session that has accepted a request's epoch.
#[derive(Clone)]
pub(crate) struct SessionRef {
    pub(super) group: GroupId,
    pub(super) member: Arc<Member>,
}

impl SharePartitions {
    /// Whether the client may open a session.
    // DIFFERS: one client can take all of Kafka's `group.share.max.share.sessions`. While a client has over half of them, Zwirn lets
    // clients with few sessions exceed the limit by a quarter.
    fn has_session_for(&self, client: ClientKey, limit: usize) -> bool {
        if self.session_count < limit {
            return true;
        }
        let mut counts = BTreeMap::<ClientKey, usize>::new();
        for session in self.groups.values().flat_map(|group| group.sessions.values()) {
            *counts.entry(session.client).or_default() += 1;
        }
        self.session_count < limit + limit.div_ceil(4)
            && counts.get(&client).is_none_or(|own| *own < limit / 16)
            && counts.values().any(|count| *count > limit / 2)
    }

    /// Replaces the member's session, if it has one. The member keeps its records.
    pub fn open_session(
        &mut self,
        group: &str,
        member: Member,
        (conn, client): (ConnId, ClientKey),
        world: &World<'_>,
    ) -> Result<SessionRef, ErrorCode> {
        self.is_active = true;
        let known = self.group_ids.get(group).copied();
        let replaced = known.and_then(|id| self.remove_session(id, &member.id));
        let limit = world.config.group_share_max_share_sessions;
        if replaced.is_none() && !self.has_session_for(client, usize::try_from(limit).unwrap_or(0)) {
            let (group, Member { client, host, .. }) = (group.to_owned(), member);
            self.outcomes.push(Outcome::Event(EventKind::ShareSessionRefused {
                group,
                client,
                host,
                limit,
                repeats: Repeats::ONCE,
            }));
            return Err(ErrorCode::ShareSessionLimitReached);
        }
        let id = self.find_or_add_group(group, world);
        let entry = self.groups.get_mut(&id).expect("added above");
        let (member, acquired_from) =
            (Arc::new(member), replaced.map(|session| session.acquired_from).unwrap_or_default());
        let session = Session {
            member: member.clone(),
            conn,
            client,
            next_epoch: 1,
            partitions: BTreeMap::new(),
            acquired_from,
            was_isolated: None,
            fetch: None,
        };
        entry.sessions.insert(member.id.clone(), session);
        self.session_count += 1;
        self.connections.entry(conn).or_default().sessions.insert((id, member.id.clone()));
        Ok(SessionRef { group: id, member })
    }

    /// The caller gives a new group a session or a partition.
    pub(super) fn find_or_add_group(&mut self, name: &str, world: &World<'_>) -> GroupId {
        if let Some(id) = self.group_ids.get(name) {
            return *id;
        }
        let group = Group {
            name: name.into(),
            settings: GroupSettings::resolve(name, world),
            sessions: BTreeMap::new(),
            partitions: BTreeSet::new(),
            extra_ranges: 0,
            failure_bytes: 0,
        };
        let id = self.next_id();
        self.group_ids.insert(group.name.clone(), id);
        self.groups.insert(id, group);
        id
    }

    /// Checks the epoch of a request in an existing session, and advances it.
    pub fn continue_session(&mut self, group: &str, member: &str, epoch: i32) -> Result<SessionRef, ErrorCode> {
        if epoch == OPEN_EPOCH {
            return Err(ErrorCode::InvalidShareSessionEpoch);
        }
        let id = *self.group_ids.get(group).ok_or(ErrorCode::ShareSessionNotFound)?;
        let session = self.groups.get_mut(&id).and_then(|group| group.sessions.get_mut(member));
        let session = session.ok_or(ErrorCode::ShareSessionNotFound)?;
        let found = SessionRef { group: id, member: session.member.clone() };
        if epoch == CLOSE_EPOCH {
            return Ok(found);
        }
        if epoch != session.next_epoch {
            return Err(ErrorCode::InvalidShareSessionEpoch);
        }
        session.next_epoch = epoch.checked_add(1).unwrap_or(1);
        // The client has given up on that fetch, or it would not use another connection.
        if let Some(overtaken) = session.fetch.take() {
            self.cancel_fetch(overtaken, ErrorCode::InvalidShareSessionEpoch);
        }
        Ok(found)
    }

    pub(super) fn session(&self, session: &SessionRef) -> Option<&Session> {
        self.groups.get(&session.group)?.sessions.get(&session.member.id)
    }

    pub(super) fn client_of(&self, group: GroupId, member: &Member) -> ClientKey {
        let session = self.groups.get(&group).and_then(|group| group.sessions.get(&member.id));
        session.map_or_else(ClientKey::default, |session| session.client)
    }

    pub(super) fn session_mut(&mut self, session: &SessionRef) -> Option<&mut Session> {
        self.groups.get_mut(&session.group)?.sessions.get_mut(&session.member.id)
    }

    fn remove_session(&mut self, group: GroupId, member: &str) -> Option<Session> {
        let session = self.groups.get_mut(&group)?.sessions.remove(member)?;
        self.session_count -= 1;
        if let Some(connection) = self.connections.get_mut(&session.conn) {
            connection.sessions.remove(&(group, member.to_owned()));
        }
        session.fetch.into_iter().for_each(|fetch| self.cancel_fetch(fetch, ErrorCode::None));
        Some(session)
    }

    // DIFFERS: when a share session ends, Kafka releases the member's records only in the partitions that the session still
    // lists. Zwirn releases all of them.
    pub(super) fn close_session(&mut self, group: GroupId, member: &str) {
        let Some(session) = self.remove_session(group, member) else { return };
        if self.groups[&group].sessions.is_empty() {
            self.due.extend(self.groups[&group].partitions.iter().map(|partition| (*partition, group)));
        }
        let member: Arc<str> = member.into();
        for partition in session.acquired_from {
            let key = (partition, group);
            self.partitions.entry(key).and_modify(|cached| _ = cached.departed.insert(member.clone()));
            self.due.insert(key);
        }
        self.remove_group_if_unused(group);
    }

    pub(super) fn remove_group_if_unused(&mut self, id: GroupId) {
        if let Some(group) =
            self.groups.get(&id).filter(|group| group.sessions.is_empty() && group.partitions.is_empty())
        {
            if group.name.len() > METRIC_NAME_BYTES_MAX {
                self.metrics.groups.remove(&group.name);
            }
            self.group_ids.remove(&group.name);
            self.groups.remove(&id);
        }
    }

    pub fn on_connection_closed(&mut self, conn: ConnId) {
        let Some(connection) = self.connections.remove(&conn) else { return };
        connection.request.into_iter().for_each(|id| self.cancel_fetch(id, ErrorCode::None));
        for (group, member) in connection.sessions {
            self.metrics.session_evictions += 1;
            self.close_session(group, &member);
        }
    }

    /// Keeps records from a connection that has exceeded its fetch quota. The connection is not muted, because the acknowledgements
    /// of the records that it holds would wait while their locks run.
    // DIFFERS: Kafka drops the records of a ShareFetch response that exceeds the client's quota, and mutes the connection. The records
    // stay acquired until their locks expire. Zwirn sends them, reads their acknowledgements, and delays only the next acquisition.
    pub fn throttle(&mut self, conn: ConnId, until_ms: i64) {
        self.connections.entry(conn).and_modify(|connection| connection.throttled_until_ms = Some(until_ms));
    }

    /// Returns the end of a connection's throttle, if that lies ahead.
    pub(super) fn throttled_until_ms(&self, conn: Option<ConnId>, world: &World<'_>) -> Option<i64> {
        self.connections.get(&conn?)?.throttled_until_ms.filter(|until_ms| *until_ms > world.now.mono_ms)
    }

    pub(super) fn holds_records(&self, session: &SessionRef) -> bool {
        let partitions = self.session(session).into_iter().flat_map(|own| &own.acquired_from);
        let mut states = partitions.filter_map(|partition| self.partitions.get(&(*partition, session.group))?.state());
        states.any(|state| state.is_holder(&session.member.id))
    }

    /// Lets the connection's fetch return what there is, because another request waits behind it.
    pub fn hurry_fetch_of(&mut self, conn: ConnId, world: &World<'_>) {
        if let Some(id) = self.connections.get(&conn).and_then(|connection| connection.request) {
            self.shorten_wait(id, world.now.mono_ms);
        }
    }
}
