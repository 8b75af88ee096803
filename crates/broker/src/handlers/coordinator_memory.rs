//! Refuses the requests that would make the coordinators hold more for a client that has used up its share of their memory.

use coordinator::GroupShard;
use protocol::api::ApiKey;
use protocol::error::ErrorCode;
use protocol::messages::*;
use protocol::wire::{DecodeError, Str, Uuid};
use security::acl::{Operation, ResourceType};

use super::Call;
use crate::coordinators::{Coordinators, Growth};
use crate::gateway::{Gateway, Reply};
use crate::limits::Limit;
use crate::memory::Use;

/// A member keeps the names in its heartbeat, and the client id in the header. Some clients repeat them in every heartbeat, so only
/// longer ones count as growth.
const NAME_BYTES_MAX: usize = 256;

/// Returns the refusal, or `None` if the request goes on to its handler.
pub(crate) fn check(
    call: &Call<'_>,
    (header_bytes, body): (usize, &[u8]),
    coordinators: &mut Coordinators,
    gateway: &mut Gateway,
) -> Result<Option<Reply>, DecodeError> {
    let (client, limit) = (call.cx.client_key(), call.world.memory.limit(Use::Coordinators));
    coordinators.set_caller(client);
    if coordinators.has_memory_for(client, Growth::Adds, limit) {
        return Ok(None);
    }
    if growth_of(call, (header_bytes, body), coordinators)?
        .is_none_or(|growth| coordinators.has_memory_for(client, growth, limit))
    {
        return Ok(None);
    }
    let code = match call.cx.reply.key {
        ApiKey::OffsetCommit | ApiKey::TxnOffsetCommit => ErrorCode::InvalidCommitOffsetSize,
        ApiKey::InitProducerId | ApiKey::AddPartitionsToTxn | ApiKey::AddOffsetsToTxn => ErrorCode::PolicyViolation,
        _ => ErrorCode::GroupMaxSizeReached,
    };
    gateway.report_refusal(call.cx, Limit::Coordinators(limit), call.world.now);
    call.refuse_raw(body, code, Some(&Limit::Coordinators(limit).to_string())).map(Some)
}

/// The epoch is 0 for a request that joins.
struct MemberRequest<'a> {
    group: Str<'a>,
    member: Str<'a>,
    epoch: i32,
    has_changes: bool,
}

fn member_request<'a>(call: &Call<'_>, body: &'a [u8]) -> Result<Option<MemberRequest<'a>>, DecodeError> {
    let is_long = |names: &[&Option<Str<'_>>]| {
        names.iter().filter_map(|name| name.as_deref()).map(str::len).sum::<usize>() > NAME_BYTES_MAX
    };
    let (group, member, epoch, has_changes) = match call.cx.reply.key {
        ApiKey::JoinGroup => {
            let r: JoinGroupRequest<'_> = call.decode(body)?;
            (r.group_id, r.member_id, 0, true)
        }
        ApiKey::SyncGroup => {
            let r: SyncGroupRequest<'_> = call.decode(body)?;
            (r.group_id, r.member_id, 1, !r.assignments.is_empty())
        }
        ApiKey::ConsumerGroupHeartbeat => {
            let r: ConsumerGroupHeartbeatRequest<'_> = call.decode(body)?;
            let subscribes = r.subscribed_topic_names.is_some() || r.subscribed_topic_regex.is_some();
            (r.group_id, r.member_id, r.member_epoch, subscribes || is_long(&[&r.rack_id, &r.instance_id]))
        }
        ApiKey::ShareGroupHeartbeat => {
            let r: ShareGroupHeartbeatRequest<'_> = call.decode(body)?;
            (r.group_id, r.member_id, r.member_epoch, r.subscribed_topic_names.is_some() || is_long(&[&r.rack_id]))
        }
        ApiKey::StreamsGroupHeartbeat => {
            let r: StreamsGroupHeartbeatRequest<'_> = call.decode(body)?;
            let has_lists = r.task_offsets.is_some() || r.task_end_offsets.is_some() || r.client_tags.is_some();
            let names = [&r.rack_id, &r.instance_id, &r.process_id, &r.user_endpoint.map(|endpoint| endpoint.host)];
            (r.group_id, r.member_id, r.member_epoch, has_lists || is_long(&names))
        }
        _ => return Ok(None),
    };
    Ok(Some(MemberRequest { group, member, epoch, has_changes }))
}

/// Returns `None` if the request makes nothing grow, or if its handler refuses it anyway.
fn growth_of(
    call: &Call<'_>,
    (header_bytes, body): (usize, &[u8]),
    coordinators: &mut Coordinators,
) -> Result<Option<Growth>, DecodeError> {
    let mut of_group = |group: &str, is_known: &dyn Fn(&GroupShard) -> bool| {
        let may_read = call.rights().may_quietly(Operation::Read, ResourceType::Group, group);
        let shard = coordinators.group_shard(group, &call.world).ok().filter(|_| may_read)?;
        Some(if is_known(shard) { Growth::Replaces } else { Growth::Adds })
    };
    if let Some(MemberRequest { group, member, epoch, has_changes }) = member_request(call, body)? {
        let may_grow = epoch == 0 || (epoch > 0 && (has_changes || header_bytes > NAME_BYTES_MAX));
        return Ok(of_group(&group, &|shard| epoch > 0 || shard.has_member(&group, &member)).filter(|_| may_grow));
    }
    let has_offset = |shard: &GroupShard, group: &str, (name, id): (&str, Uuid), partition: i32| {
        let name = call.world.image.topics.get(&id).map_or(name, |topic| &topic.name);
        shard.offset(group, name, partition).is_some()
    };
    Ok(match call.cx.reply.key {
        ApiKey::OffsetCommit => {
            let r: OffsetCommitRequest<'_> = call.decode(body)?;
            let all = || r.topics.iter().flat_map(|t| t.partitions.iter().map(move |p| (t, p.partition_index)));
            of_group(&r.group_id, &|shard| all().all(|(t, p)| has_offset(shard, &r.group_id, (&t.name, t.topic_id), p)))
        }
        ApiKey::TxnOffsetCommit => {
            let r: TxnOffsetCommitRequest<'_> = call.decode(body)?;
            let all = || r.topics.iter().flat_map(|t| t.partitions.iter().map(move |p| (t, p.partition_index)));
            of_group(&r.group_id, &|shard| all().all(|(t, p)| has_offset(shard, &r.group_id, (&t.name, t.topic_id), p)))
        }
        ApiKey::AlterShareGroupOffsets => {
            let r: AlterShareGroupOffsetsRequest<'_> = call.decode(body)?;
            of_group(&r.group_id, &|shard| shard.has_group(&r.group_id))
        }
        ApiKey::InitProducerId => {
            let may_write = |id: &&str| call.rights().may_quietly(Operation::Write, ResourceType::TransactionalId, id);
            let r: InitProducerIdRequest<'_> = call.decode(body)?;
            let is_new =
                |id: &str| coordinators.transaction_shard(id, &call.world).is_ok_and(|shard| !shard.has_id(id));
            r.transactional_id.as_deref().filter(may_write).is_some_and(is_new).then_some(Growth::Adds)
        }
        ApiKey::AddPartitionsToTxn if call.version() < AddPartitionsToTxnRequest::TRANSACTIONS_SINCE => {
            Some(Growth::Replaces)
        }
        ApiKey::AddOffsetsToTxn => Some(Growth::Replaces),
        _ => None,
    })
}
