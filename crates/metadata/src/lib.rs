//! The cluster metadata, and the controller that decides how it changes.

mod acls;
mod backup;
mod choosers;
pub mod config;
pub mod controller;
mod defaults;
mod deleted_topics;
pub mod features;
pub mod health;
pub mod image;
pub mod mirror;
pub mod planner;
pub mod quotas;
mod scram;
mod snapshot;
pub mod tokens;

pub use acls::Acls;
pub use backup::Backup;
pub use choosers::{Choosers, DEAD_LETTER_COPIES};
pub use controller::{
    Bootstrap, Controller, ControllerResult, ControllerSettings, INTACT_INCARNATIONS_TAG, Preprocessed,
};
pub use deleted_topics::is_topic_deleted;
pub use features::MetadataVersion;
pub use image::{ConfigResource, MetadataDelta, MetadataImage, NO_LEADER, RESTORE_KEY, ReplayError};

/// The coordinators keep their state in these topics.
pub const INTERNAL_TOPICS: [&str; 3] = ["__consumer_offsets", "__transaction_state", "__share_group_state"];
/// The index of remote storage. Kafka does not mark it as internal.
pub const REMOTE_METADATA_TOPIC: &str = "__remote_log_metadata";

/// Whether the brokers keep their own state in a topic. They need all of it on their disks.
pub fn is_system_topic(name: &str) -> bool {
    INTERNAL_TOPICS.contains(&name) || name == REMOTE_METADATA_TOPIC
}
