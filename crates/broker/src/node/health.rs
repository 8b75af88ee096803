//! Connects the health component to the monitors, the disks, the quorum and the clients, and closes the connections of clients whose
//! access has ended (`gateway/revocation.rs`).

use std::collections::BTreeSet;

use chronicle::EventKind;
use coordinator::transactions::TRANSACTIONS_TOPIC;
use protocol::PartitionKey;
use protocol::api::ApiKey;
use protocol::header::encode_request;
use protocol::time::Now;
use protocol::wire::Uuid;

use super::Node;
use super::outbound::ControllerRequest;
use super::work::Task;
use crate::gateway::OUTDATED_ACCESS;
use crate::health::Outcome;

/// Every controller that supports delegation tokens knows this version.
const EXPIRE_TOKEN_VERSION: i16 = 2;

impl Node {
    /// This runs before a turn can send a heartbeat, so that a node that has stalled withdraws its observations first.
    #[cold]
    pub(super) fn drive_health(&mut self, now: Now) {
        let delays = self.disk_delays(now);
        for outcome in self.health.tick(self.peers.monitors_mut(), &delays, self.quorum.raft(), &world!(self, now)) {
            match outcome {
                Outcome::Report => self.registration.hurry(),
                Outcome::TestDisks => self.flush(Task::DiskTest, self.replicas.dirs().disk_test(&self.config), now),
                Outcome::QuorumLeaderSilent(leader) => self.quorum.on_leader_silent(leader, now),
                Outcome::Peers(peers) => self.replicas.set_peer_health(peers),
                Outcome::ReleaseClients { lost } => self.release_clients(&lost, now),
                Outcome::GivenUp(broker, standing) => self.stop_waiting_for(broker, standing),
                Outcome::Deserted => self.gateway.broker_deserted(&mut self.rng, now),
            }
        }
        let world = world!(self, now);
        let is_lost =
            world.image.topic(TRANSACTIONS_TOPIC).is_some_and(|topic| self.health.has_lost_leadership(topic.id));
        self.coordinators.set_may_be_replaced(is_lost || self.replicas.may_be_replaced(TRANSACTIONS_TOPIC, &world));
        self.drive_access(now);
    }

    /// The wait of the oldest write in each log directory that an acknowledgement depends on.
    pub(super) fn disk_delays(&self, now: Now) -> Vec<(Uuid, i64)> {
        self.replicas.disk_delays(self.tasks.partition_flushes(), &self.config, now)
    }

    /// DIFFERS: a Kafka leader that is cut off or cannot read the metadata log lets its clients wait until they time out.
    /// Zwirn closes their connections. An error would not do, because a client then asks the same broker for metadata.
    fn release_clients(&mut self, lost: &BTreeSet<PartitionKey>, now: Now) {
        let mut keys = self.replicas.stranded_partitions(lost, &world!(self, now));
        let mut stranded = self.replicas.waiting_clients(&keys);
        stranded.extend(self.shares.waiting_clients(&keys));
        keys.retain(|key| self.replicas.get(*key).is_some_and(|partition| partition.is_leader()));
        stranded.extend(self.holds.producers_of(&keys, &world!(self, now)));
        stranded.retain(|conn| self.gateway.is_open(*conn));
        if stranded.is_empty() {
            return;
        }
        let reason = "the client waits for a partition that this broker cannot serve, so it has to ask another one";
        self.disconnect(stranded.iter().copied(), reason);
        self.record(EventKind::ClientsReleased { connections: stranded.len() as i64 }, now);
    }

    /// Follows the published changes of ACLs, credentials and settings. Returns whether there were any.
    pub(super) fn follow_access(&mut self, now: Now) -> bool {
        let Some(changes) = self.gateway.revocations_mut().changes() else { return false };
        if self.config.roles.broker && (changes.acls || changes.credentials) {
            self.health.on_access_changed(self.quorum.applied());
        }
        if changes.credentials || changes.settings {
            self.gateway.revocations_mut().follow_users(&world!(self, now));
            self.end_revoked_sessions(now);
        }
        self.gateway.revocations_mut().forget_changes();
        true
    }

    /// Closes the connections whose credential is gone, which also drops their waiting requests.
    fn end_revoked_sessions(&mut self, now: Now) {
        let revoked = self.gateway.revoked_connections(&world!(self, now));
        self.disconnect(revoked, "its session has ended, because its user, token or mechanism is no longer valid");
    }

    /// This runs with each tick of the health component, at least every two seconds.
    fn drive_access(&mut self, now: Now) {
        self.controller.maybe_store_salt_key(|| self.gateway.draw_key(), &mut self.quorum, now);
        if self.gateway.revocations_mut().poll_expired_tokens(&world!(self, now)) {
            self.end_revoked_sessions(now);
        }
        for (owner, request) in self.gateway.revocations_mut().poll_token_revocations(&world!(self, now)) {
            let frame = encode_request(ApiKey::ExpireDelegationToken, EXPIRE_TOKEN_VERSION, 0, None, &request);
            let frame = frame.expect("an HMAC fits its field");
            self.send_as_client(ControllerRequest::RevokeToken, &owner, &frame, now);
        }
        let why = self.health.poll_outdated_access(self.peers.monitors(), &world!(self, now));
        if self.gateway.revocations_mut().set_outdated(why) {
            self.disconnect(self.gateway.shut_out_connections(&world!(self, now)), OUTDATED_ACCESS);
        }
    }
}
