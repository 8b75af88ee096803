//! Keeps a thread's incomplete frames and unsent responses within the node's memory budget. It closes the connections whose frames
//! stall while others wait for their memory, and those whose responses pile up.

use std::cmp::Reverse;

use broker::{Limit, UNCOUNTED_RESPONSE_BYTES, Use};
use mio::Token;

use super::Channels;
use crate::channel::{Channel, Purpose, Reservation};
use crate::clock;
use crate::node_lock::NodeLock;
use crate::reservations::{FrameRoom, Sender};
use crate::shared::Shared;

/// A frame has stalled if it has made no progress at this many checks, which are half a second apart.
const STALLED_CHECKS: u8 = 4;
/// Clients have given up a request that has waited this long, and the node cannot see their close behind its bytes.
const WAITING_CHECKS: u8 = 240;
/// A client has stopped reading if its socket has taken nothing for this long.
const STALLED_MS: i64 = 1_000;

/// A thread looks for slow readers this often while the responses exceed their share, and whenever they have grown by a quarter of it.
const SCAN_MS: i64 = 100;

/// The last search for slow readers.
#[derive(Default)]
pub(super) struct ReaderScan {
    next_ms: i64,
    /// The memory of all responses afterwards.
    bytes: usize,
}

/// Makes a change within the room that the node's other requests leave now, and reports the result to their ledger.
pub(super) fn change_reservations(node: &mut NodeLock, change: impl FnOnce(&mut Shared)) -> FrameRoom {
    node.count_requests();
    let room = FrameRoom::of(node);
    node.shared().resize_reservations(room);
    change(&mut node.shared());
    let reserved = node.shared().reservations.large_bytes();
    node.memory().set(Use::Reserved, reserved);
    room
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
        channel.reservation = Reservation::Waiting { checks: 0 };
        change_reservations(node, |shared| shared.reserve_frame(token, sender, channel.reader.announced()));
    }

    pub fn on_reserved(&mut self, token: Token) {
        if let Some(channel) = self.all.get_mut(&token) {
            channel.reservation = Reservation::Granted { bytes: channel.reader.kept(), checks: 0 };
            self.is_readable(token);
        }
    }

    /// Returns the connections that have to give up their stalled frames, because others wait for that memory, and those that wait in vain.
    pub fn evict_slow_senders(&mut self, node: &mut NodeLock) -> Vec<Token> {
        self.budget.scarce_from = change_reservations(node, |_| {}).share / 2;
        let mut evicted = Vec::new();
        for (token, channel) in &mut self.all {
            // A connection that the node holds back cannot send, unless the cause is that it does not read.
            let is_excused = !channel.write_blocked && self.paused.contains(token);
            if let Purpose::Conn { id, .. } = channel.purpose
                && ((channel.check_progress(is_excused) >= STALLED_CHECKS
                    && node.shared().reservations.is_contested(*token))
                    || channel.check_wait() >= WAITING_CHECKS)
            {
                node.evicted(id, Limit::Memory(Use::Frames), clock::now());
                evicted.push(*token);
            }
        }
        evicted
    }

    /// Returns the connections that have to give up their output: those that have stopped reading if all responses exceed their share,
    /// and beyond twice the share any with a full socket, unless it holds loaded records.
    #[inline]
    pub fn evict_slow_readers(&mut self, node: &mut NodeLock) -> Vec<Token> {
        let responses = self.memory.responses();
        if !responses.are_too_many() {
            return Vec::new();
        }
        let (total, share, now) = (responses.total(), responses.share(), clock::now());
        if now.mono_ms < self.reader_scan.next_ms && total <= self.reader_scan.bytes + share / 4 {
            return Vec::new();
        }
        // A connection whose records lie in files holds next to nothing, so its close would not help.
        let is_candidate =
            |channel: &Channel| channel.write_blocked && channel.charge.bytes() > UNCOUNTED_RESPONSE_BYTES;
        let mut blocked = Vec::from_iter(self.all.iter_mut().filter(|(_, it)| is_candidate(it)));
        // Among equals the newest connection goes first, or clients that reconnect would keep each other from finishing.
        blocked.sort_by_cached_key(|(token, it)| Reverse((responses.held_by(it.client), it.charge.bytes(), **token)));
        let (mut stalled, mut reading) = (Vec::new(), Vec::new());
        for (token, channel) in blocked {
            if channel.blocked_ms - channel.last_written_ms >= STALLED_MS {
                stalled.push((token, channel));
            } else if now.mono_ms - channel.last_written_ms >= STALLED_MS {
                // A socket reports room only once a third of its buffer is free, so a write has to show whether the client reads.
                channel.write_blocked = false;
                self.dirty.push(*token);
            } else if 2 * channel.output.loaded_bytes() < channel.charge.bytes() {
                // The node bounds loaded records by making their fetches wait.
                reading.push((token, channel));
            }
        }
        // The largest response is sent while its client reads, or one that exceeds the limit alone would never arrive.
        let largest = (0..reading.len()).max_by_key(|at| reading[*at].1.charge.bytes());
        let spared_bytes = largest.map_or(0, |at| reading.remove(at).1.charge.bytes());
        let (mut evicted, own_part) = (Vec::new(), share / node.shared().threads());
        // Readers keep this thread's part of the share, because the excess may consist of loaded records.
        for (candidates, limit, kept_bytes) in [(stalled, share, 0), (reading, 2 * share + spared_bytes, own_part)] {
            // Only the largest clients lose connections, whichever threads have them.
            let level = responses.fair_level(limit);
            let mut bytes: usize = candidates.iter().map(|(_, channel)| channel.charge.bytes()).sum();
            for (token, channel) in candidates {
                if let Purpose::Conn { id, .. } = channel.purpose
                    && bytes > kept_bytes
                    && responses.total() > limit
                    && responses.held_by(channel.client) > level
                {
                    node.evicted(id, Limit::Memory(Use::Responses), now);
                    bytes -= std::mem::take(&mut channel.charge).bytes();
                    evicted.push(*token);
                }
            }
        }
        self.reader_scan = ReaderScan { next_ms: now.mono_ms + SCAN_MS, bytes: responses.total() };
        evicted
    }
}
