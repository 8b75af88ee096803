//! The group coordinator's view of the cluster, read from the metadata image on demand.

use coordinator::{ClusterView, GroupSettings, StreamsSettings};
use metadata::ConfigResource;
use metadata::config::OffsetReset;
use protocol::LeaderEpoch;
use protocol::enums::config_resource_type;
use protocol::wire::Uuid;
use security::acl::{Operation, ResourceType};

use crate::authorization::{Requester, Rights};
use crate::settings::topic_config;
use crate::world::World;

impl ClusterView for World<'_> {
    fn version(&self) -> i64 {
        self.offset.0
    }

    fn topic_id(&self, name: &str) -> Option<Uuid> {
        self.image.topic_ids.get(name).copied()
    }

    fn topic_name(&self, id: Uuid) -> Option<&str> {
        self.image.topics.get(&id).map(|topic| topic.name.as_str())
    }

    fn partition_count(&self, id: Uuid) -> Option<i32> {
        self.image.topics.get(&id).map(|topic| topic.partition_count())
    }

    fn leader_epoch(&self, id: Uuid, partition: i32) -> Option<LeaderEpoch> {
        self.image.partition(id, partition).map(|partition| partition.leader_epoch)
    }

    fn partition_racks(&self, id: Uuid, partition: i32) -> Vec<&str> {
        let replicas = self.image.partition(id, partition).into_iter().flat_map(|partition| &partition.replicas);
        replicas.filter_map(|broker| self.image.brokers.get(broker)?.rack.as_deref()).collect()
    }

    fn topic_names(&self) -> Box<dyn Iterator<Item = &str> + '_> {
        Box::new(self.image.topic_ids.keys().map(String::as_str))
    }

    fn group_settings(&self, group: &str) -> GroupSettings {
        let (config, value) = (self.config, group_setting(self, group));
        let heartbeat_ms = value(
            "consumer.heartbeat.interval.ms",
            config.group_consumer_min_heartbeat_interval_ms,
            config.group_consumer_max_heartbeat_interval_ms,
            config.group_consumer_heartbeat_interval_ms,
        );
        GroupSettings {
            session_timeout_ms: value(
                "consumer.session.timeout.ms",
                config.group_consumer_min_session_timeout_ms,
                config.group_consumer_max_session_timeout_ms,
                config.group_consumer_session_timeout_ms,
            ),
            heartbeat_interval_ms: i32::try_from(heartbeat_ms).unwrap_or(i32::MAX),
            assignment_interval_ms: value(
                "consumer.assignment.interval.ms",
                config.group_consumer_min_assignment_interval_ms,
                config.group_consumer_max_assignment_interval_ms,
                config.group_consumer_assignment_interval_ms,
            ),
        }
    }

    fn streams_settings(&self, group: &str) -> StreamsSettings {
        super::streams_settings::read(group, self)
    }

    fn has_dead_letter_topic(&self, group: &str) -> bool {
        let resource = ConfigResource { kind: ConfigResource::GROUP, name: group.to_owned() };
        self.image.config(&resource, metadata::config::DEAD_LETTER_TOPIC).is_some_and(|name| !name.is_empty())
    }

    // DIFFERS: In a new cluster without `offsets.retention.minutes`, an offset stays for a week plus the time for which its topic
    // keeps records. Kafka deletes it after a week, and a group that returns later skips or repeats records.
    fn offset_extension_ms(&self, topic: &str) -> i64 {
        if !self.image.has_safe_defaults() || !self.config.cluster_defaults.has_builtin_offsets_retention {
            return 0;
        }
        let config = topic_config(self.image, self.config, topic);
        // A segment expires with its newest record.
        match config.cleanup_policy.delete && config.retention_ms >= 0 {
            true => config.retention_ms.saturating_add(config.segment_ms),
            false => i64::MAX,
        }
    }

    fn share_settings(&self, group: &str) -> GroupSettings {
        let (config, value) = (self.config, group_setting(self, group));
        let heartbeat_ms = value(
            "share.heartbeat.interval.ms",
            config.group_share_min_heartbeat_interval_ms,
            config.group_share_max_heartbeat_interval_ms,
            config.group_share_heartbeat_interval_ms,
        );
        GroupSettings {
            session_timeout_ms: value(
                "share.session.timeout.ms",
                config.group_share_min_session_timeout_ms,
                config.group_share_max_session_timeout_ms,
                config.group_share_session_timeout_ms,
            ),
            heartbeat_interval_ms: i32::try_from(heartbeat_ms).unwrap_or(i32::MAX),
            assignment_interval_ms: value(
                "share.assignment.interval.ms",
                config.group_share_min_assignment_interval_ms,
                config.group_share_max_assignment_interval_ms,
                config.group_share_assignment_interval_ms,
            ),
        }
    }
}

pub(crate) fn offset_reset_of(group: &str, world: &World<'_>) -> OffsetReset {
    let resource = ConfigResource { kind: config_resource_type::GROUP, name: group.to_owned() };
    let text = world.image.config(&resource, "share.auto.offset.reset");
    text.map(str::trim).and_then(OffsetReset::parse).unwrap_or(OffsetReset::Latest)
}

/// Returns a lookup of a group's settings by name, with the broker's minimum, maximum and default. A group's own value
/// is clamped to the bounds.
pub(crate) fn group_setting<'a>(world: &World<'a>, group: &str) -> impl Fn(&str, i64, i64, i64) -> i64 + use<'a> {
    let own = world.image.configs.get(&ConfigResource { kind: config_resource_type::GROUP, name: group.to_owned() });
    move |name, min, max, default| {
        let own = own.and_then(|own| own.get(name)).and_then(|value| value.trim().parse::<i64>().ok());
        own.map_or(default, |v| v.max(min).min(max))
    }
}

/// A view that lists only the topics that one client may describe.
pub(crate) struct ClientClusterView<'a> {
    world: World<'a>,
    rights: Rights<'a>,
}

impl<'a> ClientClusterView<'a> {
    pub fn new(world: World<'a>, requester: Option<Requester>) -> ClientClusterView<'a> {
        ClientClusterView { world, rights: Rights::of(world.image, world.config, requester) }
    }
}

impl ClusterView for ClientClusterView<'_> {
    fn version(&self) -> i64 {
        self.world.version()
    }

    fn topic_id(&self, name: &str) -> Option<Uuid> {
        self.world.topic_id(name)
    }

    fn topic_name(&self, id: Uuid) -> Option<&str> {
        self.world.topic_name(id)
    }

    fn partition_count(&self, id: Uuid) -> Option<i32> {
        self.world.partition_count(id)
    }

    fn leader_epoch(&self, id: Uuid, partition: i32) -> Option<LeaderEpoch> {
        self.world.leader_epoch(id, partition)
    }

    fn partition_racks(&self, id: Uuid, partition: i32) -> Vec<&str> {
        self.world.partition_racks(id, partition)
    }

    fn topic_names(&self) -> Box<dyn Iterator<Item = &str> + '_> {
        let may_see = |name: &&str| self.rights.may_quietly(Operation::Describe, ResourceType::Topic, name);
        Box::new(self.world.topic_names().filter(may_see))
    }

    fn group_settings(&self, group: &str) -> GroupSettings {
        self.world.group_settings(group)
    }

    fn share_settings(&self, group: &str) -> GroupSettings {
        self.world.share_settings(group)
    }

    fn streams_settings(&self, group: &str) -> StreamsSettings {
        self.world.streams_settings(group)
    }
}
