//! GetTelemetrySubscriptions and PushTelemetry (KIP-714), if client telemetry is enabled.

use protocol::error::ErrorCode;
use protocol::messages::{
    GetTelemetrySubscriptionsRequest, GetTelemetrySubscriptionsResponse, PushTelemetryRequest, PushTelemetryResponse,
};

use super::{Call, Handled};
use crate::gateway::Gateway;
use crate::random::random_uuid;
use protocol::records::Scratch;

/// The accepted codecs in order of preference: zstd, lz4, gzip, snappy.
const COMPRESSION_TYPES: [i8; 4] = [4, 3, 1, 2];

pub(crate) fn get_telemetry_subscriptions(
    call: &Call<'_>,
    frame: &[u8],
    body_at: usize,
    gateway: &mut Gateway,
    rng: &mut fastrand::Rng,
) -> Handled {
    let request: GetTelemetrySubscriptionsRequest = call.decode(frame.get(body_at..).unwrap_or_default())?;
    let instance = match request.client_instance_id {
        id if id.is_zero() => random_uuid(rng),
        id => id,
    };
    let response = match gateway.telemetry_subscription(call.cx, frame, instance, call.world.now) {
        Ok(wanted) => GetTelemetrySubscriptionsResponse {
            client_instance_id: instance,
            subscription_id: wanted.id,
            accepted_compression_types: COMPRESSION_TYPES.to_vec(),
            push_interval_ms: i32::try_from(wanted.interval_ms).unwrap_or(i32::MAX),
            telemetry_max_bytes: i32::try_from(gateway.telemetry_bytes_max()).unwrap_or(i32::MAX),
            delta_temporality: true,
            requested_metrics: wanted.metrics.into_iter().map(Into::into).collect(),
            ..Default::default()
        },
        Err(code) => GetTelemetrySubscriptionsResponse { error_code: code.into(), ..Default::default() },
    };
    Ok(call.respond(&response))
}

pub(crate) fn push_telemetry(
    call: &Call<'_>,
    frame: &[u8],
    body_at: usize,
    gateway: &mut Gateway,
    scratch: &mut Scratch,
) -> Handled {
    let request: PushTelemetryRequest<'_> = call.decode(frame.get(body_at..).unwrap_or_default())?;
    let result = gateway.take_telemetry(call.cx, frame, &request, scratch, call.world.now);
    let error_code = result.err().unwrap_or(ErrorCode::None).into();
    Ok(call.respond(&PushTelemetryResponse { error_code, ..Default::default() }))
}
