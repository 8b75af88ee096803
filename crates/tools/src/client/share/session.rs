//! A share session with one partition leader.
//!
//! The broker ends the session and releases its records when the connection closes, so each session has a connection
//! of its own. A thread waits for its responses, and so an idle leader does not delay the others.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::{Sender, channel};
use std::time::Instant;

use protocol::api::ApiKey;
use protocol::messages::share_acknowledge_request::{AcknowledgePartition, AcknowledgeTopic};
use protocol::messages::share_fetch_request::{FetchPartition, FetchTopic, ForgottenTopic};
use protocol::messages::{ShareAcknowledgeRequest, ShareFetchRequest, share_acknowledge_request, share_fetch_request};
use protocol::wire::Uuid;

use super::acknowledgements::Acknowledgements;
use super::member::ShareMember;
use super::{PartitionId, ShareConfig};
use crate::client::{Answer, Client, ClientError};

/// The session epoch that ends a session.
const CLOSE: i32 = -1;

enum Call {
    Fetch(ShareFetchRequest<'static>),
    Acknowledge(ShareAcknowledgeRequest<'static>),
}

pub enum Response {
    Fetch(Answer<ShareFetchRequest<'static>>),
    Acknowledge(Answer<ShareAcknowledgeRequest<'static>>),
}

/// A leader's id, and what its session's request returned.
pub type Completion = (i32, Result<Response, ClientError>);

pub struct Session {
    /// The partitions that the broker has in this session.
    pub partitions: BTreeSet<PartitionId>,
    /// The acknowledgements that wait for the next request.
    pub pending: BTreeMap<PartitionId, Acknowledgements>,
    /// The acknowledgements of the request in flight, or `None` if there is no such request.
    pub in_flight: Option<BTreeMap<PartitionId, Acknowledgements>>,
    /// The epoch of the next request, or [`CLOSE`] after the last one.
    epoch: i32,
    /// When the connection's login is about to expire.
    ends: Option<Instant>,
    calls: Sender<Call>,
}

impl Session {
    pub fn open(
        leader: i32,
        client: &Client,
        config: &ShareConfig,
        completions: Sender<Completion>,
    ) -> Result<Session, ClientError> {
        let unknown = || ClientError::Network(format!("broker {leader} is not in the cluster"));
        let mut connection = client.open(leader, &client.address(leader).ok_or_else(unknown)?)?;
        let fetch_version = connection.versions.common(ApiKey::ShareFetch)?;
        let acknowledge_version = connection.versions.common(ApiKey::ShareAcknowledge)?;
        let (ends, timeout) = (connection.ends(), client.settings.request_timeout + config.max_wait);
        let (calls, queue) = channel();
        // The thread ends, and the connection closes, when the session is dropped.
        std::thread::spawn(move || {
            for call in queue {
                let response = match call {
                    Call::Fetch(request) => connection.call(&request, fetch_version, timeout).map(Response::Fetch),
                    Call::Acknowledge(request) => {
                        connection.call(&request, acknowledge_version, timeout).map(Response::Acknowledge)
                    }
                };
                let _ = completions.send((leader, response));
            }
        });
        Ok(Session { partitions: BTreeSet::new(), pending: BTreeMap::new(), in_flight: None, epoch: 0, ends, calls })
    }

    pub fn is_closed(&self) -> bool {
        self.epoch == CLOSE
    }

    /// Sends the next request of a session that should fetch from `wanted`.
    pub fn advance(&mut self, wanted: &BTreeSet<PartitionId>, member: &ShareMember, config: &ShareConfig) {
        let is_expiring = self.epoch > 0 && self.ends.is_some_and(|ends| Instant::now() >= ends);
        if wanted.is_empty() || is_expiring {
            self.close(member);
        } else if self.pending.iter().any(|(id, batches)| batches.has_renewal() || !wanted.contains(id)) {
            // A fetch can neither renew locks nor acknowledge records of a partition that it removes.
            self.acknowledge(member);
        } else {
            self.fetch(wanted, member, config);
        }
    }

    fn fetch(&mut self, wanted: &BTreeSet<PartitionId>, member: &ShareMember, config: &ShareConfig) {
        let named = wanted.iter().filter(|id| !self.partitions.contains(id) || self.pending.contains_key(id));
        let topics = by_topic(named.map(|id| {
            let batches = self.pending.get(id).into_iter().flat_map(Acknowledgements::batches);
            let batches = batches.map(|(first_offset, last_offset, kind)| share_fetch_request::AcknowledgementBatch {
                first_offset,
                last_offset,
                acknowledge_types: vec![kind as i8],
                ..Default::default()
            });
            let acknowledgement_batches = batches.collect();
            (id.0, FetchPartition { partition_index: id.1, acknowledgement_batches, ..Default::default() })
        }));
        let forgotten = by_topic(self.partitions.difference(wanted).copied());
        let request = ShareFetchRequest {
            group_id: Some(member.group.clone().into()),
            member_id: Some(member.id.clone().into()),
            share_session_epoch: self.next_epoch(),
            max_wait_ms: i32::try_from(config.max_wait.as_millis()).unwrap_or(i32::MAX),
            min_bytes: config.min_bytes,
            max_bytes: config.max_bytes,
            max_records: config.max_records,
            batch_size: config.max_records,
            share_acquire_mode: i8::from(config.is_record_limit),
            topics: topics
                .map(|(topic_id, partitions)| FetchTopic { topic_id, partitions, ..Default::default() })
                .collect(),
            forgotten_topics_data: forgotten
                .map(|(topic_id, partitions)| ForgottenTopic { topic_id, partitions, ..Default::default() })
                .collect(),
            ..Default::default()
        };
        self.partitions.clone_from(wanted);
        self.send(Call::Fetch(request));
    }

    pub fn acknowledge(&mut self, member: &ShareMember) {
        let epoch = self.next_epoch();
        self.send_acknowledgements(epoch, member);
    }

    /// Sends the pending acknowledgements. The broker then releases the session's other records.
    pub fn close(&mut self, member: &ShareMember) {
        self.epoch = CLOSE;
        self.send_acknowledgements(CLOSE, member);
    }

    fn send_acknowledgements(&mut self, share_session_epoch: i32, member: &ShareMember) {
        let topics = by_topic(self.pending.iter().map(|(id, pending)| {
            let batches = pending.batches().map(|(first_offset, last_offset, kind)| {
                share_acknowledge_request::AcknowledgementBatch {
                    first_offset,
                    last_offset,
                    acknowledge_types: vec![kind as i8],
                    ..Default::default()
                }
            });
            let acknowledgement_batches = batches.collect();
            (id.0, AcknowledgePartition { partition_index: id.1, acknowledgement_batches, ..Default::default() })
        }));
        let topics =
            topics.map(|(topic_id, partitions)| AcknowledgeTopic { topic_id, partitions, ..Default::default() });
        self.send(Call::Acknowledge(ShareAcknowledgeRequest {
            group_id: Some(member.group.clone().into()),
            member_id: Some(member.id.clone().into()),
            share_session_epoch,
            is_renew_ack: self.pending.values().any(Acknowledgements::has_renewal),
            topics: topics.collect(),
            ..Default::default()
        }));
    }

    fn next_epoch(&mut self) -> i32 {
        let next = self.epoch.checked_add(1).unwrap_or(1);
        std::mem::replace(&mut self.epoch, next)
    }

    fn send(&mut self, call: Call) {
        self.in_flight = Some(std::mem::take(&mut self.pending));
        self.calls.send(call).expect("the thread runs as long as its session exists");
    }
}

fn by_topic<T>(items: impl Iterator<Item = (Uuid, T)>) -> std::collections::btree_map::IntoIter<Uuid, Vec<T>> {
    let mut topics: BTreeMap<Uuid, Vec<T>> = BTreeMap::new();
    for (topic, item) in items {
        topics.entry(topic).or_default().push(item);
    }
    topics.into_iter()
}
