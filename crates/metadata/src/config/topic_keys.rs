//! Every configuration of a topic, as Kafka 4.3.1 defines it.
//! A row also names the broker key that supplies its default, and the field of [`TopicConfig`] that receives its value.

use super::keys::ConfigType::{Boolean, Double, Int, List, Long, Str};
use super::keys::DefaultValue::{Is, Null};
use super::keys::Effect::{Brokers, Controllers, Nodes, Nowhere};
use super::keys::Update::PerBroker;
use super::keys::Valid::{Any, AtLeast, Between, GzipLevel, ListOf, OneOf, ThrottledReplicas};
use super::keys::{ConfigKey, internal, key};
use super::resolver::Resolver;
use super::topic::{CleanupPolicy, CompressionType, TimestampType, TopicSetting, topic_table};

const TIERED: &str = "Tiered storage is not offered.";

// The rows are sorted by name for `keys::find`.
topic_table! {
    key("cleanup.policy", List, Is("delete"), ListOf(&["compact", "delete"], true), PerBroker, Brokers, "What happens to old records: they are deleted, or only the last one of each key is kept.").inherits("log.cleanup.policy") => cleanup_policy: CleanupPolicy,
    key("compression.gzip.level", Int, Is("-1"), GzipLevel, PerBroker, Brokers, "The effort of gzip where the broker compresses, -1 for its own default.").inherits("compression.gzip.level"),
    key("compression.lz4.level", Int, Is("9"), Between(1, 17), PerBroker, Brokers, "The effort of lz4 where the broker compresses; 9 is the quickest.").inherits("compression.lz4.level"),
    key("compression.type", Str, Is("producer"), OneOf(&["uncompressed", "zstd", "lz4", "snappy", "gzip", "producer"]), PerBroker, Brokers, "How batches are stored; producer leaves them as they came.").inherits("compression.type") => compression_type: CompressionType,
    key("compression.zstd.level", Int, Is("3"), Between(-131072, 22), PerBroker, Brokers, "The effort of zstd where the broker compresses.").inherits("compression.zstd.level"),
    key("delete.retention.ms", Long, Is("86400000"), AtLeast(0), PerBroker, Brokers, "How long a compacted topic keeps the mark that a key was deleted.").inherits("log.cleaner.delete.retention.ms") => delete_retention_ms: i64,
    key("file.delete.delay.ms", Long, Is("60000"), AtLeast(0), PerBroker, Brokers, "How long a deleted file is kept under another name.").inherits("log.segment.delete.delay.ms") => file_delete_delay_ms: i64,
    key("flush.messages", Long, Is("9223372036854775807"), AtLeast(1), PerBroker, Brokers, "After so many records a partition is flushed to the disk before they are acknowledged; those who write meanwhile share the next flush.").inherits("log.flush.interval.messages") => flush_messages: i64,
    key("flush.ms", Long, Is("9223372036854775807"), AtLeast(0), PerBroker, Brokers, "At the latest after this time records are flushed to the disk, in the background.").inherits("log.flush.interval.ms") => flush_ms: i64,
    key("follower.replication.throttled.replicas", List, Is(""), ThrottledReplicas, PerBroker, Brokers, "Replicas that follow at no more than follower.replication.throttled.rate: pairs of partition:broker, or * for all."),
    key("index.interval.bytes", Int, Is("4096"), AtLeast(0), PerBroker, Brokers, "How many bytes of records lie between two entries of an index.").inherits("log.index.interval.bytes") => index_interval_bytes: i32,
    internal("internal.segment.bytes", Int, Null, Any, PerBroker, Brokers, "The size at which a segment ends, below what segment.bytes allows."),
    key("leader.replication.throttled.replicas", List, Is(""), ThrottledReplicas, PerBroker, Brokers, "Replicas whose followers get no more than leader.replication.throttled.rate: pairs of partition:broker, or * for all."),
    key("local.retention.bytes", Long, Is("-2"), AtLeast(-2), PerBroker, Nowhere, TIERED).inherits("log.local.retention.bytes"),
    key("local.retention.ms", Long, Is("-2"), AtLeast(-2), PerBroker, Nowhere, TIERED).inherits("log.local.retention.ms"),
    key("max.compaction.lag.ms", Long, Is("9223372036854775807"), AtLeast(1), PerBroker, Brokers, "At the latest after this time a record may be compacted.").inherits("log.cleaner.max.compaction.lag.ms") => max_compaction_lag_ms: i64,
    key("max.message.bytes", Int, Is("1048588"), AtLeast(0), PerBroker, Brokers, "The largest batch of records.").inherits("message.max.bytes") => max_message_bytes: i32,
    key("message.timestamp.after.max.ms", Long, Is("3600000"), AtLeast(0), PerBroker, Brokers, "How far in the future a producer's timestamp may lie.").inherits("log.message.timestamp.after.max.ms") => message_timestamp_after_max_ms: i64,
    key("message.timestamp.before.max.ms", Long, Is("9223372036854775807"), AtLeast(0), PerBroker, Brokers, "How far in the past a producer's timestamp may lie.").inherits("log.message.timestamp.before.max.ms") => message_timestamp_before_max_ms: i64,
    key("message.timestamp.type", Str, Is("CreateTime"), OneOf(&["CreateTime", "LogAppendTime"]), PerBroker, Brokers, "Whether a record keeps its producer's time or gets that of its arrival.").inherits("log.message.timestamp.type") => message_timestamp_type: TimestampType,
    key("min.cleanable.dirty.ratio", Double, Is("0.5"), Between(0, 1), PerBroker, Brokers, "How much of a log must be new before it is compacted.").inherits("log.cleaner.min.cleanable.ratio") => min_cleanable_dirty_ratio: f64,
    key("min.compaction.lag.ms", Long, Is("0"), AtLeast(0), PerBroker, Brokers, "At the earliest after this time a record may be compacted.").inherits("log.cleaner.min.compaction.lag.ms") => min_compaction_lag_ms: i64,
    key("min.insync.replicas", Int, Is("1"), AtLeast(1), PerBroker, Nodes, "With fewer replicas in sync than this, acks=all is refused and nothing is committed.").inherits("min.insync.replicas") => min_insync_replicas: i32,
    key("preallocate", Boolean, Is("false"), Any, PerBroker, Nowhere, "Blocks are reserved ahead of a log in any case, and never a whole segment, so that quiet topics take no room.").inherits("log.preallocate"),
    key("remote.log.copy.disable", Boolean, Is("false"), Any, PerBroker, Nowhere, TIERED),
    key("remote.log.delete.on.disable", Boolean, Is("false"), Any, PerBroker, Nowhere, TIERED),
    key("remote.storage.enable", Boolean, Is("false"), Any, PerBroker, Nowhere, "Tiered storage is not offered: no topic can be set to use it."),
    key("retention.bytes", Long, Is("-1"), Any, PerBroker, Brokers, "A partition larger than this loses its oldest segments; -1 for no limit.").inherits("log.retention.bytes") => retention_bytes: i64,
    key("retention.ms", Long, Is("604800000"), AtLeast(-1), PerBroker, Brokers, "How long records are kept; -1 for ever.").inherits("log.retention.ms") => retention_ms: i64,
    key("segment.bytes", Int, Is("1073741824"), AtLeast(1048576), PerBroker, Brokers, "The size at which a segment ends.").inherits("log.segment.bytes") => segment_bytes: i32,
    key("segment.index.bytes", Int, Is("10485760"), AtLeast(4), PerBroker, Brokers, "The largest size of an index file.").inherits("log.index.size.max.bytes") => segment_index_bytes: i32,
    key("segment.jitter.ms", Long, Is("0"), AtLeast(0), PerBroker, Brokers, "Up to so much earlier a segment may end, so that not all end at once.").inherits("log.roll.jitter.ms") => segment_jitter_ms: i64,
    key("segment.ms", Long, Is("604800000"), AtLeast(1), PerBroker, Brokers, "After this time a segment ends, full or not.").inherits("log.roll.ms") => segment_ms: i64,
    key("unclean.leader.election.enable", Boolean, Is("false"), Any, PerBroker, Controllers, "Whether a replica that misses records may lead when no other is left.").inherits("unclean.leader.election.enable"),
}
