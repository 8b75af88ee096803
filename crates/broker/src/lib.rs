//! The node: everything of a broker and controller above sockets, threads and clocks. Start at [`Node`].

mod active;
mod answers;
mod api;
mod applied_offset;
mod authorization;
mod auto_topic_creation;
mod can_stop;
mod control;
mod coordinators;
mod effect;
mod gateway;
mod handlers;
mod in_force;
mod inspection;
mod links;
mod loggers;
mod loopback;
mod node;
mod outcomes;
mod peers;
mod produce_holds;
mod publish;
mod quorum;
mod rate;
mod recorder;
mod registration;
mod replicas;
mod requests;
mod settings;
mod start;
mod status;
mod stop;
mod world;

pub use effect::{CleanId, ConnId, Effect, FlushId, Frame, LinkId, ListenerKind, Origin, ReadId, Region, TryId};
pub use gateway::{ClientSeries, IN_FLIGHT_MAX, LogInCounts, LogIns, TopicTraffic, Traffic};
pub use inspection::Inspection;
pub use links::QuorumChannel;
pub use loggers::{AUTHORIZER_LOGGER, LogLevel, PartLevel, REQUEST_LOGGER, parts_of_logger};
pub use node::{Node, PlantedFaults};
pub use registration::lifecycle;
pub use start::StartError;
pub use status::{
    BrokerStatus, CleanerStatus, ClusterStatus, DirStatus, GroupStatus, NodeStatus, PartitionStatus, QuarantineStatus,
    QuorumStatus, TopicOffsets, Waiting,
};
