//! The requests that only the active controller carries out.

use ::metadata::controller::{Controller, ControllerResult, MutationQuota};
use protocol::api::ApiKey;
use protocol::codec::{Decode, Message};
use protocol::error::ErrorCode;
use protocol::messages::*;
use protocol::wire::DecodeError;
use protocol::{LeaderEpoch, NodeId};

use super::security::NO_AUTHORIZER;
use super::{Call, Handled};
use crate::authorization::Rights;
use crate::controller::ActiveController;
use crate::gateway::{Context, Destination, Gateway, Reply};
use crate::quorum::MetadataQuorum;

/// The components that a controller request uses.
pub(crate) struct ControllerAccess<'a> {
    pub active: &'a mut ActiveController,
    pub quorum: &'a mut MetadataQuorum,
    pub gateway: &'a mut Gateway,
}

/// The permissions and the mutation quota of a request's client.
pub(super) struct Caller<'a> {
    pub rights: &'a Rights<'a>,
    pub quota: &'a mut MutationQuota,
}

impl ControllerAccess<'_> {
    /// Decodes the request and runs the operation, if this node is the active controller.
    pub(super) fn decide<'b, Q: Decode<'b>, A: Message>(
        &mut self,
        call: &Call<'_>,
        body: &'b [u8],
        operation: impl FnOnce(&mut Controller, Q, Caller<'_>) -> ControllerResult<A>,
    ) -> Handled {
        let (request, now) = (call.decode(body)?, call.world.now);
        let mut quota = self.gateway.lend_mutations(call.cx, now);
        let caller = Caller { rights: &call.rights(), quota: &mut quota };
        let reply =
            self.active.decide(call.cx, self.quorum, now, |controller, _| operation(controller, request, caller));
        self.gateway.give_back_mutations(call.cx, &quota, now);
        self.or_not_controller(call, body, reply)
    }

    /// NOT_CONTROLLER makes the sender look for the active controller.
    fn or_not_controller(&mut self, call: &Call<'_>, body: &[u8], reply: Option<Reply>) -> Handled {
        match reply {
            Some(reply) => Ok(reply),
            None if self.active.refuse_forwarded(call.cx.reply) => Ok(Reply::Later),
            None => call.refuse_raw(body, ErrorCode::NotController, None),
        }
    }
}

/// Handles the APIs that need nothing but a call of the controller.
pub(crate) fn handle(call: &Call<'_>, body: &[u8], access: &mut ControllerAccess<'_>) -> Handled {
    let (version, now) = (call.version(), call.world.now);
    macro_rules! run {
        ($method:ident $(, $argument:expr)*) => {
            access.decide(call, body, |controller, request, _| controller.$method(&request $(, $argument)*))
        };
    }
    match call.cx.reply.key {
        ApiKey::CreateAcls | ApiKey::DeleteAcls if call.world.config.authorizer.is_none() => {
            call.refuse_raw(body, ErrorCode::SecurityDisabled, Some(NO_AUTHORIZER))
        }
        ApiKey::AllocateProducerIds => run!(allocate_producer_ids),
        ApiKey::AlterClientQuotas => run!(alter_client_quotas),
        ApiKey::AlterPartition => run!(alter_partition, version, now),
        ApiKey::AlterPartitionReassignments => run!(alter_partition_reassignments),
        ApiKey::AlterUserScramCredentials => run!(alter_user_scram_credentials),
        ApiKey::AssignReplicasToDirs => run!(assign_replicas_to_dirs),
        ApiKey::BrokerHeartbeat => broker_heartbeat(call, body, access),
        ApiKey::BrokerRegistration => broker_registration(call, body, access),
        ApiKey::ControllerRegistration => run!(register_controller),
        ApiKey::CreateAcls => run!(create_acls),
        ApiKey::DeleteAcls => run!(delete_acls),
        ApiKey::ElectLeaders => run!(elect_leaders),
        ApiKey::ListPartitionReassignments => run!(list_partition_reassignments),
        ApiKey::UnregisterBroker => run!(unregister_broker),
        ApiKey::UnregisterController => run!(unregister_controller),
        ApiKey::UpdateFeatures => update_features(call, body, access),
        key => Err(DecodeError::UnknownApiKey(key as i16)),
    }
}

fn broker_heartbeat(call: &Call<'_>, body: &[u8], access: &mut ControllerAccess<'_>) -> Handled {
    let request: BrokerHeartbeatRequest = call.decode(body)?;
    access.active.on_health_report(&request, access.quorum, call.world.now);
    let mut is_registered = false;
    let reply = access.active.decide(call.cx, access.quorum, call.world.now, |controller, quorum| {
        let result = controller.heartbeat(&request, quorum.raft().log_end().offset, call.world.now);
        is_registered = result.response.error_code == 0;
        result
    });
    if is_registered {
        access.active.on_broker_contact(call.cx.reply.to, NodeId(request.broker_id));
    }
    access.or_not_controller(call, body, reply)
}

fn broker_registration(call: &Call<'_>, body: &[u8], access: &mut ControllerAccess<'_>) -> Handled {
    let request: BrokerRegistrationRequest<'_> = call.decode(body)?;
    let broker = NodeId(request.broker_id);
    if access.active.is_active() && request.cluster_id != call.cluster_id {
        tracing::warn!(broker = broker.0, theirs = %request.cluster_id, ours = %call.cluster_id, "a broker of another cluster wants to register");
        return Ok(call.refuse(&request, ErrorCode::InconsistentClusterId));
    }
    let mut code = ErrorCode::NotController;
    let reply = access.active.decide(call.cx, access.quorum, call.world.now, |controller, quorum| {
        let raft = quorum.raft();
        controller.set_quorum(raft.kraft_version(), raft.voters().ids().collect());
        let result = controller.register_broker(&request, raft.log_end().offset, call.world.now);
        code = ErrorCode::from_i16(result.response.error_code);
        result
    });
    match code {
        ErrorCode::None => access.active.on_broker_contact(call.cx.reply.to, broker),
        ErrorCode::DuplicateBrokerRegistration => {
            let address = request.listeners.first().map(|at| format!("{}:{}", &*at.host, at.port));
            access.active.on_duplicate_registration(broker, address.unwrap_or_default());
        }
        _ => {}
    }
    access.or_not_controller(call, body, reply)
}

/// The quorum raises `kraft.version`, because it writes that record and the controller does not.
fn update_features(call: &Call<'_>, body: &[u8], access: &mut ControllerAccess<'_>) -> Handled {
    let request: UpdateFeaturesRequest<'_> = call.decode(body)?;
    let (epoch, now) = (access.active.epoch().unwrap_or(LeaderEpoch::NONE), call.world.now);
    let reply = access.active.decide(call.cx, access.quorum, now, |controller, quorum| {
        controller.set_quorum(quorum.raft().kraft_version(), quorum.raft().voters().ids().collect());
        let mut raise = |level, validate_only| quorum.raise_kraft_version(epoch, level, validate_only, now);
        controller.update_features(&request, &mut raise)
    });
    access.or_not_controller(call, body, reply)
}

/// Whether a broker has forwarded the request, and so has checked what only it can check.
pub(super) fn is_checked(cx: &Context) -> bool {
    !matches!(cx.reply.to, Destination::Client { .. })
}
