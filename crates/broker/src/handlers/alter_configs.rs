//! The broker's part of AlterConfigs and IncrementalAlterConfigs (`ConfigAdminManager`). Only the broker knows its file, its
//! directories, its addresses and its loggers, so it checks those before it forwards the rest to the controller. It tries new
//! listeners and keys first, so that the client gets the error and the cluster never stores a setting that does not work.

use std::collections::BTreeMap;

use metadata::Preprocessed;
use metadata::config::{NodeConfig, Trial};
use protocol::api::ApiKey;
use protocol::codec::encode_all;
use protocol::enums::config_resource_type::BROKER_LOGGER;
use protocol::error::ErrorCode;
use protocol::messages::*;
use protocol::wire::DecodeError;
use security::acl::{CLUSTER_NAME, Operation, ResourceType};

use super::{Call, Handled};
use crate::authorization::NOT_AUTHORIZED;
use crate::forwarding::{ConfigResult, Forwarder, LocalResults, respond_to_alter_configs};
use crate::gateway::{HeldRequest, Reply, RequestFrame};
use crate::loggers::Loggers;
use crate::world::World;

/// A request after the broker's checks.
pub(crate) struct CheckedRequest {
    pub request: HeldRequest,
    /// The results of the resources that the broker has decided, by their index in the request.
    decided: BTreeMap<usize, ConfigResult>,
    /// The index of the resource whose listeners or keys are tried.
    tried: usize,
}

/// If a trial is returned, the node has to run it and pass its result to [`CheckedRequest::forward`].
pub(crate) fn check(
    call: &Call<'_>,
    RequestFrame { frame, body_at }: RequestFrame<'_>,
    file_config: &NodeConfig,
    loggers: &mut Loggers,
) -> Result<(CheckedRequest, Option<Trial>), DecodeError> {
    let body = frame.get(body_at..).unwrap_or_default();
    // The controller refuses an unauthorized client, so the broker neither tries its values nor reveals why they fail.
    let may_alter = call.rights().may_quietly(Operation::AlterConfigs, ResourceType::Cluster, CLUSTER_NAME);
    let found = match call.cx.reply.key {
        ApiKey::AlterConfigs if may_alter => Preprocessed::whole(call.world.image, file_config, &call.decode(body)?),
        ApiKey::AlterConfigs => Preprocessed::default(),
        _ => Preprocessed::incremental(call.world.image, file_config, &call.decode(body)?, may_alter),
    };
    let mut decided: BTreeMap<usize, ConfigResult> =
        found.refused.into_iter().map(|(at, why)| (at, Err((ErrorCode::InvalidRequest, why)))).collect();
    if !found.loggers.is_empty() {
        let request: IncrementalAlterConfigsRequest<'_> = call.decode(body)?;
        for at in found.loggers {
            let result = match call.authorize_cluster(Operation::AlterConfigs) {
                true => loggers.alter(call.world.config.node_id, &request.resources[at], request.validate_only),
                false => Err((
                    ErrorCode::ClusterAuthorizationFailed,
                    "changing a logger needs AlterConfigs on the cluster".to_owned(),
                )),
            };
            decided.insert(at, result);
        }
    }
    let (tried, trial) = found.tries.unzip();
    let request = HeldRequest::new(call.cx, RequestFrame { frame, body_at });
    Ok((CheckedRequest { request, decided, tried: tried.unwrap_or_default() }, trial))
}

impl CheckedRequest {
    /// Forwards the resources that the broker has not decided, or responds if none is left.
    pub fn forward(self, trial: Result<(), String>, forwarder: &mut Forwarder, world: &World<'_>) -> Handled {
        let CheckedRequest { request: HeldRequest { cx, frame, body_at }, mut decided, tried } = self;
        decided.extend(trial.err().map(|why| (tried, Err((ErrorCode::InvalidRequest, why)))));
        if decided.is_empty() {
            forwarder.forward(&cx, &frame, Vec::new(), world);
            return Ok(Reply::Later);
        }
        let (head, body) = frame.split_at_checked(body_at).unwrap_or_default();
        let mut out = LocalResults::new();
        macro_rules! without_decided {
            ($request:ty) => {{
                let mut request: $request = cx.decode(body)?;
                let mut rest = Vec::new();
                for (at, resource) in request.resources.into_iter().enumerate() {
                    match decided.get(&at) {
                        Some(outcome) => {
                            let name = resource.resource_name.to_string();
                            out.push((at, resource.resource_type, name, outcome.clone()));
                        }
                        None => rest.push(resource),
                    }
                }
                request.resources = rest;
                (request.resources.is_empty(), encode_all(&request, cx.reply.version))
            }};
        }
        let (is_all, rest) = match cx.reply.key {
            ApiKey::AlterConfigs => without_decided!(AlterConfigsRequest<'_>),
            _ => without_decided!(IncrementalAlterConfigsRequest<'_>),
        };
        if is_all {
            return Ok(respond_to_alter_configs(cx.reply, out, None));
        }
        let rest = rest.expect("a part of a request fits the request's version");
        forwarder.forward(&cx, &[head, &rest].concat(), out, world);
        Ok(Reply::Later)
    }
}

/// Changes the loggers of a controller that is asked directly. Returns `None` if the request names any other resource.
pub(crate) fn alter_controller_loggers(
    call: &Call<'_>,
    body: &[u8],
    loggers: &mut Loggers,
) -> Result<Option<Reply>, DecodeError> {
    let request: IncrementalAlterConfigsRequest<'_> = call.decode(body)?;
    if request.resources.is_empty() || request.resources.iter().any(|r| r.resource_type != BROKER_LOGGER) {
        return Ok(None);
    }
    if !call.authorize_cluster(Operation::ClusterAction) {
        return call.refuse_raw(body, ErrorCode::ClusterAuthorizationFailed, Some(NOT_AUTHORIZED)).map(Some);
    }
    let results = request.resources.iter().enumerate().map(|(at, resource)| {
        let result = loggers.alter(call.world.config.node_id, resource, request.validate_only);
        (at, resource.resource_type, resource.resource_name.to_string(), result)
    });
    Ok(Some(respond_to_alter_configs(call.cx.reply, results.collect(), None)))
}
