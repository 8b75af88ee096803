//! Decides which incomplete frames continue once the memory for frames is scarce. Such a frame reserves its whole length, so it can
//! always finish. Each size class has its own pool, one sender gets half of a pool at most, and senders take turns.

use std::collections::{BTreeMap, BTreeSet};

use broker::{ClientKey, Node};
use mio::Token;

/// The largest frame of each class, and the eighths of the share for frames that its pool has. Most requests other than Produce are
/// in the first class, and producers' default limits lie in the second.
const CLASSES: [(usize, usize); 3] = [(64 << 10, 1), (2 << 20, 3), (usize::MAX, 8)];
const LARGE: usize = CLASSES.len() - 1;
/// A frame that only a raised `socket.request.max.bytes` allows counts as this much, so that it fits the smallest budget.
const CLAIM_BYTES_MAX: usize = 128 << 20;

/// The memory that frames may have at the moment.
#[derive(Clone, Copy)]
pub struct FrameRoom {
    /// Frames need no reservation until they hold half of this.
    pub share: usize,
    /// The pool for clients' large frames.
    large: usize,
}

impl FrameRoom {
    pub fn of(node: &Node) -> FrameRoom {
        let memory = node.memory();
        let large = memory.room_for_large_frames();
        match usize::try_from(node.config().queued_max_request_bytes) {
            Ok(share @ 1..) => FrameRoom { share, large: large.min(share) },
            _ => FrameRoom { share: memory.requests_limit() / 4, large },
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Sender {
    Client(ClientKey),
    /// Another node has opened the connection. Nodes and links have pools that clients cannot fill.
    Node(ClientKey),
    Link(Token),
}

/// A frame that has a reservation or waits for one.
#[derive(Clone, Copy)]
struct Claim {
    class: usize,
    sender: Sender,
    bytes: usize,
    /// Its place in its sender's queue.
    number: u64,
}

/// Each connection has at most one claim.
#[derive(Default)]
pub struct Reservations {
    claims: BTreeMap<Token, Claim>,
    of_clients: [Pool; CLASSES.len()],
    of_nodes: [Pool; CLASSES.len()],
}

impl Reservations {
    /// Returns the connections that get their reservation now.
    pub fn resize(&mut self, room: FrameRoom) -> Vec<Token> {
        for pools in [&mut self.of_clients, &mut self.of_nodes] {
            for (pool, (_, eighths)) in pools.iter_mut().zip(CLASSES) {
                pool.limit = room.share / 8 * eighths;
            }
        }
        self.of_clients[LARGE].limit = room.large;
        self.of_clients.iter_mut().chain(&mut self.of_nodes).flat_map(Pool::grant).collect()
    }

    /// Asks for the memory of a connection's frame. Returns the connections that get their reservation now, usually just this one.
    pub fn request(&mut self, token: Token, sender: Sender, frame_bytes: usize) -> Vec<Token> {
        let class = CLASSES.partition_point(|(bytes_max, _)| *bytes_max < frame_bytes);
        let pool = self.pool(class, sender);
        // A frame counts as half a pool at most, so that two senders can always send at once. Two large ones of clients may not fit the node.
        let is_exact = class == LARGE && matches!(sender, Sender::Client(_));
        let bytes = frame_bytes.min(if is_exact { CLAIM_BYTES_MAX } else { pool.limit / 2 }).max(1);
        let claim = Claim { class, sender, bytes, number: pool.next_number() };
        pool.update(sender, |account| {
            account.turn.get_or_insert(claim.number);
            account.waiting.insert(claim.number, (token, bytes));
        });
        let granted = pool.grant();
        self.claims.insert(token, claim);
        granted
    }

    /// Ends a connection's claim, if it has one. Returns the connections that get their reservation now.
    pub fn release(&mut self, token: Token) -> Vec<Token> {
        let Some(claim) = self.claims.remove(&token) else { return Vec::new() };
        let pool = self.pool(claim.class, claim.sender);
        pool.update(claim.sender, |account| {
            if account.waiting.remove(&claim.number).is_none() {
                account.held -= claim.bytes;
            }
        });
        pool.grant()
    }

    /// The bytes that clients' large frames have reserved.
    pub fn large_bytes(&self) -> usize {
        self.of_clients[LARGE].used
    }

    /// Whether a sender waits for the connection's pool and holds no more of it than the connection's sender.
    pub fn is_contested(&mut self, token: Token) -> bool {
        let Some(Claim { class, sender, .. }) = self.claims.get(&token).copied() else { return false };
        let pool = self.pool(class, sender);
        pool.queue.first().is_some_and(|(held, _, _)| *held <= pool.accounts[&sender].held)
    }

    fn pool(&mut self, class: usize, sender: Sender) -> &mut Pool {
        match sender {
            Sender::Client(_) => &mut self.of_clients[class],
            Sender::Node(_) | Sender::Link(_) => &mut self.of_nodes[class],
        }
    }
}

#[derive(Default)]
struct Account {
    held: usize,
    /// Of the senders that hold equally much, the one with the lowest turn is next.
    turn: Option<u64>,
    waiting: BTreeMap<u64, (Token, usize)>,
}

/// Invariants: `used` is the sum of what the accounts hold, each account has a claim, and `queue` lists the accounts that wait.
#[derive(Default)]
struct Pool {
    limit: usize,
    used: usize,
    accounts: BTreeMap<Sender, Account>,
    queue: BTreeSet<(usize, Option<u64>, Sender)>,
    numbers: u64,
}

impl Pool {
    fn next_number(&mut self) -> u64 {
        self.numbers += 1;
        self.numbers
    }

    fn update(&mut self, sender: Sender, change: impl FnOnce(&mut Account)) {
        let mut account = self.accounts.remove(&sender).unwrap_or_default();
        self.queue.remove(&(account.held, account.turn, sender));
        self.used -= account.held;
        change(&mut account);
        self.used += account.held;
        if !account.waiting.is_empty() {
            self.queue.insert((account.held, account.turn, sender));
        }
        if account.held > 0 || !account.waiting.is_empty() {
            self.accounts.insert(sender, account);
        }
    }

    /// Returns the next frame that fits. No frame overtakes that of a sender which holds nothing, so a large one cannot starve,
    /// unless that one exceeds the whole pool.
    fn next_frame(&self) -> Option<(Sender, u64, Token, usize)> {
        let free = self.limit.saturating_sub(self.used);
        for &(held, _, sender) in &self.queue {
            let (&number, &(token, bytes)) = self.accounts[&sender].waiting.first_key_value()?;
            // A sender's further frames must leave as much free as it holds.
            let spare = if held == 0 { 0 } else { held + bytes };
            if bytes + spare <= free {
                return Some((sender, number, token, bytes));
            } else if (held == 0 && bytes <= self.limit) || held > free {
                break;
            }
        }
        None
    }

    fn grant(&mut self) -> Vec<Token> {
        let mut granted = Vec::new();
        while let Some((sender, number, token, bytes)) = self.next_frame() {
            let turn = Some(self.next_number());
            self.update(sender, |account| {
                account.waiting.remove(&number);
                (account.held, account.turn) = (account.held + bytes, turn);
            });
            granted.push(token);
        }
        granted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;
    const SHARE: usize = 256 * MIB;

    fn reservations() -> Reservations {
        let mut reservations = Reservations::default();
        reservations.resize(FrameRoom { share: 32 * MIB, large: SHARE });
        reservations
    }

    fn client(number: u8) -> Sender {
        Sender::Client(ClientKey::of(None, [10, 0, 0, number].into()))
    }

    /// Asks for 500 frames, with tokens from `first`, and returns those that get a reservation.
    fn flood(reservations: &mut Reservations, first: usize, sender: Sender, bytes: usize) -> Vec<Token> {
        (first..first + 500).flat_map(|token| reservations.request(Token(token), sender, bytes)).collect()
    }

    #[test]
    fn one_client_cannot_make_another_wait_whatever_their_sizes() {
        let sizes = [5_000, 64 << 10, MIB, 2 * MIB, 3 * MIB, 40 * MIB, 100 * MIB];
        for (hostile, innocent) in sizes.into_iter().flat_map(|hostile| sizes.map(|innocent| (hostile, innocent))) {
            let mut reservations = reservations();
            flood(&mut reservations, 1, client(1), hostile);
            assert_eq!(reservations.request(Token(0), client(2), innocent), [Token(0)], "{hostile} {innocent}");
            assert!(!reservations.is_contested(Token(0)) || innocent >= hostile, "{hostile} {innocent}");
        }
    }

    #[test]
    fn a_client_whose_next_frame_cannot_fit_holds_up_nobody() {
        let mut reservations = reservations();
        reservations.request(Token(1), client(1), 30 * MIB);
        assert_eq!(reservations.request(Token(2), client(1), 100 * MIB), []);
        assert_eq!(flood(&mut reservations, 10, client(2), 5 * MIB).len(), 22);
    }

    #[test]
    fn a_large_frame_waits_until_the_nodes_other_requests_leave_room() {
        let mut reservations = reservations();
        let room = |mib: usize| FrameRoom { share: 32 * MIB, large: mib * MIB };
        reservations.resize(room(0));
        assert!(
            [(1, 90), (2, 90), (3, 5)]
                .iter()
                .all(|(id, mib)| reservations.request(Token(*id), client(*id as u8), mib * MIB).is_empty())
        );
        let granted = [64, 170, 185].map(|mib| reservations.resize(room(mib)));
        assert_eq!(granted, [[Token(3)], [Token(1)], [Token(2)]]);
    }

    #[test]
    fn a_newcomer_is_next_in_a_full_pool_and_nodes_and_other_sizes_do_not_wait() {
        let mut reservations = reservations();
        assert_eq!(flood(&mut reservations, 1_000, client(1), 100 * MIB), [Token(1_000)]);
        assert_eq!(flood(&mut reservations, 2_000, client(2), 100 * MIB), [Token(2_000)]);
        assert_eq!(reservations.request(Token(1), client(3), MIB), [Token(1)]);
        assert_eq!(reservations.request(Token(2), Sender::Link(Token(2)), 100 * MIB), [Token(2)]);
        assert_eq!(reservations.request(Token(3), client(3), 100 * MIB), []);
        assert!(reservations.is_contested(Token(1_000)) && !reservations.is_contested(Token(1)));
        assert_eq!(reservations.release(Token(1_000)), [Token(1_001)]);
        assert_eq!(reservations.release(Token(1_001)), [Token(3)]);
    }

    #[test]
    fn every_frame_gets_its_turn_within_the_limit_and_nothing_stays_behind() {
        let mut reservations = reservations();
        let mut running = std::collections::VecDeque::new();
        for token in 0..600 {
            let bytes = [3, 100, 7, 30, 60][token % 5] * MIB;
            running.extend(reservations.request(Token(token), client(token as u8 % 7), bytes));
        }
        let closed: Vec<Token> = (300..350).map(Token).filter(|token| !running.contains(token)).collect();
        closed.iter().for_each(|token| running.extend(reservations.release(*token)));
        let mut finished = 0;
        while let Some(token) = running.pop_front() {
            assert!(reservations.of_clients[2].used <= SHARE);
            running.extend(reservations.release(token));
            finished += 1;
        }
        assert_eq!(finished + closed.len(), 600);
        assert!(reservations.claims.is_empty() && reservations.of_clients[2].accounts.is_empty());
    }
}
