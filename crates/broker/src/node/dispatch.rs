//! Maps each API to its handler, and gives the handler the components that it uses.

use protocol::api::ApiKey;
use protocol::error::ErrorCode;
use protocol::time::Now;
use protocol::wire::DecodeError;
use raft::Quorum;
use storage::Guard;
use storage::Payload;

use super::Node;
use super::outbound::AutoCreation;
use crate::apis::{self, Access};
use crate::authorization::NOT_AUTHORIZED;
use crate::effect::ListenerKind;
use crate::forwarding::check_envelope_size;
use crate::gateway::{Context, Head, HeldRequest, Reply, RequestCost, RequestFrame};
use crate::handlers::controller::ControllerAccess;
use crate::handlers::*;
use crate::pattern_queue::PatternQuery;

impl Node {
    /// `frame` is the request's header and body.
    pub(super) fn dispatch(&mut self, cx: &Context, payload: Payload<'_>, body_at: usize, now: Now) -> Handled {
        let frame = payload.bytes();
        let api = apis::find(cx.reply.key).ok_or(DecodeError::UnknownApiKey(cx.reply.key as i16))?;
        if api.is_forwarded && cx.kind == ListenerKind::Broker {
            return self.forward(cx, frame, body_at, now);
        }
        let body = frame.get(body_at..).unwrap_or_default();
        if let Access::Cluster(operations) = api.access(cx.kind) {
            let (code, is_between_nodes) = (ErrorCode::ClusterAuthorizationFailed, api.is_between_nodes(cx.kind));
            match call!(self, cx, now).has_any(operations) {
                true if is_between_nodes => self.gateway.note_node(cx.reply.to),
                true => {}
                // A node's request may be larger than a client's.
                false if is_between_nodes => return cx.reply.refuse_large(body, code, Some(NOT_AUTHORIZED)),
                false => return cx.reply.refuse_raw(body, code, Some(NOT_AUTHORIZED)),
            }
        }
        match cx.reply.key {
            ApiKey::Produce => self.first_thread().handle(cx, payload, body_at, None, now),
            ApiKey::Fetch if cx.kind == ListenerKind::Broker => {
                self.first_thread().handle(cx, payload, body_at, None, now)
            }
            ApiKey::ApiVersions if let Some(reply) = self.answer_probe(cx, body, now) => Ok(reply),
            ApiKey::SaslAuthenticate => sasl::authenticate(
                call!(self, cx, now),
                frame,
                body_at,
                &mut self.gateway,
                &mut self.holds,
                self.effects.get_mut(),
            ),
            ApiKey::Envelope => match envelope::open(call!(self, cx, now), body, &self.gateway)? {
                Err(refusal) => Ok(refusal),
                Ok(inner) => match self.dispatch_forwarded(&inner, now) {
                    Ok(reply) => {
                        self.reply(inner.cx.reply, reply);
                        Ok(Reply::Later)
                    }
                    Err(error) => envelope::refuse_malformed(cx, body, error),
                },
            },
            _ => {
                let handled = self.route_to_coordinators(cx, frame, body_at, now);
                self.settle_controller(now);
                self.send_topic_creations(now);
                handled
            }
        }
    }

    /// A broker of Apache Kafka forwards requests of any size.
    fn dispatch_forwarded(&mut self, request: &HeldRequest, now: Now) -> Handled {
        let HeldRequest { cx, frame, body_at } = request;
        match RequestCost::of(&Head::parse(frame)?, frame, false, &world!(self, now))?.exceeds {
            Some(limit) => self.refuse_at_limit(cx, request.body(), limit, now),
            None => self.dispatch(cx, Payload::from(frame), *body_at, now),
        }
    }

    pub(super) fn send_topic_creations(&mut self, now: Now) {
        for (request, creator) in self.topic_creation.take_requests() {
            let names: Vec<String> = request.topics.iter().map(|topic| topic.name.to_string()).collect();
            // A stray log may need the name. The client retries until the restore has ended.
            if self.image.is_restoring() {
                self.topic_creation.end(&names);
                continue;
            }
            self.create_topics(AutoCreation::Missing(names), request, creator, now);
        }
    }

