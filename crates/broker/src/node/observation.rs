//! The node's reports about itself: status, metrics, log levels, and whether it may stop.

use chronicle::stop::Verdict;
use protocol::api::ApiKey;
use protocol::time::Now;
use protocol::{NodeId, PartitionKey};

use super::Node;
use super::outbound::{ControllerRequest, Pending};
use crate::can_stop::{BROKER_TIMEOUT_MS, Progress};
use crate::coordinators::{group_counts, monitored_groups};
use crate::gateway::{ClientSeries, LogIns, Traffic};
use crate::links::{Outgoing, Purpose};
use crate::loggers::{Loggers, PartLevel};
use crate::memory::Use;
use crate::status::{
    BrokerStatus, ClusterStatus, GroupCounts, GroupStatus, HealthStatus, NodeStatus, QuorumStatus,
    ShareCoordinatorStatus, TopicOffsets,
};

impl Node {
    pub fn status(&self) -> NodeStatus {
        let broker = self.registration.broker().map(|broker| BrokerStatus {
            topics_waited_for: self.topic_creation.waited_for(&self.image),
            shares: self.shares.status(),
            tiering: self.remote_logs.status(&self.replicas),
            streams_rebalances: self.coordinators.streams_rebalances,
            ..self.replicas.status(broker, &self.config)
        });
        let world = world!(self, self.recorder.last_turn());
        self.count_memory();
        NodeStatus {
            node_id: self.config.node_id.0,
            broker,
            quorum: self.quorum_status(),
            active_controller: self.controller.is_active(),
            replacement: self.controller.replacement_status(),
            partitions_awaiting_recovery: self.controller.partitions_awaiting_recovery(),
            metadata_offset: self.quorum.applied().0,
            connections: self.gateway.connection_count(),
            health: HealthStatus {
                has_outdated_access: self.gateway.revocations().is_outdated(),
                ..self.health.status(&world)
            },
            may_be_replaced: self.may_be_replaced(),
            memory: self.memory.shares(self.remote_logs.store().is_some()),
            mirrors: self.mirrors.status(&self.replicas, &world),
        }
    }

    /// Counts this broker's replicas that are offline or not in their ISR. One that a reassignment is adding does not count,
    /// because its partition still has all its former replicas.
    pub fn replicas_behind(&self) -> usize {
        let node = self.config.node_id;
        let mut count = 0;
        for topic in self.image.topics.values() {
            for (number, partition) in &topic.partitions {
                if partition.replicas.contains(&node) && !partition.adding.contains(&node) {
                    // The ISR lists an offline replica until the controller has heard of it.
                    let is_offline = self.replicas.is_offline(PartitionKey::new(topic.id, *number));
                    count += usize::from(is_offline || !partition.isr.contains(&node));
                }
            }
        }
        count
    }

    /// A broker that is cut off stays sure of its roles only while all other brokers answer, and none knows of a successor.
    fn may_be_replaced(&self) -> bool {
        let (world, monitors) = (world!(self, self.recorder.last_turn()), self.peers.monitors());
        let answers = |id: NodeId| {
            monitors.answers().any(|(peer, _)| peer.node() == id && monitors.silent_ms(peer, world.now).is_none())
        };
        let mut others = self.image.brokers.values().filter(|b| b.is_active() && b.id != self.config.node_id);
        self.health.is_cut_off(&world)
            && (self.health.status(&world).is_fenced
                || others.any(|broker| !answers(broker.id))
                || self.image.topics.keys().any(|id| self.health.has_lost_leadership(*id)))
    }

    /// Reports the memory of the requests that are complete to their ledger.
    pub fn count_requests(&self) {
        self.memory.set(Use::Requests, self.gateway.waiting_request_bytes());
        self.memory.set(Use::Holds, self.holds.bytes());
        self.memory.set(Use::Lists, self.long_responses.bytes());
        self.memory.set(Use::Writes, self.replicas.queued_write_bytes());
        self.memory.set(Use::DeadLetters, self.shares.dead_letter_bytes());
    }

    /// Reports the memory of all components to the ledgers.
    pub(super) fn count_memory(&self) {
        self.count_requests();
        self.memory.set(Use::Coordinators, self.coordinators.memory_bytes());
        self.memory.set(Use::Failover, self.coordinators.failover_bytes(&self.image, self.config.node_id));
        self.memory.set(Use::Sessions, self.replicas.sessions().consumer_bytes());
        self.memory.set(Use::SharePartitions, self.shares.memory_bytes());
        self.memory.set(Use::ShareState, self.coordinators.share_state_bytes());
        self.memory.set(Use::Producers, self.replicas.producer_memory.bytes());
        self.memory.set(Use::Indexes, self.replicas.sealed_index_bytes());
        self.memory.set(Use::RemoteCache, self.remote_logs.store().map_or(0, |store| store.cached_bytes()));
    }

    pub fn quorum_status(&self) -> QuorumStatus {
        let raft = self.quorum.raft();
        let leader = raft.leader_and_epoch();
        let end = raft.log_end();
        let (commit_latency, election_latency) = self.quorum.latencies();
        QuorumStatus {
            leader: leader.leader.map(|id| id.0),
            epoch: leader.epoch.0,
            high_watermark: raft.high_watermark().map_or(-1, |offset| offset.0),
            log_end: end.offset.0,
            log_end_epoch: end.epoch.0,
            is_leader: raft.is_leader(),
            role: if raft.is_voter() { raft.role_name() } else { "Observer" },
            vote: raft.voted_for().map(|id| id.0),
            voters: raft.voters().len(),
            channel: self.links.lock().quorum_channel,
            commit_latency,
            election_latency,
        }
    }

