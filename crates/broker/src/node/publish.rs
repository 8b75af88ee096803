//! What a change of the image means for this broker, in one fixed order: deletions, then partitions, then
//! configurations, then brokers (`BrokerMetadataPublisher`).

use std::sync::Arc;

use metadata::{ConfigResource, MetadataDelta};
use protocol::time::Now;

use super::Node;
use crate::registration::lifecycle::State;
use crate::settings;

impl Node {
    /// The image has new records.
    pub(super) fn on_image_changed(&mut self, now: Now) {
        if self.has_failed {
            return;
        }
        if self.delta.everything || !self.delta.brokers.is_empty() {
            self.peers.watch_brokers(&world!(self, now));
        }
        if !self.quorum.in_transaction() && self.keeps_replicas() {
            self.publish(now);
        }
        self.registration.check_controller(&world!(self, now));
        self.controller.on_applied(&world!(self, now));
        self.settle_controller(now);
        self.quorum.maybe_snapshot(&self.image, &self.config, now);
    }

    /// Nothing is published before our own registration is in the image: what came before it speaks of an earlier
    /// life, and acting on it could make this broker lead an epoch that has long ended.
    fn publish(&mut self, now: Now) {
        self.unclean_elections += std::mem::take(&mut self.delta.unclean_elections);
        let Some(broker) = self.registration.broker_mut() else {
            self.gateway.apply_delta(&std::mem::take(&mut self.delta), &self.image);
            return;
        };
        // One that is told to stop before it has an epoch registers no more.
        let is_registered = broker.state != State::Registering && broker.broker_epoch >= 0;
        if !is_registered || self.quorum.applied() < broker.broker_epoch {
            return;
        }
        broker.on_replayed();
        let mut delta = std::mem::take(&mut self.delta);
        if !self.replicas.is_published() {
            delta.everything = true;
        } else if delta.is_empty() {
            return;
        }
        self.gateway.apply_delta(&delta, &self.image);
        let has_left = |id: &i32| self.image.brokers.get(id).is_none_or(|broker| broker.fenced);
        if delta.everything || delta.brokers.iter().any(has_left) {
            self.gateway.broker_left(now);
        }
        self.apply_delta(&delta, now);
        if self.has_failed {
            return;
        }
        self.replicas.on_published(&world!(self, now));
        self.answer_early(now);
        tracing::trace!(offset = self.quorum.applied(), "published");
    }

    fn apply_delta(&mut self, delta: &MetadataDelta, now: Now) {
        if self.concerns_settings(delta) {
            self.follow_settings();
        }
        if delta.acls_changed && self.config.authorizer.is_some() {
            self.replicas.touch_all();
        }
        self.replicas.apply_topics(delta, &world!(self, now));
        self.settle_outcomes(now);
        self.coordinators.on_topics_changed(delta, &world!(self, now));
        self.replicas.apply_configs(delta, self.concerns_settings(delta), &world!(self, now));
        self.replicas.apply_brokers(delta);
        if delta.features_changed || delta.brokers.contains(&self.config.node_id) {
            self.registration.check_broker(&self.replicas, &world!(self, now));
            self.replicas.find_unassigned(&world!(self, now));
        }
        self.hurry_for_leaving(delta);
        self.hurry_for_recovery(delta);
    }

    /// An unclean recovery waits for the log ends in this broker's next heartbeat.
    fn hurry_for_recovery(&mut self, delta: &MetadataDelta) {
        let mut changed = delta.partitions.iter().filter_map(|(topic, number)| self.image.partition(*topic, *number));
        if changed.any(|p| !p.has_leader() && p.elr.is_empty() && p.replicas.contains(&self.config.node_id)) {
            self.registration.hurry();
        }
    }

    /// A broker that shuts down may go when all others have said that they have seen this.
    fn hurry_for_leaving(&mut self, delta: &MetadataDelta) {
        let is_leaving = |id: &i32| self.image.brokers.get(id).is_some_and(|b| b.in_controlled_shutdown && !b.fenced);
        let mut others = delta.brokers.iter().filter(|id| **id != self.config.node_id);
        if others.any(is_leaving) {
            self.registration.hurry();
        }
    }

    fn concerns_settings(&self, delta: &MetadataDelta) -> bool {
        let of_brokers = [ConfigResource::all_brokers(), settings::own_resource(&self.config)];
        delta.everything || of_brokers.iter().any(|resource| delta.configs.contains(resource))
    }

    /// What operators have set for this node, as far as it has been replayed. New replicas already go by it.
    pub(super) fn follow_settings(&mut self) {
        let dynamic = settings::dynamic_configs(&self.image, &self.config);
        let config = Arc::new(self.file_config.with_dynamic(dynamic));
        let before = std::mem::replace(&mut self.config, config);
        self.links.set_logins(&self.config);
        if self.replicas.is_published() && before.cordoned_log_dirs != self.config.cordoned_log_dirs {
            self.registration.hurry();
        }
    }
}
