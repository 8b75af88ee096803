//! The events that a node records. They are changes of leadership, membership and availability, the trouble of
//! clients, and the causes of both.

use crate::codec::{Value, Values};
use crate::repeats::Repeats;
use protocol::wire::{DecodeError, Reader};

/// Invariant: within a recording, `seq` increases.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// The event's position in its node's recording.
    pub seq: i64,
    /// The wall-clock time. For committed metadata it is the time of the controller that wrote the record, so all nodes
    /// agree.
    pub at_ms: i64,
    /// For committed metadata, the offset of the record. For other events, the last metadata offset that the node had
    /// applied.
    pub offset: i64,
    pub kind: EventKind,
}

/// The number identifies the kind in files and responses and is never reused; 80 and 112 are retired. Variant and field names
/// appear in JSON output. Fields may be appended: an older node ignores them, and a newer node reads missing fields as zero or empty.
/// `access.rs` declares who may see each kind and its fields.
macro_rules! events {
    ($($(#[$doc:meta])* $name:ident = $id:literal { $($(#[$subject:meta])* $field:ident: $type:ty),* $(,)? })*) => {
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum EventKind { $($(#[$doc])* $name { $($(#[$subject])* $field: $type),* }),* }

        impl EventKind {
            pub fn name(&self) -> &'static str {
                match self { $(EventKind::$name { .. } => stringify!($name)),* }
            }

            pub(crate) fn id(&self) -> u8 {
                match self { $(EventKind::$name { .. } => $id),* }
            }

            /// The fields with their names.
            pub(crate) fn values(&self) -> Values<'_> {
                match self { $(EventKind::$name { $($field),* } => vec![$((stringify!($field), $field as &dyn Value)),*]),* }
            }

            /// Returns `None` for a kind that only a newer release knows.
            pub(crate) fn read(id: u8, r: &mut Reader<'_>) -> Result<Option<EventKind>, DecodeError> {
                Ok(Some(match id {
                    $($id => EventKind::$name { $($field: value(r)?),* },)*
                    _ => return Ok(None),
                }))
            }

            /// Returns one event of each kind. Each of its texts is `secret-` and the field's name.
            #[cfg(test)]
            pub(crate) fn samples() -> Vec<EventKind> {
                vec![$(EventKind::$name { $($field: crate::access::tests::Sample::of(stringify!($field))),* }),*]
            }
        }
    };
}

fn value<T: Value + Default>(r: &mut Reader<'_>) -> Result<T, DecodeError> {
    if r.left() == 0 { Ok(T::default()) } else { T::read(r) }
}

events! {
    // These events come from committed metadata, so every surviving node has them.

    /// The leader, ISR or replicas of a partition changed.
    PartitionChanged = 1 {
        topic: String,
        partition: i32,
        partition_epoch: i32,
        /// −1 for none.
        leader_before: i32,
        leader: i32,
        isr_before: Vec<i32>,
        isr: Vec<i32>,
        replicas_before: Vec<i32>,
        replicas: Vec<i32>,
        /// The other live replicas that were in the ISR or the ELR.
        eligible: Vec<i32>,
        unclean: bool,
    }
    /// `change` is `registered`, `unfenced`, `fenced`, `leaving` or `unregistered`.
    BrokerChanged = 2 { broker: i32, change: String }
    /// A broker registered with a new log directory in place of one that it had. This stands for its `registered` change.
    DiskReplaced = 83 { broker: i32 }
    /// Only a deletion has the last three fields. Each setting is `key=value`.
    TopicChanged = 3 { topic: String, is_there: bool, partitions: i32, replication_factor: i32, settings: Vec<String> }
    PartitionsAdded = 6 { topic: String, count_before: i32, count: i32 }
    /// A topic or broker configuration changed. An empty `topic` and `broker` mean all brokers.
    ConfigChanged = 4 {
        topic: String,
        broker: String,
        key: String,
        value: String,
        is_set: bool,
        old_value: String,
        was_set: bool,
        /// This is false for a secret, and in the recordings of earlier releases, which have only a topic's new value.
        has_values: bool,
        is_secret: bool,
        /// The mirror that was copying the topic, if any.
        mirror: String,
    }
    /// A quota, or a setting of a group or of a client metrics subscription, changed. `resource` and `name` say whose.
    ResourceConfigChanged = 5 {
        resource: String,
        name: String,
        key: String,
        value: String,
        is_set: bool,
        old_value: String,
        was_set: bool,
    }
    /// Without a topic, `change` is `created`, `deleted`, `stopped` or `restarted`. With one, it is `copied`, `paused`, `resumed`,
    /// `promoted`, `fenced`, `unfenced` or `reversed`.
    MirrorChanged = 230 { mirror: String, topic: String, change: String }

    // The numbers 100 to 119 are conditions. A node computes them for each request and never stores them.

    /// The node's view of the cluster. `controller` is −1 if the node has no contact with an active one.
    Membership = 100 { controller: i32, voters: Vec<i32>, voters_down: Vec<i32>, fenced: Vec<i32> }
    UnderMinIsr = 101 { topic: String, partition: i32, isr: Vec<i32>, replicas: Vec<i32>, min_isr: i32 }
    /// The offsets of a partition that the node leads.
    PartitionEnd = 102 {
        topic: String,
        partition: i32,
        log_start: i64,
        high_watermark: i64,
        last_stable: i64,
        /// The high watermark of about `STALLED_MS` ago.
        settled_end: i64,
        /// At most this many transaction markers follow the last record.
        markers_max: i64,
    }
    /// The oldest open transaction of a partition has been open for several seconds.
    BlockingTransaction = 103 { topic: String, partition: i32, producer_id: i64, first_offset: i64, blocked: i64 }
    /// A coordinator's view of an open transaction.
    OpenTransaction = 104 { transactional_id: String, producer_id: i64, open_ms: i64, timeout_ms: i64 }
    /// The state is empty if the coordinator does not have the group.
    GroupState = 105 { group: String, state: String, members: i32, has_offsets: bool }
    /// A group's position in a partition. The offset and the times are −1 without a commit, and the host is empty if no
    /// member is assigned.
    GroupOffset = 106 {
        group: String,
        topic: String,
        partition: i32,
        offset: i64,
        unchanged_ms: i64,
        commit_age_ms: i64,
        client: String,
        host: String,
        /// The time between the last two commits, or 0.
        commit_interval_ms: i64,
    }
    /// The broker throttles the replication of a topic that is not being reassigned.
    IdleThrottle = 107 { topic: String, bytes_per_s: i64, out_of_sync: i32 }
    /// A client looked up a topic or a group on this broker and did not come to the advertised address.
    StrandedClient = 108 { client: String, host: String, listener: String, address: String, topic: String, group: String, ago_ms: i64 }
    /// Clients need a topic that the controller refuses to create. `setting` is the `key=value` of an internal topic's
    /// replication factor, if that is the obstacle.
    TopicNotCreated = 109 { topic: String, is_internal: bool, reason: String, setting: String, ago_ms: i64 }
    /// The broker's setting `key` limits the copying of a partition to another broker or log directory.
    ThrottledMove = 110 {
        topic: String,
        partition: i32,
        replicas: Vec<i32>,
        key: String,
        bytes_per_s: i64,
        /// The rate is set for all brokers.
        is_default: bool,
        /// An estimate, or 0 on a follower.
        bytes_left: i64,
    }
    /// The node has more partitions or groups than one answer covers.
    ReportTruncated = 111 { has_more_groups: bool }
    /// The brokers' defaults for the topic key `key` differ. `value` applies, which the `overridden` ones do not have.
    DefaultsDiffer = 114 { key: String, value: String, lenient: Vec<i32>, overridden: Vec<i32> }
    /// The node has clients on a listener that `broker` lacks.
    ListenerMissing = 113 { broker: i32, listener: String }
    /// The node has a replica of a partition without a leader. `eligible` are the replicas that are known to be complete, and
    /// `absent` are those that are down or offline.
    NoLeader = 117 { topic: String, partition: i32, eligible: Vec<i32>, absent: Vec<i32> }
    /// This is a condition. No replica of the partition is online, so none can report it.
    NoReplicaOnline = 211 { topic: String, partition: i32, replicas: Vec<i32> }
    /// This is a condition. That many of the node's log directories have failed, or were missing at its start.
    DirectoriesOffline = 212 { count: i32 }
    /// This is a condition. That many of the broker's log directories take no records.
    DirectoriesFull = 233 { count: i32 }
    /// This is a condition. The broker has that many stray logs from before a loss or a restore of the metadata.
    LogsOrphaned = 214 { count: i32 }
    /// This is a condition. The broker has a problem with `count` tiered partitions of a topic, and `partitions` has the first of them.
    RemoteTrouble = 220 {
        /// The name of a `tiering::Cause`.
        cause: String,
        topic: String,
        partitions: Vec<i32>,
        count: i32,
        /// The affected tasks, as the bits in `tiering`.
        tasks: i32,
        ms: i64,
        /// The parts of one text.
        error: Vec<String>,
        /// The size of unused segments, or the copy quota per second.
        bytes: i64,
        /// The first and the last missing offset.
        offsets: Vec<i64>,
    }
    /// This is a condition. The broker's copies to remote storage are stuck, and these segments wait on its disks.
    RemoteBacklog = 221 {
        segments: i64,
        bytes: i64,
        /// The number of replicas whose segments are not counted, because their metadata are not loaded.
        unknown: i32,
        /// The log directory that fills up first. It is empty if no disk has been measured.
        dir: String,
        free_bytes: i64,
        /// The decrease of the free space per second, over `measured_ms`. Both are 0 until there are enough samples.
        growth: i64,
        measured_ms: i64,
    }
    /// The node's replica is damaged. A reassignment that removes other replicas waits for the repair.
    DamagedReplica = 118 { topic: String, partition: i32, delays_reassignment: bool }
    /// The node has left something out of its answer, because the user lacks these kinds of permissions.
    Withheld = 119 { lacking: Vec<String> }
    /// `state` names a [`crate::mirrors::State`]. `partitions` are the first of `count`.
    MirrorCondition = 231 { mirror: String, topic: String, partitions: Vec<i32>, count: i32, state: String, problem: String }

    // Only the recording node knows these events.

    /// Another node sent one of its own events, because it may be unable to answer later.
    Announced = 70 { node: i32, event: Vec<u8> }
    /// A leader refused a batch. `error` is the name of the error code.
    WriteRefused = 71 {
        topic: String,
        partitions: Vec<i32>,
        error: String,
        detail: String,
        client: String,
        host: String,
        producer_id: i64,
        epoch: i32,
        repeats: Repeats,
    }
    /// A transaction coordinator ended a producer's epoch, because its transaction timed out or another producer started.
    EpochRevoked = 72 {
        transactional_id: String,
        producer_id: i64,
        epoch: i32,
        is_timeout: bool,
        /// The age of the aborted transaction, or −1 if none was open.
        open_ms: i64,
        timeout_ms: i64,
        topics: Vec<String>,
    }
    /// A transaction coordinator refused a request with an outdated epoch.
    ProducerFenced = 73 { transactional_id: String, producer_id: i64, epoch: i32, topics: Vec<String>, repeats: Repeats }
    /// `limit` is 0 if it is unknown.
    OutOfDescriptors = 74 { action: String, limit: i64, repeats: Repeats }
    /// The node stops because of an error.
    NodeFailed = 75 { error: String }
    /// The node found a log directory empty at its start and formatted it.
    DirectoryFormatted = 76 { dir: String }
    CertificateExpired = 77 { listener: String, subject: String, ago_ms: i64, repeats: Repeats }
    /// The node closed a connection because of an expired certificate or an oversized request.
    ConnectionRejected = 78 { listener: String, host: String, why: String, repeats: Repeats }
    /// A client has reached a limit of requests or of memory. `action` is what the node did, such as "closed a connection".
    ClientLimited = 180 { user: String, client: String, host: String, action: String, why: String, repeats: Repeats }
    /// The wall clock moved by `ms` against the monotonic clock.
    ClockJumped = 79 { ms: i64 }
    /// A group's committed offsets were deleted with their topics.
    OffsetsDropped = 81 { group: String, topics: Vec<String> }
    /// A streams group found that its topics or its permissions keep it from assigning tasks.
    StreamsGroupBlocked = 150 { group: String, reason: String }
    /// The condition that lasts from that event until the group is ready or empty.
    StreamsGroupNotReady = 151 { group: String, reason: String }
    /// A member asked all members of its streams group to stop.
    StreamsShutdown = 152 { group: String, member: String, client: String, host: String }
    /// A member left its group and gave a reason, or gave none and kept its connection open.
    MemberLeft = 82 { member: String, reason: String, group: String }

    /// The active controller appended the records from `first` to `last`. `cause` is an API name, `session`, `gone` or
    /// `time`.
    Decided = 10 {
        first: i64,
        last: i64,
        cause: String,
        /// The affected broker, or −1.
        broker: i32,
        /// The time since the broker's last heartbeat.
        silent_ms: i64,
        /// The principal and address of the requester.
        by: String,
    }
    /// A leader asked to remove a follower from the ISR.
    FellBehind = 11 {
        topic: String,
        partition: i32,
        /// The epoch before the requested change.
        partition_epoch: i32,
        follower: i32,
        /// −1 if the follower has not fetched from this leader.
        missing_records: i64,
        behind_ms: i64,
        /// −1 if the follower has not fetched from this leader.
        last_fetch_ms: i64,
    }
    Truncated = 12 { topic: String, partition: i32, from: i64, to: i64, leader: i32 }
    /// The metadata quorum has a new leader, or none (−1).
    QuorumLeader = 13 { leader: i32, epoch: i32 }
    /// A voter gave up on the quorum leader, because connections were refused or the leader did not respond in time.
    QuorumLeaderLost = 14 { leader: i32, epoch: i32, is_refused: bool }
    SlowDisk = 15 { what: String, ms: i64 }
    /// A turn of the node began late, because its process or machine was paused or the turn before was long.
    StoodStill = 16 { ms: i64 }
    /// A quota throttled a client.
    Throttled = 17 { user: String, client: String, quota: String, ms_max: i64, topics: Vec<String>, repeats: Repeats }
    /// A group began a rebalance.
    Rebalanced = 18 { group: String, generation: i32, member: String, client: String, host: String, cause: String, poll_interval_ms: i64 }
    DirectoryFailed = 19 { dir: String, error: String }
    DirectoryFull = 20 { dir: String }
    /// This process started. `before` says how the previous one ended: `stopped`, `killed`, `lost` with its machine, or
    /// `none`. `down_ms` is the age of the node's latest metadata by its clock.
    Started = 21 { before: String, down_ms: i64 }
    Stopping = 22 { is_controlled: bool }
    /// Another node has been unreachable for `ms`.
    OutOfReach = 23 { node: i32, address: String, ms: i64, why: String }
    /// Another process, at `address`, keeps trying to register with the id of a live broker.
    IdTaken = 24 { broker: i32, address: String }
    /// The broker moved bytes from a log into its quarantine. The offsets are −1 if no batch is intact.
    Quarantined = 25 { topic: String, partition: i32, reason: String, first_offset: i64, last_offset: i64, bytes: i64 }
    /// The broker deleted a non-routine entry of its quarantine to free space.
    QuarantineEvicted = 26 { topic: String, partition: i32, first_offset: i64, last_offset: i64, bytes: i64, cause: String }
    /// The broker's replica is damaged or incomplete.
    ReplicaDamaged = 27 { topic: String, partition: i32, problem: String }
    /// The broker's replica is offline until the operator fixes the file that `error` names.
    ReplicaOffline = 28 { topic: String, partition: i32, error: String }
    /// The partition has moved to other brokers, and the broker has renamed its log to `-stray`.
    OldLogKept = 232 { topic: String, partition: i32 }

    /// The active controller moved leaderships and ISR memberships away from a sick broker. `symptom` is `unreachable`,
    /// `disk`, or `link` for a broken link to the broker `peer`.
    Evacuated = 40 {
        broker: i32,
        symptom: String,
        peer: i32,
        /// The time for which the witnesses have seen the symptom.
        ms: i64,
        witnesses: Vec<i32>,
        /// The time for which the broker has to be well before it returns; −1 if the evacuation began earlier.
        hold_ms: i64,
        leaderships: i64,
        evictions: i64,
    }
    /// The active controller left a broker with symptoms alone. `restraint` is `report`, `no-better` or `budget`.
    EvacuationWithheld = 41 { broker: i32, symptom: String, peer: i32, ms: i64, witnesses: Vec<i32>, restraint: String }
    EvacuationEnded = 42 { broker: i32, well_ms: i64 }
    /// The broker closed the connections of waiting clients, because it was cut off, replaced or evacuated.
    ClientsReleased = 43 { connections: i64 }

    // In the next three events, `records` counts all repeats, and the other fields describe the latest.

    /// A share group gave up on records. `cause` is the name of a `DeadLetterCause`, and the client is their last holder.
    RecordsArchived = 135 {
        group: String,
        topic: String,
        partition: i32,
        first_offset: i64,
        last_offset: i64,
        records: i64,
        delivery_count: i32,
        cause: String,
        client: String,
        host: String,
        /// This is empty if the group has none.
        dead_letter_topic: String,
        repeats: Repeats,
    }
    RecordLocksExpired = 136 {
        group: String,
        topic: String,
        partition: i32,
        first_offset: i64,
        last_offset: i64,
        records: i64,
        client: String,
        host: String,
        lock_ms: i64,
        repeats: Repeats,
    }
    /// Records were archived without their dead letters. The offsets span the repeats in the same partition.
    DeadLettersLost = 137 {
        group: String,
        topic: String,
        partition: i32,
        first_offset: i64,
        last_offset: i64,
        records: i64,
        dead_letter_topic: String,
        reason: String,
        repeats: Repeats,
    }
    /// A leader could not read or write a share group's state. `error` is the name of the share coordinator's error code.
    ShareStateFailed = 138 { group: String, topic: String, partition: i32, error: String, is_read: bool, repeats: Repeats }
    ShareSessionRefused = 139 { group: String, client: String, host: String, limit: i64, repeats: Repeats }
    /// This is a condition. It describes one of the first unfinished ranges of a share partition, and then that partition.
    RecordsInFlight = 145 {
        group: String,
        topic: String,
        partition: i32,
        first_offset: i64,
        last_offset: i64,
        /// The name of a `RangeState`.
        state: String,
        delivery_count: i32,
        client: String,
        host: String,
        lock_left_ms: i64,
        delivery_limit: i32,
        start_offset: i64,
        /// The time since the start offset last moved.
        stalled_ms: i64,
        acquired: i64,
        /// New records wait because too many are in flight.
        is_blocked: bool,
        /// Why the dead letters cannot be written, or empty.
        obstacle: String,
        dead_letter_topic: String,
    }

    /// The broker found a damaged range in a segment.
    RangeDamaged = 50 { topic: String, partition: i32, first_offset: i64, last_offset: i64, file: String, position: i64, problem: String }
    /// The broker overwrote a damaged range with the batches of the broker `source`.
    /// The source −1 is remote storage.
    RangeRepaired = 51 { topic: String, partition: i32, first_offset: i64, last_offset: i64, source: i32 }
    /// No other replica could supply a damaged range.
    RangeUnrepaired = 52 { topic: String, partition: i32, first_offset: i64, last_offset: i64, reasons: String }
    /// The scrub got an I/O error.
    SegmentUnreadable = 53 { topic: String, partition: i32, file: String, error: String }
    /// A rebuild has asked all replicas for these offsets, and none has them.
    RecordsLost = 59 { topic: String, partition: i32, first_offset: i64, last_offset: i64 }
    /// A rebuild has combined damaged copies of a compacted log, which do not decide the records at these offsets.
    RecordsInDoubt = 161 { topic: String, partition: i32, first_offset: i64, last_offset: i64 }

    /// The controller began to recreate the replicas of a broker that is gone.
    ReplacementStarted = 60 { broker: i32, gone_ms: i64, replicas: i64 }
    /// The controller began to recreate the replicas that a live broker cannot serve.
    OfflineReplicasReplaced = 210 { broker: i32, offline_ms: i64, replicas: i64 }
    /// `obstacle` is `no-leader`, `reassigning`, `unregistered`, `no-broker`, `no-rack` or `no-room`.
    ReplacementBlocked = 61 { broker: i32, obstacle: String, partitions: i64, example: String }
    /// Too many brokers are gone for a replacement.
    ReplacementSuspended = 62 { gone: Vec<i32>, brokers_max: i64 }
    /// The broker has returned, or has no replicas left.
    ReplacementEnded = 63 { broker: i32, has_returned: bool }
    /// The broker's producers are delayed although its copies run at the minimum rate.
    CopiesSlowed = 64 { bytes_per_second: i64, latency_ms: i64, baseline_ms: i64 }

    /// A client reset or deleted a group's offsets. The three lists have an entry for each partition; `changes.rs` names the
    /// negative offsets.
    OffsetsChanged = 190 {
        group: String,
        is_share: bool,
        topic: String,
        partitions: Vec<i32>,
        before: Vec<i64>,
        after: Vec<i64>,
        /// The number of the request's partitions that no event has.
        omitted: i64,
        by: String,
        /// This is false if the request failed in a way that leaves its effect open.
        is_confirmed: bool,
    }
    /// The group's offsets follow in `OffsetsChanged` events.
    GroupDeleted = 191 { group: String, is_share: bool, by: String, is_confirmed: bool }
    /// DeleteRecords moved the log start offsets of partitions that the broker leads.
    RecordsDeleted = 192 { topic: String, partitions: Vec<i32>, before: Vec<i64>, after: Vec<i64>, by: String }
    /// A reader needed an offset below the log start. A share group has `group`, and a consumer has `client` and `host`.
    ReaderOvertaken = 193 {
        topic: String,
        partition: i32,
        offset: i64,
        log_start: i64,
        group: String,
        client: String,
        host: String,
        repeats: Repeats,
    }

    /// The broker compared the in-sync replicas of a partition, and their committed records differ.
    ReplicasDiffer = 160 { topic: String, partition: i32, first_offset: i64, last_offset: i64, difference: String }
}
