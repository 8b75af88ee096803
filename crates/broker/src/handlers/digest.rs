//! Another broker's request for the digest of a replica, which arrives in a tagged field of DescribeCluster.

use chronicle::DIGEST_TAG;
use protocol::messages::{DescribeClusterRequest, DescribeClusterResponse};
use protocol::wire::{DecodeError, UnknownTags};
use security::acl::Operation;
use storage::compare::{Digest, DigestRefusal, DigestRequest};

use super::Call;
use crate::effect::ListenerKind;
use crate::gateway::{Reply, ReplyTo};
use crate::replicas::Replicas;

/// Returns `None` unless the DescribeCluster request asks for a digest.
pub(crate) fn handle(call: &Call<'_>, body: &[u8], replicas: &mut Replicas) -> Result<Option<Reply>, DecodeError> {
    let tags = call.decode::<DescribeClusterRequest>(body)?.unknown_tags;
    let Some(bytes) = tags.get(DIGEST_TAG).filter(|_| call.cx.kind == ListenerKind::Broker) else { return Ok(None) };
    let request = DigestRequest::decode(bytes).filter(|_| call.authorize_cluster(Operation::ClusterAction));
    let served = request
        .ok_or(DigestRefusal::Unsupported)
        .and_then(|request| replicas.serve_digest(&request, call.cx.reply, &call.world));
    Ok(Some(served.map_or_else(|refusal| respond(call.cx.reply, &Err(refusal)), |()| Reply::Later)))
}

pub(crate) fn respond(reply: ReplyTo, result: &Result<Digest, DigestRefusal>) -> Reply {
    let unknown_tags = UnknownTags::one(DIGEST_TAG, &Digest::encode_response(result));
    reply.respond(&DescribeClusterResponse { unknown_tags, ..Default::default() })
}
