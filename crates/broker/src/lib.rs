//! The node: all broker and controller logic, without sockets, threads or clocks. Start at [`Node`].

mod apis;
mod authorization;
mod auto_topic_creation;
mod can_stop;
mod client_key;
mod client_queues;
mod controller;
mod coordinators;
mod effect;
mod fair_queue;
mod forwarding;
mod gateway;
mod handlers;
mod health;
mod limits;
mod links;
mod load;
mod loggers;
mod long_responses;
mod memory;
mod metadata_barrier;
mod mirrors;
mod node;
mod pattern_queue;
mod peers;
mod planted;
mod quorum;
mod random;
mod rate;
mod rate_limit;
mod recorder;
mod registration;
mod remote_logs;
mod replicas;
mod request_holds;
mod settings;
mod share_partitions;
mod status;
mod thread_state;
mod topics;
mod validations;
mod whole_match;
mod world;

pub use chronicle::is_unsafe_in_terminal;
pub use client_key::ClientKey;
pub use client_queues::ClientQueues;
pub use effect::{ConnId, Effect, Frame, Job, LinkId, ListenerKind, Origin, Output, Region, Work, WorkId};
pub use fair_queue::FairQueue;
pub use gateway::{
    ClientSeries, ConnectionRights, IN_FLIGHT_MAX, Inspection, LogInCounts, LogIns, LoginQueue, TopicTraffic, Traffic,
};
pub use limits::Limit;
pub use links::{Purpose as LinkPurpose, QuorumChannel};
pub use loggers::{AUTHORIZER_LOGGER, LogLevel, PartLevel, REQUEST_LOGGER, parts_of_logger};
pub use memory::{Charge, Memory, MemoryBudget, MemoryShare, UNCOUNTED_RESPONSE_BYTES, Use};
pub use node::{Attempt, HostFault, Node, NodeThread, OVER_LIMIT, StartError, check_metadata_location};
pub use planted::PlantedFaults;
pub use registration::lifecycle;
pub use status::{
    BrokerStatus, CleanerStatus, ClusterStatus, CopyStatus, DirStatus, GroupCounts, GroupStatus, HealthStatus,
    JobCounts, LatencySample, LedSegments, NodeStatus, PartitionStatus, QuarantineStatus, QuorumStatus, RecentValues,
    RemoteTraffic, ScrubStatus, ShareCoordinatorStatus, ShareGroupMetrics, SharePartitionStatus, ShareStatus,
    TieredTopicStatus, TieringStatus, TopicOffsets, Waiting,
};
pub use validations::VALIDATION_WORKERS;
