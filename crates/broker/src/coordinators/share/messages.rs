//! Converts between the five APIs of the share coordinator and the requests and results of single share partitions.

use std::sync::Arc;

use coordinator::convert_batches;
use coordinator::share_state::*;
use protocol::api::ApiKey;
use protocol::codec::decode_all;
use protocol::error::ErrorCode;
use protocol::messages::*;
use protocol::wire::{DecodeError, EncodeError, UnknownTags, Uuid};
use protocol::{LeaderEpoch, Offset, PartitionKey};

use crate::gateway::{Context, ReplyTo};
use crate::links::Outgoing;

/// In ReadShareGroupStateSummary, this field makes the partitions' leader drop the group's cached state. That API needs
/// CLUSTER_ACTION, and changes nothing at a broker that ignores the field.
const UNLOAD_TAG: u32 = chronicle::TAG + 18;
/// This one replaces it if the request unloads no partition.
const LOAD_TAG: u32 = UNLOAD_TAG + 1;
/// This field marks the partitions of such a request whose state stays, because the leader has to write their dead letters.
/// In the response of a share coordinator, it marks the partitions that have such dead letters.
const DEAD_LETTERS_TAG: u32 = chronicle::TAG + 18;
/// This field marks the partitions of InitializeShareGroupState whose initialization is repeated. Apache Kafka ignores it.
const REPEATED_TAG: u32 = chronicle::TAG + 22;
/// This field marks the partitions of a WriteShareGroupState response whose result is [`StateResponse::Crowded`].
const CROWDED_TAG: u32 = chronicle::TAG + 22;

/// The items of a message, each with its topic id and partition.
pub(crate) type Items<T> = Vec<(Uuid, i32, T)>;

pub(super) fn api_of(request: &StateRequest) -> ApiKey {
    match request {
        StateRequest::Initialize { .. } => ApiKey::InitializeShareGroupState,
        StateRequest::Read { .. } => ApiKey::ReadShareGroupState,
        StateRequest::Write(_) => ApiKey::WriteShareGroupState,
        StateRequest::Delete => ApiKey::DeleteShareGroupState,
        StateRequest::ReadSummary => ApiKey::ReadShareGroupStateSummary,
    }
}

/// Builds a message's list of topics. `$fill` sets the fields of a partition besides its index.
macro_rules! by_topic {
    ($items:expr, $module:ident::{$topic:ident, $partition:ident}, |$out:ident, $item:pat_param| $fill:expr) => {{
        let topics = $items.chunk_by(|a, b| a.0 == b.0).map(|items| {
            let partitions = items.iter().map(|(_, partition, $item)| {
                let mut built = $module::$partition { partition: *partition, ..Default::default() };
                let $out = &mut built;
                let () = $fill;
                built
            });
            $module::$topic { topic_id: items[0].0, partitions: partitions.collect(), ..Default::default() }
        });
        topics.collect()
    }};
}

/// Lists the partitions of a message's topics.
macro_rules! items {
    ($topics:expr, |$partition:ident| $item:expr) => {
        $topics
            .iter()
            .flat_map(|topic| topic.partitions.iter().map(|$partition| (topic.topic_id, $partition.partition, $item)))
    };
}

/// All items must belong to `api`.
pub(super) fn build_request(api: ApiKey, group: &str, items: &[(Uuid, i32, &StateRequest)]) -> Outgoing {
    macro_rules! request {
        ($request:ident, $module:ident::$topic:ident, |$out:ident, $item:pat_param| $fill:expr) => {{
            let topics = by_topic!(items, $module::{$topic, PartitionData}, |$out, $item| $fill);
            Outgoing::new($request { group_id: group.to_owned().into(), topics, ..Default::default() })
        }};
    }
    match api {
        ApiKey::InitializeShareGroupState => request!(
            InitializeShareGroupStateRequest,
            initialize_share_group_state_request::InitializeStateData,
            |out, item| if let StateRequest::Initialize { state_epoch, start_offset, after_epoch, is_repeated } = item {
                (out.state_epoch, out.start_offset) = (*state_epoch, start_offset.0);
                let tags = log_epoch_tags(*after_epoch);
                out.unknown_tags = if *is_repeated { tags.and(REPEATED_TAG, &[]) } else { tags };
            }
        ),
        ApiKey::ReadShareGroupState => {
            request!(ReadShareGroupStateRequest, read_share_group_state_request::ReadStateData, |out, item| {
                if let StateRequest::Read { leader_epoch, log } = item {
                    out.leader_epoch = leader_epoch.0;
                    out.unknown_tags = log.as_ref().map(LogHistory::to_tags).unwrap_or_default();
                }
            })
        }
        ApiKey::WriteShareGroupState => {
            request!(WriteShareGroupStateRequest, write_share_group_state_request::WriteStateData, |out, item| {
                if let StateRequest::Write(write) = item {
                    (out.state_epoch, out.leader_epoch) = (write.state_epoch, write.leader_epoch.0);
                    out.unknown_tags = log_epoch_tags(write.log_epoch);
                    (out.start_offset, out.delivery_complete_count) =
                        (write.start_offset.0, write.delivery_complete_count);
                    out.state_batches = convert_batches!(write.batches => write_share_group_state_request::StateBatch, Default::default());
                }
            })
        }
        ApiKey::DeleteShareGroupState => {
            request!(DeleteShareGroupStateRequest, delete_share_group_state_request::DeleteStateData, |_out, _| ())
        }
        _ => request!(
            ReadShareGroupStateSummaryRequest,
            read_share_group_state_summary_request::ReadStateSummaryData,
            |_out, _| ()
        ),
    }
}

