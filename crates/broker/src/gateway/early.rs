//! Holds requests that arrive before this broker has caught up with the metadata and joined the cluster.
//!
//! The metadata that a node replays at startup is stale: it names old leaders and the ISRs from before the restart.
//! Apache Kafka accepts no clients until it is unfenced. Zwirn holds only the requests that concern the cluster,
//! because the node knows which partitions it leads.

use metadata::MetadataImage;
use protocol::api::ApiKey;

use super::{Context, Gateway, HeldRequest, HeldRequests, RequestFrame};
use crate::apis::{is_forwarded, needs_metadata};
use crate::effect::ListenerKind;
use crate::world::World;

#[derive(Default)]
pub(super) struct EarlyRequests {
    /// This broker has been unfenced since it started.
    is_over: bool,
    /// Whether an authorizer is configured. The ACLs that the node has stored may have been revoked since.
    needs_acls: bool,
    held: HeldRequests<()>,
}

impl EarlyRequests {
    pub fn new(needs_acls: bool) -> EarlyRequests {
        EarlyRequests { needs_acls, ..Default::default() }
    }

    /// `image` is `None` before it has been published.
    fn is_early(&self, cx: &Context, image: Option<&MetadataImage>) -> bool {
        if cx.kind != ListenerKind::Broker || self.is_over {
            return false;
        }
        if self.needs_acls && image.is_none() && cx.reply.key != ApiKey::ApiVersions {
            return true;
        }
        if needs_metadata(cx.reply.key) {
            // An empty broker list is useless to clients, and a node that does not know the offsets topic yet would try
            // to create it.
            return image.is_none_or(|image| image.brokers.values().all(|broker| broker.fenced));
        }
        // Credentials come from the metadata, and a client that fails to authenticate does not retry.
        if cx.reply.key == ApiKey::SaslHandshake {
            return image.is_none();
        }
        // The controller would assign no replicas to a fenced broker.
        is_forwarded(cx.reply.key)
    }

    pub fn check(&self) {
        self.held.check();
    }
}

impl Gateway {
    /// Holds the request if it is early, and returns whether it did. `image` is `None` before it has been published.
    pub fn hold_early(
        &mut self,
        cx: &Context,
        RequestFrame { frame, body_at }: RequestFrame<'_>,
        image: Option<&MetadataImage>,
    ) -> Result<bool, String> {
        if !self.early.is_early(cx, image) {
            return Ok(false);
        }
        match self.early.held.put(cx, RequestFrame { frame, body_at }, ()) {
            true => Ok(true),
            // Clients that get no answer ask another broker.
            false => Err("this node is still catching up, and too many requests are waiting".to_owned()),
        }
    }

    /// Returns the held requests that can be handled now that an image has been published.
    pub fn take_early(&mut self, world: &World<'_>) -> Vec<HeldRequest> {
        let early = &mut self.early;
        let own = world.image.brokers.get(&world.config.node_id);
        early.is_over |= own.is_some_and(|broker| !broker.fenced && broker.epoch == world.broker_epoch());
        let mut held = std::mem::take(&mut early.held);
        let due = held.take(|request, ()| early.is_early(&request.cx, Some(world.image)));
        early.held = held;
        due
    }
}
