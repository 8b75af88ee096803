//! The API handlers, one file for each API or family of APIs. A handler is a function of the request and of the components that it
//! uses, and returns a [`Reply`]. It keeps no state and does not know the node.

pub(crate) mod alter_configs;
pub(crate) mod alter_log_dirs;
pub(crate) mod api_versions;
pub(crate) mod controller;
pub(crate) mod coordinator_memory;
pub(crate) mod delete_records;
pub(crate) mod describe_client_quotas;
pub(crate) mod describe_cluster;
pub(crate) mod describe_configs;
pub(crate) mod describe_log_dirs;
pub(crate) mod digest;
pub(crate) mod disasters;
pub(crate) mod envelope;
pub(crate) mod fetch;
pub(crate) mod fetch_response;
pub(crate) mod groups;
pub(crate) mod init_producer_id;
pub(crate) mod list_offsets;
mod lists;
pub(crate) mod load;
pub(crate) mod metadata;
pub(crate) mod mirrors;
pub(crate) mod offset_fetch;
pub(crate) mod offset_for_leader_epoch;
mod offset_topics;
pub(crate) mod produce;
pub(crate) mod produce_response;
mod produce_trouble;
pub(crate) mod produce_verification;
pub(crate) mod quarantine;
pub(crate) mod quorum;
pub(crate) mod recording;
pub(crate) mod sasl;
pub(crate) mod security;
pub(crate) mod share_fetch;
pub(crate) mod share_groups;
pub(crate) mod streams_groups;
pub(crate) mod telemetry;
pub(crate) mod tokens;
pub(crate) mod topic_changes;
pub(crate) mod topic_partitions;
pub(crate) mod transactions;
pub(crate) mod txn_markers;
pub(crate) mod txn_offsets;

use ::metadata::MetadataImage;
use ::security::acl::{CLUSTER_NAME, Operation, ResourceType};
use protocol::PartitionKey;
use protocol::codec::{Decode, Message};
use protocol::error::ErrorCode;
use protocol::refusal::Refuse;
use protocol::wire::DecodeError;

use crate::authorization::Rights;
use crate::gateway::{Context, Gateway, Reply};
use crate::replicas::Replicas;
use crate::request_holds::PartitionRef;
use crate::thread_state::ThreadState;
use crate::world::World;

/// An error means that the request is malformed, and closes its connection.
pub(crate) type Handled = Result<Reply, DecodeError>;

/// The value of a field of authorized operations that the client has not asked for (KIP-430).
const OPERATIONS_NOT_ASKED: i32 = i32::MIN;

/// The context that every handler receives.
pub(crate) struct Call<'a> {
    pub cx: &'a Context,
    pub world: World<'a>,
    pub cluster_id: &'a str,
    /// The image whose ACLs count. It is `None` while they may be older than this node's start, and so revoked.
    pub acls: Option<&'a MetadataImage>,
}

/// The components that produce and fetch requests use. Several threads run these handlers at once.
pub(crate) struct DataPath<'a> {
    pub replicas: &'a Replicas,
    pub gateway: &'a Gateway,
    pub thread: &'a mut ThreadState,
}

impl<'a> Call<'a> {
    fn version(&self) -> i16 {
        self.cx.reply.version
    }

    fn decode<'b, M: Decode<'b>>(&self, body: &'b [u8]) -> Result<M, DecodeError> {
        self.cx.decode(body)
    }

    fn respond(&self, message: &impl Message) -> Reply {
        self.cx.reply.respond(message)
    }

    fn refuse(&self, request: &impl Refuse, code: ErrorCode) -> Reply {
        self.respond(&request.refusal(self.version(), code, None))
    }

    fn refuse_raw(&self, body: &[u8], code: ErrorCode, message: Option<&str>) -> Handled {
        self.cx.reply.refuse_raw(body, code, message)
    }

    fn rights(&self) -> Rights<'a> {
        Rights::of_request(self.acls, self.world.config, self.cx)
    }

    fn authorize(&self, operation: Operation, kind: ResourceType, name: &str) -> bool {
        self.rights().may(operation, kind, name)
    }

    fn authorize_cluster(&self, operation: Operation) -> bool {
        self.authorize(operation, ResourceType::Cluster, CLUSTER_NAME)
    }

    /// Returns those of a request's partitions of which this broker has no replica.
    fn absent_replicas<'r, P: Iterator<Item = i32>>(
        &self,
        topics: impl Iterator<Item = (&'r str, P)>,
        replicas: &Replicas,
    ) -> impl Iterator<Item = PartitionRef> {
        topics.flat_map(move |(topic, partitions)| {
            let id = self.world.image.topic_ids.get(topic);
            let absent = partitions
                .filter(move |partition| id.is_none_or(|id| !replicas.contains(PartitionKey::new(*id, *partition))));
            absent.map(move |partition| PartitionRef::named(topic, partition))
        })
    }

    /// Any one of the operations suffices. The audit log names only the last one as denied.
    pub fn has_any(&self, operations: &[Operation]) -> bool {
        let rights = self.rights();
        let Some((last, others)) = operations.split_last() else { return true };
        others.iter().any(|operation| rights.may_quietly(*operation, ResourceType::Cluster, CLUSTER_NAME))
            || rights.may(*last, ResourceType::Cluster, CLUSTER_NAME)
    }
}
