//! Rate-limits warnings about peers whose connections keep failing. The log gets the first warning, and then one a
//! minute with the number of suppressed ones.

use std::collections::BTreeMap;
use std::net::IpAddr;

const INTERVAL_MS: i64 = 60_000;
/// Peers beyond this number share one entry.
const PEERS_MAX: usize = 1000;

/// The peer and the reason.
type Complaint = (IpAddr, String);

#[derive(Default)]
pub struct Complaints {
    /// For each listener, peer and reason: the earliest time of the next warning, and the number of suppressed ones.
    said: BTreeMap<(String, Option<Complaint>), (i64, u64)>,
}

impl Complaints {
    /// Returns `None` to suppress this warning, or else the number suppressed since the last one.
    pub fn may_say(&mut self, listener: &str, (peer, why): (IpAddr, &str), now_ms: i64) -> Option<u64> {
        if self.said.len() >= PEERS_MAX {
            self.said.retain(|_, (again_ms, _)| *again_ms > now_ms);
        }
        let is_crowd = self.said.len() >= PEERS_MAX;
        let key = (listener.to_owned(), (!is_crowd).then(|| (peer, why.to_owned())));
        let (again_ms, suppressed) = self.said.entry(key).or_insert((i64::MIN, 0));
        if *again_ms > now_ms {
            *suppressed += 1;
            return None;
        }
        *again_ms = now_ms + INTERVAL_MS;
        Some(std::mem::take(suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_is_named_once_in_a_while_and_a_crowd_as_one() {
        let mut complaints = Complaints::default();
        let peer = |n: u32| (IpAddr::from(n.to_be_bytes()), "wrong password");
        assert_eq!(complaints.may_say("A", peer(1), 0), Some(0));
        assert_eq!(complaints.may_say("A", peer(1), 1), None);
        assert_eq!(complaints.may_say("B", peer(1), 1), Some(0));
        assert_eq!(complaints.may_say("A", (peer(1).0, "no such user"), 1), Some(0));
        assert_eq!(complaints.may_say("A", peer(1), INTERVAL_MS), Some(1));
        let said = (0..10_000).filter(|n| complaints.may_say("A", peer(*n), INTERVAL_MS + 1).is_some()).count();
        assert!(said <= PEERS_MAX && complaints.said.len() <= PEERS_MAX + 1, "{said}");
    }
}
