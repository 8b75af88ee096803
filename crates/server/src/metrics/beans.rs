//! Kafka's MBeans, and the source of each one's value. `naming` derives their Prometheus names.

use std::borrow::Cow;
use std::collections::BTreeMap;

use broker::lifecycle::State;
use broker::{BrokerStatus, LatencySample, LogInCounts, PartitionStatus, RecentValues, TopicTraffic};
use protocol::api::ApiKey;

use super::Facts;
use super::measures::{Histogram, Times};

/// A broker with more replicas than this reports per topic instead of per partition, to bound the size of the page.
pub const PARTITIONS_MAX: usize = 10_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    Gauge,
    /// A gauge with the labels `topic` and `partition`.
    PartitionGauge,
    /// A gauge from 0 to 1, although its name says percent.
    Percent,
    /// A meter of nanoseconds, whose rate is a share from 0 to 1.
    PercentMeter,
    /// A count of events. Its name ends with PerSec.
    Meter,
    /// Quantiles and a count.
    Histogram,
    /// An attribute of a group of Kafka's own sensors, not a bean of its own.
    Sensor,
}

/// `kafka.DOMAIN:type=KIND,name=NAME`.
pub struct Bean {
    pub domain: &'static str,
    pub kind: &'static str,
    pub name: &'static str,
    pub shape: Shape,
    pub about: &'static str,
    pub read: for<'a> fn(&'a Facts, &mut Rows<'a>),
}

pub enum Value<'a> {
    Number(f64),
    Meter {
        rate: f64,
        count: f64,
    },
    /// The second field converts the recorded values to the unit of the bean.
    Histogram(&'a Histogram, f64),
    Recent(&'a RecentValues),
}

pub type Labels<'a> = Vec<(&'static str, Cow<'a, str>)>;

#[derive(Default)]
pub struct Rows<'a>(pub Vec<(Labels<'a>, Value<'a>)>);

impl<'a> Rows<'a> {
    fn one(&mut self, value: impl Number) {
        self.with(Vec::new(), value);
    }

    /// Adds no row if the value is unknown.
    fn maybe(&mut self, value: Option<impl Number>) {
        value.into_iter().for_each(|value| self.one(value));
    }

    fn with(&mut self, labels: Labels<'a>, value: impl Number) {
        self.0.push((labels, Value::Number(value.number())));
    }

    fn broker(&mut self, facts: &'a Facts, value: impl Fn(&'a BrokerStatus) -> usize) {
        self.maybe(facts.node.broker.as_ref().map(value));
    }

    /// Counts the led partitions that match.
    fn led(&mut self, facts: &'a Facts, matches: impl Fn(&PartitionStatus) -> bool) {
        self.broker(facts, |broker| broker.partitions.iter().filter(|p| p.is_leader && matches(p)).count());
    }

    /// `sums` says whether a topic's values can be added up on a broker with many replicas.
    fn partitions(&mut self, facts: &'a Facts, sums: bool, value: impl Fn(&PartitionStatus) -> Option<i64>) {
        let partitions = facts.node.broker.iter().flat_map(|broker| &broker.partitions);
        let values = partitions.filter_map(|p| Some((p, value(p)?)));
        if facts.replicas() <= PARTITIONS_MAX {
            for (p, value) in values {
                let labels = vec![("topic", p.topic.as_str().into()), ("partition", p.partition.to_string().into())];
                self.with(labels, value);
            }
        } else if sums {
            let mut topics: BTreeMap<&str, i64> = BTreeMap::new();
            values.for_each(|(p, value)| *topics.entry(&p.topic).or_default() += value);
            topics.into_iter().for_each(|(topic, value)| self.with(vec![("topic", topic.into())], value));
        }
    }

    /// The sum of all topics has no label, as in Kafka.
    fn traffic(&mut self, facts: &'a Facts, value: fn(&TopicTraffic) -> u64) {
        let Some(broker) = &facts.node.broker else { return };
        self.one(value(&facts.traffic.total()));
        let names: BTreeMap<_, &str> = broker.partitions.iter().map(|p| (p.topic_id, p.topic.as_str())).collect();
        for (id, traffic) in &facts.traffic.topics {
            if let Some(name) = names.get(id) {
                self.with(vec![("topic", (*name).into())], value(traffic));
            }
        }
    }

    fn requests(&mut self, facts: &'a Facts, unit: f64, histogram: fn(&Times) -> &Histogram) {
        for (request, times) in facts.metrics.times() {
            self.0.push((vec![("request", request.into())], Value::Histogram(histogram(times), unit)));
        }
    }

    fn groups(&mut self, facts: &'a Facts, states: &[&str]) {
        self.broker(facts, |_| facts.group_counts.count(|_, state| states.is_empty() || states.contains(&state)));
    }

    /// Counts the groups for each value of a label. `value_of` gets a group's kind and state.
    fn groups_by(
        &mut self,
        facts: &'a Facts,
        label: &'static str,
        values: &[&'static str],
        value_of: fn(&'static str, &'static str) -> Option<&'static str>,
    ) {
        for value in values.iter().filter(|_| facts.node.broker.is_some()) {
            let count = facts.group_counts.count(|kind, state| value_of(kind, state) == Some(value));
            self.with(vec![(label, (*value).into())], count);
        }
    }

    fn pruned_offsets(&mut self, facts: &'a Facts) {
        for (partition, offset) in &facts.share_coordinator.pruned_offsets {
            self.with(
                vec![("topic", "__share_group_state".into()), ("partition", partition.to_string().into())],
                *offset,
            );
        }
    }

    fn listeners(&mut self, facts: &'a Facts, value: impl Fn(&super::ListenerFacts) -> Option<f64>) {
        for listener in &facts.listeners {
            if let Some(value) = value(listener) {
                // Connections move between threads, so all of them count for processor 0.
                let labels = vec![("listener", listener.name.as_str().into()), ("networkProcessor", "0".into())];
                self.with(labels, value);
            }
        }
    }
}

pub trait Number {
    fn number(self) -> f64;
}

macro_rules! numbers {
    ($($type:ty)*) => {
        $(impl Number for $type {
            fn number(self) -> f64 {
                self as f64
            }
        })*
    };
}
numbers!(f64 i64 i32 u64 usize);

impl Number for bool {
    fn number(self) -> f64 {
        f64::from(u8::from(self))
    }
}

macro_rules! beans {
    ($($domain:literal $kind:literal $name:literal $shape:ident $about:literal $read:expr;)*) => {
        &[$(Bean { domain: $domain, kind: $kind, name: $name, shape: Shape::$shape, about: $about, read: $read },)*]
    };
}

/// 1 starting, 2 recovery, 3 running, 6 shutting down, 7 shut down.
fn broker_state(state: State) -> i32 {
    match state {
        State::Registering => 1,
        State::Recovery => 2,
        State::Running => 3,
        State::ShuttingDown => 6,
        State::Released => 7,
    }
}

fn request_name(key: i16) -> &'static str {
    ApiKey::try_from(key).map_or("Unknown", ApiKey::name)
}

