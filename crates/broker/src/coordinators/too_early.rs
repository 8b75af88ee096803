//! Recognizes requests that arrive slightly too early: the coordinator has just moved here and is still loading, its topic
//! is still being created, or this broker has no producer id yet.
//!
//! DIFFERS: a request waits up to 500 ms for a coordinator that is not ready, which usually takes a few milliseconds.
//! Kafka refuses the request. Clients then back off for 100 to 500 ms, longer with each attempt, and KafkaJS never
//! recovers inside a transaction.

use coordinator::transactions::TRANSACTIONS_TOPIC;
use coordinator::{OFFSETS_TOPIC, partition_of};
use protocol::api::ApiKey;
use protocol::messages::{
    AddOffsetsToTxnRequest, AddPartitionsToTxnRequest, AlterShareGroupOffsetsRequest, ConsumerGroupHeartbeatRequest,
    EndTxnRequest, HeartbeatRequest, InitProducerIdRequest, JoinGroupRequest, LeaveGroupRequest, OffsetCommitRequest,
    OffsetFetchRequest, ShareGroupHeartbeatRequest, StreamsGroupHeartbeatRequest, SyncGroupRequest,
    TxnOffsetCommitRequest,
};
use protocol::wire::Str;

use super::Coordinators;
use crate::gateway::Context;
use crate::world::World;

/// After this time, a request is handled even if the coordinator is not ready.
pub(crate) const PREREQUISITE_WAIT_MS: i64 = 500;

/// The condition that a request waits for.
pub(crate) enum Prerequisite {
    GroupShard(i32),
    TransactionShard(i32),
    ProducerId,
    /// Each key needs a partition of this topic that has a leader.
    Coordinators(&'static str, Vec<String>),
}

impl Coordinators {
    pub fn is_missing(&self, missing: &Prerequisite, world: &World<'_>) -> bool {
        match missing {
            Prerequisite::GroupShard(partition) => self.groups.runtime.is_loading(*partition),
            Prerequisite::TransactionShard(partition) => self.transactions.runtime.is_loading(*partition),
            Prerequisite::ProducerId => !self.producer_ids.has_some(),
            Prerequisite::Coordinators(topic, keys) => keys.iter().any(|key| {
                let Some(topic) = world.image.topic(topic) else { return true };
                let partition = partition_of(key, topic.partition_count());
                topic.partitions.get(&partition).is_none_or(|partition| !partition.leader.is_known())
            }),
        }
    }

    /// Returns what the request's coordinator lacks, if it is not ready.
    pub fn missing_prerequisite(&mut self, cx: &Context, body: &[u8], world: &World<'_>) -> Option<Prerequisite> {
        let is_init = cx.reply.key == ApiKey::InitProducerId;
        let may_wait = match topic_of(cx)? {
            OFFSETS_TOPIC => self.groups.runtime.is_any_loading(),
            _ => is_init || self.transactions.runtime.is_any_loading(),
        };
        let names = if may_wait { names(cx, body)? } else { return None };
        if topic_of(cx) == Some(OFFSETS_TOPIC) {
            let mut partitions = names.iter().map(|name| self.group_partition(name, world));
            return partitions
                .find(|partition| self.groups.runtime.is_loading(*partition))
                .map(Prerequisite::GroupShard);
        }
        let mut partitions = names.iter().filter_map(|id| self.transaction_partition(id, world).ok());
        let loading = partitions.find(|partition| self.transactions.runtime.is_loading(*partition));
        if loading.is_none() && is_init && !self.producer_ids.has_some() {
            self.poll_producer_ids(world);
            return Some(Prerequisite::ProducerId);
        }
        loading.map(Prerequisite::TransactionShard)
    }
}

/// Returns the internal topic of a request's coordinator. Most requests have none.
fn topic_of(cx: &Context) -> Option<&'static str> {
    match cx.reply.key {
        ApiKey::JoinGroup | ApiKey::SyncGroup | ApiKey::Heartbeat | ApiKey::LeaveGroup => Some(OFFSETS_TOPIC),
        ApiKey::ConsumerGroupHeartbeat => Some(OFFSETS_TOPIC),
        ApiKey::ShareGroupHeartbeat | ApiKey::AlterShareGroupOffsets => Some(OFFSETS_TOPIC),
        ApiKey::StreamsGroupHeartbeat => Some(OFFSETS_TOPIC),
        ApiKey::OffsetCommit | ApiKey::TxnOffsetCommit | ApiKey::OffsetFetch => Some(OFFSETS_TOPIC),
        ApiKey::InitProducerId | ApiKey::AddOffsetsToTxn | ApiKey::EndTxn => Some(TRANSACTIONS_TOPIC),
        // Later versions come from brokers. Holding one would also delay unrelated requests on the same connection.
        ApiKey::AddPartitionsToTxn if cx.reply.version < AddPartitionsToTxnRequest::TRANSACTIONS_SINCE => {
            Some(TRANSACTIONS_TOPIC)
        }
        _ => None,
    }
}

/// Returns the group ids or transactional ids of a request.
fn names<'a>(cx: &Context, body: &'a [u8]) -> Option<Vec<Str<'a>>> {
    macro_rules! field {
        ($request:ident, $name:ident) => {
            vec![cx.decode::<$request<'a>>(body).ok()?.$name]
        };
    }
    Some(match cx.reply.key {
        ApiKey::JoinGroup => field!(JoinGroupRequest, group_id),
        ApiKey::SyncGroup => field!(SyncGroupRequest, group_id),
        ApiKey::Heartbeat => field!(HeartbeatRequest, group_id),
        ApiKey::LeaveGroup => field!(LeaveGroupRequest, group_id),
        ApiKey::ConsumerGroupHeartbeat => field!(ConsumerGroupHeartbeatRequest, group_id),
        ApiKey::ShareGroupHeartbeat => field!(ShareGroupHeartbeatRequest, group_id),
        ApiKey::AlterShareGroupOffsets => field!(AlterShareGroupOffsetsRequest, group_id),
        ApiKey::StreamsGroupHeartbeat => field!(StreamsGroupHeartbeatRequest, group_id),
        ApiKey::OffsetCommit => field!(OffsetCommitRequest, group_id),
        ApiKey::TxnOffsetCommit => field!(TxnOffsetCommitRequest, group_id),
        ApiKey::OffsetFetch => {
            let request: OffsetFetchRequest<'a> = cx.decode(body).ok()?;
            request.groups.into_iter().map(|g| g.group_id).chain([request.group_id]).collect()
        }
        ApiKey::InitProducerId => vec![cx.decode::<InitProducerIdRequest<'a>>(body).ok()?.transactional_id?],
        ApiKey::AddPartitionsToTxn => field!(AddPartitionsToTxnRequest, v3_and_below_transactional_id),
        ApiKey::AddOffsetsToTxn => field!(AddOffsetsToTxnRequest, transactional_id),
        ApiKey::EndTxn => field!(EndTxnRequest, transactional_id),
        _ => return None,
    })
}