    fn answer_probe(&mut self, cx: &Context, body: &[u8], now: Now) -> Option<Reply> {
        cx.reply.to.conn().filter(|conn| self.gateway.is_authenticated(*conn))?;
        let (call, monitors) = (call!(self, cx, now), self.peers.monitors());
        let reply = api_versions::answer_probe(call, body, &self.health, monitors, || self.disk_delays(now))?;
        // A request quota must not delay the probes.
        self.gateway.note_follower(cx.reply.to);
        Some(reply)
    }

    /// The ACLs that a node remembers from before its start may have been revoked since. A broker waits until it has published the
    /// metadata. A controller has to answer its peers as soon as it knows the quorum's high watermark.
    pub(super) fn knows_acls(&self, kind: ListenerKind) -> bool {
        match kind {
            ListenerKind::Broker => self.replicas.was_published(),
            ListenerKind::Controller => self.quorum.raft().high_watermark().is_some(),
        }
    }

    fn forward(&mut self, cx: &Context, frame: &[u8], body_at: usize, now: Now) -> Handled {
        let body = frame.get(body_at..).unwrap_or_default();
        if let Err(limit) = check_envelope_size(cx, frame, &world!(self, now)) {
            return self.refuse_at_limit(cx, body, limit, now);
        }
        if let Err(limit) = self.forwarder.check_share(cx, frame) {
            self.gateway.report_refusal(cx, limit, now);
            return cx.reply.refuse_raw(body, ErrorCode::RequestTimedOut, Some(&limit.to_string()));
        }
        let call = call!(self, cx, now);
        let handled = match cx.reply.key {
            ApiKey::AlterConfigs | ApiKey::IncrementalAlterConfigs => {
                match alter_configs::check(call, RequestFrame { frame, body_at }, &self.file_config, &mut self.loggers)?
                {
                    (request, Some(trial)) => self.try_config(request, trial, now),
                    (request, None) => request.forward(Ok(()), &mut self.forwarder, &call.world),
                }
            }
            ApiKey::CreateDelegationToken | ApiKey::RenewDelegationToken | ApiKey::ExpireDelegationToken => {
                tokens::check_and_forward(call, frame, body_at, &mut self.forwarder, &self.gateway)
            }
            ApiKey::CreatePartitions if let Some(refusal) = topic_changes::refuse_internal(call, body)? => Ok(refusal),
            _ => {
                self.forwarder.forward(cx, frame, Vec::new(), &call.world);
                Ok(Reply::Later)
            }
        };
        self.settle_forwarder(now);
        handled
    }

    pub(super) fn resume_list_offsets(
        &mut self,
        cx: &Context,
        body: &[u8],
        results: crate::replicas::ReadResults,
        now: Now,
    ) {
        let handled = list_offsets::handle(
            call!(self, cx, now),
            body,
            Some(results),
            &mut self.replicas,
            &mut self.holds,
            &self.health,
        );
        self.finish(cx.reply, handled);
    }

    pub(super) fn resume_txn_offset_commit(
        &mut self,
        cx: &Context,
        body: &[u8],
        verified: Result<Guard, ErrorCode>,
        now: Now,
    ) {
        let call = call!(self, cx, now);
        let handled = coordinator_memory::check(call, (0, body), &mut self.coordinators, &mut self.gateway)
            .transpose()
            .unwrap_or_else(|| txn_offsets::resume(call, body, verified, &mut self.coordinators, &self.gateway));
        self.finish(cx.reply, handled);
    }

