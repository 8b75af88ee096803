//! Keeps a thread's incomplete frames and unsent responses within the node's memory budget. It closes the connections whose frames
//! stall while others wait for their memory, and those whose responses pile up.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use broker::{ClientKey, Limit, MemoryBudget, Node};
use mio::Token;

use super::Channels;
use crate::channel::{Channel, Purpose, Reservation};
use crate::clock;
use crate::node_lock::NodeLock;
use crate::reservations::Sender;
use crate::shared::frame_share;

/// A frame has stalled if it has made no progress at this many checks, which are half a second apart.
const STALLED_CHECKS: u8 = 4;
/// A client has stopped reading if its socket has taken nothing for this long.
const STALLED_MS: i64 = 1_000;

/// One thread's part of the memory of all unsent responses.
pub struct UnsentBytes {
    /// The node shrinks consumers' responses as this grows.
    total: Arc<AtomicUsize>,
    /// The memory of the output of this thread's connections.
    pub(super) own: usize,
    /// The total includes this much for this thread.
    published: usize,
    /// Above this, the thread postpones only output that lies almost wholly in files.
    urgent_from: usize,
}

impl UnsentBytes {
    pub(super) fn new(node: &Node, threads: usize) -> UnsentBytes {
        let mut unsent = UnsentBytes { total: node.unsent_bytes(), own: 0, published: 0, urgent_from: 0 };
        unsent.configure(node, threads);
        unsent
    }

    pub fn configure(&mut self, node: &Node, threads: usize) {
        self.urgent_from = MemoryBudget::of(node.config()).responses() / 2 / threads;
    }

    pub(super) fn is_urgent(&self) -> bool {
        self.own > self.urgent_from
    }

    /// Counts a response that goes to another thread's mailbox, and returns its `bytes`.
    pub fn on_posted(&self, bytes: usize) -> usize {
        self.total.fetch_add(bytes, Relaxed);
        bytes
    }

    /// Takes over the count of a response from this thread's mailbox.
    pub fn on_received(&mut self, bytes: usize) {
        self.published += bytes;
    }

    /// Updates the total. Output that leaves in its own turn never changes it.
    #[inline]
    pub(super) fn publish(&mut self) {
        if self.own != self.published {
            self.total.fetch_add(self.own.wrapping_sub(self.published), Relaxed);
            self.published = self.own;
        }
    }
}

impl Channels {
    /// The connection is not read until its thread gets [`crate::shared::ThreadMessage::Reserved`].
    pub(super) fn reserve_frame(&mut self, token: Token, node: &mut NodeLock) {
        let Some(channel) = self.all.get_mut(&token) else { return };
        let sender = match channel.purpose {
            Purpose::Link { .. } => Sender::Link(token),
            Purpose::Conn { .. } if channel.is_from_node => Sender::Node(channel.client),
            Purpose::Conn { .. } => Sender::Client(channel.client),
        };
        channel.reservation = Reservation::Waiting;
        let share = frame_share(node.config());
        node.shared().reserve_frame(token, sender, channel.reader.announced(), share);
    }

    pub fn on_reserved(&mut self, token: Token) {
        if let Some(channel) = self.all.get_mut(&token) {
            channel.reservation = Reservation::Granted { bytes: channel.reader.kept(), checks: 0 };
            self.is_readable(token);
        }
    }

    /// Returns the connections that have to give up their stalled frames, because others wait for that memory.
    pub fn evict_slow_senders(&mut self, node: &mut NodeLock) -> Vec<Token> {
        let share = frame_share(node.config());
        self.budget.scarce_from = share / 2;
        let mut evicted = Vec::new();
        for (token, channel) in &mut self.all {
            // A connection that the node holds back cannot send, unless the cause is that it does not read.
            let is_excused = !channel.write_blocked && self.paused.contains(token);
            if let Purpose::Conn { id, .. } = channel.purpose
                && channel.check_progress(is_excused) >= STALLED_CHECKS
                && node.shared().reservations.is_contested(*token)
            {
                node.evicted(id, Limit::Frames(share), clock::now());
                evicted.push(*token);
            }
        }
        evicted
    }

    /// Returns the connections that have to give up their unsent responses, from the largest client down. A thread's largest
    /// response is always sent while its client reads.
    #[inline]
    pub fn evict_slow_readers(&mut self, node: &mut NodeLock) -> Vec<Token> {
        if !self.unsent.is_urgent() {
            return Vec::new();
        }
        self.unsent.publish();
        let (total, limit) = (self.unsent.total.load(Relaxed), MemoryBudget::of(node.config()).responses());
        if total <= limit {
            return Vec::new();
        }
        let (mut holders, own_limit, now_ms) = (self.holders(), limit / node.shared().threads(), clock::mono_ms());
        let of_clients = bytes_by_client(&holders);
        // This thread has postponed the output that is not blocked, so only a client that holds much is to blame for it.
        holders.retain(|(_, channel, _)| channel.write_blocked || of_clients[&channel.client] > own_limit / 2);
        // The node lets much smaller clients exceed the share beside the largest reader, so their output does not count.
        if let Some((largest, bytes)) = node.largest_reader().filter(|_| total <= 2 * limit) {
            holders.retain(|(_, channel, _)| channel.client == largest || of_clients[&channel.client] > bytes / 2);
        }
        let held: usize = holders.iter().map(|(.., held)| held).sum();
        let is_stalled = |channel: &Channel| channel.write_blocked && now_ms - channel.last_written_ms >= STALLED_MS;
        let largest = (0..holders.len()).filter(|at| !is_stalled(holders[*at].1)).max_by_key(|at| holders[*at].2);
        let spared = largest.map_or(0, |at| holders.swap_remove(at).2);
        let mut excess = (total - limit).min(held.saturating_sub(own_limit)).saturating_sub(spared);
        holders.sort_by_cached_key(|(token, channel, held)| {
            (Reverse((of_clients[&channel.client], is_stalled(channel), *held)), *token)
        });
        let mut evicted = Vec::new();
        for (token, channel, held) in holders {
            if let (Purpose::Conn { id, .. }, 1..) = (channel.purpose, excess) {
                node.evicted(id, Limit::Responses(limit), clock::now());
                excess = excess.saturating_sub(held);
                evicted.push(token);
            }
        }
        evicted
    }

    /// Returns the memory of each client's output.
    pub fn unread_bytes(&self) -> BTreeMap<ClientKey, usize> {
        if self.unsent.own == 0 { BTreeMap::new() } else { bytes_by_client(&self.holders()) }
    }

    /// Loaded records wait for slices of their own, so they count only once their socket is full.
    fn holders(&self) -> Vec<Holder<'_>> {
        let of_clients = self.all.iter().filter(|(_, channel)| !channel.is_from_node);
        let holders = of_clients.map(|(token, channel)| (*token, channel, channel.output.memory()));
        holders.filter(|(_, it, held)| *held > 0 && (it.write_blocked || !it.output.has_loaded_records())).collect()
    }
}

/// A client's connection with the memory of the output that its last pass of writes has left.
type Holder<'a> = (Token, &'a Channel, usize);

fn bytes_by_client(holders: &[Holder<'_>]) -> BTreeMap<ClientKey, usize> {
    let mut bytes = BTreeMap::new();
    for (_, channel, held) in holders {
        *bytes.entry(channel.client).or_default() += held;
    }
    bytes
}
