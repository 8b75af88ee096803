//! The KRaft APIs: requests from other replicas of the metadata log, and admin requests to its leader.

use protocol::codec::{Decode, Message};
use protocol::messages::{
    AddRaftVoterRequest, BeginQuorumEpochRequest, DescribeQuorumRequest, DescribeQuorumResponse, EndQuorumEpochRequest,
    FetchRequest, FetchSnapshotRequest, RemoveRaftVoterRequest, UpdateRaftVoterRequest, VoteRequest,
};
use raft::{Quorum, RequestContext};

use super::{Call, Handled, recording};
use crate::gateway::{Gateway, Reply};
use crate::quorum::MetadataQuorum;
use crate::recorder::Recorder;

fn ask_quorum<'b, Q: Decode<'b>, A: Message>(
    call: &Call<'_>,
    body: &'b [u8],
    ask: impl FnOnce(&mut Quorum, RequestContext<'_>, &Q) -> A,
    gateway: &Gateway,
    quorum: &mut MetadataQuorum,
) -> Handled {
    let request: Q = call.decode(body)?;
    let listener = gateway.listener(call.cx.listener);
    quorum.answer(call.cx.reply, listener, |quorum, ctx| ask(quorum, ctx, &request));
    Ok(Reply::Later)
}

pub(crate) fn vote(call: &Call<'_>, body: &[u8], gateway: &Gateway, quorum: &mut MetadataQuorum) -> Handled {
    ask_quorum(
        call,
        body,
        |quorum, ctx, request: &VoteRequest<'_>| quorum.on_vote(ctx, request, call.world.now),
        gateway,
        quorum,
    )
}

pub(crate) fn begin_quorum_epoch(
    call: &Call<'_>,
    body: &[u8],
    gateway: &Gateway,
    quorum: &mut MetadataQuorum,
) -> Handled {
    ask_quorum(
        call,
        body,
        |quorum, ctx, request: &BeginQuorumEpochRequest<'_>| quorum.on_begin_quorum_epoch(ctx, request, call.world.now),
        gateway,
        quorum,
    )
}

pub(crate) fn end_quorum_epoch(
    call: &Call<'_>,
    body: &[u8],
    gateway: &Gateway,
    quorum: &mut MetadataQuorum,
) -> Handled {
    ask_quorum(
        call,
        body,
        |quorum, ctx, request: &EndQuorumEpochRequest<'_>| quorum.on_end_quorum_epoch(ctx, request, call.world.now),
        gateway,
        quorum,
    )
}

pub(crate) fn fetch_snapshot(call: &Call<'_>, body: &[u8], gateway: &Gateway, quorum: &mut MetadataQuorum) -> Handled {
    ask_quorum(
        call,
        body,
        |quorum, ctx, request: &FetchSnapshotRequest<'_>| quorum.on_fetch_snapshot(ctx, request, call.world.now),
        gateway,
        quorum,
    )
}

pub(crate) fn update_raft_voter(
    call: &Call<'_>,
    body: &[u8],
    gateway: &Gateway,
    quorum: &mut MetadataQuorum,
) -> Handled {
    ask_quorum(
        call,
        body,
        |quorum, ctx, request: &UpdateRaftVoterRequest<'_>| quorum.on_update_raft_voter(ctx, request, call.world.now),
        gateway,
        quorum,
    )
}

pub(crate) fn describe_quorum(
    call: &Call<'_>,
    body: &[u8],
    gateway: &Gateway,
    quorum: &mut MetadataQuorum,
    recorder: &Recorder,
) -> Handled {
    let tags = call.decode::<DescribeQuorumRequest<'_>>(body)?.unknown_tags;
    let recording = recording::requested(call, &tags, recorder);
    ask_quorum(
        call,
        body,
        |quorum, ctx, request: &DescribeQuorumRequest<'_>| {
            let response = quorum.on_describe_quorum(ctx, request, call.world.now);
            DescribeQuorumResponse { unknown_tags: recording, ..response }
        },
        gateway,
        quorum,
    )
}

pub(crate) fn metadata_log_fetch(
    call: &Call<'_>,
    body: &[u8],
    gateway: &Gateway,
    quorum: &mut MetadataQuorum,
) -> Handled {
    let request: FetchRequest<'_> = call.decode(body)?;
    quorum.fetch(call.cx.reply, gateway.listener(call.cx.listener), &request, call.world.now);
    Ok(Reply::Later)
}

pub(crate) fn add_raft_voter(call: &Call<'_>, body: &[u8], quorum: &mut MetadataQuorum) -> Handled {
    let request: AddRaftVoterRequest<'_> = call.decode(body)?;
    quorum.add_voter(call.cx.reply, &request, call.world.now);
    Ok(Reply::Later)
}

pub(crate) fn remove_raft_voter(call: &Call<'_>, body: &[u8], quorum: &mut MetadataQuorum) -> Handled {
    let request: RemoveRaftVoterRequest<'_> = call.decode(body)?;
    quorum.remove_voter(call.cx.reply, &request, call.world.now);
    Ok(Reply::Later)
}
