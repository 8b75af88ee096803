//! The actions and events that the replicas hand to the node.

use std::collections::BTreeSet;

use chronicle::EventKind;
use protocol::error::ErrorCode;
use protocol::messages::{AlterPartitionRequest, AssignReplicasToDirsRequest, FetchRequest, ListOffsetsRequest};
use protocol::wire::Uuid;
use protocol::{NodeId, Offset, PartitionKey};
use storage::FlushWork;
use storage::compare::{Digest, DigestRefusal};

use super::fetch::cold_reads::Reader;
use super::fetch::fetch_plan::ReadyFetch;
use super::following::responses::OffsetQuery;
use super::leading::handover::Probe;
use super::purgatory::{DeleteWait, FetchWait, MarkerWait, ProduceWait};
use super::{FlushOf, Task};
use crate::effect::Job;
use crate::gateway::{Reply, ReplyTo};
use crate::links::{Outgoing, Peer, Purpose};
use crate::world::World;

/// A request to another node.
pub(crate) enum PeerRequest {
    Fetch {
        fetcher: super::FetcherId,
        peer: Peer,
        request: Outgoing,
    },
    /// A request that makes the leader answer the pending fetch. Its own response is ignored.
    WakeUpFetch {
        peer: Peer,
        request: Outgoing,
    },
    Probe {
        probe: Box<Probe>,
        peer: Peer,
        request: FetchRequest<'static>,
    },
    /// A fetch of the batches that replace damaged ones.
    RepairFetch {
        id: super::RepairId,
        peer: Peer,
        request: FetchRequest<'static>,
    },
    /// A request for the digest of another broker's replica.
    Digest {
        broker: NodeId,
        request: protocol::messages::DescribeClusterRequest,
    },
    ListOffsets {
        query: OffsetQuery,
        peer: Peer,
        request: ListOffsetsRequest<'static>,
    },
    /// The partitions whose ISR the request changes, each with its partition epoch.
    AlterPartition(Vec<(PartitionKey, i32)>, AlterPartitionRequest),
    AssignReplicasToDirs(Vec<(PartitionKey, Uuid)>, AssignReplicasToDirsRequest),
}

pub(crate) enum Outcome {
    /// The output comes back to [`Replicas::done`](super::Replicas::done).
    Run(Task, Job),
    /// The node must stop.
    Fail(String),

    // Responses to delayed requests.
    ProduceDone(ProduceWait),
    MarkersDone(MarkerWait),
    DeleteRecordsDone(DeleteWait),
    Fetch(ReadyFetch),
    /// A waiting fetch ends with a top-level error.
    FetchRefused(FetchWait, ErrorCode),
    /// The data that another component waited for is in memory.
    Read(Reader, super::ReadResults),
    /// [`Replicas::on_remote_read`](super::Replicas::on_remote_read) follows.
    RemoteRead(super::RemoteRead),
    /// [`Replicas::on_repair_fetched`](super::Replicas::on_repair_fetched) follows.
    RemoteRepair(super::RepairId, super::RepairFetch),
    /// The leader has this follower's next offset only in remote storage.
    MovedToRemote(PartitionKey),
    /// The leader's log start has passed remote records of this follower.
    LogStartHeld(PartitionKey),
    /// The leader of a mirror cannot go on fetching from its source.
    SourceHalted(PartitionKey, replication::Halt),
    /// A worker has read a page of a quarantine entry.
    QuarantineRead(ReplyTo, std::io::Result<Vec<u8>>),
    Strays(ReplyTo, std::io::Result<Vec<chronicle::disasters::StrayInfo>>),
    Respond(ReplyTo, Reply),
    /// A worker has read a digest for another broker.
    Digest(ReplyTo, Box<Result<Digest, DigestRefusal>>),
    Send(PeerRequest),

    // Events.
    /// This leader has denied this broker's fetch for lack of authorization.
    FetchDenied(Peer),
    /// This broker may have gained or lost the partition's leadership.
    RoleChanged {
        topic: String,
        partition: i32,
    },
    /// A repair has changed the partition's records, in place or by a rebuild.
    RecordsRestored {
        key: PartitionKey,
        is_rebuilt: bool,
    },
    /// These successors of this broker have not confirmed yet that they lead.
    UnreadyLeaders(BTreeSet<NodeId>),
    /// A log or a high watermark has moved.
    PartitionAdvanced(PartitionKey),
    /// A follower has received bytes from its leader.
    BytesReplicated {
        topic: Uuid,
        bytes: usize,
    },
    DirectoryFailed(Uuid),
    /// An event for the recorder.
    Event(EventKind),
    /// A consumer has asked for an offset that was deleted.
    ConsumerOvertaken {
        conn: crate::effect::ConnId,
        key: PartitionKey,
        offset: Offset,
        log_start: Offset,
    },
    /// Whether this broker asks to be fenced, so that other brokers take over all its partitions.
    WantsFence(bool),
    /// The next heartbeat has another replica report.
    ReportChanged,
}

impl Outcome {
    pub(super) fn flush(of: FlushOf, work: FlushWork) -> Outcome {
        Outcome::Run(Task::Flush(of), Job::Flush(work))
    }
}

/// Version 15 has topic ids and the replica's broker epoch. Every KRaft broker supports it.
pub(crate) fn replica_fetch(request: FetchRequest<'static>, image: &metadata::MetadataImage) -> Outgoing {
    Outgoing::within((15, image.metadata_version().replica_fetch().max(15)), request)
}

/// Returns the address of a broker's inter-broker listener.
pub(super) fn broker_peer(broker: NodeId, purpose: Purpose, world: &World<'_>) -> Option<Peer> {
    let endpoint = world.image.brokers.get(&broker)?.endpoint(&world.config.inter_broker_listener_name)?;
    let (listener, host) = (endpoint.name.clone(), endpoint.host.clone());
    Some(Peer { purpose, listener, host, port: endpoint.port })
}
