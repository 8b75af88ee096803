//! Applies a Fetch request to its session. Versions without topic ids need the names resolved, and again with each request.

use metadata::MetadataImage;
use protocol::messages::FetchRequest;
use protocol::messages::fetch_request::FetchPartition;
use protocol::wire::Uuid;
use protocol::{LeaderEpoch, Offset, PartitionKey};
use replication::{FetchSession, SessionEntry};
use security::acl::{Operation, ResourceType};

use crate::authorization::Rights;

/// A change of a session's partitions.
#[derive(Clone, Copy)]
pub(super) enum Membership {
    Joined,
    Left,
}

/// Resolves the names of a request without topic ids.
pub(super) struct TopicNames<'a> {
    pub image: &'a MetadataImage,
    pub rights: Rights<'a>,
}

impl TopicNames<'_> {
    /// A topic that the client may not read joins no session, so that the response does not reveal whether it exists.
    fn resolve(&self, name: &str, session: &FetchSession) -> Option<Uuid> {
        let may_read = || self.rights.may_quietly(Operation::Read, ResourceType::Topic, name);
        self.image.topic_ids.get(name).copied().filter(|id| session.name_of(*id).is_some() || may_read())
    }
}

/// Applies an incremental request, and passes each partition that joins or leaves the session to `report`.
pub(super) fn apply(
    session: &mut FetchSession,
    request: &FetchRequest<'_>,
    names: Option<&TopicNames<'_>>,
    report: &mut impl FnMut(PartitionKey, Membership),
) {
    for topic in &request.forgotten_topics_data {
        let id = names.map_or(Some(topic.topic_id), |names| names.resolve(&topic.topic, session));
        for partition in &topic.partitions {
            if let Some(key) =
                id.map(|id| PartitionKey::new(id, *partition)).filter(|key| session.entry(*key).is_some())
            {
                session.forget(key);
                report(key, Membership::Left);
            }
            if names.is_some() {
                session.forget_missing(&topic.topic, *partition);
            }
        }
    }
    if let Some(names) = names {
        renew_names(session, names, report);
    }
    add_partitions(session, request, names, report);
}

pub(super) fn add_partitions(
    session: &mut FetchSession,
    request: &FetchRequest<'_>,
    names: Option<&TopicNames<'_>>,
    report: &mut impl FnMut(PartitionKey, Membership),
) {
    for topic in request.topics.iter().filter(|topic| !topic.partitions.is_empty()) {
        let id = names.map_or(Some(topic.topic_id), |names| names.resolve(&topic.topic, session));
        for asked in &topic.partitions {
            match id.map(|id| PartitionKey::new(id, asked.partition)) {
                Some(key) if session.put(key, entry_of(asked)) => report(key, Membership::Joined),
                Some(_) => {}
                None => session.put_missing(&topic.topic, asked.partition, entry_of(asked)),
            }
        }
        if let Some(id) = id.filter(|_| names.is_some()) {
            session.name(id, &topic.topic);
        }
    }
}

fn entry_of(asked: &FetchPartition) -> SessionEntry {
    SessionEntry {
        offset: Offset(asked.fetch_offset),
        log_start: Offset(asked.log_start_offset),
        // DIFFERS: Kafka answers a Fetch request with a negative `partition_max_bytes` with
        // UNKNOWN_SERVER_ERROR. Zwirn treats the value as 0.
        bytes_max: asked.partition_max_bytes.max(0).unsigned_abs(),
        // Any negative epoch means that there is none.
        leader_epoch: LeaderEpoch(asked.current_leader_epoch.max(-1)),
        last_fetched_epoch: LeaderEpoch(asked.last_fetched_epoch),
        sent_high_watermark: Offset::NONE,
        sent_log_start: Offset::NONE,
        sent_requested_start: Offset::NONE,
    }
}

/// Topics may have been deleted, created or recreated with a new id.
fn renew_names(session: &mut FetchSession, names: &TopicNames<'_>, report: &mut impl FnMut(PartitionKey, Membership)) {
    let is_same = |(topic, name): &(Uuid, &str)| names.image.topic_ids.get(*name) == Some(topic);
    let gone: Vec<Uuid> = session.names().filter(|named| !is_same(named)).map(|(topic, _)| topic).collect();
    for topic in gone {
        session.on_topic_deleted(topic).into_iter().for_each(|key| report(key, Membership::Left));
    }
    let created: Vec<(String, PartitionKey)> = session
        .missing()
        .filter_map(|(name, partition)| {
            Some((name.to_owned(), PartitionKey::new(names.resolve(name, session)?, partition)))
        })
        .collect();
    for (name, key) in created {
        let Some(entry) = session.forget_missing(&name, key.partition) else { continue };
        if session.put(key, entry) {
            report(key, Membership::Joined);
        }
        session.name(key.topic_id, &name);
    }
}