    /// Keeps consumer lag tracking active. The driver calls this on every metrics scrape.
    pub fn watch_lag(&mut self, now: Now) {
        self.coordinators.watch_lag(now);
    }

    /// Reports where the HTTP endpoint listens, so that the other nodes' pages can link to this node's.
    pub fn set_http_addresses(&mut self, addresses: impl Iterator<Item = std::net::SocketAddr>) {
        self.load.set_http_addresses(addresses);
    }

    /// Samples traffic, disk space and consumer lag for the web page. The driver calls this about once a second.
    pub fn sample_load(&mut self, now: Now) {
        if self.load.poll(now.mono_ms) {
            self.coordinators.watch_lag(now);
            self.collect_traffic();
            let (dirs, groups) = (self.replicas.dirs().measured_dirs(&self.config), self.group_status());
            self.load.add_sample(self.gateway.traffic(), dirs, groups, now.mono_ms);
        }
    }

    /// The groups that this broker coordinates, except those in partitions that are still loading and those beyond the limit of
    /// monitored offsets. A broker that may have been replaced reports none.
    pub fn group_status(&self) -> Vec<GroupStatus> {
        let mut groups = Vec::new();
        if self.may_be_replaced() {
            return groups;
        }
        for one in monitored_groups(&self.coordinators) {
            let mut topics: Vec<TopicOffsets> = Vec::new();
            let mut id = None;
            for (topic, partition, offset) in one.offsets() {
                let is_first = topics.last().is_none_or(|last| last.topic != topic);
                if is_first {
                    id = self.image.topic_ids.get(topic).copied();
                }
                if !offset.is_of(id.unwrap_or_default()) {
                    continue;
                }
                if is_first {
                    topics.push(TopicOffsets { topic: topic.to_owned(), partitions: Vec::new() });
                }
                let end = id.and_then(|id| {
                    let key = PartitionKey::new(id, partition);
                    self.replicas.end_of(key).or_else(|| self.coordinators.remote_end_offset(key))
                });
                topics.last_mut().expect("pushed above").partitions.push((
                    partition,
                    offset.offset,
                    end.map(|end| end.0),
                ));
            }
            let group = one.group.to_owned();
            groups.push(GroupStatus { group, members: one.members, topics });
        }
        groups
    }

    /// Unlike [`Node::group_status`], the counts have no limit.
    pub fn group_counts(&self) -> GroupCounts {
        group_counts(&self.coordinators)
    }

    pub fn share_coordinator_status(&self) -> ShareCoordinatorStatus {
        self.coordinators.share_status()
    }

    pub fn traffic(&mut self) -> &Traffic {
        self.collect_traffic();
        self.gateway.traffic()
    }

    pub(super) fn collect_traffic(&mut self) {
        self.threads.iter_mut().for_each(|thread| self.gateway.collect_traffic(&mut thread.0.get_mut().traffic));
    }

    /// The SASL authentication counters.
    pub fn log_ins(&self) -> &LogIns {
        self.gateway.log_ins()
    }

    /// The last values that clients have pushed.
    pub fn client_series(&self) -> impl Iterator<Item = ClientSeries<'_>> {
        self.gateway.client_series()
    }

    /// Computes the counts from the image on each call.
    pub fn cluster_status(&self) -> ClusterStatus {
        let mut status = ClusterStatus {
            topics: self.image.topics.len(),
            unclean_elections: self.controller.unclean_elections(),
            ..ClusterStatus::default()
        };
        for partition in self.image.topics.values().flat_map(|topic| topic.partitions.values()) {
            status.partitions += 1;
            status.reassigning_partitions += usize::from(partition.is_reassigning());
            status.offline_partitions += usize::from(!partition.has_leader());
            status.imbalanced_partitions += usize::from(partition.replicas.first() != Some(&partition.leader));
        }
        status.fenced_brokers = self.image.brokers.values().filter(|broker| broker.fenced).count();
        status.active_brokers = self.image.brokers.len() - status.fenced_brokers;
        status
    }

    /// Sets the levels that the log was started with.
    pub fn set_log_levels(&mut self, start: Vec<PartLevel>) {
        self.loggers = Loggers::new(start);
    }

    /// Returns the levels for the log's filter if an operator has changed them.
    pub fn take_log_levels(&mut self) -> Option<Vec<PartLevel>> {
        self.loggers.take_changed()
    }

    /// Returns `None` until the other nodes have answered; the driver asks again after the next turn.
    pub fn can_stop(&mut self, now: Now) -> Option<Verdict> {
        self.schedule.require_full_turn();
        match self.stop_check.poll(&self.replicas, &self.gateway, &world!(self, now)) {
            Progress::Done(verdict) => return Some(verdict),
            Progress::Ask(request, brokers) => {
                self.send_to_controller(ControllerRequest::DescribeQuorum, Outgoing::new(request), now);
                for (id, request) in brokers {
                    let is_of_store = request.key == ApiKey::DescribeCluster;
                    let pending = if is_of_store { Pending::StoreCheck(id) } else { Pending::StopCheck(id) };
                    self.ask_broker(id, Purpose::StopCheck, request, (pending, BROKER_TIMEOUT_MS), now);
                }
            }
            Progress::Pending => {}
        }
        None
    }
}