    fn route_to_coordinators(&mut self, cx: &Context, frame: &[u8], body_at: usize, now: Now) -> Handled {
        let (call, body) = (call!(self, cx, now), frame.get(body_at..).unwrap_or_default());
        let (coordinators, replicas, gateway) = (&mut self.coordinators, &mut self.replicas, &mut self.gateway);
        let holds = &mut self.holds;
        if let Some(refusal) = coordinator_memory::check(call, (body_at, body), coordinators, gateway)? {
            return Ok(refusal);
        }
        match cx.reply.key {
            ApiKey::FindCoordinator => groups::find_coordinator(call, body, holds, gateway, &mut self.topic_creation),
            ApiKey::JoinGroup => groups::join_group(call, frame, body_at, coordinators),
            ApiKey::SyncGroup => groups::sync_group(call, body, coordinators),
            ApiKey::Heartbeat => groups::heartbeat(call, body, coordinators),
            ApiKey::LeaveGroup => groups::leave_group(call, body, coordinators, gateway),
            ApiKey::ConsumerGroupHeartbeat => {
                groups::consumer_group_heartbeat(call, frame, body_at, replicas, coordinators, gateway)
            }
            ApiKey::ConsumerGroupDescribe => {
                groups::consumer_group_describe(call, body, replicas, coordinators, gateway)
            }
            ApiKey::StreamsGroupHeartbeat => {
                let creation = &mut self.topic_creation.streams;
                let handled =
                    streams_groups::heartbeat(call, frame, body_at, replicas, coordinators, gateway, creation);
                self.create_streams_topics(now);
                handled
            }
            ApiKey::StreamsGroupDescribe => streams_groups::describe(call, body, replicas, coordinators, gateway),
            ApiKey::StreamsGroupTopologyDescriptionUpdate => {
                streams_groups::update_topology_description(call, body, replicas)
            }
            ApiKey::DescribeGroups => groups::describe_groups(call, body, coordinators, gateway),
            ApiKey::ListGroups if !replicas.is_published() => refuse_listing(cx, body),
            ApiKey::ListGroups => groups::list_groups(call, body, coordinators, gateway),
            ApiKey::DeleteGroups => groups::delete_groups(call, body, coordinators),
            ApiKey::OffsetCommit => groups::offset_commit(call, body, coordinators, gateway, holds),
            ApiKey::OffsetDelete => groups::offset_delete(call, body, coordinators, holds),
            ApiKey::OffsetFetch => offset_fetch::handle(call, body, coordinators, holds),
            ApiKey::ShareGroupHeartbeat => {
                share_groups::heartbeat(call, RequestFrame { frame, body_at }, replicas, coordinators, gateway, holds)
            }
            ApiKey::ShareGroupDescribe => share_groups::describe(call, body, replicas, coordinators),
            ApiKey::DescribeShareGroupOffsets => share_groups::describe_offsets(call, body, replicas, coordinators),
            ApiKey::AlterShareGroupOffsets => share_groups::alter_offsets(call, body, replicas, coordinators, holds),
            ApiKey::DeleteShareGroupOffsets => share_groups::delete_offsets(call, body, replicas, coordinators),
            ApiKey::InitializeShareGroupState
            | ApiKey::ReadShareGroupState
            | ApiKey::WriteShareGroupState
            | ApiKey::DeleteShareGroupState
            | ApiKey::ReadShareGroupStateSummary => {
                share_groups::share_state(call, body, coordinators, &mut self.shares)
            }
            ApiKey::InitProducerId => init_producer_id::handle(call, body, coordinators),
            ApiKey::AddPartitionsToTxn => transactions::add_partitions(call, body, replicas, coordinators, holds),
            ApiKey::AddOffsetsToTxn => transactions::add_offsets(call, body, coordinators, gateway),
            ApiKey::EndTxn => transactions::end_txn(call, body, coordinators, gateway),
            ApiKey::DescribeTransactions => transactions::describe_transactions(call, body, coordinators),
            ApiKey::TxnOffsetCommit => txn_offsets::handle(call, body, replicas, coordinators, gateway, holds),
            ApiKey::WriteTxnMarkers => txn_markers::handle(call, body, replicas, coordinators),
            ApiKey::ShareFetch => {
                let components = share_fetch::Components { shares: &mut self.shares, replicas, gateway, holds };
                share_fetch::share_fetch(call, frame, body_at, components)
            }
            ApiKey::ShareAcknowledge => share_fetch::share_acknowledge(call, body, &mut self.shares, gateway),
            _ => self.route_locally(cx, frame, body_at, now),
        }
    }

