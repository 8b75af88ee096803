//! Every configuration of a topic, as Kafka 4.4.0 defines it.
//! A row also names the broker key that supplies its default, and the field of [`TopicConfig`] that receives its value.

use super::keys::ConfigType::{Boolean, Double, Int, List, Long, Str};
use super::keys::DefaultValue::{Is, Null};
use super::keys::Effect::{Brokers, Controllers, Nodes, Nowhere};
use super::keys::Update::PerBroker;
use super::keys::Valid::{Any, AtLeast, Between, GzipLevel, ListOf, OneOf, ThrottledReplicas};
use super::keys::{ConfigKey, internal, key};
use super::resolver::Resolver;
use super::topic::{CleanupPolicy, CompressionType, TimestampType, TopicSetting, topic_table};

// The rows are sorted by name for `keys::find`.
topic_table! {
    key("cleanup.policy", List, Is("delete"), ListOf(&["compact", "delete"], true), PerBroker, Brokers, "With delete, old segments are removed. With compact, only the latest record of each key is kept.").inherits("log.cleanup.policy") => cleanup_policy: CleanupPolicy,
    key("compression.gzip.level", Int, Is("-1"), GzipLevel, PerBroker, Brokers, "The gzip level for batches that the broker compresses; -1 is the library's default.").inherits("compression.gzip.level"),
    key("compression.lz4.level", Int, Is("9"), Between(1, 17), PerBroker, Brokers, "The lz4 level for batches that the broker compresses; 9 is the fastest.").inherits("compression.lz4.level"),
    key("compression.type", Str, Is("producer"), OneOf(&["uncompressed", "zstd", "lz4", "snappy", "gzip", "producer"]), PerBroker, Brokers, "The codec in which batches are stored; producer keeps the producer's codec.").inherits("compression.type") => compression_type: CompressionType,
    key("compression.zstd.level", Int, Is("3"), Between(-131072, 22), PerBroker, Brokers, "The zstd level for batches that the broker compresses.").inherits("compression.zstd.level"),
    key("delete.retention.ms", Long, Is("86400000"), AtLeast(0), PerBroker, Brokers, "How long a compacted topic keeps a tombstone.").inherits("log.cleaner.delete.retention.ms") => delete_retention_ms: i64,
    key("errors.deadletterqueue.group.enable", Boolean, Is("false"), Any, PerBroker, Brokers, "Whether share groups may use the topic for their dead letters.") => errors_deadletterqueue_group_enable: bool,
    key("file.delete.delay.ms", Long, Is("60000"), AtLeast(0), PerBroker, Brokers, "How long a deleted file is kept under another name.").inherits("log.segment.delete.delay.ms") => file_delete_delay_ms: i64,
    key("flush.messages", Long, Is("9223372036854775807"), AtLeast(1), PerBroker, Brokers, "After this many records, a partition is flushed to disk before the records are acknowledged. Concurrent writers share a flush.").inherits("log.flush.interval.messages") => flush_messages: i64,
    key("flush.ms", Long, Is("9223372036854775807"), AtLeast(0), PerBroker, Brokers, "The maximum time before records are flushed to disk in the background.").inherits("log.flush.interval.ms") => flush_ms: i64,
    key("follower.replication.throttled.replicas", List, Is(""), ThrottledReplicas, PerBroker, Brokers, "The followers that fetch at no more than follower.replication.throttled.rate, as partition:broker pairs; * means all."),
    key("index.interval.bytes", Int, Is("4096"), AtLeast(0), PerBroker, Brokers, "The number of record bytes between two index entries.").inherits("log.index.interval.bytes") => index_interval_bytes: i32,
    internal("internal.segment.bytes", Int, Null, Any, PerBroker, Brokers, "The segment size, without the lower bound of segment.bytes."),
    key("leader.replication.throttled.replicas", List, Is(""), ThrottledReplicas, PerBroker, Brokers, "The leaders that serve followers at no more than leader.replication.throttled.rate, as partition:broker pairs; * means all."),
    key("local.retention.bytes", Long, Is("-2"), AtLeast(-2), PerBroker, Brokers, "The size above which a tiered partition's oldest local segments are deleted once they are in remote storage; -2 means retention.bytes.").inherits("log.local.retention.bytes") => local_retention_bytes: i64,
    key("local.retention.ms", Long, Is("-2"), AtLeast(-2), PerBroker, Brokers, "How long a tiered partition keeps local segments that are in remote storage; -2 means retention.ms.").inherits("log.local.retention.ms") => local_retention_ms: i64,
    key("max.compaction.lag.ms", Long, Is("9223372036854775807"), AtLeast(1), PerBroker, Brokers, "The maximum time that a record stays ineligible for compaction.").inherits("log.cleaner.max.compaction.lag.ms") => max_compaction_lag_ms: i64,
    key("max.decompressed.message.bytes", Int, Is("2147483639"), Between(1, 2147483639), PerBroker, Brokers, "The maximum size of a produced record in a compressed batch, after decompression.").inherits("max.decompressed.message.bytes") => max_decompressed_message_bytes: i32,
    key("max.message.bytes", Int, Is("1048588"), AtLeast(0), PerBroker, Brokers, "The maximum size of a record batch.").inherits("message.max.bytes") => max_message_bytes: i32,
    key("message.timestamp.after.max.ms", Long, Is("3600000"), AtLeast(0), PerBroker, Brokers, "How far a record's timestamp may be ahead of the broker's clock.").inherits("log.message.timestamp.after.max.ms") => message_timestamp_after_max_ms: i64,
    key("message.timestamp.before.max.ms", Long, Is("9223372036854775807"), AtLeast(0), PerBroker, Brokers, "How far a record's timestamp may be behind the broker's clock.").inherits("log.message.timestamp.before.max.ms") => message_timestamp_before_max_ms: i64,
    key("message.timestamp.type", Str, Is("CreateTime"), OneOf(&["CreateTime", "LogAppendTime"]), PerBroker, Brokers, "Whether a record keeps the producer's timestamp or gets the time of its append.").inherits("log.message.timestamp.type") => message_timestamp_type: TimestampType,
    key("min.cleanable.dirty.ratio", Double, Is("0.5"), Between(0, 1), PerBroker, Brokers, "The fraction of a log that must be uncompacted before the cleaner compacts it.").inherits("log.cleaner.min.cleanable.ratio") => min_cleanable_dirty_ratio: f64,
    key("min.compaction.lag.ms", Long, Is("0"), AtLeast(0), PerBroker, Brokers, "The minimum time that a record stays uncompacted.").inherits("log.cleaner.min.compaction.lag.ms") => min_compaction_lag_ms: i64,
    key("min.insync.replicas", Int, Is("1"), AtLeast(1), PerBroker, Nodes, "With fewer in-sync replicas than this, the leader refuses acks=all and the high watermark stops.").inherits("min.insync.replicas") => min_insync_replicas: i32,
    key("preallocate", Boolean, Is("false"), Any, PerBroker, Nowhere, "A segment file grows with its records, and the broker reserves no disk space ahead of them.").inherits("log.preallocate"),
    key("remote.copy.lag.bytes", Long, Is("-1"), AtLeast(-1), PerBroker, Brokers, "A segment is copied to remote storage once the newer ones have this size; -1 means the local retention.").inherits("log.remote.copy.lag.bytes") => remote_copy_lag_bytes: i64,
    key("remote.copy.lag.ms", Long, Is("0"), AtLeast(-1), PerBroker, Brokers, "A segment is copied to remote storage once its newest record has this age; -1 means the local retention.").inherits("log.remote.copy.lag.ms") => remote_copy_lag_ms: i64,
    key("remote.log.copy.disable", Boolean, Is("false"), Any, PerBroker, Brokers, "Whether a tiered topic stops copying segments. Its remote records stay readable until they expire.") => remote_log_copy_disable: bool,
    key("remote.log.delete.on.disable", Boolean, Is("false"), Any, PerBroker, Brokers, "Whether remote.storage.enable may be set back to false, which deletes the topic's remote records.") => remote_log_delete_on_disable: bool,
    key("remote.storage.enable", Boolean, Is("false"), Any, PerBroker, Brokers, "Whether the topic's sealed segments are copied to remote storage.") => remote_storage_enable: bool,
    key("retention.bytes", Long, Is("-1"), Any, PerBroker, Brokers, "The size above which a partition's oldest segments are deleted; -1 means no limit.").inherits("log.retention.bytes") => retention_bytes: i64,
    key("retention.ms", Long, Is("604800000"), AtLeast(-1), PerBroker, Brokers, "How long records are kept; -1 means no limit.").inherits("log.retention.ms") => retention_ms: i64,
    key("segment.bytes", Int, Is("1073741824"), AtLeast(1048576), PerBroker, Brokers, "The size at which a segment is rolled.").inherits("log.segment.bytes") => segment_bytes: i32,
    key("segment.index.bytes", Int, Is("10485760"), AtLeast(4), PerBroker, Brokers, "The maximum size of an index file.").inherits("log.index.size.max.bytes") => segment_index_bytes: i32,
    key("segment.jitter.ms", Long, Is("0"), AtLeast(0), PerBroker, Brokers, "The maximum random time by which a segment is rolled early, so that segments do not all roll at once.").inherits("log.roll.jitter.ms") => segment_jitter_ms: i64,
    key("segment.ms", Long, Is("604800000"), AtLeast(1), PerBroker, Brokers, "The age at which a segment is rolled even if it is not full.").inherits("log.roll.ms") => segment_ms: i64,
    key("unclean.leader.election.enable", Boolean, Is("false"), Any, PerBroker, Controllers, "Whether a replica that may lack committed records can become the leader when no other replica is available.").inherits("unclean.leader.election.enable"),
}
