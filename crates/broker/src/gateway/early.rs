//! Requests that come before this broker knows the cluster and is part of it.
//!
//! What a node that has just started replayed of the metadata log is of the past: its old leaders, its own ISR before it
//! died. Apache Kafka does not listen for clients before it is unfenced; here only what concerns the cluster waits, since
//! the node knows by itself which partitions it leads.

use metadata::MetadataImage;
use protocol::api::ApiKey;

use super::{Context, Gateway, HeldRequest, PutAside};
use crate::apis::{is_forwarded, needs_metadata};
use crate::effect::ListenerKind;
use crate::world::World;

#[derive(Default)]
pub(super) struct EarlyRequests {
    /// This broker has been unfenced since it started.
    is_over: bool,
    /// There is an authorizer, and what the node remembers of ACLs may have been taken back since.
    needs_acls: bool,
    held: PutAside<()>,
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
            // Clients can do nothing with a list without brokers, and a node that does not know of the topic of offsets
            // yet would have it created.
            return image.is_none_or(|image| image.brokers.values().all(|broker| broker.fenced));
        }
        // Users are known from the metadata, and who is refused does not come again.
        if cx.reply.key == ApiKey::SaslHandshake {
            return image.is_none();
        }
        // The controller would place nothing on a broker that is fenced.
        is_forwarded(cx.reply.key)
    }

    pub fn check(&self) {
        self.held.check();
    }
}

impl Gateway {
    /// Holds a request back if it comes too early; whether it did. `image` is `None` before it has been published.
    pub fn hold_early(
        &mut self,
        cx: &Context,
        (frame, body_at): (&[u8], usize),
        image: Option<&MetadataImage>,
    ) -> Result<bool, String> {
        if !self.early.is_early(cx, image) {
            return Ok(false);
        }
        match self.early.held.put(cx, (frame, body_at), ()) {
            true => Ok(true),
            // Clients that get no answer ask another broker.
            false => Err("this node has not caught up with the cluster, and too many wait for it".to_owned()),
        }
    }

    /// The image has been published: those that it is not too early for any more.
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
