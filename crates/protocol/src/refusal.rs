//! Error responses that reject a whole request. `refusals.txt` describes each API's error response, and `cargo xtask
//! codegen` generates the code from it.

use crate::api::ApiKey;
use crate::codec::{Decode, Request};
use crate::error::ErrorCode;
use crate::fields::Fields;
use crate::header::encode_response;
use crate::messages::{ProduceRequest, refusals};
use crate::wire::{DecodeError, EncodeError, Reader};

pub trait Refuse: Request {
    /// Builds the response that Apache Kafka sends, with the error code at the top level or on each requested item.
    ///
    /// DIFFERS: some of Kafka's error responses carry the generic text of the error code, whatever the reason was.
    /// Zwirn sends the reason or no text, in which case clients show their own.
    fn refusal<'r>(&'r self, version: i16, code: ErrorCode, message: Option<&'r str>) -> Self::Response<'r>;
}

/// The error to report, and the version and correlation id of the response.
#[derive(Clone, Copy, Debug)]
pub struct RefusalParams<'m> {
    pub version: i16,
    pub correlation_id: i32,
    pub code: ErrorCode,
    pub message: Option<&'m str>,
    /// The request is too large to decode, so the response covers only its first items.
    pub is_partial: bool,
}

/// The memory for the items of a partial refusal.
const PARTIAL_BYTES: usize = 16 << 10;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// A complete response frame.
    Response(Vec<u8>),
    /// The client expects no response (Produce with acks=0).
    NoResponse,
    /// This version of the response cannot carry the items that the request named.
    Unencodable(EncodeError),
}

/// Decodes `body` and builds the error response to it.
pub fn refuse(key: ApiKey, body: &[u8], params: RefusalParams<'_>) -> Result<Refusal, DecodeError> {
    if key == ApiKey::Produce && decode::<ProduceRequest<'_>>(body, params)?.acks == 0 {
        return Ok(Refusal::NoResponse);
    }
    refusals::refuse(key, body, params)
}

fn decode<'b, Q: Decode<'b>>(body: &'b [u8], params: RefusalParams<'_>) -> Result<Q, DecodeError> {
    if !params.is_partial || !Q::VERSIONS.contains(&params.version) {
        return Q::decode(&mut Reader::new(body), params.version);
    }
    Fields::read_beginning(Reader::with_budget(body, PARTIAL_BYTES), |fields| Q::read(fields, params.version))
}

pub(crate) fn error_response<'b, Q: Refuse + Decode<'b>>(
    body: &'b [u8],
    params: RefusalParams<'_>,
) -> Result<Refusal, DecodeError> {
    let request: Q = decode(body, params)?;
    let response = request.refusal(params.version, params.code, params.message);
    let frame = encode_response(Q::KEY, params.version, params.correlation_id, &response);
    Ok(frame.map_or_else(Refusal::Unencodable, |(bytes, _)| Refusal::Response(bytes)))
}
