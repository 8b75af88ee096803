//! Selects the connections that a thread hands to other threads.

use std::cmp::Reverse;

use mio::Token;

use super::context::Context;
use crate::load_meter::LoadSample;
use crate::shared::Transfer;

const FORCE_THREADS: &str = "ZWIRN_FORCE_THREADS";
const FORCED_THREADS_MAX: usize = 64;
/// A rotating connection stays on one thread for this long.
const ROTATION_MS: i64 = 250;

/// How connections are assigned to threads.
#[derive(Clone, Copy)]
pub enum Placement {
    /// A busy thread hands connections to a less busy one.
    ByLoad,
    /// Connections keep moving among this many threads, whatever the load. Tests use this.
    Rotating { threads: usize },
}

impl Placement {
    pub fn from_env() -> Result<Placement, String> {
        let text = std::env::var(FORCE_THREADS).unwrap_or_default();
        match text.parse() {
            Ok(threads @ 2..=FORCED_THREADS_MAX) => Ok(Placement::Rotating { threads }),
            _ if text.is_empty() => Ok(Placement::ByLoad),
            _ => Err(format!("{FORCE_THREADS}={text}: the value must be a number from 2 to {FORCED_THREADS_MAX}")),
        }
    }
}

/// A transfer of work to another thread.
pub struct Plan {
    transfer: Transfer,
    /// The recent work of each connection.
    works: Vec<(Token, u64)>,
}

/// Publishes the thread's load, and decides whether it should give up connections.
pub fn plan(cx: &mut Context, sample: &LoadSample) -> Option<Plan> {
    let works = cx.channels.take_work();
    let work = works.iter().map(|(_, work)| work).sum();
    let (node, mut shared) = cx.node.with_shared();
    Some(Plan { transfer: shared.plan_transfer(cx.thread, work, sample, node.config())?, works })
}

impl Plan {
    /// If this returns true, the node is paused, so no other thread starts the same one.
    pub fn needs_new_thread(&self, cx: &mut Context) -> bool {
        if self.transfer.to == cx.node.shared().threads() {
            cx.node.pause();
        }
        self.transfer.to == cx.node.shared().threads()
    }

    /// Moves the busiest connections that fit into the transfer.
    pub fn carry_out(mut self, cx: &mut Context) {
        let Transfer { to, work: mut left } = self.transfer;
        self.works.sort_unstable_by_key(|(_, work)| Reverse(*work));
        for (token, work) in self.works {
            if work <= left && cx.hand_over(token, to) {
                left -= work;
                cx.node.shared().record_transfer(cx.thread, to, work);
            }
        }
    }
}

/// Moves each connection to the thread that its token and the time select.
pub fn rotate(cx: &mut Context, threads: usize, now_ms: i64) {
    let shift = (now_ms / ROTATION_MS) as usize;
    let places = cx.channels.iter().map(|(token, _)| (token, (token.0 + shift) % threads));
    for (token, to) in places.filter(|(_, to)| *to != cx.thread).collect::<Vec<_>>() {
        cx.hand_over(token, to);
    }
}
