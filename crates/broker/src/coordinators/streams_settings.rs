//! Resolves the settings of a streams group from its own configs and the broker's.

use coordinator::StreamsSettings;
use metadata::ConfigResource;
use protocol::enums::config_resource_type;

use super::cluster_view::group_setting;
use crate::world::World;

/// A group's own setting is clamped to the broker's bounds. Without one, the broker's setting applies.
pub(super) fn read(group: &str, world: &World<'_>) -> StreamsSettings {
    let config = world.config;
    let lookup = group_setting(world, group);
    let value = |name: &str, default: i64, (min, max): (i64, i64)| lookup(name, min, max, default);
    let own = world.image.configs.get(&ConfigResource { kind: config_resource_type::GROUP, name: group.to_owned() });
    let int = |value: i64| i32::try_from(value).unwrap_or(i32::MAX);
    let tags = own
        .and_then(|own| own.get("streams.rack.aware.assignment.tags"))
        .map(|tags| tags.split(',').map(str::trim).filter(|tag| !tag.is_empty()).map(str::to_owned).collect());
    let standby_replicas = value(
        "streams.num.standby.replicas",
        config.group_streams_num_standby_replicas,
        (0, config.group_streams_max_standby_replicas),
    );
    StreamsSettings {
        session_timeout_ms: value(
            "streams.session.timeout.ms",
            config.group_streams_session_timeout_ms,
            (config.group_streams_min_session_timeout_ms, config.group_streams_max_session_timeout_ms),
        ),
        heartbeat_interval_ms: int(value(
            "streams.heartbeat.interval.ms",
            config.group_streams_heartbeat_interval_ms,
            (config.group_streams_min_heartbeat_interval_ms, config.group_streams_max_heartbeat_interval_ms),
        )),
        assignment_interval_ms: value(
            "streams.assignment.interval.ms",
            config.group_streams_assignment_interval_ms,
            (config.group_streams_min_assignment_interval_ms, config.group_streams_max_assignment_interval_ms),
        ),
        initial_rebalance_delay_ms: value(
            "streams.initial.rebalance.delay.ms",
            config.group_streams_initial_rebalance_delay_ms,
            (0, i32::MAX.into()),
        ),
        num_standby_replicas: usize::try_from(standby_replicas).unwrap_or(0),
        task_offset_interval_ms: int(value(
            "streams.task.offset.interval.ms",
            config.group_streams_task_offset_interval_ms,
            (config.group_streams_min_task_offset_interval_ms, i64::MAX),
        )),
        acceptable_recovery_lag: value(
            "streams.acceptable.recovery.lag",
            config.group_streams_acceptable_recovery_lag,
            (0, i64::MAX),
        ),
        rack_aware_assignment_tags: tags.unwrap_or_else(|| config.group_streams_rack_aware_assignment_tags.clone()),
    }
}
