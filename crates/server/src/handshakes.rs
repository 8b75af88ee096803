//! Orders TLS handshakes when more clients connect than the CPUs can serve.
//!
//! Handshakes that have begun get most turns. Otherwise none would finish until all had begun, and in a large crowd
//! every client would time out. They do not get all turns, because one peer can begin thousands. Only a few are with the
//! workers at a time. The others wait here, where they can be ordered and where a client that leaves costs nothing.

use std::net::IpAddr;

use mio::Token;
use tls::Session;

use crate::address_queue::AddressQueue;

/// This keeps all workers busy until the loop's next turn.
const AT_WORK_MAX: usize = 16;
/// An ordinary handshake has two or three steps. One with more than this loses the priority of [`Rank::Answered`].
const PROMPT_STEPS_MAX: u8 = 8;
/// The longest chain of certificates takes 45 TCP segments, and each may complete a record.
const STEPS_MAX: u8 = 64;
const HEADER_BYTES: usize = 5;
const PAYLOAD_BYTES_MAX: usize = 18 * 1024;

/// Collects the bytes of a handshake until they complete a TLS record.
#[derive(Default)]
pub struct HandshakeInput {
    /// The incomplete last record.
    tail: Vec<u8>,
    /// The session already has this many bytes of `tail`.
    delivered: usize,
    steps: u8,
}

impl HandshakeInput {
    /// Returns the bytes for the next step, if there is one. They include the start of the next record, which may belong to the
    /// first request.
    pub fn add(&mut self, received: &[u8]) -> Result<Option<Vec<u8>>, String> {
        self.tail.extend_from_slice(received);
        let complete = complete_bytes(&self.tail);
        if complete == 0 {
            return Ok(None);
        }
        if self.steps == STEPS_MAX {
            return Err(format!("the peer sends its TLS handshake in more than {STEPS_MAX} pieces"));
        }
        let bytes = self.tail[self.delivered..].to_vec();
        self.tail = self.tail.split_off(complete);
        (self.delivered, self.steps) = (self.tail.len(), self.steps + 1);
        Ok(Some(bytes))
    }

    pub fn is_prompt(&self) -> bool {
        self.steps < PROMPT_STEPS_MAX
    }
}

/// Returns the length of the complete records at the start. Bytes that are not TLS count too, so that the session rejects them.
fn complete_bytes(bytes: &[u8]) -> usize {
    let mut at = 0;
    loop {
        let payload = match bytes[at..] {
            [20..=23, 3, _, high, low, ..] => usize::from(u16::from_be_bytes([high, low])),
            [] | [20..=23] | [20..=23, 3, ..] => return at,
            _ => return bytes.len(),
        };
        if payload > PAYLOAD_BYTES_MAX {
            return bytes.len();
        }
        if at + HEADER_BYTES + payload > bytes.len() {
            return at;
        }
        at += HEADER_BYTES + payload;
    }
}

/// The queue of a handshake.
#[derive(Clone, Copy, Debug)]
pub enum Rank {
    /// The server has answered the hello, and that work should not be wasted.
    Answered,
    /// A crowd of clients must not keep nodes from connecting to each other.
    OfCluster,
    Other,
}

/// The order in which the queues take turns. A handshake has up to two steps after its hello, so those that have begun do not pile up.
const TURNS: [Rank; 6] = [Rank::Answered, Rank::Answered, Rank::OfCluster, Rank::Answered, Rank::Answered, Rank::Other];

/// `S` is a [`Session`].
pub struct Handshakes<S = Box<Session>> {
    /// There is one queue for each rank.
    waiting: [AddressQueue<u64, (Token, S)>; 3],
    /// The latest position in [`TURNS`].
    turn: usize,
    arrivals: u64,
    at_work: usize,
}

impl<S> Default for Handshakes<S> {
    fn default() -> Self {
        Self { waiting: Default::default(), turn: 0, arrivals: 0, at_work: 0 }
    }
}