/// A partition with the flag is loaded instead, for example to write its dead letters.
pub(super) fn build_unload_request(group: &str, partitions: &[(PartitionKey, bool)]) -> Outgoing {
    let items: Items<bool> = partitions.iter().map(|(key, flag)| (key.topic_id, key.partition, *flag)).collect();
    let topics = by_topic!(items, read_share_group_state_summary_request::{ReadStateSummaryData, PartitionData}, |out, flag| {
        if *flag {
            out.unknown_tags = UnknownTags::one(DEAD_LETTERS_TAG, &[]);
        }
    });
    // Earlier releases ignore the flags, and would unload these partitions.
    let only_loads = partitions.iter().all(|(_, flag)| *flag);
    let (group_id, unknown_tags) =
        (group.to_owned().into(), UnknownTags::one(if only_loads { LOAD_TAG } else { UNLOAD_TAG }, &[]));
    Outgoing::new(ReadShareGroupStateSummaryRequest { group_id, topics, unknown_tags })
}

/// Returns the group and the partitions if the request is from [`build_unload_request`].
pub(crate) fn parse_unload_request(cx: &Context, body: &[u8]) -> Option<(String, Vec<(PartitionKey, bool)>)> {
    let is_summary = cx.reply.key == ApiKey::ReadShareGroupStateSummary;
    let request: ReadShareGroupStateSummaryRequest<'_> = is_summary.then(|| cx.decode(body))?.ok()?;
    request.unknown_tags.get(UNLOAD_TAG).or(request.unknown_tags.get(LOAD_TAG))?;
    let partitions = items!(request.topics, |p| p.unknown_tags.contains(DEAD_LETTERS_TAG))
        .map(|(topic, partition, flag)| (PartitionKey::new(topic, partition), flag));
    Some((request.group_id.to_string(), partitions.collect()))
}

/// Returns the group and the items of a request. Like Kafka, it ignores all items if the group id is empty or if a
/// topic has no partitions, except in an initialization.
pub(crate) fn parse_request(cx: &Context, body: &[u8]) -> Result<(Arc<str>, Items<StateRequest>), DecodeError> {
    macro_rules! parse {
        ($request:ident, |$partition:ident| $item:expr) => {{
            let request: $request<'_> = cx.decode(body)?;
            let has_empty_topic = request.topics.iter().any(|topic| topic.partitions.is_empty());
            let is_ignored =
                request.group_id.is_empty() || (has_empty_topic && cx.reply.key != ApiKey::InitializeShareGroupState);
            let items = items!(request.topics, |$partition| $item).filter(|_| !is_ignored).collect();
            ((*request.group_id).into(), items)
        }};
    }
    Ok(match cx.reply.key {
        ApiKey::InitializeShareGroupState => parse!(InitializeShareGroupStateRequest, |p| StateRequest::Initialize {
            state_epoch: p.state_epoch,
            start_offset: Offset(p.start_offset),
            after_epoch: log_epoch_in(&p.unknown_tags),
            is_repeated: p.unknown_tags.contains(REPEATED_TAG),
        }),
        ApiKey::ReadShareGroupState => parse!(ReadShareGroupStateRequest, |p| StateRequest::Read {
            leader_epoch: LeaderEpoch(p.leader_epoch),
            log: LogHistory::from_tags(&p.unknown_tags),
        }),
        ApiKey::WriteShareGroupState => parse!(WriteShareGroupStateRequest, |p| StateRequest::Write(StateWrite {
            state_epoch: p.state_epoch,
            leader_epoch: LeaderEpoch(p.leader_epoch),
            log_epoch: log_epoch_in(&p.unknown_tags),
            start_offset: Offset(p.start_offset),
            delivery_complete_count: p.delivery_complete_count,
            batches: convert_batches!(p.state_batches => StateBatch),
        })),
        ApiKey::DeleteShareGroupState => parse!(DeleteShareGroupStateRequest, |p| StateRequest::Delete),
        _ => parse!(ReadShareGroupStateSummaryRequest, |p| StateRequest::ReadSummary),
    })
}

