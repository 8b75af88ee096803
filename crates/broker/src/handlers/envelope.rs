//! Envelope (KIP-590): a broker forwards its client's request to the controller.

use protocol::error::ErrorCode;
use protocol::messages::EnvelopeRequest;
use protocol::wire::DecodeError;

use super::{Call, Handled};
use crate::apis::is_forwarded;
use crate::effect::ListenerKind;
use crate::gateway::{Client, Context, Destination, Gateway, Head, HeldRequest, Reply, RequestFrame};

/// Returns the request inside the envelope, or the envelope's refusal.
pub(crate) fn open(call: &Call<'_>, body: &[u8], gateway: &Gateway) -> Result<Result<HeldRequest, Reply>, DecodeError> {
    let Destination::Client { conn, slot } = call.cx.reply.to else {
        return Err(DecodeError::Invalid("an envelope contains another envelope"));
    };
    let envelope: EnvelopeRequest<'_> = call.decode(body)?;
    let Some(client) = Client::read(&envelope) else {
        tracing::warn!(peer = %call.cx.peer, "an envelope does not name the client of its request");
        return Ok(Err(call.refuse(&envelope, ErrorCode::PrincipalDeserializationFailure)));
    };
    let frame = &*envelope.request_data;
    let head = match Head::parse(frame) {
        Ok(head) if is_forwarded(head.key) => head,
        head => {
            let error = head.err().unwrap_or(DecodeError::Invalid("this API is not forwarded"));
            return refuse_malformed(call.cx, body, error).map(Err);
        }
    };
    if !gateway.serves(&head, ListenerKind::Controller) {
        return Ok(Err(call.refuse(&envelope, ErrorCode::UnsupportedVersion)));
    }
    let to = Destination::Envelope { conn, slot, correlation_id: call.cx.reply.correlation_id };
    Ok(Ok(HeldRequest::new(
        &gateway.for_controller(to, Some(&client), &head, frame),
        RequestFrame { frame, body_at: head.body_at },
    )))
}

/// A malformed inner request is the client's fault, so the broker's connection stays open.
pub(crate) fn refuse_malformed(cx: &Context, body: &[u8], error: DecodeError) -> Handled {
    tracing::warn!(%error, peer = %cx.peer, "the request inside an envelope is malformed");
    cx.reply.refuse_raw(body, ErrorCode::InvalidRequest, None)
}
