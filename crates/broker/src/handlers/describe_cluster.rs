//! DescribeCluster (KIP-700, KIP-919): a broker lists the brokers, and a controller lists the controllers.

use chronicle::{UNLISTED_TAG, VISITOR_TAG};
use protocol::NodeId;
use protocol::enums::endpoint_type;
use protocol::error::ErrorCode;
use protocol::messages::describe_cluster_response::DescribeClusterBroker;
use protocol::messages::{DescribeClusterRequest, DescribeClusterResponse};
use protocol::wire::UnknownTags;

use super::metadata::random_broker;
use super::{Call, Handled, OPERATIONS_NOT_ASKED};
use crate::effect::ListenerKind;
use crate::gateway::Gateway;
use crate::quorum::MetadataQuorum;

pub(crate) fn handle(
    call: &Call<'_>,
    body: &[u8],
    gateway: &Gateway,
    quorum: &MetadataQuorum,
    recording: UnknownTags,
    rng: &mut fastrand::Rng,
) -> Handled {
    let request: DescribeClusterRequest = call.decode(body)?;
    let here = if call.cx.kind == ListenerKind::Broker { endpoint_type::BROKER } else { endpoint_type::CONTROLLER };
    if request.endpoint_type != here {
        let (code, message) = match request.endpoint_type {
            // Version 0 has no endpoint type.
            _ if call.version() < DescribeClusterRequest::ENDPOINT_TYPE_SINCE => {
                (ErrorCode::InvalidRequest, "a controller needs version 1 or newer and endpoint type CONTROLLER")
            }
            endpoint_type::BROKER => {
                (ErrorCode::MismatchedEndpointType, "the request is for endpoint type BROKER, but this is a CONTROLLER")
            }
            endpoint_type::CONTROLLER => {
                (ErrorCode::MismatchedEndpointType, "the request is for endpoint type CONTROLLER, but this is a BROKER")
            }
            _ => (ErrorCode::UnsupportedEndpointType, "endpoint types are 1 (brokers) and 2 (controllers)"),
        };
        let response = DescribeClusterResponse {
            error_code: code.into(),
            error_message: Some(message.into()),
            ..Default::default()
        };
        return Ok(call.respond(&response));
    }
    let (brokers, controller_id) = match here {
        endpoint_type::BROKER => {
            (cluster_brokers(call, request.include_fenced_brokers, gateway), random_broker(call, rng, |_| true))
        }
        _ => (cluster_controllers(call, gateway), quorum.raft().leader_and_epoch().leader.unwrap_or(NodeId::NONE)),
    };
    let cluster_authorized_operations = match request.include_cluster_authorized_operations {
        true => call.rights().cluster_operations(),
        false => OPERATIONS_NOT_ASKED,
    };
    let visitor = request.unknown_tags.get(VISITOR_TAG).and_then(|text| str::from_utf8(text).ok()?.parse().ok());
    let verdict =
        visitor.map(|address| UnknownTags::one(VISITOR_TAG, &[call.rights().has_all_rights_from(address).into()]));
    let mut unknown_tags = verdict.unwrap_or(recording);
    let unlisted = unlisted_brokers(call, request.include_fenced_brokers, gateway);
    if here == endpoint_type::BROKER && !unlisted.is_empty() {
        unknown_tags = unknown_tags.and(UNLISTED_TAG, &unlisted);
    }
    let response = DescribeClusterResponse {
        endpoint_type: here,
        cluster_id: call.cluster_id.to_owned().into(),
        controller_id: controller_id.0,
        brokers,
        cluster_authorized_operations,
        unknown_tags,
        ..Default::default()
    };
    Ok(call.respond(&response))
}

fn cluster_brokers(call: &Call<'_>, with_fenced: bool, gateway: &Gateway) -> Vec<DescribeClusterBroker<'static>> {
    let listener = gateway.listener_name(call.cx.listener, call.world.config);
    let shown = call.world.image.brokers.values().filter(|b| with_fenced || !b.fenced);
    shown
        .filter_map(|broker| {
            let endpoint = broker.endpoint(listener)?;
            Some(DescribeClusterBroker {
                broker_id: broker.id.0,
                host: endpoint.host.clone().into(),
                port: i32::from(endpoint.port),
                rack: broker.rack.clone().map(Into::into),
                is_fenced: broker.fenced && call.version() >= DescribeClusterBroker::IS_FENCED_SINCE,
                ..Default::default()
            })
        })
        .collect()
}

// DIFFERS: Kafka leaves a broker that lacks the caller's listener out of DescribeCluster without a sign, so tools take the others for
// the whole cluster. Zwirn names that broker in a tagged field.
fn unlisted_brokers(call: &Call<'_>, with_fenced: bool, gateway: &Gateway) -> Vec<u8> {
    let listener = gateway.listener_name(call.cx.listener, call.world.config);
    let brokers =
        call.world.image.brokers.values().filter(|b| (with_fenced || !b.fenced) && b.endpoint(listener).is_none());
    brokers.flat_map(|broker| broker.id.0.to_be_bytes().into_iter().chain([broker.fenced.into()])).collect()
}

fn cluster_controllers(call: &Call<'_>, gateway: &Gateway) -> Vec<DescribeClusterBroker<'static>> {
    let name = gateway.listener_name(call.cx.listener, call.world.config);
    let known = call.world.image.controllers.values().filter_map(|controller| {
        let endpoint = controller.endpoints.iter().find(|e| e.name.eq_ignore_ascii_case(name))?;
        Some(DescribeClusterBroker {
            broker_id: controller.id.0,
            host: endpoint.host.clone().into(),
            port: i32::from(endpoint.port),
            ..Default::default()
        })
    });
    known.collect()
}
