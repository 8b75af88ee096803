//! Refuses the requests that would make the coordinators hold more than their client has memory for.

use coordinator::{Forecast, GroupShard, Growth};
use protocol::api::ApiKey;
use protocol::error::ErrorCode;
use protocol::messages::*;
use protocol::wire::{DecodeError, Str, Uuid};
use security::acl::{Operation, ResourceType};

use super::Call;
use crate::coordinators::Coordinators;
use crate::gateway::{Gateway, Reply};
use crate::limits::Limit;
use crate::memory::Use;

/// A member keeps the names in its heartbeat, and the client id in the header. Some clients repeat them in every heartbeat, so only
/// longer ones count as growth.
const NAME_BYTES_MAX: usize = 256;

/// Returns the refusal, or `None` if the request goes on to its handler.
// DIFFERS: Kafka's coordinators take any amount of state until the heap is full. Zwirn's answer COORDINATOR_LOAD_IN_PROGRESS to a client
// that has no memory left, so that it retries.
pub(crate) fn check(
    call: &Call<'_>,
    (header_bytes, body): (usize, &[u8]),
    coordinators: &mut Coordinators,
    gateway: &mut Gateway,
) -> Result<Option<Reply>, DecodeError> {
    let growth_max = coordinators.set_caller(call.cx.client_key(), &call.world);
    if growth_max == Growth::Begins || growth_of(call, (header_bytes, body), coordinators)? <= growth_max {
        return Ok(None);
    }
    let limit = Limit::Memory(Use::Coordinators);
    gateway.report_refusal(call.cx, limit, call.world.now);
    call.refuse_raw(body, ErrorCode::CoordinatorLoadInProgress, Some(&limit.to_string())).map(Some)
}

struct Heartbeat<'a> {
    group: Str<'a>,
    member: Str<'a>,
    instance: Option<Str<'a>>,
    epoch: i32,
    topics: Vec<Str<'a>>,
    regex: Option<Str<'a>>,
    /// It has long names, or lists other than a subscription.
    has_more: bool,
}

impl<'a> Heartbeat<'a> {
    fn decode(call: &Call<'_>, body: &'a [u8]) -> Result<Self, DecodeError> {
        let is_long = |names: &[&Option<Str<'_>>]| {
            names.iter().filter_map(|name| name.as_deref()).map(str::len).sum::<usize>() > NAME_BYTES_MAX
        };
        let of = |group, member, instance, epoch, has_more| Heartbeat {
            group,
            member,
            instance,
            epoch,
            topics: Vec::new(),
            regex: None,
            has_more,
        };
        Ok(match call.cx.reply.key {
            ApiKey::ConsumerGroupHeartbeat => {
                let r: ConsumerGroupHeartbeatRequest<'_> = call.decode(body)?;
                let (topics, regex) = (r.subscribed_topic_names.unwrap_or_default(), r.subscribed_topic_regex);
                let has_more = is_long(&[&r.rack_id, &r.instance_id]);
                Heartbeat { topics, regex, ..of(r.group_id, r.member_id, r.instance_id, r.member_epoch, has_more) }
            }
            ApiKey::ShareGroupHeartbeat => {
                let r: ShareGroupHeartbeatRequest<'_> = call.decode(body)?;
                let topics = r.subscribed_topic_names.unwrap_or_default();
                Heartbeat { topics, ..of(r.group_id, r.member_id, None, r.member_epoch, is_long(&[&r.rack_id])) }
            }
            _ => {
                let r: StreamsGroupHeartbeatRequest<'_> = call.decode(body)?;
                let has_lists = r.task_offsets.is_some() || r.task_end_offsets.is_some() || r.client_tags.is_some();
                let names = [&r.rack_id, &r.instance_id, &r.process_id, &r.user_endpoint.map(|endpoint| endpoint.host)];
                let has_more = has_lists || r.topology.is_some() || is_long(&names);
                of(r.group_id, r.member_id, r.instance_id, r.member_epoch, has_more)
            }
        })
    }

