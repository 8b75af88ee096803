//! Rate-limits warnings about peers whose connections keep failing. The log gets the first warning, and then one a
//! minute with the number of suppressed ones.

use std::collections::BTreeMap;
use std::net::IpAddr;

use security::abbreviate;

const INTERVAL_MS: i64 = 60_000;
/// Peers beyond this number share one entry.
const PEERS_MAX: usize = 1000;
/// A peer's further reasons on a listener share one entry, because it can vary the names in them.
const REASONS_MAX: usize = 20;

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
        let key_of = |why: &str| (listener.to_owned(), Some((peer, why.to_owned())));
        let mut key = key_of(&abbreviate(why));
        if !self.said.contains_key(&key) {
            let own = || key_of("")..key_of(&char::MAX.to_string());
            if self.said.range(own()).count() >= REASONS_MAX {
                let is_over = |(_, of): &(_, Option<Complaint>), (again_ms, _): &mut (i64, u64)| {
                    *again_ms <= now_ms && of.as_ref().is_some_and(|(_, why)| !why.is_empty())
                };
                self.said.extract_if(own(), is_over).for_each(drop);
            }
            if self.said.len() >= PEERS_MAX {
                key.1 = None;
            } else if self.said.range(own()).count() >= REASONS_MAX {
                key = key_of("");
            }
        }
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

    #[test]
    fn a_peer_with_many_long_reasons_takes_few_short_entries() {
        let mut complaints = Complaints::default();
        let mut say = |host: u8, n: usize, now_ms| {
            complaints.may_say("A", ([10, 0, 0, host].into(), &format!("{n:0>24000}")), now_ms)
        };
        assert_eq!((0..2_000).filter_map(|n| say(1, n, 0)).count(), REASONS_MAX + 1);
        assert_eq!([say(2, 0, 0), say(3, 0, 0), say(1, 5_000, INTERVAL_MS)], [Some(0); 3]);
        assert!(complaints.said.keys().flat_map(|(_, of)| of).all(|(_, why)| why.len() < 600));
    }
}
