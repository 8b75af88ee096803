//! Publishes metadata changes to this broker's components in a fixed order: deletions, partitions, configurations,
//! brokers (`BrokerMetadataPublisher`).

use std::sync::Arc;

use metadata::config::ClusterDefaults;
use metadata::{ConfigResource, MetadataDelta};
use protocol::time::Now;
use protocol::wire::Uuid;
use protocol::{NodeId, Offset};

use super::Node;
use crate::effect::ConnId;
use crate::registration::lifecycle::State;
use crate::settings;

/// Applying this many records takes milliseconds.
const LARGE_COMMIT_RECORDS: i64 = 500;
const OTHER_HISTORY: &str = "the quorum has metadata that this broker has not followed, or the broker was unregistered. The broker has deleted nothing. Start it again and adopt its stray logs; see docs/disasters.md";

impl Node {
    /// The active controller applies a large commit in its next turn. The other nodes then learn of the commit first and
    /// apply it at the same time, instead of afterwards.
    pub(super) fn on_committed(&mut self, now: Now) {
        let unapplied = self.quorum.raft().high_watermark().unwrap_or(Offset::ZERO) - self.quorum.applied();
        self.quorum.is_replay_due = true;
        if unapplied < LARGE_COMMIT_RECORDS || !self.controller.is_active() {
            self.replay_if_due(now);
        }
    }

    pub(super) fn replay_if_due(&mut self, now: Now) {
        if !std::mem::take(&mut self.quorum.is_replay_due) {
            return;
        }
        match self.quorum.replay(&mut self.image, &mut self.delta, now) {
            Ok(()) => self.on_image_changed(now),
            Err(why) => self.fail(why),
        }
    }

    /// Runs after new records were applied to the image.
    pub(super) fn on_image_changed(&mut self, now: Now) {
        if self.has_failed {
            return;
        }
        self.replicas.expiry_clock_mut().on_metadata(self.quorum.applied_time(), now);
        if self.delta.everything || !self.delta.brokers.is_empty() {
            self.peers.monitors_mut().update(&world!(self, now));
            self.health.hurry(now);
        } else if !self.delta.partitions.is_empty() {
            self.health.on_partitions_changed(now);
        }
        self.mirrors.on_image_changed(&self.image, self.quorum.raft().leader_and_epoch().epoch);
        if !self.quorum.in_transaction() && self.keeps_replicas() {
            self.publish(now);
        }
        self.registration.check_controller(&world!(self, now));
        self.controller.on_applied(&world!(self, now));
        self.settle_controller(now);
        self.quorum.maybe_snapshot(&self.image, &self.config, now);
    }

    /// Nothing is published before this broker's registration is in the image. Earlier records describe a previous
    /// incarnation, and acting on them could make the broker lead in a stale epoch.
    fn publish(&mut self, now: Now) {
        self.controller.count_unclean_elections(std::mem::take(&mut self.delta.unclean_elections));
        let incarnation = self.registration.broker_mut().map(|broker| broker.incarnation);
        if self.delta.everything && incarnation.is_some_and(|incarnation| self.is_of_other_history(incarnation)) {
            self.replicas.mark_metadata_unconfirmed(&self.config);
            return self.fail(OTHER_HISTORY.to_owned());
        }
        let Some(broker) = self.registration.broker_mut() else {
            self.gateway.apply_delta(&std::mem::take(&mut self.delta), &self.image);
            return;
        };
        // A broker that begins its shutdown before it has an epoch never registers.
        let is_registered = broker.state != State::Registering && broker.broker_epoch >= 0;
        // A broker epoch is the offset of the registration record.
        if !is_registered || self.quorum.applied() < Offset(broker.broker_epoch) {
            return;
        }
        broker.on_replayed();
        let mut delta = std::mem::take(&mut self.delta);
        if !self.replicas.is_published() {
            delta.everything = true;
            settings::dynamic_configs(&self.image, &self.config).warn_of_overrides(&self.file_config);
        } else if delta.is_empty() {
            return;
        }
        if !delta.topics_deleted.is_empty() {
            self.collect_traffic();
        }
        self.gateway.apply_delta(&delta, &self.image);
        let has_left = |id: &NodeId| self.image.brokers.get(id).is_none_or(|broker| broker.fenced);
        if delta.everything || delta.brokers.iter().any(has_left) {
            self.gateway.broker_left(now);
        }
        self.apply_delta(&delta, now);
        if self.has_failed {
            return;
        }
        self.replicas.on_published(&world!(self, now));
        self.answer_early(now);
        tracing::trace!(offset = self.quorum.applied().0, "published");
    }

    /// Whether a running broker has loaded a snapshot that lacks its registration. The offsets of that history say nothing about this
    /// broker's, and the broker would delete the logs of all topics and replicas that the snapshot lacks.
    // DIFFERS: A running Kafka broker applies any snapshot of its cluster id. Here it stops at one that lacks its registration.
    fn is_of_other_history(&self, incarnation: Uuid) -> bool {
        let applied = self.replicas.applied_offset();
        let is_recovered = self.quorum.raft().lineage().skipped.last().is_some_and(|skipped| applied < skipped.end);
        // The broker may already have registered again with the recovered quorum.
        let own =
            self.image.brokers.get(&self.config.node_id).filter(|own| !is_recovered || Offset(own.epoch) <= applied);
        self.replicas.is_published() && own.is_none_or(|own| own.incarnation != incarnation)
    }

