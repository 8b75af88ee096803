//! Looks among the bootstrap servers for the voters of a dynamic quorum that do not answer at their recorded addresses. A vote
//! request names its voter and directory, so no other node grants it.
// DIFFERS: Kafka looks for voters only at the addresses in the log, which no leader can update if a majority has moved.

use std::collections::BTreeMap;

use protocol::NodeId;

use crate::types::Endpoint;

/// An ordinary election ends before a failed request starts a search.
const DELAY_MS: i64 = 2_000;

struct Search {
    from_ms: i64,
    /// The requests since then that the voter has not answered.
    unanswered: usize,
}

/// The searches end when this node has found a leader.
#[derive(Default)]
pub(crate) struct VoterSearch {
    searches: BTreeMap<NodeId, Search>,
}

impl VoterSearch {
    pub fn on_failure(&mut self, id: NodeId, now_ms: i64) {
        self.searches.entry(id).or_insert(Search { from_ms: now_ms + DELAY_MS, unanswered: 0 });
    }

    /// The voter's address belongs to another node, or is not among the bootstrap servers.
    pub fn begin(&mut self, id: NodeId) {
        self.searches.entry(id).or_insert(Search { from_ms: i64::MIN, unanswered: 0 }).from_ms = i64::MIN;
    }

    /// The next request goes to the same address.
    pub fn on_answer(&mut self, id: NodeId) {
        self.searches.entry(id).and_modify(|search| search.unanswered = search.unanswered.saturating_sub(1));
    }

    pub fn on_leader_found(&mut self) {
        self.searches.clear();
    }

    /// Returns the server for the next request to a voter, or `None` if its recorded address has its turn.
    pub fn next_address(&mut self, id: NodeId, servers: &[&Endpoint], now_ms: i64) -> Option<Endpoint> {
        let search = self.searches.get_mut(&id).filter(|search| search.from_ms <= now_ms)?;
        let turn = search.unanswered % (servers.len() + 1);
        search.unanswered += 1;
        servers.get(turn.checked_sub(1)?).map(|endpoint| (*endpoint).clone())
    }
}