    /// Zwirn's own requests travel in tagged fields of DescribeCluster.
    fn describe_cluster(&mut self, cx: &Context, body: &[u8], now: Now) -> Handled {
        if let Some(reply) = self.check_store(cx, body, now) {
            return Ok(reply);
        }
        let (call, replicas, gateway) = (call!(self, cx, now), &mut self.replicas, &mut self.gateway);
        if load::requested(call, body).is_some() {
            self.threads.iter_mut().for_each(|thread| gateway.collect_traffic(&mut thread.0.get_mut().traffic));
            load::handle(call, body, &mut self.load, condition_sources!(self))
        } else if let Some(group) = share_fetch::requested_report(call, body) {
            share_fetch::report(call, &group, &self.shares, replicas)
        } else if let Some(tag) = disasters::requested(call, body) {
            Ok(disasters::handle(call, tag, &self.quorum, replicas))
        } else if let Some(query) = mirrors::requested(call, body) {
            Ok(mirrors::query(call, &query, &mut self.mirrors, replicas))
        } else if let Some(reply) = quarantine::handle(call, body, replicas)? {
            Ok(reply)
        } else if let Some(reply) = digest::handle(call, body, replicas)? {
            Ok(reply)
        } else {
            let recording = recording::handle(call, body, &condition_sources!(self), &mut self.recorder)?;
            describe_cluster::handle(call, body, &self.gateway, &self.quorum, recording, &mut self.rng)
        }
    }

    fn route_locally(&mut self, cx: &Context, frame: &[u8], body_at: usize, now: Now) -> Handled {
        let (call, body) = (call!(self, cx, now), frame.get(body_at..).unwrap_or_default());
        let (replicas, gateway, holds, rng) = (&mut self.replicas, &mut self.gateway, &mut self.holds, &mut self.rng);
        match cx.reply.key {
            ApiKey::ApiVersions => {
                let is_controller = call.world.is_active_controller;
                let of_controller =
                    |key| if is_controller { Some((0, i16::MAX)) } else { self.links.lock().of_controller(key) };
                api_versions::handle(call, body, &of_controller, gateway, &self.quorum, &self.health)
            }
            ApiKey::SaslHandshake => sasl::handshake(call, body, gateway),
            ApiKey::Metadata => {
                let brokers = metadata::BrokerStates { peers: &mut self.peers, health: &self.health };
                metadata::handle(call, body, gateway, brokers, &mut self.topic_creation, rng, holds)
            }
            ApiKey::DescribeCluster => self.describe_cluster(cx, body, now),
            ApiKey::DescribeTopicPartitions => topic_partitions::handle(call, body, gateway, holds),
            ApiKey::ListTransactions if !replicas.is_published() => refuse_listing(cx, body),
            ApiKey::ListTransactions => match transactions::list_transactions(call, body, &self.coordinators, gateway)?
            {
                Ok(reply) => Ok(reply),
                Err((list, work)) => {
                    self.match_on_worker(cx.client_key(), PatternQuery::Listing(list, work), now);
                    Ok(Reply::Later)
                }
            },
            ApiKey::ListOffsets => list_offsets::handle(call, body, None, replicas, holds, &self.health),
            ApiKey::OffsetForLeaderEpoch => offset_for_leader_epoch::handle(call, body, replicas, holds),
            ApiKey::DeleteRecords => delete_records::handle(call, body, replicas, gateway, holds),
            ApiKey::DescribeProducers => transactions::describe_producers(call, body, replicas, holds),
            ApiKey::DescribeLogDirs => describe_log_dirs::handle(call, body, replicas, holds),
            ApiKey::AlterReplicaLogDirs => alter_log_dirs::handle(call, body, replicas, holds),
            ApiKey::DescribeConfigs => describe_configs::describe_configs(call, body, &self.loggers, holds),
            ApiKey::ListConfigResources => describe_configs::list_config_resources(call, body),
            ApiKey::DescribeClientQuotas => describe_client_quotas::handle(call, body),
            ApiKey::DescribeAcls => security::describe_acls(call, body),
            ApiKey::DescribeUserScramCredentials => security::describe_user_scram_credentials(call, body),
            ApiKey::DescribeDelegationToken => tokens::describe(call, body, gateway),
            ApiKey::GetTelemetrySubscriptions => {
                telemetry::get_telemetry_subscriptions(call, frame, body_at, gateway, rng)
            }
            ApiKey::PushTelemetry => {
                telemetry::push_telemetry(call, frame, body_at, gateway, &mut self.threads[0].0.get_mut().scratch)
            }
            ApiKey::DescribeQuorum => {
                let recording = recording::handle(call, body, &condition_sources!(self), &mut self.recorder)?;
                quorum::describe_quorum(call, body, &self.gateway, &mut self.quorum, recording)
            }
            _ => self.route_to_controller(cx, body, now),
        }
    }

