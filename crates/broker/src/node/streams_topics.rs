//! Sends the CreateTopics requests of streams groups to the controller. They travel like a client's forwarded request,
//! so the controller applies the member's permissions and quota.

use protocol::api::ApiKey;
use protocol::codec::decode_all;
use protocol::header::{decode_response_header, encode_request};
use protocol::messages::{CreateTopicsResponse, EnvelopeResponse};
use protocol::time::Now;
use protocol::wire::Reader;

use super::Node;
use super::outbound::{ControllerRequest, Pending};
use crate::auto_topic_creation::Creation;
use crate::links::Outgoing;

/// Every controller since Kafka 2.8 knows this version.
const CREATE_TOPICS_VERSION: i16 = 7;

impl Node {
    pub(super) fn create_streams_topics(&mut self, now: Now) {
        let Some((creation, request, requester)) = self.topic_creation.streams.take_request() else { return };
        let purpose = |is_enveloped| ControllerRequest::StreamsTopics { creation, is_enveloped };
        let Some(client) = requester else {
            return self.send_to_controller(purpose(false), Outgoing::new(request), now);
        };
        let frame = encode_request(ApiKey::CreateTopics, CREATE_TOPICS_VERSION, 0, Some("streams-groups"), &request);
        let frame = frame.expect("the names and configs of a heartbeat fit the same fields of CreateTopics");
        let request = frame.get(4..).expect("a frame begins with its length");
        if self.controller.is_active() {
            let pending = Pending::Controller(purpose(false));
            self.dispatch_own(pending, Some(&client), request, now).expect("this node can read its own CreateTopics");
        } else {
            self.send_to_controller(purpose(true), Outgoing::new(client.envelope(request.to_vec())), now);
        }
    }

    pub(super) fn on_streams_topics_created(
        &mut self,
        creation: &Creation,
        is_enveloped: bool,
        (version, body): (i16, &[u8]),
        now: Now,
    ) {
        let envelope = is_enveloped.then(|| decode_all::<EnvelopeResponse<'_>>(body, version).unwrap_or_default());
        let response: Option<CreateTopicsResponse<'_>> = match &envelope {
            None => decode_all(body, version).ok(),
            Some(envelope) => {
                let mut reader = Reader::new(envelope.response_data.as_deref().unwrap_or_default());
                let header = decode_response_header(&mut reader, ApiKey::CreateTopics, CREATE_TOPICS_VERSION);
                header.and_then(|_| decode_all(reader.rest(), CREATE_TOPICS_VERSION)).ok()
            }
        };
        self.topic_creation.streams.end(creation, response.as_ref(), now);
    }
}
