//! A client that keeps probing which topics one node lets it describe, and sometimes attempts a
//! forbidden operation.

use protocol::api::ApiKey;
use protocol::error::ErrorCode;
use protocol::messages::DescribeTopicPartitionsRequest;
use protocol::messages::describe_topic_partitions_request::TopicRequest;
use protocol::messages::describe_topic_partitions_response::DescribeTopicPartitionsResponseTopic;
use protocol::time::Now;

use crate::acl_admin::{HIDDEN_TOPIC, topic_of};
use crate::checkers::acls::Expectation;
use crate::checkers::{Checker, Checkers};
use crate::client::{ClientRequest, Reply, To, decoded, frame};
use crate::forbidden::ForbiddenOperation;

const VERSION: i16 = 0;
const PAUSE_MS: i64 = 40;
/// One in this many requests is a forbidden operation.
const FORBIDDEN_ONE_IN: u32 = 8;
/// A topic that never exists.
const MISSING_TOPIC: &str = "nowhere";

enum InFlight {
    Nothing,
    Toggles(Expectation),
    ForbiddenOperation(ForbiddenOperation),
}

pub struct AclProbe {
    node: i32,
    in_flight: InFlight,
    next_at_ms: i64,
    rng: fastrand::Rng,
}

impl AclProbe {
    pub fn new(node: i32, seed: u64) -> Self {
        AclProbe { node, in_flight: InFlight::Nothing, next_at_ms: 0, rng: fastrand::Rng::with_seed(seed) }
    }

    /// Returns the next request, or the time at which there will be one.
    pub fn next_request(&mut self, now: Now, checkers: &Checkers) -> Result<ClientRequest, i64> {
        if now.mono_ms < self.next_at_ms {
            return Err(self.next_at_ms);
        }
        let to = To::Node(self.node);
        if self.rng.u32(0..FORBIDDEN_ONE_IN) == 0 {
            let operation = ForbiddenOperation::any(&mut self.rng);
            self.in_flight = InFlight::ForbiddenOperation(operation);
            return Ok(operation.client_request(to));
        }
        let expectation = checkers.acls.expectation(self.node);
        let names = (0..expectation.toggles()).map(topic_of).chain([HIDDEN_TOPIC.to_owned(), MISSING_TOPIC.to_owned()]);
        let topics = names.map(|name| TopicRequest { name: name.into(), ..Default::default() }).collect();
        let request = DescribeTopicPartitionsRequest { topics, ..Default::default() };
        self.in_flight = InFlight::Toggles(expectation);
        let key = ApiKey::DescribeTopicPartitions;
        Ok(ClientRequest::new(to, key, frame(key, VERSION, &request)))
    }

    pub fn on_response(&mut self, reply: &Reply<'_>, checkers: &mut Checkers) -> Result<(), String> {
        self.next_at_ms = reply.now.mono_ms + self.rng.i64(0..PAUSE_MS);
        let expectation = match std::mem::replace(&mut self.in_flight, InFlight::Nothing) {
            InFlight::Nothing => return Ok(()),
            InFlight::ForbiddenOperation(operation) => return operation.on_response(reply, checkers),
            InFlight::Toggles(expectation) => expectation,
        };
        let response = decoded::<DescribeTopicPartitionsRequest<'_>>(reply.frame, VERSION)?;
        let about = |name: &str| response.topics.iter().find(|topic| topic.name.as_deref() == Some(name));
        let allowed =
            (0..expectation.toggles()).map(|toggle| about(&topic_of(toggle)).is_some_and(is_visible)).collect();
        checkers.acls.on_decisions(&expectation, allowed, reply.sent_ms, &mut checkers.violations);
        // Apart from its name, a hidden topic must look like one that does not exist.
        let unnamed =
            |name| about(name).map(|topic| DescribeTopicPartitionsResponseTopic { name: None, ..topic.clone() });
        let (hidden, missing) = (unnamed(HIDDEN_TOPIC), unnamed(MISSING_TOPIC));
        if hidden != missing || hidden.as_ref().is_none_or(is_visible) {
            checkers.violation(Checker::Acls, format!("node {} reveals a hidden topic: {hidden:?}", self.node));
        }
        Ok(())
    }
}

fn is_visible(topic: &DescribeTopicPartitionsResponseTopic<'_>) -> bool {
    ErrorCode::from_i16(topic.error_code) != ErrorCode::TopicAuthorizationFailed
}