#[rustfmt::skip]
pub const BEANS: &[Bean] = beans! {
    "controller" "KafkaController" "ActiveControllerCount" Gauge "Whether this node is the active controller." |f, out| out.one(f.node.active_controller);
    "controller" "KafkaController" "OfflinePartitionsCount" Gauge "Partitions without a leader." |f, out| out.maybe(f.cluster.map(|c| c.offline_partitions));
    "controller" "KafkaController" "PreferredReplicaImbalanceCount" Gauge "Partitions whose leader is not the preferred replica." |f, out| out.maybe(f.cluster.map(|c| c.imbalanced_partitions));
    "controller" "KafkaController" "GlobalTopicCount" Gauge "Topics in the cluster." |f, out| out.maybe(f.cluster.map(|c| c.topics));
    "controller" "KafkaController" "GlobalPartitionCount" Gauge "Partitions in the cluster." |f, out| out.maybe(f.cluster.map(|c| c.partitions));
    "controller" "KafkaController" "ActiveBrokerCount" Gauge "Registered brokers that are not fenced." |f, out| out.maybe(f.cluster.map(|c| c.active_brokers));
    "controller" "KafkaController" "FencedBrokerCount" Gauge "Registered brokers that are fenced." |f, out| out.maybe(f.cluster.map(|c| c.fenced_brokers));
    "controller" "KafkaController" "LastAppliedRecordOffset" Gauge "Last offset of the metadata log that this controller has applied." |f, out| out.maybe(f.cluster.map(|_| f.node.metadata_offset));
    "controller" "ControllerStats" "UncleanLeaderElectionsPerSec" Meter "Elections of leaders that may lack committed records." |f, out| out.maybe(f.cluster.map(|c| c.unclean_elections));
    "server" "raft-metrics" "current-leader" Sensor "Leader of the metadata quorum, -1 if unknown." |f, out| out.one(f.node.quorum.leader.unwrap_or(-1));
    "server" "raft-metrics" "current-epoch" Sensor "Epoch of the metadata quorum." |f, out| out.one(f.node.quorum.epoch);
    "server" "raft-metrics" "current-vote" Sensor "The candidate that this node voted for in this epoch, -1 if none." |f, out| out.one(f.node.quorum.vote.unwrap_or(-1));
    "server" "raft-metrics" "current-state" Sensor "Always 1; the label holds this node's role in the metadata quorum." |f, out| out.with(vec![("current_state", f.node.quorum.role.to_ascii_lowercase().into())], 1);
    "server" "raft-metrics" "high-watermark" Sensor "Committed end of the metadata log, -1 if unknown." |f, out| out.one(f.node.quorum.high_watermark);
    "server" "raft-metrics" "log-end-offset" Sensor "End of the metadata log on this node." |f, out| out.one(f.node.quorum.log_end);
    "server" "raft-metrics" "log-end-epoch" Sensor "Epoch of the last record of the metadata log on this node." |f, out| out.one(f.node.quorum.log_end_epoch);
    "server" "raft-metrics" "number-of-voters" Sensor "Voters of the metadata quorum." |f, out| out.one(f.node.quorum.voters);
    "server" "raft-metrics" "append-records-rate" Sensor "Records per second that this node appends to the metadata log as its leader." |f, out| out.maybe(f.metadata_per_second.map(|rate| if f.node.quorum.is_leader { rate } else { 0.0 }));
    "server" "raft-metrics" "fetch-records-rate" Sensor "Records per second that this node fetches from the leader of the metadata log." |f, out| out.maybe(f.metadata_per_second.map(|rate| if f.node.quorum.is_leader { 0.0 } else { rate }));
    "server" "raft-metrics" "commit-latency-avg" Sensor "Average ms from an append to its commit on the quorum's leader; NaN without recent commits." |f, out| out.average(f.node.quorum.commit_latency);
    "server" "raft-metrics" "commit-latency-max" Sensor "Longest recent time from an append to its commit, in ms; NaN without recent commits." |f, out| out.maximum(f.node.quorum.commit_latency);
    "server" "raft-metrics" "election-latency-avg" Sensor "Average ms that this voter was without a leader; NaN without recent elections." |f, out| out.average(f.node.quorum.election_latency);
    "server" "raft-metrics" "election-latency-max" Sensor "Longest recent time that this voter was without a leader, in ms; NaN without recent elections." |f, out| out.maximum(f.node.quorum.election_latency);
    "server" "raft-channel-metrics" "request-total" Sensor "Requests to other members of the metadata quorum." |f, out| out.one(f.node.quorum.channel.requests);
    "server" "raft-channel-metrics" "response-total" Sensor "Responses from other members of the metadata quorum." |f, out| out.one(f.node.quorum.channel.responses);
    "server" "raft-channel-metrics" "outgoing-byte-total" Sensor "Bytes of requests to other members of the metadata quorum." |f, out| out.one(f.node.quorum.channel.bytes_out);
    "server" "raft-channel-metrics" "incoming-byte-total" Sensor "Bytes of responses from other members of the metadata quorum." |f, out| out.one(f.node.quorum.channel.bytes_in);
    "server" "group-coordinator-metrics" "group-count" Sensor "Groups that this broker coordinates, by protocol." |f, out| out.groups_by(f, "protocol", &["classic", "consumer", "share", "streams"], |kind, _| Some(kind));
    "server" "group-coordinator-metrics" "share-group-count" Sensor "Share groups that this broker coordinates, by state." |f, out| out.groups_by(f, "state", &["Empty", "Stable", "Dead"], |kind, state| (kind == "share").then_some(state));
    "server" "group-coordinator-metrics" "streams-group-count" Sensor "Streams groups that this broker coordinates, by state." |f, out| out.groups_by(f, "state", &["Empty", "NotReady", "Assigning", "Reconciling", "Stable", "Dead"], |kind, state| (kind == "streams").then_some(state));
    "server" "group-coordinator-metrics" "share-group-rebalance-count" Sensor "Group epochs that heartbeats of share groups have bumped." |f, out| out.broker(f, |_| f.share_coordinator.rebalances as usize);
    "server" "share-coordinator-metrics" "write-total" Sensor "Writes of a share partition's state that this share coordinator has received." |f, out| out.broker(f, |_| f.share_coordinator.writes as usize);
    "server" "share-coordinator-metrics" "write-latency-avg" Sensor "Average ms until such a write is committed; NaN without recent writes." |f, out| f.node.broker.iter().for_each(|_| out.average(f.share_coordinator.write_latency));
    "server" "share-coordinator-metrics" "write-latency-max" Sensor "Longest recent time until such a write was committed, in ms; NaN without recent writes." |f, out| f.node.broker.iter().for_each(|_| out.maximum(f.share_coordinator.write_latency));
    "server" "share-coordinator-metrics" "last-pruned-offset" Sensor "The offset below which the share coordinator has last deleted a partition of its topic." |f, out| out.pruned_offsets(f);
    "server" "broker-metadata-metrics" "last-applied-record-offset" Sensor "Last offset of the metadata log that this broker has applied." |f, out| out.broker_offset(f);
    "server" "group-coordinator-metrics" "streams-group-rebalance-count" Sensor "Group epochs that heartbeats of streams groups have bumped." |f, out| out.broker(f, |b| b.streams_rebalances as usize);
    "server" "KafkaServer" "BrokerState" Gauge "1 starting, 2 recovery, 3 running, 6 shutting down, 7 shut down." |f, out| out.maybe(f.node.broker.as_ref().map(|b| broker_state(b.state)));
    "server" "KafkaServer" "linux-disk-read-bytes" Gauge "Bytes that this process has read from disk." |f, out| out.maybe(f.process.disk_read);
    "server" "KafkaServer" "linux-disk-write-bytes" Gauge "Bytes that this process has written to disk." |f, out| out.maybe(f.process.disk_written);
    "server" "KafkaServer" "linux-disk-cancelled-write-bytes" Gauge "Bytes that this process has written, and that were deleted before they reached the disk." |f, out| out.maybe(f.process.disk_cancelled);
    "server" "KafkaServer" "linux-disk-rchar" Gauge "Bytes that this process has read with system calls, also from the page cache." |f, out| out.maybe(f.process.chars_read);
    "server" "KafkaServer" "linux-disk-wchar" Gauge "Bytes that this process has written with system calls, also to the page cache." |f, out| out.maybe(f.process.chars_written);
    "server" "KafkaServer" "linux-disk-syscr" Gauge "System calls of this process that read." |f, out| out.maybe(f.process.read_calls);
    "server" "KafkaServer" "linux-disk-syscw" Gauge "System calls of this process that write." |f, out| out.maybe(f.process.write_calls);
    "server" "ReplicaManager" "PartitionCount" Gauge "Replicas on this broker." |f, out| out.broker(f, |b| b.partitions.len());
    "server" "ReplicaManager" "LeaderCount" Gauge "Partitions that this broker leads." |f, out| out.led(f, |_| true);
    "server" "ReplicaManager" "UnderReplicatedPartitions" Gauge "Led partitions with replicas out of sync." |f, out| out.led(f, |p| p.isr.len() < p.replicas);
    "server" "ReplicaManager" "UnderMinIsrPartitionCount" Gauge "Led partitions below min.insync.replicas." |f, out| out.led(f, |p| p.under_min_isr);
    "server" "ReplicaManager" "AtMinIsrPartitionCount" Gauge "Led partitions whose ISR size equals min.insync.replicas." |f, out| out.led(f, |p| p.at_min_isr);
    "server" "ReplicaManager" "OfflineReplicaCount" Gauge "Replicas in offline log directories." |f, out| out.broker(f, |b| b.offline_replicas);
    "server" "ReplicaManager" "IsrShrinksPerSec" Meter "ISR shrinks of led partitions." |f, out| out.maybe(f.node.broker.as_ref().map(|b| b.isr_changes.shrinks));
    "server" "ReplicaManager" "IsrExpandsPerSec" Meter "ISR expansions of led partitions." |f, out| out.maybe(f.node.broker.as_ref().map(|b| b.isr_changes.expands));
    "server" "ReplicaFetcherManager" "MaxLag" Gauge "Largest lag of a follower on this broker, in records." |f, out| out.max_lag(f);
    "server" "DelayedOperationPurgatory" "PurgatorySize" Gauge "Requests that wait for followers, for records, or for a disk." |f, out| out.purgatory(f);
    "server" "FetchSessionCache" "NumIncrementalFetchSessions" Gauge "Fetch sessions of consumers and followers." |f, out| out.broker(f, |b| b.fetch_sessions);
    "server" "FetchSessionCache" "NumIncrementalFetchPartitionsCached" Gauge "Partitions in all fetch sessions." |f, out| out.broker(f, |b| b.fetch_session_partitions);
    "server" "BrokerTopicMetrics" "MessagesInPerSec" Meter "Records that clients wrote." |f, out| out.traffic(f, |t| t.messages_in);
    "server" "BrokerTopicMetrics" "BytesInPerSec" Meter "Bytes that clients wrote." |f, out| out.traffic(f, |t| t.bytes_in);
    "server" "BrokerTopicMetrics" "BytesOutPerSec" Meter "Bytes that clients read." |f, out| out.traffic(f, |t| t.bytes_out);
    "server" "BrokerTopicMetrics" "ReplicationBytesInPerSec" Meter "Bytes fetched from leaders." |f, out| out.traffic(f, |t| t.replication_bytes_in);
    "server" "BrokerTopicMetrics" "ReplicationBytesOutPerSec" Meter "Bytes that followers read." |f, out| out.traffic(f, |t| t.replication_bytes_out);
    "server" "BrokerTopicMetrics" "TotalProduceRequestsPerSec" Meter "Produce requests, counted per partition." |f, out| out.traffic(f, |t| t.produced);
    "server" "BrokerTopicMetrics" "FailedProduceRequestsPerSec" Meter "Failed produce requests, counted per partition." |f, out| out.traffic(f, |t| t.produce_failures);
    "server" "BrokerTopicMetrics" "TotalFetchRequestsPerSec" Meter "Fetch responses, counted per partition." |f, out| out.traffic(f, |t| t.fetched);
    "server" "BrokerTopicMetrics" "FailedFetchRequestsPerSec" Meter "Fetch responses with an error, counted per partition." |f, out| out.traffic(f, |t| t.fetch_failures);
    "server" "BrokerTopicMetrics" "TotalShareFetchRequestsPerSec" Meter "ShareFetch responses, counted per topic that they list." |f, out| out.traffic(f, |t| t.share_fetches);
    "server" "BrokerTopicMetrics" "FailedShareFetchRequestsPerSec" Meter "ShareFetch responses with an error, counted per topic." |f, out| out.traffic(f, |t| t.share_fetch_failures);
    "server" "BrokerTopicMetrics" "TotalShareAcknowledgementRequestsPerSec" Meter "Requests with acknowledgements of a share group, counted per topic." |f, out| out.traffic(f, |t| t.share_acknowledgements);
    "server" "BrokerTopicMetrics" "FailedShareAcknowledgementRequestsPerSec" Meter "Requests with refused acknowledgements, counted per topic." |f, out| out.traffic(f, |t| t.share_acknowledgement_failures);
    "server" "BrokerTopicMetrics" "RemoteCopyBytesPerSec" Meter "Bytes of segments that were copied to remote storage." |f, out| out.remote_traffic(f, |t| t.copies.bytes);
    "server" "BrokerTopicMetrics" "RemoteCopyRequestsPerSec" Meter "Copies of a segment that have ended." |f, out| out.remote_traffic(f, |t| t.copies.requests);
    "server" "BrokerTopicMetrics" "RemoteCopyErrorsPerSec" Meter "Failed copies of a segment." |f, out| out.remote_traffic(f, |t| t.copies.errors);
    "server" "BrokerTopicMetrics" "RemoteFetchBytesPerSec" Meter "Bytes of records that were read from remote storage." |f, out| out.remote_traffic(f, |t| t.fetches.bytes);
    "server" "BrokerTopicMetrics" "RemoteFetchRequestsPerSec" Meter "Reads of records from remote storage, including those that the cache serves." |f, out| out.remote_traffic(f, |t| t.fetches.requests);
    "server" "BrokerTopicMetrics" "RemoteFetchErrorsPerSec" Meter "Failed reads of records from remote storage." |f, out| out.remote_traffic(f, |t| t.fetches.errors);
    "server" "BrokerTopicMetrics" "RemoteDeleteRequestsPerSec" Meter "Attempts to delete a remote segment." |f, out| out.remote_traffic(f, |t| t.deletions.requests);
    "server" "BrokerTopicMetrics" "RemoteDeleteErrorsPerSec" Meter "Failed deletions of one or more remote segments." |f, out| out.remote_traffic(f, |t| t.deletions.errors);
    "server" "BrokerTopicMetrics" "BuildRemoteLogAuxStateRequestsPerSec" Meter "Reads of the state with which a follower continues behind a remote segment." |f, out| out.remote_traffic(f, |t| t.restores.requests);
    "server" "BrokerTopicMetrics" "BuildRemoteLogAuxStateErrorsPerSec" Meter "Failed reads of that state." |f, out| out.remote_traffic(f, |t| t.restores.errors);
    "server" "BrokerTopicMetrics" "RemoteCopyLagBytes" Gauge "Bytes of the led partitions' rolled segments that have no copy yet." |f, out| out.remote_segments(f, |s| s.uncopied.bytes);
    "server" "BrokerTopicMetrics" "RemoteCopyLagSegments" Gauge "Rolled segments of the led partitions that have no copy yet." |f, out| out.remote_segments(f, |s| s.uncopied.segments);
    "server" "BrokerTopicMetrics" "RemoteDeleteLagBytes" Gauge "Bytes of the led partitions' remote segments that wait for their deletion." |f, out| out.remote_segments(f, |s| s.to_delete.bytes);
    "server" "BrokerTopicMetrics" "RemoteDeleteLagSegments" Gauge "Remote segments of the led partitions that wait for their deletion." |f, out| out.remote_segments(f, |s| s.to_delete.segments);
    "server" "BrokerTopicMetrics" "RemoteLogSizeBytes" Gauge "Bytes of the led partitions' remote segments, before the store's compression." |f, out| out.remote_segments(f, |s| s.remote.bytes);
    "server" "BrokerTopicMetrics" "RemoteLogMetadataCount" Gauge "Segments of the led partitions that `__remote_log_metadata` lists." |f, out| out.remote_segments(f, |s| s.listed);
    "server" "ShareSessionCache" "ShareSessionsCount" Gauge "Share sessions." |f, out| out.broker(f, |b| b.shares.sessions);
    "server" "ShareSessionCache" "SharePartitionsCount" Gauge "Partitions in all share sessions." |f, out| out.broker(f, |b| b.shares.session_partitions);
    "server" "ShareSessionCache" "ShareSessionEvictionsPerSec" Meter "Share sessions that ended because their connection closed." |f, out| out.maybe(f.node.broker.as_ref().map(|b| b.shares.session_evictions));
    "server" "ShareGroupMetrics" "RecordAcknowledgementsPerSec" Meter "Records that share consumers have acknowledged, by the type of the acknowledgement." |f, out| out.acknowledgements(f);
    "server" "ShareGroupMetrics" "PartitionLoadTimeMs" Histogram "Time to load a share partition, over the last 64 loads." |f, out| out.share_load_times(f);
    "server" "ShareGroupMetrics" "RequestTopicPartitionsFetchRatio" Histogram "Percentage of a ShareFetch's partitions that had room for more records in flight, over the group's last 64 fetches." |f, out| out.share_groups(f, |g| Value::Recent(&g.fetch_ratio));
    "server" "ShareGroupMetrics" "DeadLetterQueueRecordCount" Meter "Records that were written to a group's dead-letter topic." |f, out| out.share_groups(f, |g| Value::Number(g.dead_letters.number()));
    "server" "ShareGroupMetrics" "DeadLetterQueueTotalProduceRequestsPerSec" Meter "Produce requests to a group's dead-letter topic." |f, out| out.share_groups(f, |g| Value::Number(g.dead_letter_requests.number()));
    "server" "ShareGroupMetrics" "DeadLetterQueueFailedProduceRequestsPerSec" Meter "Failed produce requests to a group's dead-letter topic." |f, out| out.share_groups(f, |g| Value::Number(g.dead_letter_failures.number()));
    "server" "SharePartitionMetrics" "InFlightMessageCount" Gauge "Records between a share partition's start offset and its last acquired record." |f, out| out.share_partitions(f, |p| Value::Number(p.in_flight_records.number()));
    "server" "SharePartitionMetrics" "InFlightBatchCount" Gauge "Ranges of records in flight that have one state." |f, out| out.share_partitions(f, |p| Value::Number(p.in_flight_ranges.number()));
    "server" "SharePartitionMetrics" "InFlightBatchMessageCount" Histogram "Records in each of the last 64 newly acquired ranges." |f, out| out.share_partitions(f, |p| Value::Recent(&p.acquired_sizes));
    "server" "SharePartitionMetrics" "AcquisitionLockTimeoutPerSec" Meter "Records whose lock has expired." |f, out| out.share_partitions(f, |p| Value::Number(p.lock_timeouts.number()));
    "server" "KafkaRequestHandlerPool" "RequestHandlerAvgIdlePercent" PercentMeter "Share of the last minute that this node was idle, 0 to 1. The count is the idle time in nanoseconds." |f, out| out.idle(f);
    "server" "socket-server-metrics" "connection-count" Sensor "Open connections." |f, out| out.listeners(f, |l| Some(l.open as f64));
    "server" "socket-server-metrics" "connection-creation-total" Sensor "Connections accepted." |f, out| out.listeners(f, |l| Some(l.taken as f64));
    "server" "socket-server-metrics" "connection-creation-rate" Sensor "Connections accepted per second." |f, out| out.listeners(f, |l| l.taken_per_second);
    "server" "socket-server-metrics" "connection-close-total" Sensor "Connections closed." |f, out| out.listeners(f, |l| Some((l.taken - l.open as u64) as f64));
    "server" "socket-server-metrics" "successful-authentication-total" Sensor "Successful authentications." |f, out| out.log_ins(f, |c| c.successful);
    "server" "socket-server-metrics" "failed-authentication-total" Sensor "Failed authentications, such as wrong credentials or untrusted certificates." |f, out| out.log_ins(f, |c| c.failed);
    "server" "socket-server-metrics" "successful-reauthentication-total" Sensor "Successful re-authentications." |f, out| out.log_ins(f, |c| c.renewed);
    "server" "socket-server-metrics" "failed-reauthentication-total" Sensor "Failed re-authentications." |f, out| out.log_ins(f, |c| c.renewals_failed);
    "server" "socket-server-metrics" "expired-connections-killed-count" Sensor "Connections closed because they were used after their session expired." |f, out| out.log_ins(f, |c| c.expired);
    "network" "SocketServer" "NetworkProcessorAvgIdlePercent" Percent "Equals RequestHandlerAvgIdlePercent, because the same threads do both jobs." |f, out| out.one(f.idle);
    "network" "RequestMetrics" "RequestsPerSec" Meter "Requests received, by API and version." |f, out| out.request_counts(f);
    "network" "RequestMetrics" "TotalTimeMs" Histogram "Recent times from request to response, including the time that a fetch waits for records." |f, out| out.requests(f, 1.0, |t| &t.total_ms);
    "network" "RequestMetrics" "LocalTimeMs" Histogram "Recent processing times of requests." |f, out| out.requests(f, 0.001, |t| &t.local_us);
    "network" "RequestMetrics" "RequestBytes" Histogram "Recent request sizes." |f, out| out.requests(f, 1.0, |t| &t.bytes);
    "log" "LogFlushStats" "LogFlushRateAndTimeMs" Histogram "Recent durations of log flushes." |f, out| out.flushes(f);
    "log" "LogManager" "OfflineLogDirectoryCount" Gauge "Offline log directories." |f, out| out.broker(f, |b| b.offline_dirs);
    "log" "LogManager" "CordonedLogDirectoryCount" Gauge "Cordoned log directories, which get no new replicas." |f, out| out.broker(f, |b| b.cordoned_dirs);
    "log" "LogCleanerManager" "uncleanable-partitions-count" Gauge "Logs that the cleaner skips for a while after a failure. With several log directories, this is their sum." |f, out| out.uncleanable(f);
    "log" "LogCleanerManager" "max-dirty-percent" Gauge "Dirty percentage of the dirtiest log at the cleaner's last check." |f, out| out.broker(f, |b| b.cleaner.dirty_percent_max as usize);
    "log" "LogCleaner" "cleaner-recopy-percent" Gauge "Percentage of the bytes read that compaction kept." |f, out| out.broker(f, |b| (b.cleaner.bytes_written.saturating_mul(100) / b.cleaner.bytes_read.max(1)) as usize);
    "log" "LogCleaner" "max-clean-time-secs" Gauge "Longest pass of the log cleaner so far." |f, out| out.broker(f, |b| (b.cleaner.pass_ms_max / 1000) as usize);
    "log" "Log" "Size" PartitionGauge "Size of a replica in bytes. Brokers with more than 10000 replicas report the sum per topic." |f, out| out.partitions(f, true, |p| Some(p.size_bytes as i64));
    "log" "Log" "LogEndOffset" PartitionGauge "Log end offset of a replica." |f, out| out.partitions(f, false, |p| Some(p.log_end));
    "log" "Log" "LogStartOffset" PartitionGauge "Log start offset of a replica." |f, out| out.partitions(f, false, |p| Some(p.log_start));
    "log" "Log" "NumLogSegments" PartitionGauge "Segments of a replica." |f, out| out.partitions(f, true, |p| Some(p.segments as i64));
    "log.remote" "RemoteLogManager" "RemoteLogReaderFetchRateAndTimeMs" Histogram "Durations of the last 64 reads of records from remote storage." |f, out| out.tiering(f, |t| Value::Recent(&t.read_ms));
    "log.remote" "RemoteStorageThreadPool" "RemoteLogReaderTaskQueueSize" Gauge "Reads of remote records that wait for a thread or for the quota." |f, out| out.tiering(f, |t| Value::Number(t.waiting_reads.number()));
    "cluster" "Partition" "UnderReplicated" PartitionGauge "1 for a led partition with replicas out of sync." |f, out| out.partitions(f, true, |p| p.is_leader.then_some(i64::from(p.isr.len() < p.replicas)));
    "cluster" "Partition" "UnderMinIsr" PartitionGauge "1 for a led partition below min.insync.replicas." |f, out| out.partitions(f, true, |p| p.is_leader.then_some(p.under_min_isr.into()));
    "cluster" "Partition" "AtMinIsr" PartitionGauge "1 for a led partition whose ISR size equals min.insync.replicas." |f, out| out.partitions(f, true, |p| p.is_leader.then_some(p.at_min_isr.into()));
    "cluster" "Partition" "InSyncReplicasCount" PartitionGauge "ISR size of a led partition." |f, out| out.partitions(f, true, |p| p.is_leader.then_some(p.isr.len() as i64));
    "cluster" "Partition" "ReplicasCount" PartitionGauge "Replicas of a led partition." |f, out| out.partitions(f, true, |p| p.is_leader.then_some(p.replicas as i64));
    "cluster" "Partition" "LastStableOffsetLag" PartitionGauge "Records that open transactions hold back from read_committed consumers." |f, out| out.partitions(f, true, |p| p.is_leader.then_some(p.high_watermark - p.last_stable_offset));
    "coordinator.group" "GroupMetadataManager" "NumGroups" Gauge "Groups that this broker coordinates." |f, out| out.groups(f, &[]);
    "coordinator.group" "GroupMetadataManager" "NumGroupsStable" Gauge "Groups in the state Stable." |f, out| out.groups(f, &["Stable"]);
    "coordinator.group" "GroupMetadataManager" "NumGroupsEmpty" Gauge "Groups without members." |f, out| out.groups(f, &["Empty"]);
    "coordinator.group" "GroupMetadataManager" "NumGroupsPreparingRebalance" Gauge "Groups in the state PreparingRebalance or Assigning." |f, out| out.groups(f, &["PreparingRebalance", "Assigning"]);
    "coordinator.group" "GroupMetadataManager" "NumGroupsCompletingRebalance" Gauge "Groups in the state CompletingRebalance or Reconciling." |f, out| out.groups(f, &["CompletingRebalance", "Reconciling"]);
    "coordinator.group" "GroupMetadataManager" "NumOffsets" Gauge "Committed offsets of the groups that this broker coordinates." |f, out| out.broker(f, |_| f.group_counts.offsets);
};

