//! Logs the addresses of other nodes that are unreachable or silent, at a bounded rate.
//!
//! Brief failures are normal in a cluster, so only lasting ones are logged.

use std::collections::BTreeMap;

use chronicle::EventKind;
use protocol::NodeId;
use protocol::codec::decode_all;
use protocol::enums::endpoint_type;
use protocol::messages::{DescribeClusterRequest, DescribeClusterResponse};
use protocol::time::Now;
use raft::Quorum;

use super::{Outcome, Peers, Question};
use crate::links::{Contact, Outgoing, Peer, Purpose};
use crate::world::World;

/// A restart or an election takes about this long.
const REPORT_AFTER_MS: i64 = 1_000;
/// The interval between two reports about one address doubles within these bounds.
const REPORT_INTERVAL_MIN_MS: i64 = 5_000;
const REPORT_INTERVAL_MAX_MS: i64 = 60_000;
/// An address that is still needed is tried more often than this.
const FORGET_MS: i64 = 10_000;

#[derive(Debug)]
struct Trouble {
    contact: Contact,
    since_ms: i64,
    last_ms: i64,
    report_ms: i64,
    pause_ms: i64,
}

/// Invariant: an address is here from the first contact that failed until one succeeds.
#[derive(Debug, Default)]
pub(super) struct Reach {
    all: BTreeMap<(String, u16), Trouble>,
}

impl Reach {
    /// Records an attempt. If a report is due, returns how long the address has been failing.
    fn note(&mut self, address: &(String, u16), contact: Contact, now: Now) -> Option<i64> {
        if contact == Contact::Made {
            self.all.remove(address);
            return None;
        }
        let trouble = self.all.entry(address.clone()).or_insert(Trouble {
            contact,
            since_ms: now.mono_ms,
            last_ms: now.mono_ms,
            report_ms: now.mono_ms + REPORT_AFTER_MS,
            pause_ms: REPORT_INTERVAL_MIN_MS,
        });
        trouble.contact = contact;
        trouble.last_ms = now.mono_ms;
        if now.mono_ms < trouble.report_ms {
            return None;
        }
        trouble.report_ms = now.mono_ms + trouble.pause_ms;
        trouble.pause_ms = (2 * trouble.pause_ms).min(REPORT_INTERVAL_MAX_MS);
        Some(now.mono_ms - trouble.since_ms)
    }

    /// Drops the addresses that have not been tried recently.
    pub fn forget_old(&mut self, now: Now) {
        self.all.retain(|_, trouble| now.mono_ms - trouble.last_ms < FORGET_MS);
    }

    fn last(&self, endpoint: &raft::Endpoint) -> Option<Contact> {
        self.all.get(&(endpoint.host.clone(), endpoint.port)).map(|trouble| trouble.contact)
    }
}

impl Peers {
    pub fn on_contact(&mut self, peer: &Peer, contact: Contact, raft: &Quorum, world: &World<'_>) {
        // A broker's listeners need not be reachable from every node that probes it.
        if matches!(
            peer.purpose,
            Purpose::Probe
                | Purpose::Handover
                | Purpose::Repair
                | Purpose::Comparison
                | Purpose::StopCheck
                | Purpose::RemoteLogs
                | Purpose::Mirrors
        ) {
            return;
        }
        let address = (peer.host.clone(), peer.port);
        let told = self.reach.note(&address, contact, world.now);
        let voter = voter_at(&address, raft);
        match (told, contact) {
            (None, _) => {}
            (Some(_), Contact::Foreign) => self.ask_stranger(peer),
            (Some(for_ms), _) => {
                let noted = report_failure(peer, contact, voter, for_ms, world);
                self.outcomes.extend(noted.map(Outcome::Event));
            }
        }
        if let (Some(voter), Contact::Refused) = (voter, contact) {
            self.outcomes.push(Outcome::Refused(voter));
        }
    }

    /// Asks for the peer's cluster id, which its rejection does not contain.
    fn ask_stranger(&mut self, peer: &Peer) {
        let request = DescribeClusterRequest { endpoint_type: endpoint_type::CONTROLLER, ..Default::default() };
        let question = Question::Cluster { address: format!("{}:{}", peer.host, peer.port) };
        self.outcomes.push(Outcome::Ask(peer.clone(), Outgoing::within((1, 1), request), question));
    }

