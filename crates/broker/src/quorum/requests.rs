//! Outgoing and incoming requests of the metadata quorum.

use protocol::Offset;
use protocol::api::ApiKey;
use protocol::codec::Message;
use protocol::error::ErrorCode;
use protocol::messages::{AddRaftVoterRequest, FetchRequest, RemoveRaftVoterRequest, VoteRequest, vote_request};
use protocol::time::Now;
use protocol::wire::Reader;
use raft::{FetchToken, Quorum, Request, RequestContext, RequestToken, Response, VoterChangeToken};

use super::{FlushOf, MetadataQuorum, Outcome};
use crate::gateway::ReplyTo;
use crate::links::{Contact, Failure, Outgoing, Peer, Purpose};

impl MetadataQuorum {
    /// Takes the pending actions. Carrying them out may produce more.
    pub fn take_outcomes(&mut self, now: Now) -> Vec<Outcome> {
        for effect in self.raft.take_effects(now) {
            self.carry_out(effect, now);
        }
        if self.outcomes.is_empty() && self.raft.may_answer() {
            let answers = std::mem::take(&mut self.answers);
            self.outcomes.extend(answers.into_iter().map(|(reply, answer)| Outcome::Respond(reply, answer)));
        }
        std::mem::take(&mut self.outcomes)
    }

    fn carry_out(&mut self, effect: raft::Effect, now: Now) {
        let outcome = match effect {
            raft::Effect::Send { to, request, token } => self.ask(to.endpoint, request, token),
            raft::Effect::GiveUp { token, .. } => match self.requests.remove(&token) {
                Some(endpoint) => Outcome::GiveUp(peer(self.raft.config(), &endpoint)),
                None => return,
            },
            raft::Effect::FetchDone { token, response } => match self.fetches.remove(&token) {
                Some(reply) => Outcome::Respond(reply, reply.encode(&response)),
                None => return,
            },
            raft::Effect::VoterChanged { token, error, message } => match self.voter_changes.remove(&token) {
                Some(reply) if reply.key == ApiKey::AddRaftVoter => {
                    Outcome::Respond(reply, reply.encode(&raft::add_response(error, message)))
                }
                Some(reply) => Outcome::Respond(reply, reply.encode(&raft::remove_response(error, message))),
                None => return,
            },
            raft::Effect::Flush(work) => Outcome::Flush(FlushOf::Log, work),
            raft::Effect::Write(work) => Outcome::Flush(FlushOf::Vote, work),
            raft::Effect::Committed { .. } => {
                self.latencies.on_commit(self.raft.high_watermark().unwrap_or(Offset::ZERO), now.mono_ms);
                Outcome::Committed
            }
            raft::Effect::LeaderChanged { leader, epoch, is_me } => {
                self.latencies.on_leader_change(leader.is_some(), self.raft.is_voter(), now.mono_ms);
                Outcome::LeaderChanged { leader, epoch, is_me }
            }
            raft::Effect::LeaderLost { leader, epoch, is_refused } => Outcome::LeaderLost { leader, epoch, is_refused },
            raft::Effect::ShutdownComplete => Outcome::ShutDown,
            raft::Effect::Fatal { message } => Outcome::Fail(message),
        };
        self.outcomes.push(outcome);
    }

    fn ask(&mut self, endpoint: raft::Endpoint, request: Request, token: RequestToken) -> Outcome {
        let peer = peer(self.raft.config(), &endpoint);
        self.requests.insert(token, endpoint);
        let request = match request {
            // Voters before Apache Kafka 4.0 do not support PreVote. Raft gets that failure and continues without it.
            Request::Vote(m) if is_pre_vote(&m) => {
                Outgoing::within((vote_request::PartitionData::PRE_VOTE_SINCE, i16::MAX), m)
            }
            Request::Vote(m) => Outgoing::new(m),
            Request::BeginQuorumEpoch(m) => Outgoing::with_optional_tags(m, |m| &mut m.unknown_tags),
            Request::EndQuorumEpoch(m) => Outgoing::with_optional_tags(m, |m| &mut m.unknown_tags),
            Request::Fetch(m) => Outgoing::new(m),
            Request::FetchSnapshot(m) => Outgoing::new(m),
            Request::UpdateRaftVoter(m) => Outgoing::new(m),
            // A new voter helps to commit its own record, so a response that waited for the commit would block its
            // fetches.
            Request::AddRaftVoter(m) => Outgoing::within((AddRaftVoterRequest::ACK_WHEN_COMMITTED_SINCE, i16::MAX), m),
            Request::RemoveRaftVoter(m) => Outgoing::new(m),
            Request::ApiVersions(m) => Outgoing::new(m),
        };
        // Raft's own timeout expires first and produces `GiveUp`.
        let timeout_ms = 2 * self.raft.config().request_timeout_ms + i64::from(self.raft.config().fetch_max_wait_ms);
        Outcome::Send { peer, request, token, timeout_ms }
    }

