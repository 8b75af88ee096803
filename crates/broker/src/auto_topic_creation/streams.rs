//! Creates the internal topics of streams groups in the name of the member whose heartbeat found them missing. The
//! broker remembers a failure for a while, reports it in the heartbeats' status and does not repeat it meanwhile.

use std::collections::BTreeMap;

use protocol::error::ErrorCode;
use protocol::messages::create_topics_request::CreatableTopic;
use protocol::messages::{CreateTopicsRequest, CreateTopicsResponse};
use protocol::time::Now;

use super::{CREATE_TIMEOUT_MS, CreationsUnderWay, Creator};

/// The controller refuses a request for more partitions. Further topics follow with the next heartbeat.
const PARTITIONS_PER_REQUEST_MAX: i64 = 10_000;
const FAILURES_MAX: usize = 1_000;
/// A status names this many failures, each with this many bytes of the controller's message.
const NAMED_FAILURES_MAX: usize = 3;
const MESSAGE_BYTES_MAX: usize = 1_000;

/// A CreateTopics request that is under way.
pub(crate) struct Creation {
    names: Vec<String>,
    /// The time for which a failure is remembered.
    retry_ms: i64,
}

#[derive(Default)]
pub(crate) struct StreamsTopicCreation {
    under_way: CreationsUnderWay,
    /// The controller's message for a topic, and the time of the next attempt.
    failures: BTreeMap<String, (String, i64)>,
    unsent: Option<(Creation, CreateTopicsRequest<'static>, Option<Creator>)>,
}

impl StreamsTopicCreation {
    /// Queues a request for the topics that are neither under way nor have just failed. Returns a sentence about the
    /// failures.
    pub fn request(
        &mut self,
        missing: &[CreatableTopic<'static>],
        requester: Option<Creator>,
        retry_ms: i64,
        now: Now,
    ) -> Option<String> {
        self.failures.retain(|_, (_, until_ms)| *until_ms > now.mono_ms);
        let (mut topics, mut partitions, mut failed) = (Vec::new(), 0, Vec::new());
        let client = Creator::key(requester.as_ref());
        for topic in missing {
            let fits = topics.is_empty() || partitions + i64::from(topic.num_partitions) <= PARTITIONS_PER_REQUEST_MAX;
            if let Some((message, _)) = self.failures.get(topic.name.as_ref()) {
                failed.push(format!("{} ({message})", topic.name));
            } else if fits && self.under_way.begin(client, topic) {
                partitions += i64::from(topic.num_partitions);
                topics.push(topic.clone());
            }
        }
        if !topics.is_empty() {
            let creation = Creation { names: topics.iter().map(|topic| topic.name.to_string()).collect(), retry_ms };
            let request = CreateTopicsRequest { topics, timeout_ms: CREATE_TIMEOUT_MS, ..Default::default() };
            self.unsent = Some((creation, request, requester));
        }
        let more = match failed.len().saturating_sub(NAMED_FAILURES_MAX) {
            0 => String::new(),
            count => format!(" and {count} more"),
        };
        failed.truncate(NAMED_FAILURES_MAX);
        (!failed.is_empty()).then(|| format!("Creation failed: {}{more}.", failed.join(", ")))
    }

    /// The node calls this after each heartbeat.
    pub fn take_request(&mut self) -> Option<(Creation, CreateTopicsRequest<'static>, Option<Creator>)> {
        self.unsent.take()
    }

    /// `response` is `None` if the controller did not answer. The next heartbeat then tries again.
    pub fn end(&mut self, creation: &Creation, response: Option<&CreateTopicsResponse<'_>>, now: Now) {
        for topic in response.iter().flat_map(|response| &response.topics) {
            let code = ErrorCode::from_i16(topic.error_code);
            let has_failed =
                !matches!(code, ErrorCode::None | ErrorCode::TopicAlreadyExists | ErrorCode::NotController);
            if has_failed && self.failures.len() < FAILURES_MAX && self.under_way.contains(topic.name.as_ref()) {
                let message = topic.error_message.as_deref().filter(|text| !text.is_empty()).unwrap_or(code.name());
                let message = message[..message.floor_char_boundary(MESSAGE_BYTES_MAX)].to_owned();
                self.failures.insert(topic.name.to_string(), (message, now.mono_ms + creation.retry_ms));
            }
        }
        self.under_way.end(&creation.names);
    }

    pub fn check(&self) {
        assert!(self.unsent.is_none(), "the node sends each request at once");
        self.under_way.check();
        assert!(self.failures.len() <= FAILURES_MAX);
    }
}
