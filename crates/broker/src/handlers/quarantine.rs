//! Requests of `zwirn quarantine`, which arrive in a tagged field of DescribeCluster.

use std::io;

use chronicle::quarantine::{EntryInfo, PAGE_ENTRIES, Request, Response, TAG};
use protocol::error::ErrorCode;
use protocol::messages::DescribeClusterResponse;
use protocol::time::Now;
use protocol::wire::UnknownTags;
use security::acl::{Operation, ResourceType};
use storage::disposal::Deletion;

use crate::gateway::{Context, ReplyTo};
use crate::node::Node;
use crate::world::world;

type Failure = (ErrorCode, String);

impl Node {
    /// Returns whether the tagged fields held a quarantine request, which is then answered here.
    pub(super) fn handle_quarantine(&mut self, cx: &Context, tags: &UnknownTags, now: Now) -> bool {
        let Some((_, request)) = tags.iter().find(|(tag, _)| *tag == TAG) else { return false };
        if let Err((code, message)) = self.serve_quarantine(cx, request, now) {
            self.respond_quarantine(cx.reply, &Response::Error(code, message));
        }
        true
    }

    fn serve_quarantine(&mut self, cx: &Context, request: &[u8], now: Now) -> Result<(), Failure> {
        if !self.replicas.is_published() {
            return Err((ErrorCode::BrokerNotAvailable, "the broker is starting or stopping".to_owned()));
        }
        match Request::decode(request) {
            None => return Err((ErrorCode::InvalidRequest, "the request is malformed or too new".to_owned())),
            Some(Request::List { topic, from_id }) => {
                let entries = self.list_quarantine(cx, topic.as_deref(), from_id, now)?;
                self.respond_quarantine(cx.reply, &Response::Entries(entries));
            }
            Some(Request::Read { id, position, len }) => {
                self.authorize_entry(cx, id, Operation::Read, now)?;
                self.replicas.read_quarantined(id, position, len, cx.reply);
            }
            Some(Request::Purge { id }) => {
                self.authorize_entry(cx, id, Operation::Delete, now)?;
                if let Some(entry) = self.replicas.delete_quarantined(id, Deletion::Purged) {
                    let by = cx.principal.as_ref().map(ToString::to_string);
                    tracing::info!(file = %entry.path().display(), by, "a quarantine entry is purged");
                }
                self.respond_quarantine(cx.reply, &Response::Purged);
            }
        }
        Ok(())
    }

    /// Without a topic, the page holds the entries of all topics that the client may describe.
    fn list_quarantine(
        &self,
        cx: &Context,
        topic: Option<&str>,
        from_id: i64,
        now: Now,
    ) -> Result<Vec<EntryInfo>, Failure> {
        let (rights, world) = (self.rights(cx), world!(self, now));
        if topic.is_some_and(|topic| !rights.may(Operation::Describe, ResourceType::Topic, topic)) {
            return Err(denial(Operation::Describe));
        }
        let is_listed = |entry: &EntryInfo| match topic {
            Some(topic) => entry.topic == topic,
            None => rights.may_quietly(Operation::Describe, ResourceType::Topic, &entry.topic),
        };
        Ok(self.replicas.quarantined(from_id, &world).filter(is_listed).take(PAGE_ENTRIES).collect())
    }

    fn authorize_entry(&self, cx: &Context, id: i64, operation: Operation, now: Now) -> Result<(), Failure> {
        let world = world!(self, now);
        match self.replicas.quarantined(id, &world).next().filter(|entry| entry.id == id) {
            None => Err((ErrorCode::ResourceNotFound, "the entry no longer exists".to_owned())),
            Some(entry) if self.rights(cx).may(operation, ResourceType::Topic, &entry.topic) => Ok(()),
            Some(_) => Err(denial(operation)),
        }
    }

    /// A failed read does not fail the log directory: the quarantine is where bad sectors end up.
    pub(crate) fn on_quarantine_read(&mut self, reply: ReplyTo, result: io::Result<Vec<u8>>) {
        let failure =
            |error| Response::Error(ErrorCode::KafkaStorageError, format!("the file cannot be read: {error}"));
        self.respond_quarantine(reply, &result.map_or_else(failure, Response::Bytes));
    }

    fn respond_quarantine(&mut self, reply: ReplyTo, response: &Response) {
        let unknown_tags = UnknownTags::one(TAG, &response.encode());
        self.respond(reply, &DescribeClusterResponse { unknown_tags, ..Default::default() });
    }
}

fn denial(operation: Operation) -> Failure {
    (ErrorCode::TopicAuthorizationFailed, format!("authorization failed: you need {operation:?} on the topic"))
}