    /// `answer` is a version and a body, if there was one.
    pub(super) fn tell_stranger(&self, address: &str, answer: Option<(i16, &[u8])>) {
        let response = answer.and_then(|(version, body)| decode_all::<DescribeClusterResponse<'_>>(body, version).ok());
        let theirs = response.as_ref().map_or("unknown", |response| response.cluster_id.as_ref());
        tracing::error!(
            address,
            cluster_id = self.cluster_id,
            their_cluster_id = theirs,
            "the node at a controller's address belongs to another cluster: INCONSISTENT_CLUSTER_ID"
        );
    }

    /// Whether this voter's controller listener refuses connections.
    pub fn is_refused_by_voter(&self, id: NodeId, raft: &Quorum) -> bool {
        let endpoint = raft.voters().endpoint(id, &raft.config().listener_name);
        endpoint.is_some_and(|endpoint| self.reach.last(endpoint) == Some(Contact::Refused))
    }

    /// Whether too many controllers are gone for the rest to elect a leader. A silent one does not count: it may be
    /// paused, and the others will replace it.
    pub fn is_quorum_out_of_reach(&self, raft: &Quorum) -> bool {
        let (voters, listener) = (raft.voters(), &raft.config().listener_name);
        let is_there = |id: &NodeId| {
            let last = voters.endpoint(*id, listener).and_then(|endpoint| self.reach.last(endpoint));
            *id == raft.config().node_id
                || !matches!(last, Some(Contact::Refused | Contact::Unreached | Contact::Foreign))
        };
        voters.ids().filter(is_there).count() < voters.majority()
    }
}

/// Logs the failure, and returns an event for the recorder if the address belongs to a known node.
fn report_failure(
    peer: &Peer,
    contact: Contact,
    voter: Option<NodeId>,
    for_ms: i64,
    world: &World<'_>,
) -> Option<EventKind> {
    let address = format!("{}:{}", peer.host, peer.port);
    let is_here = |e: &metadata::image::Endpoint| e.host == peer.host && e.port == peer.port;
    let broker = world.image.brokers.values().find(|broker| broker.endpoints.iter().any(is_here)).map(|b| b.id);
    let why = match contact {
        Contact::Refused => "nobody listens there",
        Contact::Unreached => "no connection can be made",
        Contact::Denied => "it does not let this node log in; see its log, and sasl.jaas.config for that listener",
        Contact::NoCredentials => "this node has no credentials; its own log says why it cannot log in to another",
        Contact::Unauthorized => {
            "it denies this node ClusterAction; super.users on all nodes must list this node's user"
        }
        _ => "it takes connections but does not answer",
    };
    match peer.purpose {
        Purpose::Quorum | Purpose::Control | Purpose::Forwarding | Purpose::Access => {
            tracing::warn!(voter = voter.map(|id| id.0), address, for_ms, "a controller cannot be reached: {why}");
        }
        // A mirror reports on its source itself.
        Purpose::Source | Purpose::SourceFetch(_) => {}
        Purpose::Replication(_) => {
            tracing::warn!(
                leader = broker.map(|id| id.0),
                address,
                for_ms,
                "the leader of partitions that this broker follows cannot be reached at its advertised address: {why}"
            );
        }
        Purpose::Transactions
        | Purpose::Verification
        | Purpose::EndOffsets
        | Purpose::DeadLetters
        | Purpose::Handover
        | Purpose::Probe
        | Purpose::Repair
        | Purpose::Comparison
        | Purpose::StopCheck
        | Purpose::RemoteLogs
        | Purpose::Mirrors
        | Purpose::ShareState => {
            tracing::warn!(
                broker = broker.map(|id| id.0),
                address,
                for_ms,
                "a broker cannot be reached at its advertised address: {why}"
            );
        }
    }
    voter.or(broker).map(|node| EventKind::OutOfReach { node: node.0, address, ms: for_ms, why: why.to_owned() })
}

fn voter_at((host, port): &(String, u16), raft: &Quorum) -> Option<NodeId> {
    let (voters, listener) = (raft.voters(), &raft.config().listener_name);
    let is_at = |id: &NodeId| voters.endpoint(*id, listener).is_some_and(|e| e.host == *host && e.port == *port);
    voters.ids().find(is_at)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lasting_failure_is_reported_less_and_less_often() {
        let address = ("host".to_owned(), 9092);
        let mut reach = Reach::default();
        let mut told = |contact: Contact, times: std::ops::Range<i64>| -> Vec<i64> {
            let at = |second: i64| Now { mono_ms: second * 1_000, wall_ms: 0 };
            times.filter(|second| reach.note(&address, contact, at(*second)).is_some()).collect()
        };
        assert_eq!(told(Contact::Refused, 0..40), [1, 6, 16, 36]);
        assert!(told(Contact::Made, 40..41).is_empty());
        assert_eq!(told(Contact::Silent, 41..45), [42]);
    }
}
