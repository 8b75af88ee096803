//! The login steps that wait for a worker. A client has no user before its login, so addresses take turns.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::effect::ConnId;

/// A connection has at most one step. Its owner removes the step when the connection closes.
pub struct LoginQueue<T> {
    steps: BTreeMap<(IpAddr, ConnId), T>,
    /// The address that had the last turn.
    last: Option<IpAddr>,
}

impl<T> Default for LoginQueue<T> {
    fn default() -> Self {
        LoginQueue { steps: BTreeMap::new(), last: None }
    }
}

impl<T> LoginQueue<T> {
    pub fn push(&mut self, peer: IpAddr, conn: ConnId, step: T) {
        self.steps.insert((peer, conn), step);
    }

    pub fn remove(&mut self, peer: IpAddr, conn: ConnId) {
        self.steps.remove(&(peer, conn));
    }

    /// Returns the step of the next address's oldest connection.
    pub fn pop(&mut self) -> Option<(ConnId, T)> {
        let following = self.last.and_then(|last| self.steps.range((last, ConnId(u64::MAX))..).next());
        let (peer, conn) = *following.or_else(|| self.steps.first_key_value())?.0;
        self.last = Some(peer);
        Some((conn, self.steps.remove(&(peer, conn))?))
    }

    pub(super) fn contains(&self, peer: IpAddr, conn: ConnId) -> bool {
        self.steps.contains_key(&(peer, conn))
    }

    pub(super) fn retain(&mut self, keeps: impl Fn(&T) -> bool) {
        self.steps.retain(|_, step| keeps(step));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_take_turns_and_a_closed_connection_has_none() {
        let (mut queue, peer) = (LoginQueue::default(), |host: u8| IpAddr::from([10, 0, 0, host]));
        for (conn, host) in (0..).zip([2, 2, 2, 2, 1, 3]) {
            queue.push(peer(host), ConnId(conn), ());
        }
        queue.remove(peer(2), ConnId(1));
        assert_eq!(std::iter::from_fn(|| queue.pop()).map(|(conn, ())| conn.0).collect::<Vec<_>>(), [4, 0, 5, 2, 3]);
    }
}