/// The metrics of Kafka's dashboards that Zwirn does not have, and their replacements.
pub const ABSENT: &[(&str, &str)] = &[
    ("jvm_*", "Zwirn has no JVM. Use `process_resident_memory_bytes` and `process_cpu_seconds_total`."),
    (
        "kafka.network RequestChannel RequestQueueSize, ResponseQueueSize; RequestMetrics RequestQueueTimeMs, ResponseQueueTimeMs",
        "Zwirn has no request queue. Overload shows in RequestHandlerAvgIdlePercent and TotalTimeMs.",
    ),
    (
        "kafka.network RequestMetrics RemoteTimeMs, ThrottleTimeMs, ResponseSendTimeMs",
        "TotalTimeMs minus LocalTimeMs is the time that a request waited.",
    ),
    (
        "kafka.network RequestMetrics ErrorsPerSec",
        "Use FailedProduceRequestsPerSec and FailedFetchRequestsPerSec. The log has the details.",
    ),
    (
        "kafka.server ReplicaFetcherManager MinFetchRate",
        "A fetcher waits for its leader's records, so its rate says nothing. Use MaxLag.",
    ),
    (
        "kafka_server_socket_server_metrics_listener_NAME_networkprocessor_N_*",
        "The exporter's example rules put these labels into the name. Use the labels `listener` and `networkProcessor`.",
    ),
    (
        "The rate attributes of meters, such as OneMinuteRate, and the coordinators' write-rate and rebalance rates",
        "Apply `rate()` to the count.",
    ),
    (
        "kafka.server KafkaRequestHandlerPool ControlPlaneRequestHandlerAvgIdlePercent",
        "Use RequestHandlerAvgIdlePercent.",
    ),
    (
        "kafka.server:type=Produce|Fetch|Request, the quotas' sensors",
        "`zwirn configs --describe --entity-type clients` lists the quotas. Clients report their own throttle times.",
    ),
    (
        "kafka.server SharePartitionMetrics FetchLockTimeMs, FetchLockRatio; ShareGroupMetrics TopicPartitionsAcquireTimeMs",
        "A share partition has no fetch lock. RequestTopicPartitionsFetchRatio falls when too many records are in flight.",
    ),
    (
        "RemoteLogManagerTasksAvgIdlePercent, RemoteLogReaderAvgIdlePercent, the remote throttle times and ExpiresPerSec of remote requests",
        "Use RemoteCopyLagBytes, RemoteLogReaderTaskQueueSize and `zwirn_remote_problems`.",
    ),
    (
        "RemoteLogSizeComputationTime, RetentionSizeInPercent, LocalRetentionSizeInPercent",
        "Use RemoteLogSizeBytes and `zwirn_remote_local_bytes`.",
    ),
    ("zookeeper_*", "The metadata quorum replaces ZooKeeper. Use raft-metrics."),
];

