//! Recognizes the requests that arrive before this broker has caught up with the metadata and joined the cluster.
//!
//! The metadata that a node replays at startup is stale: it names old leaders and the ISRs from before the restart.
//! Apache Kafka accepts no clients until it is unfenced. Zwirn holds only the requests that concern the cluster,
//! because the node knows which partitions it leads.

use metadata::MetadataImage;
use protocol::api::ApiKey;

use super::{Context, Gateway};
use crate::apis::{is_forwarded, needs_metadata};
use crate::effect::ListenerKind;
use crate::world::World;

pub(super) struct Startup {
    /// This broker has been unfenced since it started.
    is_over: bool,
    /// Whether an authorizer is configured. The ACLs that the node has stored may have been revoked since.
    needs_acls: bool,
}

impl Startup {
    pub fn new(needs_acls: bool) -> Startup {
        Startup { needs_acls, is_over: false }
    }
}

impl Gateway {
    /// Whether the request has to be held. `image` is `None` before it has been published.
    pub fn is_early(&self, cx: &Context, image: Option<&MetadataImage>) -> bool {
        if cx.kind != ListenerKind::Broker || self.startup.is_over {
            return false;
        }
        if self.startup.needs_acls && image.is_none() && cx.reply.key != ApiKey::ApiVersions {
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

    pub fn on_published(&mut self, world: &World<'_>) {
        let own = world.image.brokers.get(&world.config.node_id);
        self.startup.is_over |= own.is_some_and(|broker| !broker.fenced && broker.epoch == world.broker_epoch());
    }
}
