//! The KRaft APIs: requests from other replicas of the metadata log, and admin requests to its leader.

use protocol::codec::{Decode, Message};
use protocol::messages::{
    AddRaftVoterRequest, DescribeQuorumRequest, DescribeQuorumResponse, FetchRequest, RemoveRaftVoterRequest,
};
use protocol::time::Now;
use protocol::wire::UnknownTags;
use raft::{Quorum, RequestContext};

use super::{Call, Handled};
use crate::gateway::{Gateway, Reply};
use crate::quorum::MetadataQuorum;

/// Handles a request that the quorum answers at once, with the method `ask`.
pub(crate) fn ask_quorum<'b, Q: Decode<'b>, A: Message>(
    call: &Call<'_>,
    body: &'b [u8],
    ask: impl FnOnce(&mut Quorum, RequestContext<'_>, &Q, Now) -> A,
    gateway: &Gateway,
    quorum: &mut MetadataQuorum,
) -> Handled {
    let request: Q = call.decode(body)?;
    let listener = gateway.listener(call.cx.listener);
    quorum.answer(call.cx.reply, listener, |quorum, ctx| ask(quorum, ctx, &request, call.world.now));
    Ok(Reply::Later)
}

pub(crate) fn describe_quorum(
    call: &Call<'_>,
    body: &[u8],
    gateway: &Gateway,
    quorum: &mut MetadataQuorum,
    recording: UnknownTags,
) -> Handled {
    ask_quorum(
        call,
        body,
        |quorum, ctx, request: &DescribeQuorumRequest<'_>, now| {
            let response = quorum.on_describe_quorum(ctx, request, now);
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