impl<'a> Rows<'a> {
    fn broker_offset(&mut self, facts: &'a Facts) {
        self.maybe(facts.node.broker.as_ref().map(|_| facts.node.metadata_offset));
    }

    fn idle(&mut self, facts: &'a Facts) {
        self.0.push((Vec::new(), Value::Meter { rate: facts.idle, count: facts.idle_nanos }));
    }

    /// Without samples the value is NaN, as in Kafka.
    fn average(&mut self, sample: LatencySample) {
        self.one(sample.sum_ms as f64 / sample.count as f64);
    }

    fn maximum(&mut self, sample: LatencySample) {
        self.one(if sample.count == 0 { f64::NAN } else { sample.max_ms as f64 });
    }

    fn max_lag(&mut self, facts: &'a Facts) {
        let Some(broker) = &facts.node.broker else { return };
        let lag = broker.partitions.iter().filter_map(|p| p.behind).max().unwrap_or(0);
        self.with(vec![("clientId", "Replica".into())], lag);
    }

    fn purgatory(&mut self, facts: &'a Facts) {
        let Some(broker) = &facts.node.broker else { return };
        let waiting = &broker.waiting;
        for (operation, count) in [
            ("Produce", waiting.produces),
            ("Fetch", waiting.fetches),
            ("DeleteRecords", waiting.deletes),
            ("ShareFetch", broker.shares.waiting_fetches),
        ] {
            self.with(vec![("delayedOperation", operation.into())], count);
        }
    }

