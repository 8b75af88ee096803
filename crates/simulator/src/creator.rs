//! A client that creates topics: either those of the workload, or a long series that exercises the
//! controllers.

use protocol::api::ApiKey;
use protocol::error::ErrorCode;
use protocol::messages::CreateTopicsRequest;
use protocol::messages::create_topics_request::{CreatableTopic, CreatableTopicConfig};
use protocol::time::Now;

use crate::client::{ClientRequest, PARTITIONS, TOPIC, To, accept, decoded, frame};

const VERSION: i16 = 7;
/// Enough for a minute of faults.
const TOPICS_MAX: usize = 60;

pub struct Creator {
    /// The topics whose creation the controller has confirmed.
    pub created: Vec<String>,
    /// The topics that clients write to. If this is empty, the client creates many unused topics.
    pub named: Vec<&'static str>,
    topics_max: usize,
    next_at_ms: i64,
    rng: fastrand::Rng,
    pub is_draining: bool,
    is_compacted: bool,
    /// The settings of all topics that are not compacted.
    pub configs: Vec<(&'static str, String)>,
}

impl Creator {
    /// Creates only the workload's topics. `is_compacted` applies to that of the plain producers.
    pub fn for_topics(named: Vec<&'static str>, is_compacted: bool) -> Self {
        Creator { is_compacted, ..Self::new(named, 0) }
    }

    pub fn for_many_topics(seed: u64) -> Self {
        Self { topics_max: TOPICS_MAX, ..Self::new(Vec::new(), seed) }
    }

    fn new(named: Vec<&'static str>, seed: u64) -> Self {
        let rng = fastrand::Rng::with_seed(seed);
        let topics_max = named.len();
        Creator {
            created: Vec::new(),
            named,
            topics_max,
            next_at_ms: 0,
            rng,
            is_draining: false,
            is_compacted: false,
            configs: Vec::new(),
        }
    }

    pub fn is_done(&self) -> bool {
        self.created.len() == self.topics_max || (self.is_draining && self.created.len() >= self.named.len().max(1))
    }

    fn name(&self) -> String {
        let number = self.created.len();
        self.named.get(number).map_or_else(|| format!("topic-{number}"), |name| (*name).to_owned())
    }

    /// Returns the next request, or the time at which there will be one.
    pub fn next_request(&mut self, now: Now) -> Result<ClientRequest, i64> {
        if self.is_done() || now.mono_ms < self.next_at_ms {
            return Err(if self.is_done() { now.mono_ms + 1_000 } else { self.next_at_ms });
        }
        let config = |(name, value): &(&'static str, String)| CreatableTopicConfig {
            name: (*name).into(),
            value: Some(value.clone().into()),
            ..Default::default()
        };
        let compacted = [("cleanup.policy", "compact"), ("min.cleanable.dirty.ratio", "0.01")]
            .map(|(name, value)| (name, value.to_owned()));
        let configs = if self.is_compacted && self.name() == TOPIC { &compacted[..] } else { &self.configs };
        let topic = CreatableTopic {
            configs: configs.iter().map(config).collect(),
            name: self.name().into(),
            num_partitions: if self.named.is_empty() { 1 } else { PARTITIONS },
            replication_factor: 3,
            ..Default::default()
        };
        let request = CreateTopicsRequest { topics: vec![topic], timeout_ms: 1_000, ..Default::default() };
        let frame = frame(ApiKey::CreateTopics, VERSION, &request);
        Ok(ClientRequest::new(To::AnyNode, ApiKey::CreateTopics, frame))
    }

    pub fn on_response(&mut self, frame: &[u8], now: Now) -> Result<(), String> {
        let response = decoded::<CreateTopicsRequest<'_>>(frame, VERSION)?;
        let code = response.topics.first().map_or(-1, |topic| topic.error_code);
        // The response to an earlier attempt may have been lost.
        if ErrorCode::from_i16(code) != ErrorCode::TopicAlreadyExists {
            accept(code)?;
        }
        self.created.push(self.name());
        self.next_at_ms = if self.named.is_empty() { now.mono_ms + self.rng.i64(0..800) } else { 0 };
        Ok(())
    }
}