    fn apply_delta(&mut self, delta: &MetadataDelta, now: Now) {
        let concerns_settings = self.concerns_settings(delta);
        if concerns_settings {
            self.follow_settings();
        }
        if delta.acls_changed && self.config.authorizer.is_some() {
            self.replicas.touch_all();
        }
        self.replicas.review_retention(delta, self.quorum.applied_time(), &world!(self, now));
        self.remote_logs.protect_stalled_replicas(&mut self.replicas, now);
        self.replicas.apply_topics(delta, &world!(self, now));
        self.settle_outcomes(now);
        self.coordinators.on_topics_changed(delta, &world!(self, now));
        if delta.producer_ids_changed || delta.everything {
            self.coordinators.drop_outdated_producer_ids(self.image.producer_ids_next);
        }
        self.replicas.apply_configs(delta, concerns_settings, &world!(self, now));
        self.replicas.apply_brokers(delta);
        self.remote_logs.apply_delta(delta, &self.replicas, &world!(self, now));
        self.mirrors.apply_delta(delta, &mut self.replicas, &world!(self, now));
        self.shares.apply_delta(delta, &world!(self, now));
        if delta.features_changed || delta.brokers.contains(&self.config.node_id) {
            self.registration.check_broker(&self.replicas, &world!(self, now));
            self.replicas.find_unassigned(&world!(self, now));
        }
        self.hurry_for_leaving(delta);
        self.hurry_for_recovery(delta);
    }

    /// An unclean recovery waits for the log ends in this broker's next heartbeat.
    fn hurry_for_recovery(&mut self, delta: &MetadataDelta) {
        let mut changed = delta.partitions.iter().filter_map(|key| self.image.partition(key.topic_id, key.partition));
        if changed.any(|p| !p.has_leader() && p.elr.is_empty() && p.replicas.contains(&self.config.node_id)) {
            self.registration.hurry();
        }
    }

    /// A broker in controlled shutdown may stop only after all other brokers have reported this change in a heartbeat.
    fn hurry_for_leaving(&mut self, delta: &MetadataDelta) {
        let is_leaving =
            |id: &NodeId| self.image.brokers.get(id).is_some_and(|b| b.in_controlled_shutdown && !b.fenced);
        let mut others = delta.brokers.iter().filter(|id| **id != self.config.node_id);
        if others.any(is_leaving) {
            self.registration.hurry();
        }
    }

    pub(super) fn disconnect(&mut self, connections: impl IntoIterator<Item = ConnId>, reason: &str) {
        for conn in connections {
            self.gateway.close(conn, reason.to_owned(), self.effects.get_mut());
            self.forget_waiting(conn);
        }
    }

    fn concerns_settings(&self, delta: &MetadataDelta) -> bool {
        let of_brokers = [ConfigResource::all_brokers(), settings::own_resource(&self.config)];
        let concerns_brokers =
            !delta.brokers.is_empty() || delta.configs.iter().any(|of| of.kind == ConfigResource::BROKER);
        delta.everything
            || delta.mirrors_changed
            || of_brokers.iter().any(|resource| delta.configs.contains(resource))
            || (concerns_brokers && ClusterDefaults::of(&self.image, &self.config) != self.config.cluster_defaults)
    }

    /// Applies the dynamic settings that have been replayed so far, so that new replicas already use them.
    pub(super) fn follow_settings(&mut self) {
        let dynamic = settings::dynamic_configs(&self.image, &self.config);
        let config = Arc::new(
            self.file_config
                .with_dynamic(dynamic)
                .with_cluster_defaults(&self.image)
                .with_mirrors(&self.image.mirrors, self.mirrors.keys.ring()),
        );
        let before = std::mem::replace(&mut self.config, config);
        self.links.get_mut().set_logins(&self.config);
        for (key, default) in &self.config.cluster_defaults.differing {
            if before.cluster_defaults.differing.get(key) != Some(default) {
                let overridden = NodeId::to_wire(&default.overridden);
                tracing::warn!(
                    key,
                    value = default.value,
                    ?overridden,
                    "the brokers' defaults differ, so the most lenient one applies"
                );
            }
        }
        // A starting node accepts certificates by its file's settings, which dynamic ones may have replaced.
        for (listener, old) in &before.tls {
            if !self.replicas.was_published() && self.config.tls.get(listener).is_some_and(|new| !new.trusts_like(old))
            {
                self.disconnect(
                    self.gateway.connections_of(listener),
                    "it connected before the dynamic trust store was known",
                );
            }
        }
        if self.replicas.is_published() && before.cordoned_log_dirs != self.config.cordoned_log_dirs {
            self.registration.hurry();
        }
    }
}