    fn request_counts(&mut self, facts: &'a Facts) {
        for ((key, version), count) in &facts.metrics.requests {
            let labels = vec![("request", request_name(*key).into()), ("version", version.to_string().into())];
            self.with(labels, *count);
        }
        // Kafka counts fetches a second time, as FetchConsumer or FetchFollower.
        for (request, times) in facts.metrics.fetches() {
            self.with(vec![("request", request.into())], times.total_ms.count);
        }
    }

    /// A listener without logins has a series of 0, as in Kafka.
    fn log_ins(&mut self, facts: &'a Facts, value: fn(&LogInCounts) -> u64) {
        let all = || facts.log_ins.iter().chain(facts.metrics.log_ins.iter());
        let labels = |listener: &'a str| vec![("listener", listener.into()), ("networkProcessor", "0".into())];
        for (listener, mechanism, counts) in all() {
            self.with([labels(listener), vec![("mechanism", mechanism.into())]].concat(), value(&counts));
        }
        for listener in facts.listeners.iter().filter(|listener| all().all(|(name, ..)| name != listener.name)) {
            self.with(labels(&listener.name), 0);
        }
    }

    /// The cleaner counts for the whole broker, so the value has Kafka's label only if there is one directory.
    fn uncleanable(&mut self, facts: &'a Facts) {
        let Some(broker) = &facts.node.broker else { return };
        let labels = match &broker.dirs[..] {
            [dir] => vec![("logDirectory", format!("\"{}\"", dir.path.display()).into())],
            _ => Vec::new(),
        };
        self.with(labels, broker.cleaner.resting);
    }

    fn flushes(&mut self, facts: &'a Facts) {
        self.0.push((Vec::new(), Value::Histogram(&facts.metrics.flushes_us, 0.001)));
    }
}