    fn growth(&self, shard: &GroupShard, has_long_header: bool) -> Growth {
        let Heartbeat { group, member, instance, epoch, topics, regex, has_more } = self;
        let is_repeated = || {
            (topics.is_empty() && regex.is_none())
                || Forecast(shard).has_subscription(group, member, topics, regex.as_deref())
        };
        let of_content =
            || if *has_more || has_long_header || !is_repeated() { Growth::Continues } else { Growth::None };
        match epoch {
            ..0 => Growth::None,
            0 => Forecast(shard).growth_of_member(group, member, instance.as_deref()).max(of_content()),
            _ => of_content(),
        }
    }
}

/// A request that its handler refuses anyway causes no growth. AddPartitionsToTxn can come from a leader, so its handler judges it.
fn growth_of(
    call: &Call<'_>,
    (header_bytes, body): (usize, &[u8]),
    coordinators: &mut Coordinators,
) -> Result<Growth, DecodeError> {
    let mut of_group = |group: &str, growth: &dyn Fn(&GroupShard) -> Growth| {
        let may_read = call.rights().may_quietly(Operation::Read, ResourceType::Group, group);
        let shard = coordinators.group_shard(group, &call.world).ok().filter(|_| may_read);
        shard.map_or(Growth::None, |shard| growth(shard))
    };
    let has_long_header = header_bytes > NAME_BYTES_MAX;
    let known_name = |id: Uuid| call.world.image.topics.get(&id).map(|topic| topic.name.as_str());
    macro_rules! of_commit {
        ($shard:ident, $request:ident) => {{
            let offsets = $request.topics.iter().flat_map(|topic| {
                let name = known_name(topic.topic_id).unwrap_or(&topic.name);
                topic
                    .partitions
                    .iter()
                    .map(move |p| (name, p.partition_index, p.committed_metadata.as_deref().map_or(0, str::len)))
            });
            Forecast($shard).growth_of_commit(&$request.group_id, &$request.member_id, offsets)
        }};
    }
    Ok(match call.cx.reply.key {
        ApiKey::JoinGroup => {
            let r: JoinGroupRequest<'_> = call.decode(body)?;
            let of_header = if has_long_header { Growth::Continues } else { Growth::None };
            of_group(&r.group_id, &|shard| Forecast(shard).growth_of_join(&r).max(of_header))
        }
        ApiKey::SyncGroup => {
            let r: SyncGroupRequest<'_> = call.decode(body)?;
            of_group(&r.group_id, &|shard| Forecast(shard).growth_of_sync(&r))
        }
        ApiKey::ConsumerGroupHeartbeat | ApiKey::ShareGroupHeartbeat | ApiKey::StreamsGroupHeartbeat => {
            let heartbeat = Heartbeat::decode(call, body)?;
            of_group(&heartbeat.group, &|shard| heartbeat.growth(shard, has_long_header))
        }
        ApiKey::OffsetCommit => {
            let r: OffsetCommitRequest<'_> = call.decode(body)?;
            let of_expiry = if r.retention_time_ms == -1 { Growth::None } else { Growth::Continues };
            of_group(&r.group_id, &|shard| of_commit!(shard, r).max(of_expiry))
        }
        // The offsets take memory of their own until the transaction ends.
        ApiKey::TxnOffsetCommit => {
            let r: TxnOffsetCommitRequest<'_> = call.decode(body)?;
            of_group(&r.group_id, &|shard| of_commit!(shard, r).max(Growth::Continues))
        }
        ApiKey::AlterShareGroupOffsets => {
            let r: AlterShareGroupOffsetsRequest<'_> = call.decode(body)?;
            of_group(&r.group_id, &|shard| {
                if shard.has_group(&r.group_id) { Growth::Continues } else { Growth::Begins }
            })
        }
        ApiKey::InitProducerId => {
            let may_write = |id: &&str| call.rights().may_quietly(Operation::Write, ResourceType::TransactionalId, id);
            let r: InitProducerIdRequest<'_> = call.decode(body)?;
            let is_new =
                |id: &str| coordinators.transaction_shard(id, &call.world).is_ok_and(|shard| !shard.has_id(id));
            if r.transactional_id.as_deref().filter(may_write).is_some_and(is_new) {
                Growth::Begins
            } else {
                Growth::None
            }
        }
        ApiKey::AddOffsetsToTxn => Growth::Continues,
        _ => Growth::None,
    })
}
