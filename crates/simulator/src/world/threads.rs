//! Runs a node's traffic on several network threads. The frames and finished writes of one millisecond are dealt out to them, and
//! the seed decides which thread continues at each lock. What a thread declines follows in a pause, as in the server.

use broker::{Attempt, ConnId, Inspection, LinkId, Node, Output, WorkId};
use protocol::time::Now;

use super::{Event, World};
use crate::network::{Item, PipeId};

pub const THREADS: usize = 3;
/// Deliveries and disk operations end at multiples of this, so that they often coincide.
const GRID_MS: i64 = 4;

pub enum Traffic {
    Request { conn: ConnId, frame: Vec<u8>, pipe: (PipeId, usize) },
    Response { link: LinkId, frame: Vec<u8>, pipe: (PipeId, usize) },
    Written(WorkId, Output),
}

impl Traffic {
    fn pipe(&self) -> Option<(PipeId, usize)> {
        match self {
            Traffic::Request { pipe, .. } | Traffic::Response { pipe, .. } => Some(*pipe),
            Traffic::Written(..) => None,
        }
    }

    /// Returns the event unless the thread has taken it.
    fn offer(self, node: &Node, thread: usize, now: Now) -> Option<Traffic> {
        let is_taken = match self {
            Traffic::Request { conn, ref frame, .. } => {
                matches!(node.thread(thread).frame(conn, frame.into(), Inspection::default(), now), Attempt::Taken)
            }
            Traffic::Response { link, ref frame, .. } => node.thread(thread).link_frame(link, frame.into(), now),
            Traffic::Written(id, output) => {
                return node.thread(thread).done(id, output, now).map(|output| Traffic::Written(id, output));
            }
        };
        (!is_taken).then_some(self)
    }
}

/// One thread's events. Each has a flag that says whether the thread's turn follows it.
type Share = Vec<(Traffic, bool)>;

impl World {
    /// Extends a delay to the grid in runs with several threads.
    pub(super) fn aligned(&self, delay_ms: i64) -> i64 {
        if self.has_threads { delay_ms + (-self.now.mono_ms - delay_ms).rem_euclid(GRID_MS) } else { delay_ms }
    }

    /// Passes an event to a node at once, or keeps it for [`World::run_threads`].
    pub(super) fn submit(&mut self, id: i32, traffic: Traffic) {
        self.touched.insert(id);
        match self.has_threads {
            true => self.hosts.get_mut(&id).expect("a known host").traffic.push(traffic),
            false => self.run_alone(id, traffic),
        }
    }

    /// A connection's next item must not overtake its frame that waits for the threads.
    pub(super) fn flush_pipe(&mut self, id: i32, pipe: (PipeId, usize)) {
        if self.hosts[&id].traffic.iter().any(|traffic| traffic.pipe() == Some(pipe)) {
            self.run_threads(id);
        }
    }

    pub(super) fn run_threads(&mut self, id: i32) {
        let events = std::mem::take(&mut self.hosts.get_mut(&id).expect("a known host").traffic);
        let (mut shares, first): ([Share; THREADS], _) = (Default::default(), self.rng.usize(..THREADS));
        for (number, traffic) in events.into_iter().enumerate() {
            shares[(first + number) % THREADS].push((traffic, self.rng.u32(..4) > 0));
        }
        let (seed, now) = (self.rng.u64(..), self.now);
        let declined = self.notify(id, |node| {
            let declined = run_shares(node, shares, seed, now);
            if node.needs_pause() || !declined.is_empty() {
                node.begin_pause(now);
            }
            declined
        });
        declined.into_iter().flatten().for_each(|traffic| self.run_alone(id, traffic));
    }

    fn run_alone(&mut self, id: i32, traffic: Traffic) {
        let now = self.now;
        match traffic {
            Traffic::Request { conn, frame, pipe: (pipe, side) } => {
                if self.notify(id, |node| node.frame(conn, (&frame).into(), now)) == Some(false) {
                    if let Some(open) = self.net.pipes.get_mut(&pipe).filter(|open| open.ends[side].is_some()) {
                        open.queues[side].push_front(Item::Frame(frame));
                    }
                    self.post(1, Event::Deliver(pipe, side));
                }
            }
            Traffic::Response { link, frame, .. } => {
                _ = self.notify(id, |node| node.link_frame(link, (&frame).into(), now))
            }
            Traffic::Written(work, output) => _ = self.notify(id, |node| node.done(work, output, now)),
        }
    }
}

/// Returns the events that need a pause.
fn run_shares(node: &Node, shares: [Share; THREADS], seed: u64, now: Now) -> Vec<Traffic> {
    let mut declined: [Vec<Traffic>; THREADS] = Default::default();
    let busy = shares.into_iter().zip(&mut declined).enumerate().filter(|(_, (share, _))| !share.is_empty());
    let steps = busy.map(|(thread, (share, declined))| -> locks::Step<'_> {
        Box::new(move || {
            for (traffic, ends_turn) in share {
                declined.extend(traffic.offer(node, thread, now));
                // The node's own turn finishes what this one leaves.
                _ = ends_turn && node.thread(thread).turn(now);
            }
        })
    });
    locks::interleave(seed, steps.collect());
    declined.into_iter().flatten().collect()
}
