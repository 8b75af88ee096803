//! Every configuration of a group, as Kafka 4.3.1 defines it.

use super::keys::ConfigType::{Boolean, Int, Str};
use super::keys::DefaultValue::Is;
use super::keys::Effect::{Brokers, Nowhere};
use super::keys::Update::PerBroker;
use super::keys::Valid::{Any, AtLeast, OneOf};
use super::keys::{ConfigKey, key};

const SHARE: &str = "Share groups are not implemented.";
const STREAMS: &str = "Streams groups are not implemented.";

/// The table is sorted by name because `keys::find` uses binary search.
#[rustfmt::skip]
pub(super) static GROUP_KEYS: &[ConfigKey] = &[
    key("consumer.assignment.interval.ms", Int, Is("1000"), AtLeast(0), PerBroker, Brokers, "The minimum time between two assignments of the group."),
    key("consumer.heartbeat.interval.ms", Int, Is("5000"), AtLeast(1), PerBroker, Brokers, "The heartbeat interval of the group's members."),
    key("consumer.session.timeout.ms", Int, Is("45000"), AtLeast(1), PerBroker, Brokers, "The time without a heartbeat after which the coordinator removes a member from the group."),
    key("share.assignment.interval.ms", Int, Is("1000"), AtLeast(0), PerBroker, Nowhere, SHARE),
    key("share.auto.offset.reset", Str, Is("latest"), Any, PerBroker, Nowhere, SHARE),
    key("share.delivery.count.limit", Int, Is("5"), AtLeast(2), PerBroker, Nowhere, SHARE),
    key("share.heartbeat.interval.ms", Int, Is("5000"), AtLeast(1), PerBroker, Nowhere, SHARE),
    key("share.isolation.level", Str, Is("read_uncommitted"), OneOf(&["read_committed", "read_uncommitted"]), PerBroker, Nowhere, SHARE),
    key("share.partition.max.record.locks", Int, Is("2000"), AtLeast(100), PerBroker, Nowhere, SHARE),
    key("share.record.lock.duration.ms", Int, Is("30000"), AtLeast(1000), PerBroker, Nowhere, SHARE),
    key("share.renew.acknowledge.enable", Boolean, Is("true"), Any, PerBroker, Nowhere, SHARE),
    key("share.session.timeout.ms", Int, Is("45000"), AtLeast(1), PerBroker, Nowhere, SHARE),
    key("streams.assignment.interval.ms", Int, Is("1000"), AtLeast(0), PerBroker, Nowhere, STREAMS),
    key("streams.heartbeat.interval.ms", Int, Is("5000"), AtLeast(1), PerBroker, Nowhere, STREAMS),
    key("streams.initial.rebalance.delay.ms", Int, Is("3000"), AtLeast(0), PerBroker, Nowhere, STREAMS),
    key("streams.num.standby.replicas", Int, Is("0"), AtLeast(0), PerBroker, Nowhere, STREAMS),
    key("streams.session.timeout.ms", Int, Is("45000"), AtLeast(1), PerBroker, Nowhere, STREAMS),
];
