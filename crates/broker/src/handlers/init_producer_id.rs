//! InitProducerId for idempotent producers (KIP-98) returns an id from this broker's block, with epoch 0. The
//! transaction coordinator handles requests with a transactional id.

use coordinator::Producer;
use protocol::error::ErrorCode;
use protocol::messages::InitProducerIdRequest;
use security::acl::{CLUSTER_NAME, Operation, ResourceType};

use super::{Call, Handled};
use crate::coordinators::{Coordinators, Waiting};
use crate::gateway::Reply;

pub(crate) fn handle(call: &Call<'_>, body: &[u8], coordinators: &mut Coordinators) -> Handled {
    let request: InitProducerIdRequest<'_> = call.decode(body)?;
    let rights = call.rights();
    let may_write = |id: &str| rights.may(Operation::Write, ResourceType::TransactionalId, id);
    let may_prepare = |id: &str| rights.may(Operation::TwoPhaseCommit, ResourceType::TransactionalId, id);
    let denied = match request.transactional_id.as_deref() {
        Some(id) if !may_write(id) || (request.enable2_pc && !may_prepare(id)) => {
            Some(ErrorCode::TransactionalIdAuthorizationFailed)
        }
        None if !rights.may_somewhere(Operation::Write, ResourceType::Topic)
            && !rights.may(Operation::IdempotentWrite, ResourceType::Cluster, CLUSTER_NAME) =>
        {
            Some(ErrorCode::ClusterAuthorizationFailed)
        }
        _ => None,
    };
    if let Some(code) = denied {
        return Ok(call.refuse(&request, code));
    }
    let is_half = (request.producer_id == -1) != (request.producer_epoch == -1);
    if is_half || request.transactional_id.as_deref() == Some("") {
        return Ok(call.refuse(&request, ErrorCode::InvalidRequest));
    }
    if request.transactional_id.is_some() {
        init_transactional_producer(call, &request, coordinators);
        return Ok(Reply::Later);
    }
    coordinators.init_idempotent_producer(call.cx.reply, &call.world);
    Ok(Reply::Later)
}

fn init_transactional_producer(call: &Call<'_>, request: &InitProducerIdRequest<'_>, coordinators: &mut Coordinators) {
    let id = request.transactional_id.as_deref().unwrap_or_default();
    let expected = Producer { id: request.producer_id, epoch: request.producer_epoch };
    let expected = (expected.id >= 0).then_some(expected);
    match coordinators.transaction_call(id, Waiting::Init(call.cx.reply), &call.world) {
        Ok((shard, token)) => shard.init(id, request.transaction_timeout_ms, expected, token, call.world.now),
        Err(code) => coordinators.refuse_transaction_request(Waiting::Init(call.cx.reply), code),
    }
    coordinators.poll_producer_ids(&call.world);
}
