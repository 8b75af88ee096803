//! Classifies the errors of the cloud stores and adds the remedy.
//!
//! A message takes only the code and the text of a response. Its other fields repeat the request, including the session token.

use std::error::Error;

use object_store::RetryError;
use remote::{ErrorKind, StoreError};

use crate::http::TransportError;

const DETAIL_CHARS_MAX: usize = 300;

pub const INVALID_REQUEST: &str = "the request is invalid; check the endpoint and the credentials";
const CREDENTIALS: &str = "check the credentials, which may be mistyped or expired";
const PERMISSIONS: &str =
    "check the credentials, and allow them to read, write, list and delete objects under the prefix";
const CLOCK: &str = "this machine's clock differs too much from the store's; synchronize it";
const BUCKET: &str = "create the bucket, or correct its name and the endpoint";

/// Returns the kind [`ErrorKind::NotFound`] only if the store says that the object itself is missing.
pub fn classify(error: &object_store::Error) -> StoreError {
    if let Some(known) = cause::<StoreError>(error) {
        return known.clone();
    }
    if let Some(transport) = cause::<TransportError>(error) {
        return StoreError::new(ErrorKind::Unavailable, transport.0.clone());
    }
    match cause::<RetryError>(error) {
        Some(failed) => match failed.status() {
            Some(status) => of_response(status.as_u16(), failed.body().unwrap_or_default()),
            None => StoreError::new(ErrorKind::Unavailable, INVALID_REQUEST),
        },
        // The remaining errors are unreadable responses, and failures of single objects in a deletion.
        None => {
            let text = printable(&error.to_string());
            let is_denied = ["AccessDenied", "Authorization"].iter().any(|code| text.contains(code));
            match is_denied {
                true => StoreError::new(ErrorKind::Denied, format!("{text}; {PERMISSIONS}")),
                false => StoreError::new(ErrorKind::Unavailable, text),
            }
        }
    }
}

/// Returns the HTTP status of a failed request.
pub fn status(error: &object_store::Error) -> Option<u16> {
    cause::<RetryError>(error)?.status().map(|status| status.as_u16())
}

/// Describes a failure to get credentials. A token endpoint's unreadable response is not quoted, because it may hold the token.
pub fn of_credentials(error: &object_store::Error) -> String {
    match (cause::<TransportError>(error), status(error)) {
        (Some(transport), _) => transport.0.split(';').next().unwrap_or_default().to_owned(),
        (None, Some(status)) => {
            let body = cause::<RetryError>(error).and_then(RetryError::body).unwrap_or_default();
            format!("the answer was {status} {}", field(body, "Code")).trim_end().to_owned()
        }
        (None, None) => "a token file or the answer cannot be read".to_owned(),
    }
}

pub fn wrong_region(region: &str) -> String {
    format!("the bucket is in the region {0}; set rsm.config.storage.s3.region={0}", printable(region))
}

pub fn of_response(status: u16, body: &str) -> StoreError {
    let (code, region) = (field(body, "Code"), field(body, "Region"));
    let is_skewed = field(body, "AuthenticationErrorDetail").contains("Request date header");
    let (kind, remedy) = match (status, code.as_str()) {
        (404, "NoSuchKey" | "BlobNotFound") => {
            return StoreError::new(ErrorKind::NotFound, "the object does not exist");
        }
        (_, "NoSuchUpload") => {
            (ErrorKind::Unavailable, "the store has dropped the upload; check its lifecycle rules".into())
        }
        (404, _) => (ErrorKind::Unavailable, BUCKET.into()),
        (_, "RequestTimeTooSkewed") => (ErrorKind::Denied, CLOCK.into()),
        _ if is_skewed => (ErrorKind::Denied, CLOCK.into()),
        (400, _) if !region.is_empty() => (ErrorKind::Unavailable, wrong_region(&region)),
        (_, "AuthorizationHeaderMalformed") => (ErrorKind::Denied, "check the region and the credentials".into()),
        (_, "InvalidObjectState" | "BlobArchived") => {
            (ErrorKind::Unavailable, "restore the object, and keep lifecycle rules from archiving segments".into())
        }
        _ if status == 507 || ["Quota", "StorageFull"].iter().any(|word| code.contains(word)) => {
            (ErrorKind::Full, "free space in the store, or raise its quota".into())
        }
        (401, _)
        | (
            _,
            "InvalidAccessKeyId" | "SignatureDoesNotMatch" | "AuthenticationFailed" | "ExpiredToken" | "InvalidToken",
        ) => (ErrorKind::Denied, CREDENTIALS.into()),
        (403, _) => (ErrorKind::Denied, PERMISSIONS.into()),
        (429, _) | (_, "SlowDown" | "ServerBusy") => (ErrorKind::Unavailable, "the store is overloaded".into()),
        (400..500, _) => (ErrorKind::Unavailable, "check the endpoint and the store's settings".into()),
        _ => (ErrorKind::Unavailable, String::from("check the store's health")),
    };
    let mut answer = format!("the store answered {status} {code}").trim_end().to_owned();
    let text = field(body, "Message");
    if !text.is_empty() {
        answer += &format!(" ({})", text.trim_end_matches('.'));
    }
    StoreError::new(kind, format!("{answer}; {remedy}"))
}

/// Returns the first line of an element of an XML error, or nothing.
fn field(body: &str, name: &str) -> String {
    let start = body.split_once(&format!("<{name}>")).map_or("", |(_, rest)| rest);
    printable(&unescape(start.split(['<', '\n']).next().unwrap_or_default().trim()))
}

/// Decodes XML's entities, and the numeric ones that servers write for quotes.
pub fn unescape(text: &str) -> String {
    let entities = [
        ("&lt;", "<"),
        ("&gt;", ">"),
        ("&quot;", "\""),
        ("&#34;", "\""),
        ("&apos;", "'"),
        ("&#39;", "'"),
        ("&amp;", "&"),
    ];
    entities.iter().fold(text.to_owned(), |text, (entity, character)| text.replace(entity, character))
}

fn printable(text: &str) -> String {
    text.chars().filter(|c| !c.is_control()).take(DETAIL_CHARS_MAX).collect()
}

fn cause<T: Error + 'static>(error: &object_store::Error) -> Option<&T> {
    std::iter::successors(Some(error as &(dyn Error + 'static)), |error| (*error).source())
        .find_map(|error| error.downcast_ref())
}
