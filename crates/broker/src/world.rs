//! The read-only view of the cluster that a component receives with each call.

use std::sync::Arc;

use metadata::MetadataImage;
use metadata::config::NodeConfig;
use protocol::Offset;
use protocol::time::Now;

use crate::memory::Memory;
use crate::metadata_barrier::{MetadataBarrier, Ticket};

/// A broker has lost the controller once two heartbeats and this time have passed without a response.
const HEARTBEAT_DELAY_MS: i64 = 1_000;

/// The stages of a broker's life cycle (KIP-631).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// The broker has no epoch yet.
    Registering,
    /// The broker is registered. The controller keeps it fenced until it has replayed its own registration.
    Recovery,
    Running,
    /// The controller is moving the broker's leaderships away.
    ShuttingDown,
    /// The controller has approved the shutdown.
    Released,
}

/// This broker's registration state.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BrokerState {
    pub state: State,
    /// −1 before it has registered.
    pub epoch: i64,
    /// When the controller last answered.
    pub heard_ms: i64,
}

/// The cluster as far as this node knows it, its own configuration and registration, and the time.
#[derive(Clone, Copy)]
pub(crate) struct World<'a> {
    pub image: &'a MetadataImage,
    /// The offset of the last metadata record in the image; −1 before the first.
    pub offset: Offset,
    pub config: &'a NodeConfig,
    /// `None` on a node that is only a controller.
    pub broker: Option<BrokerState>,
    pub is_active_controller: bool,
    pub barrier: &'a MetadataBarrier,
    pub memory: &'a Arc<Memory>,
    pub now: Now,
}

impl World<'_> {
    /// −1 before this broker has registered.
    pub fn broker_epoch(&self) -> i64 {
        self.broker.map_or(-1, |broker| broker.epoch)
    }

    pub fn has_lost_controller(&self) -> bool {
        let heard_since_ms = self.now.mono_ms - 2 * self.config.broker_heartbeat_interval_ms - HEARTBEAT_DELAY_MS;
        !self.is_active_controller && self.broker.is_some_and(|broker| broker.heard_ms < heard_since_ms)
    }

    /// Returns whether the image has everything that a client could have seen when the ticket was taken.
    pub fn is_current(&self, ticket: Ticket) -> bool {
        self.is_active_controller || self.barrier.has_passed(ticket)
    }
}