impl<S> Handshakes<S> {
    pub fn wait(&mut self, token: Token, session: S, peer: IpAddr, rank: Rank) {
        self.arrivals += 1;
        self.waiting[rank as usize].insert(peer, self.arrivals, (token, session));
    }

    /// Returns the next handshake, if the workers have capacity.
    pub fn next(&mut self) -> Option<(Token, S)> {
        if self.at_work >= AT_WORK_MAX {
            return None;
        }
        (0..TURNS.len()).find_map(|_| {
            self.turn = (self.turn + 1) % TURNS.len();
            self.waiting[TURNS[self.turn] as usize].pop()
        })
    }

    /// Counts a handshake that was given to a worker.
    pub fn sent(&mut self) {
        self.at_work += 1;
    }

    pub fn came_back(&mut self) {
        self.at_work -= 1;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    #[test]
    fn started_handshakes_finish_before_new_ones_begin() {
        let mut handshakes = Handshakes::default();
        (0..100).for_each(|client| handshakes.wait(Token(client), (), [0; 4].into(), Rank::Other));
        let (mut order, mut at_work) = (Vec::new(), VecDeque::new());
        loop {
            while let Some((Token(client), ())) = handshakes.next() {
                handshakes.sent();
                at_work.push_back(client);
            }
            assert!(at_work.len() <= AT_WORK_MAX);
            let Some(client) = at_work.pop_front() else { break };
            handshakes.came_back();
            // Each client needs two steps, and sends its second at once.
            order.push(client);
            if order.iter().filter(|other| **other == client).count() == 1 {
                handshakes.wait(Token(client), (), [0; 4].into(), Rank::Answered);
            }
        }
        assert_eq!(order.len(), 200);
        for client in 0..100 {
            let is_in = order.iter().rposition(|other| *other == client).expect("all are");
            let begun = order[..is_in].iter().collect::<std::collections::BTreeSet<_>>().len();
            assert!(begun <= client + 1 + AT_WORK_MAX, "{client} is in when {begun} have begun");
        }
    }

    #[test]
    fn a_crowd_of_any_rank_leaves_turns_to_another_address() {
        for (crowd, rank) in TURNS.into_iter().flat_map(|crowd| TURNS.map(|rank| (crowd, rank))) {
            let mut handshakes = Handshakes::default();
            (1..100).for_each(|client| handshakes.wait(Token(client), (), [10, 0, 0, 1].into(), crowd));
            handshakes.wait(Token(0), (), [10, 0, 0, 2].into(), rank);
            assert!((0..TURNS.len()).any(|_| handshakes.next() == Some((Token(0), ()))), "{rank:?} beside {crowd:?}");
        }
    }

    #[test]
    fn only_a_complete_record_or_plain_text_makes_a_step() {
        let mut input = HandshakeInput::default();
        let record = [&[23, 3, 3, 1, 0][..], &[7; 256]].concat();
        assert!(record[..260].iter().all(|byte| input.add(&[*byte]) == Ok(None)));
        assert_eq!(input.add(&[7, 23, 3]), Ok(Some([&record[..], &[23, 3]].concat())));
        assert_eq!(input.add(&record[2..9]), Ok(None));
        assert_eq!(input.add(&record[9..]), Ok(Some(record[2..].to_vec())));
        for plain in [&b"\0"[..], b"GET /", &[22, 3, 3, 255, 255]] {
            assert_eq!(HandshakeInput::default().add(plain), Ok(Some(plain.to_vec())));
        }
    }

    #[test]
    fn tiny_records_lose_their_priority_and_then_the_connection() {
        let mut input = HandshakeInput::default();
        let steps = (0..100).map_while(|_| input.add(&[22, 3, 3, 0, 1, 0]).ok().map(|_| input.is_prompt()));
        let steps: Vec<bool> = steps.collect();
        assert_eq!((steps.iter().filter(|is_prompt| **is_prompt).count(), steps.len()), (7, 64));
    }
}
