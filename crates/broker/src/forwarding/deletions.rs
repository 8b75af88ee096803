//! Keeps a DeleteTopics request that is sent again from deleting the namesakes of its topics.
//!
//! DIFFERS: if Kafka's broker gets no response from the controller, it repeats a deletion by name, which can hit a topic that was created
//! since the first attempt. Zwirn's repeats it with the ids that the names had when the request arrived.

use std::collections::BTreeMap;

use protocol::api::ApiKey;
use protocol::codec::Decode;
use protocol::error::ErrorCode;
use protocol::header::{decode_request_header, decode_response, encode_request};
use protocol::messages::DeleteTopicsRequest;
use protocol::messages::delete_topics_request::DeleteTopicState;
use protocol::messages::delete_topics_response::DeletableTopicResult;
use protocol::wire::{Reader, Uuid};
use security::acl::{Operation, ResourceType};

use crate::authorization::Rights;
use crate::gateway::{Context, Head, ReplyTo};
use crate::world::World;

const VERSION: i16 = DeleteTopicsRequest::TOPICS_SINCE;

/// The topics that a request names. A name that the client may not describe is left to the controller, which denies it whether the
/// topic exists or not.
pub(super) struct Targets(BTreeMap<String, Option<Uuid>>);

/// A request, or a part of one, with ids instead of names.
pub(super) struct Repetition {
    /// The header and the body.
    pub request: Vec<u8>,
    names: BTreeMap<Uuid, String>,
    /// This broker did not know these topics, so it cannot tell what the first attempt has done to them.
    undecided: Vec<String>,
}

impl Targets {
    /// Returns `None` for other APIs.
    pub fn of(cx: &Context, frame: &[u8], world: &World<'_>) -> Option<Targets> {
        (cx.reply.key == ApiKey::DeleteTopics).then_some(())?;
        let request: DeleteTopicsRequest<'_> = cx.decode(&frame[Head::parse(frame).ok()?.body_at..]).ok()?;
        let rights = Rights::of_request(Some(world.image), world.config, cx);
        let names = request.topic_names.iter().chain(request.topics.iter().filter_map(|topic| topic.name.as_ref()));
        let visible = names.filter(|name| rights.may_quietly(Operation::Describe, ResourceType::Topic, name));
        Some(Targets(visible.map(|name| (name.to_string(), world.image.topic(name).map(|topic| topic.id))).collect()))
    }

    /// `frame` has the header and the body of the first attempt.
    pub fn repeat(&self, to: ReplyTo, frame: &[u8]) -> Option<Repetition> {
        let mut reader = Reader::new(frame);
        let header = decode_request_header(&mut reader).ok()?;
        let mut request = DeleteTopicsRequest::decode(&mut reader, to.version).ok()?;
        let by_name = |name| DeleteTopicState { name: Some(name), ..Default::default() };
        request.topics.extend(std::mem::take(&mut request.topic_names).into_iter().map(by_name));
        let (mut names, mut undecided) = (BTreeMap::new(), Vec::new());
        request.topics.retain_mut(|topic| {
            let name = topic.name.as_deref().filter(|_| topic.topic_id.is_zero());
            match name.and_then(|name| self.0.get_key_value(name)) {
                None => {}
                Some((name, Some(id))) => {
                    (topic.name, topic.topic_id) = (None, *id);
                    names.insert(*id, name.clone());
                }
                Some((name, None)) => {
                    undecided.push(name.clone());
                    return false;
                }
            }
            true
        });
        undecided.sort_unstable();
        undecided.dedup();
        let frame = encode_request(to.key, VERSION, to.correlation_id, header.client_id.as_deref(), &request).ok()?;
        Some(Repetition { request: frame[4..].to_vec(), names, undecided })
    }
}

impl Repetition {
    /// Turns the controller's whole response into the one that the client's request asks for.
    pub fn response(&self, to: ReplyTo, frame: &[u8]) -> Option<Vec<u8>> {
        let (_, mut response) = decode_response::<DeleteTopicsRequest<'_>>(frame.get(4..)?, VERSION).ok()?;
        for result in &mut response.responses {
            let Some(name) = self.names.get(&result.topic_id) else { continue };
            result.name = Some(name.clone().into());
            if ErrorCode::from_i16(result.error_code) == ErrorCode::UnknownTopicId {
                (result.error_code, result.error_message) = (ErrorCode::UnknownTopicOrPartition.into(), None);
            }
        }
        response.responses.extend(self.undecided.iter().map(|name| DeletableTopicResult {
            name: Some(name.clone().into()),
            error_code: ErrorCode::RequestTimedOut.into(),
            ..Default::default()
        }));
        to.encode(&response).ok()
    }
}