    pub fn on_answer(&mut self, token: RequestToken, key: ApiKey, version: i16, body: &[u8], now: Now) {
        let endpoint = self.requests.remove(&token);
        let response = Response::decode(key, &mut Reader::new(body), version);
        let contact = match response.as_ref().map(Response::error) {
            Ok(ErrorCode::InconsistentClusterId) => Some(Contact::Foreign),
            Ok(ErrorCode::ClusterAuthorizationFailed) => Some(Contact::Unauthorized),
            _ => None,
        };
        if let Some((endpoint, contact)) = endpoint.zip(contact) {
            self.outcomes.push(Outcome::PeerRejected(peer(self.raft.config(), &endpoint), contact));
        }
        let response = response.map_err(|error| {
            tracing::warn!(api = key.name(), %error, "a quorum response cannot be read");
            raft::Failure::Malformed
        });
        self.raft.on_response(token, response, now);
    }

    pub fn on_failure(&mut self, token: RequestToken, key: ApiKey, failure: Failure, now: Now) {
        self.requests.remove(&token);
        if key == ApiKey::AddRaftVoter && failure == Failure::UnsupportedVersion {
            tracing::warn!(
                "the quorum's leader is older than Apache Kafka 4.2: controller.quorum.auto.join.enable has no effect, \
                 use kafka-metadata-quorum add-controller"
            );
        }
        let failure = match failure {
            Failure::Disconnected => raft::Failure::Disconnected,
            Failure::Refused => raft::Failure::Refused,
            Failure::TimedOut => raft::Failure::TimedOut,
            Failure::UnsupportedVersion => raft::Failure::UnsupportedVersion,
        };
        self.raft.on_response(token, Err(failure), now);
    }

    // Requests from other replicas. `listener` names the listener that received the request.

    pub fn answer<A: Message>(
        &mut self,
        reply: ReplyTo,
        listener: Option<&str>,
        answer: impl FnOnce(&mut Quorum, RequestContext<'_>) -> A,
    ) {
        let listener = self.listener(listener);
        let response = answer(&mut self.raft, RequestContext { version: reply.version, listener: &listener });
        self.respond(reply, &response);
    }

    pub fn fetch(&mut self, reply: ReplyTo, listener: Option<&str>, request: &FetchRequest<'_>, now: Now) {
        let listener = self.listener(listener);
        let token = FetchToken(self.next_token());
        let ctx = RequestContext { version: reply.version, listener: &listener };
        match self.raft.on_fetch(ctx, request, token, now) {
            Some(response) => self.respond(reply, &response),
            None => drop(self.fetches.insert(token, reply)),
        }
    }

    pub fn add_voter(&mut self, reply: ReplyTo, request: &AddRaftVoterRequest<'_>, now: Now) {
        let token = self.voter_change(reply);
        self.raft.on_add_raft_voter(request, token, now);
    }

    pub fn remove_voter(&mut self, reply: ReplyTo, request: &RemoveRaftVoterRequest<'_>, now: Now) {
        let token = self.voter_change(reply);
        self.raft.on_remove_raft_voter(request, token, now);
    }

    fn voter_change(&mut self, reply: ReplyTo) -> VoterChangeToken {
        let token = VoterChangeToken(self.next_token());
        self.voter_changes.insert(token, reply);
        token
    }

    fn next_token(&mut self) -> u64 {
        self.token_next += 1;
        self.token_next
    }

    fn listener(&self, name: Option<&str>) -> String {
        name.unwrap_or(&self.raft.config().listener_name).to_owned()
    }
}

fn is_pre_vote(request: &VoteRequest<'_>) -> bool {
    request.topics.iter().flat_map(|topic| &topic.partitions).any(|partition| partition.pre_vote)
}

fn peer(config: &raft::QuorumConfig, endpoint: &raft::Endpoint) -> Peer {
    let (listener, host) = (config.listener_name.clone(), endpoint.host.clone());
    Peer { purpose: Purpose::Quorum, listener, host, port: endpoint.port }
}
