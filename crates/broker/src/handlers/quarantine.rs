//! Requests of `zwirn quarantine`, which arrive in a tagged field of DescribeCluster.

use std::io;

use chronicle::quarantine::{EntryInfo, PAGE_ENTRIES, Request, Response, TAG};
use protocol::error::ErrorCode;
use protocol::messages::{DescribeClusterRequest, DescribeClusterResponse};
use protocol::wire::{DecodeError, UnknownTags};
use security::acl::{Operation, ResourceType};
use storage::disposal::Deletion;

use super::Call;
use crate::effect::ListenerKind;
use crate::gateway::{Reply, ReplyTo};
use crate::replicas::Replicas;

type Failure = (ErrorCode, String);

/// Returns `None` unless the DescribeCluster request carries a quarantine request.
pub(crate) fn handle(call: &Call<'_>, body: &[u8], replicas: &mut Replicas) -> Result<Option<Reply>, DecodeError> {
    let tags = call.decode::<DescribeClusterRequest>(body)?.unknown_tags;
    let request = tags.get(TAG).filter(|_| call.cx.kind == ListenerKind::Broker);
    let refuse = |(code, message)| respond(call.cx.reply, &Response::Error(code, message));
    Ok(request.map(|request| serve(call, request, replicas).unwrap_or_else(refuse)))
}

fn serve(call: &Call<'_>, request: &[u8], replicas: &mut Replicas) -> Result<Reply, Failure> {
    if !replicas.is_published() {
        return Err((ErrorCode::BrokerNotAvailable, "the broker is starting or stopping".to_owned()));
    }
    match Request::decode(request) {
        None => Err((ErrorCode::InvalidRequest, "the request is malformed or too new".to_owned())),
        Some(Request::List { .. }) if replicas.is_filling_quarantine() => {
            Err((ErrorCode::BrokerNotAvailable, "it is writing the entries of a reassigned replica".to_owned()))
        }
        Some(Request::List { topic, from_id }) => {
            let entries = list(call, topic.as_deref(), from_id, replicas)?;
            let lacks_directory = replicas.quarantine_lacks_directory(call.world.config);
            Ok(respond(call.cx.reply, &Response::Entries { entries, lacks_directory }))
        }
        Some(Request::Read { id, position, len }) => {
            authorize_entry(call, id, Operation::Read, replicas)?;
            replicas.read_quarantined(id, position, len, call.cx.reply);
            Ok(Reply::Later)
        }
        Some(Request::Purge { id }) => {
            authorize_entry(call, id, Operation::Delete, replicas)?;
            if let Some(entry) = replicas.delete_quarantined(id, Deletion::Purged) {
                let by = call.cx.principal.as_ref().map(ToString::to_string);
                tracing::info!(file = %entry.path().display(), by, "a quarantine entry is purged");
            }
            Ok(respond(call.cx.reply, &Response::Purged))
        }
    }
}

/// Without a topic, the page holds the entries of all topics that the client may describe.
fn list(call: &Call<'_>, topic: Option<&str>, from_id: i64, replicas: &Replicas) -> Result<Vec<EntryInfo>, Failure> {
    let (rights, world) = (call.rights(), call.world);
    if topic.is_some_and(|topic| !rights.may(Operation::Describe, ResourceType::Topic, topic)) {
        return Err(denial(Operation::Describe));
    }
    let is_listed = |entry: &EntryInfo| match topic {
        Some(topic) => entry.topic == topic,
        None => rights.may_quietly(Operation::Describe, ResourceType::Topic, &entry.topic),
    };
    Ok(replicas.quarantined(from_id, &world).filter(is_listed).take(PAGE_ENTRIES).collect())
}

fn authorize_entry(call: &Call<'_>, id: i64, operation: Operation, replicas: &Replicas) -> Result<(), Failure> {
    let world = call.world;
    match replicas.quarantined(id, &world).next().filter(|entry| entry.id == id) {
        None => Err((ErrorCode::ResourceNotFound, "the entry no longer exists".to_owned())),
        Some(entry) if call.rights().may(operation, ResourceType::Topic, &entry.topic) => Ok(()),
        Some(_) => Err(denial(operation)),
    }
}

/// A failed read does not fail the log directory: the quarantine is where bad sectors end up.
pub(crate) fn on_read(reply: ReplyTo, result: io::Result<Vec<u8>>) -> Reply {
    let failure = |error| Response::Error(ErrorCode::KafkaStorageError, format!("the file cannot be read: {error}"));
    respond(reply, &result.map_or_else(failure, Response::Bytes))
}

fn respond(reply: ReplyTo, response: &Response) -> Reply {
    let unknown_tags = UnknownTags::one(TAG, &response.encode());
    reply.respond(&DescribeClusterResponse { unknown_tags, ..Default::default() })
}

fn denial(operation: Operation) -> Failure {
    (ErrorCode::TopicAuthorizationFailed, format!("authorization failed: you need {operation:?} on the topic"))
}