pub(super) fn encode_response(reply: ReplyTo, items: &Items<StateResult>) -> Result<Vec<u8>, EncodeError> {
    macro_rules! response {
        ($response:ident, $module:ident::$topic:ident, |$out:ident, $found:pat_param| $fill:expr) => {{
            let results = by_topic!(items, $module::{$topic, PartitionResult}, |$out, result| match result {
                Ok($found) => $fill,
                Err(error) => ($out.error_code, $out.error_message) = (error.code.into(), Some(error.message.into())),
            });
            reply.encode(&$response { results, ..Default::default() })
        }};
    }
    match reply.key {
        ApiKey::InitializeShareGroupState => response!(
            InitializeShareGroupStateResponse,
            initialize_share_group_state_response::InitializeStateResult,
            |out, _| ()
        ),
        ApiKey::ReadShareGroupState => {
            response!(ReadShareGroupStateResponse, read_share_group_state_response::ReadStateResult, |out, found| {
                if let StateResponse::State(state) = found {
                    (out.state_epoch, out.start_offset) = (state.state_epoch, state.start_offset.0);
                    out.state_batches = convert_batches!(state.batches => read_share_group_state_response::StateBatch, Default::default());
                }
            })
        }
        ApiKey::WriteShareGroupState => {
            response!(WriteShareGroupStateResponse, write_share_group_state_response::WriteStateResult, |out, found| {
                if *found == StateResponse::Crowded {
                    out.unknown_tags = UnknownTags::one(CROWDED_TAG, &[]);
                }
            })
        }
        ApiKey::DeleteShareGroupState => {
            response!(DeleteShareGroupStateResponse, delete_share_group_state_response::DeleteStateResult, |out, _| ())
        }
        _ => response!(
            ReadShareGroupStateSummaryResponse,
            read_share_group_state_summary_response::ReadStateSummaryResult,
            |out, found| if let StateResponse::Summary(summary) = found {
                (out.state_epoch, out.leader_epoch) = (summary.state_epoch, summary.leader_epoch.0);
                (out.start_offset, out.delivery_complete_count) =
                    (summary.start_offset.0, summary.delivery_complete_count);
                if summary.has_dead_letters {
                    out.unknown_tags = UnknownTags::one(DEAD_LETTERS_TAG, &[]);
                }
            }
        ),
    }
}

pub(super) fn parse_response(
    api: ApiKey,
    version: i16,
    body: &[u8],
) -> Result<Items<Result<StateResponse, ErrorCode>>, DecodeError> {
    macro_rules! parse {
        ($response:ident, |$partition:ident| $found:expr) => {{
            let response: $response<'_> = decode_all(body, version)?;
            let items = items!(response.results, |$partition| match ErrorCode::from_i16($partition.error_code) {
                ErrorCode::None => Ok($found),
                code => Err(code),
            });
            items.collect()
        }};
    }
    Ok(match api {
        ApiKey::InitializeShareGroupState => parse!(InitializeShareGroupStateResponse, |p| StateResponse::Done),
        ApiKey::ReadShareGroupState => parse!(ReadShareGroupStateResponse, |p| StateResponse::State(StoredState::new(
            p.state_epoch,
            Offset(p.start_offset),
            &convert_batches!(p.state_batches => StateBatch)
        ))),
        ApiKey::WriteShareGroupState => parse!(WriteShareGroupStateResponse, |p| {
            if p.unknown_tags.contains(CROWDED_TAG) { StateResponse::Crowded } else { StateResponse::Done }
        }),
        ApiKey::DeleteShareGroupState => parse!(DeleteShareGroupStateResponse, |p| StateResponse::Done),
        _ => parse!(ReadShareGroupStateSummaryResponse, |p| StateResponse::Summary(StateSummary {
            state_epoch: p.state_epoch,
            leader_epoch: LeaderEpoch(p.leader_epoch),
            start_offset: Offset(p.start_offset),
            delivery_complete_count: p.delivery_complete_count,
            has_dead_letters: p.unknown_tags.contains(DEAD_LETTERS_TAG),
        })),
    })
}
