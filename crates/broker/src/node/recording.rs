//! Feeds the recorder: with the faults that only the driver sees, and with what the node notices between two turns.

use std::net::IpAddr;
use std::ops::Range;

use chronicle::{ANNOUNCEMENT_TAG, EventKind, Query, Recording, Repeats};
use protocol::messages::DescribeClusterRequest;
use protocol::time::Now;
use protocol::wire::UnknownTags;
use protocol::{Offset, PartitionKey};

use super::Node;
use super::outbound::Pending;
use super::work::Task;
use crate::effect::ConnId;
use crate::links::{Outgoing, Purpose};

/// An announcement is never the reason to give up on a connection early.
const ANNOUNCEMENT_TIMEOUT_MS: i64 = 30_000;

/// A fault of the process or its connections, which the driver reports for `zwirn why`.
pub enum HostFault<'a> {
    /// `action` completes "the node could not".
    OutOfDescriptors {
        action: &'a str,
        limit: Option<u64>,
    },
    CertificateExpired {
        listener: &'a str,
        subject: &'a str,
        not_after_ms: i64,
    },
    /// The peer's or this node's certificate has expired, or the request is too large.
    ConnectionRejected {
        listener: &'a str,
        peer: IpAddr,
        why: &'a str,
    },
}

impl Node {
    /// The driver may report a fault as often as it occurs.
    pub fn report(&mut self, fault: HostFault<'_>, now: Now) {
        let repeats = Repeats::ONCE;
        let what = match fault {
            HostFault::OutOfDescriptors { action, limit } => {
                let limit = limit.and_then(|limit| i64::try_from(limit).ok()).unwrap_or(0);
                EventKind::OutOfDescriptors { action: action.to_owned(), limit, repeats }
            }
            HostFault::CertificateExpired { listener, subject, not_after_ms } => {
                let (listener, subject) = (listener.to_owned(), subject.to_owned());
                EventKind::CertificateExpired {
                    listener,
                    subject,
                    ago_ms: now.wall_ms.saturating_sub(not_after_ms),
                    repeats,
                }
            }
            HostFault::ConnectionRejected { listener, peer, why } => EventKind::ConnectionRejected {
                listener: listener.to_owned(),
                host: peer.to_string(),
                why: why.to_owned(),
                repeats,
            },
        };
        self.record(what, now);
    }

    /// All events that this node remembers, and its conditions as of its last turn.
    pub fn recording(&self) -> Recording {
        self.recording_for(&Query::default())
    }

    pub fn recording_for(&self, query: &Query) -> Recording {
        let world = world!(self, self.recorder.last_turn());
        let conditions = condition_sources!(self).conditions(query, &world);
        let bytes = self.recorder.report(query, conditions, world.offset, world.now);
        Recording { node: self.config.node_id.0, events: chronicle::decode(&bytes) }
    }

    pub(super) fn record(&mut self, what: EventKind, now: Now) {
        self.health.on_event(&what);
        self.recorder.record(what, self.quorum.applied(), now);
        self.announce(now);
    }

    #[cold]
    pub(super) fn record_overtaken(&mut self, conn: ConnId, key: PartitionKey, missed: Range<Offset>, now: Now) {
        let (Some(topic), Some((client, host))) = (self.image.topics.get(&key.topic_id), self.gateway.client_of(conn))
        else {
            return;
        };
        let what = EventKind::ReaderOvertaken {
            topic: topic.name.clone(),
            partition: key.partition,
            offset: missed.start.0,
            log_start: missed.end.0,
            group: String::new(),
            client: client.to_owned(),
            host: host.to_string(),
            repeats: Repeats::ONCE,
        };
        self.record(what, now);
    }

    /// Sends the events that may precede this node's end to the other brokers and the controller. It uses only open
    /// connections, because the node may be unable to open new ones.
    fn announce(&mut self, now: Now) {
        for event in self.recorder.take_announcements() {
            let value = [&self.config.node_id.0.to_be_bytes()[..], &event].concat();
            for peer in self.links.get_mut().connected_peers(&[Purpose::Probe, Purpose::Control]) {
                let unknown_tags = UnknownTags::one(ANNOUNCEMENT_TAG, &value);
                let request = Outgoing::new(DescribeClusterRequest { unknown_tags, ..Default::default() });
                self.links.get_mut().request(
                    &peer,
                    request,
                    (Pending::Ignored, ANNOUNCEMENT_TIMEOUT_MS),
                    now,
                    self.effects.get_mut(),
                );
            }
        }
    }

    /// Records a pause of the process and a jump of the clock, before the turn acts on either.
    pub(super) fn check_clocks(&mut self, now: Now) {
        if let Some(ms) = self.recorder.clock_jump(now) {
            tracing::warn!(ms, "the system clock has jumped");
            self.replicas.expiry_clock_mut().on_jump(ms, now);
            self.record(EventKind::ClockJumped { ms }, now);
        }
        // The deadline costs time to compute, and is needed only in the rare case that the last turn is long ago.
        let due_ms = if self.recorder.is_late(now) { self.next_deadline() } else { i64::MAX };
        if let Some(pause) = self.recorder.on_turn(due_ms, now) {
            self.record(pause, now);
        }
    }

    pub(super) fn poll_recorder(&mut self, now: Now) {
        if self.recorder.is_survey_due(now) {
            self.survey(now);
        }
        for event in self.gateway.take_events() {
            self.record(event, now);
        }
        if let Some(work) = self.recorder.poll_write(!self.keeps_replicas(), now) {
            self.flush(Task::Recording, work, now);
        }
    }

    /// The survey needs no timer, because heartbeats give every node a turn often enough.
    #[cold]
    fn survey(&mut self, now: Now) {
        self.replicas.sample_high_watermarks();
        self.gateway.survey(now);
        self.recorder.record_totals(now);
        self.announce(now);
    }
}
