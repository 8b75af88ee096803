//! ApiVersions: the APIs that this listener serves, and the cluster's features (KIP-511, KIP-584).

use std::collections::BTreeMap;

use chronicle::CUT_OFF_TAG;
use protocol::NodeId;
use protocol::api::ApiKey;
use protocol::enums::kraft_version;
use protocol::error::ErrorCode;
use protocol::messages::api_versions_response::{ApiVersion, FinalizedFeatureKey, SupportedFeatureKey};
use protocol::messages::{ApiVersionsRequest, ApiVersionsResponse};
use protocol::wire::{UnknownTags, Uuid};
use security::acl::{CLUSTER_NAME, Operation, ResourceType};

use super::{Call, Handled};
use crate::apis::{self, ControllerVersions};
use crate::effect::ListenerKind;
use crate::gateway::{Gateway, Reply, ReplyTo};
use crate::health::Health;
use crate::peers::{Monitors, Probe};
use crate::quorum::MetadataQuorum;

/// Answers a health probe of another node. Returns `None` for any other request, and for a sender that is not a node.
pub(crate) fn answer_probe(
    call: &Call<'_>,
    body: &[u8],
    health: &Health,
    monitors: &Monitors,
    disk_delays: impl FnOnce() -> Vec<(Uuid, i64)>,
) -> Option<Reply> {
    let is_known = ApiKey::ApiVersions.versions().contains(&call.version());
    let probe = Probe::of(&call.decode(body).ok().filter(|_| is_known)?)?;
    call.rights().may_quietly(Operation::ClusterAction, ResourceType::Cluster, CLUSTER_NAME).then_some(())?;
    Some(call.respond(&health.answer(monitors, probe, &disk_delays(), &call.world)?.response()))
}

pub(crate) fn handle(
    call: &Call<'_>,
    body: &[u8],
    of_controller: ControllerVersions<'_>,
    gateway: &mut Gateway,
    quorum: &MetadataQuorum,
    health: &Health,
) -> Handled {
    let versions = ApiKey::ApiVersions.versions();
    if !versions.contains(&call.version()) {
        // KIP-511: a newer client gets a version 0 response, which it can read, with the supported versions of this
        // API.
        let known = ApiVersion {
            api_key: ApiKey::ApiVersions as i16,
            min_version: *versions.start(),
            max_version: *versions.end(),
            ..Default::default()
        };
        let response = ApiVersionsResponse {
            error_code: ErrorCode::UnsupportedVersion.into(),
            api_keys: vec![known],
            ..Default::default()
        };
        return Ok(ReplyTo { version: 0, ..call.cx.reply }.respond(&response));
    }
    let request: ApiVersionsRequest<'_> = call.decode(body)?;
    let valid = call.version() < ApiVersionsRequest::CLIENT_SOFTWARE_NAME_SINCE
        || (software_is_valid(&request.client_software_name) && software_is_valid(&request.client_software_version));
    let refuse = |code: ErrorCode| call.respond(&ApiVersionsResponse { error_code: code.into(), ..Default::default() });
    if !valid || request.cluster_id.is_some() != (request.node_id != -1) {
        return Ok(refuse(ErrorCode::InvalidRequest));
    }
    // KIP-1242: the client's metadata are stale if they lead it to another broker. As in Kafka, controllers do not check.
    let is_expected =
        |cluster_id: &str| cluster_id == call.cluster_id && NodeId(request.node_id) == call.world.config.node_id;
    if call.cx.kind == ListenerKind::Broker && !request.cluster_id.as_deref().is_none_or(is_expected) {
        return Ok(refuse(ErrorCode::RebootstrapRequired));
    }
    gateway.note_software(call.cx, &request);
    let mut response = api_versions(call, of_controller, gateway, quorum);
    // DIFFERS: a Kafka broker that has lost the controller gives no sign that its metadata are old. Zwirn tells its own
    // tools, which then ask another broker.
    if call.cx.kind == ListenerKind::Broker && request.unknown_tags.contains(CUT_OFF_TAG) {
        response.unknown_tags = UnknownTags::one(CUT_OFF_TAG, &[health.is_cut_off(&call.world).into()]);
    }
    Ok(call.respond(&response))
}

fn api_versions(
    call: &Call<'_>,
    of_controller: ControllerVersions<'_>,
    gateway: &Gateway,
    quorum: &MetadataQuorum,
) -> ApiVersionsResponse<'static> {
    let api_keys = apis::advertised(call.cx.kind, gateway.offers_telemetry(), of_controller)
        .map(|(key, min_version, max_version)| ApiVersion {
            api_key: key as i16,
            min_version,
            max_version,
            ..Default::default()
        })
        .collect();
    let supported_features = metadata::features::SUPPORTED
        .iter()
        // KAFKA-17011: clients reject a minimum of 0 before version 4 of this response.
        .filter(|feature| call.version() >= ApiVersionsRequest::FEATURE_MIN_ZERO_SINCE || feature.min > 0)
        .map(|feature| SupportedFeatureKey {
            name: feature.name.into(),
            min_version: feature.min,
            max_version: feature.max,
            ..Default::default()
        })
        .collect();
    let finalized_features = finalized_features(call, quorum)
        .map(|(name, level)| FinalizedFeatureKey {
            name: name.into(),
            min_version_level: level,
            max_version_level: level,
            ..Default::default()
        })
        .collect();
    ApiVersionsResponse {
        api_keys,
        supported_features,
        finalized_features,
        finalized_features_epoch: quorum.applied().0,
        ..Default::default()
    }
}

/// Returns the finalized features of the image and of the quorum.
fn finalized_features(call: &Call<'_>, quorum: &MetadataQuorum) -> impl Iterator<Item = (String, i16)> {
    let mut levels: BTreeMap<String, i16> = call.world.image.features.clone();
    let kraft_version = quorum.raft().kraft_version();
    if kraft_version > kraft_version::STATIC_VOTERS {
        levels.insert(metadata::features::KRAFT_VERSION.to_owned(), kraft_version);
    }
    levels.into_iter()
}

/// KIP-511 allows letters and digits, with `-` and `.` between them.
fn software_is_valid(text: &str) -> bool {
    let alnum = |c: Option<u8>| c.is_some_and(|c| c.is_ascii_alphanumeric());
    let bytes = text.as_bytes();
    alnum(bytes.first().copied())
        && alnum(bytes.last().copied())
        && bytes.iter().all(|c| c.is_ascii_alphanumeric() || *c == b'-' || *c == b'.')
}
