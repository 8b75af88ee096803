//! This node's role in the metadata quorum: outgoing and incoming Raft requests, the replay of committed records, and
//! snapshots.
//!
//! [`MetadataQuorum`] returns actions for the node ([`Outcome`]). It applies committed records to the image that the
//! node passes in.

mod latency;
mod notes;
mod outcome;
mod replay;
mod requests;
mod scrub;

use std::collections::BTreeMap;
use std::io;

use protocol::codec::Message;
use protocol::error::ErrorCode;
use protocol::time::Now;
use protocol::wire::EncodeError;
use protocol::{LeaderEpoch, NodeId, Offset};
use raft::{AppendError, FetchToken, OffsetAndEpoch, Quorum, RequestToken, VoterChangeToken};
use storage::FlushWork;

use crate::effect::ConnId;
use crate::gateway::ReplyTo;
use crate::status::LatencySample;
use latency::Latencies;
pub(crate) use latency::Windows;
use replay::Replay;

pub(crate) use notes::Note;
pub(crate) use outcome::Outcome;

/// The subject of a flush.
pub(crate) enum FlushOf {
    Log,
    /// The election state, which must be durable before a response is sent.
    Vote,
    Snapshot {
        id: OffsetAndEpoch,
        size: u64,
    },
}

/// Invariant: each outstanding token is in one of the maps.
pub(crate) struct MetadataQuorum {
    raft: Quorum,
    replay: Replay,
    /// Committed records wait for the next turn.
    pub is_replay_due: bool,
    /// The pending actions for [`MetadataQuorum::take_outcomes`].
    outcomes: Vec<Outcome>,
    /// The destinations of the requests in flight.
    requests: BTreeMap<RequestToken, raft::Endpoint>,
    /// Fetches that wait for records.
    fetches: BTreeMap<FetchToken, ReplyTo>,
    /// Requests to change the voters.
    voter_changes: BTreeMap<VoterChangeToken, ReplyTo>,
    token_next: u64,
    /// Responses that wait until the vote is on disk.
    answers: Vec<(ReplyTo, Result<Vec<u8>, EncodeError>)>,
    latencies: Latencies,
    scrub: scrub::Scrub,
}

impl MetadataQuorum {
    /// `bootstrap` has the records of `bootstrap.checkpoint`.
    pub fn new(raft: Quorum, bootstrap: Vec<Vec<u8>>) -> Self {
        Self {
            raft,
            replay: Replay::new(bootstrap),
            outcomes: Vec::new(),
            requests: BTreeMap::new(),
            fetches: BTreeMap::new(),
            voter_changes: BTreeMap::new(),
            is_replay_due: false,
            token_next: 0,
            answers: Vec::new(),
            latencies: Latencies::default(),
            scrub: scrub::Scrub::default(),
        }
    }

    /// Returns the Raft state: the leader, the voters and the log.
    pub fn raft(&self) -> &Quorum {
        &self.raft
    }

    /// The last metadata offset that is in the image; −1 before the first.
    pub fn applied(&self) -> Offset {
        self.replay.next - 1
    }

    /// The image is in the middle of a metadata transaction (KIP-868).
    pub fn in_transaction(&self) -> bool {
        self.replay.in_transaction()
    }

    /// Takes the records that the first controller of a new cluster writes. Later calls return none.
    pub fn take_bootstrap(&mut self) -> Vec<Vec<u8>> {
        std::mem::take(&mut self.replay.bootstrap)
    }

    /// The recent latencies of commits and of elections.
    pub fn latencies(&self) -> (LatencySample, LatencySample) {
        (self.latencies.commits.recent(), self.latencies.elections.recent())
    }

    pub fn tick(&mut self, now: Now) {
        self.latencies.tick(now.mono_ms);
        if self.raft.next_deadline() <= now.mono_ms {
            self.raft.tick(now);
        }
    }

    /// Handles the completion of an [`Outcome::Flush`].
    pub fn flushed(&mut self, of: FlushOf, result: io::Result<()>, now: Now) {
        match of {
            FlushOf::Log => self.raft.on_flushed(result, now),
            FlushOf::Vote => self.raft.on_written(result, now),
            FlushOf::Snapshot { id, size } => match result {
                Ok(()) => self.raft.end_snapshot(id, size, now),
                Err(error) => tracing::error!(%id, %error, "a metadata snapshot could not be written; the log is kept"),
            },
        }
    }

    pub fn defer_writes(&mut self, directory: &std::sync::Arc<storage::DirectoryWrites>) {
        self.raft.defer_writes(directory);
    }

    pub fn on_log_written(&mut self, result: io::Result<()>) {
        self.raft.on_log_written(result);
    }

    pub fn on_leader_silent(&mut self, leader: NodeId, now: Now) {
        self.raft.on_leader_silent(leader, now);
    }

    // Leader operations.

    /// Appends the active controller's records, and returns the offset of the last one.
    pub fn append(&mut self, epoch: LeaderEpoch, records: &[Vec<u8>], now: Now) -> Result<Offset, AppendError> {
        self.raft.append(epoch, records, now).inspect(|offset| self.latencies.on_append(*offset, now.mono_ms))
    }

    pub fn resign(&mut self, epoch: LeaderEpoch, now: Now) {
        self.raft.resign(epoch, now);
    }

    pub fn raise_kraft_version(
        &mut self,
        epoch: LeaderEpoch,
        level: i16,
        validate_only: bool,
        now: Now,
    ) -> Result<(), (ErrorCode, Option<String>)> {
        self.raft.raise_kraft_version(epoch, level, validate_only, now).map(drop)
    }

    // Shutdown.

    /// Hands over the leadership. [`Outcome::ShutDown`] follows.
    pub fn shutdown(&mut self, timeout_ms: i64, now: Now) {
        self.raft.shutdown(timeout_ms, now);
    }

    /// Returns the work that flushes the rest of the log.
    pub fn flush_rest(&mut self) -> io::Result<Option<FlushWork>> {
        self.raft.flush_rest()
    }

    /// Drops the waiting fetches and responses of a closed connection.
    pub fn forget_connection(&mut self, conn: ConnId) {
        self.answers.retain(|(reply, _)| reply.to.conn() != Some(conn));
        let gone = self.fetches.extract_if(.., |_, reply| reply.to.conn() == Some(conn));
        for (token, _) in gone {
            self.raft.forget_fetch(token);
        }
    }

    /// Sends a response, or holds it until the vote that it depends on is on disk.
    fn respond(&mut self, reply: ReplyTo, message: &impl Message) {
        let answer = reply.encode(message);
        match self.raft.may_answer() {
            true => self.outcomes.push(Outcome::Respond(reply, answer)),
            false => self.answers.push((reply, answer)),
        }
    }

    pub fn check(&self) {
        let committed = self.raft.high_watermark().unwrap_or(Offset::MAX);
        assert!(
            self.applied() < self.raft.log_end().offset.min(committed).max(Offset::ZERO),
            "only committed records are applied"
        );
    }
}
