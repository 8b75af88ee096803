//! SaslHandshake and SaslAuthenticate. The gateway runs the exchange and delays the responses to failed attempts.

use protocol::messages::{SaslAuthenticateRequest, SaslHandshakeRequest};

use super::{Call, Handled};
use crate::effect::Effect;
use crate::gateway::{Gateway, Reply, RequestFrame};
use crate::request_holds::RequestHolds;

pub(crate) fn handshake(call: &Call<'_>, body: &[u8], gateway: &mut Gateway) -> Handled {
    let request: SaslHandshakeRequest<'_> = call.decode(body)?;
    let response = gateway.begin_login(call.cx, &request.mechanism, &call.world);
    Ok(response.map_or(Reply::Later, |response| call.respond(&response)))
}

pub(crate) fn authenticate(
    call: &Call<'_>,
    frame: &[u8],
    body_at: usize,
    gateway: &mut Gateway,
    holds: &mut RequestHolds,
    effects: &mut Vec<Effect>,
) -> Handled {
    let body = frame.get(body_at..).unwrap_or_default();
    let request: SaslAuthenticateRequest<'_> = call.decode(body)?;
    let (message, world) = (&request.auth_bytes, &call.world);
    if let Some(conn) = call.cx.reply.to.conn()
        && gateway.derive_credential(call.cx.peer, conn, message, world, effects)
    {
        holds.hold_for_result(conn, call.cx, RequestFrame { frame, body_at });
        return Ok(Reply::Later);
    }
    let response = gateway.continue_login(call.cx, message, world, effects);
    Ok(response.map_or(Reply::Later, |response| call.respond(&response)))
}