    fn route_to_controller(&mut self, cx: &Context, body: &[u8], now: Now) -> Handled {
        let call = call!(self, cx, now);
        let access = &mut ControllerAccess {
            active: &mut self.controller,
            quorum: &mut self.quorum,
            gateway: &mut self.gateway,
        };
        match cx.reply.key {
            ApiKey::Fetch => quorum::metadata_log_fetch(call, body, access.gateway, access.quorum),
            ApiKey::FetchSnapshot => {
                quorum::ask_quorum(call, body, Quorum::on_fetch_snapshot, access.gateway, access.quorum)
            }
            ApiKey::Vote => quorum::ask_quorum(call, body, Quorum::on_vote, access.gateway, access.quorum),
            ApiKey::BeginQuorumEpoch => {
                quorum::ask_quorum(call, body, Quorum::on_begin_quorum_epoch, access.gateway, access.quorum)
            }
            ApiKey::EndQuorumEpoch => {
                quorum::ask_quorum(call, body, Quorum::on_end_quorum_epoch, access.gateway, access.quorum)
            }
            ApiKey::AddRaftVoter => quorum::add_raft_voter(call, body, access.quorum),
            ApiKey::RemoveRaftVoter => quorum::remove_raft_voter(call, body, access.quorum),
            ApiKey::UpdateRaftVoter => {
                quorum::ask_quorum(call, body, Quorum::on_update_raft_voter, access.gateway, access.quorum)
            }
            ApiKey::CreateTopics => topic_changes::create_topics(call, body, access, &mut self.mirrors),
            ApiKey::DeleteTopics => topic_changes::delete_topics(call, body, access),
            ApiKey::CreatePartitions => topic_changes::create_partitions(call, body, access),
            ApiKey::AlterConfigs => topic_changes::alter_configs(call, body, access),
            ApiKey::IncrementalAlterConfigs => {
                match alter_configs::alter_controller_loggers(call, body, &mut self.loggers)? {
                    Some(reply) => Ok(reply),
                    None => topic_changes::incremental_alter_configs(call, body, access),
                }
            }
            ApiKey::CreateDelegationToken => tokens::create(call, body, access),
            ApiKey::RenewDelegationToken => tokens::renew(call, body, access),
            ApiKey::ExpireDelegationToken => tokens::expire(call, body, access),
            _ => controller::handle(call, body, access),
        }
    }
}

/// A broker that starts or stops has no coordinator shards, and an empty list would pass for a complete one.
fn refuse_listing(cx: &Context, body: &[u8]) -> Handled {
    cx.reply.refuse_raw(body, ErrorCode::CoordinatorNotAvailable, None)
}
