//! Somebody who asks one node again and again what he may see, and tries what nobody has allowed him.

use protocol::api::ApiKey;
use protocol::error::ErrorCode;
use protocol::messages::DescribeTopicPartitionsRequest;
use protocol::messages::describe_topic_partitions_request::TopicRequest;
use protocol::messages::describe_topic_partitions_response::DescribeTopicPartitionsResponseTopic;
use protocol::time::Now;

use crate::checkers::Checkers;
use crate::checkers::acls::Due;
use crate::client::{Answer, Question, To, decoded, frame};
use crate::forbidden::Deed;
use crate::keeper::{VAULT, behind};

const VERSION: i16 = 0;
const PAUSE_MS: i64 = 40;
/// One question in so many is a forbidden one.
const DEEDS_ONE_IN: u32 = 8;
/// A topic that was never there.
const NOWHERE: &str = "nowhere";

enum Asked {
    Nothing,
    Doors(Due),
    Deed(Deed),
}

pub struct Visitor {
    node: i32,
    asked: Asked,
    next_at_ms: i64,
    rng: fastrand::Rng,
}

impl Visitor {
    pub fn new(node: i32, seed: u64) -> Self {
        Visitor { node, asked: Asked::Nothing, next_at_ms: 0, rng: fastrand::Rng::with_seed(seed) }
    }

    /// What to ask now, or when there will be something to ask.
    pub fn next_question(&mut self, now: Now, checkers: &Checkers) -> Result<Question, i64> {
        if now.mono_ms < self.next_at_ms {
            return Err(self.next_at_ms);
        }
        let to = To::Node(self.node);
        if self.rng.u32(0..DEEDS_ONE_IN) == 0 {
            let deed = Deed::any(&mut self.rng);
            self.asked = Asked::Deed(deed);
            return Ok(deed.question(to));
        }
        let due = checkers.acls.due(self.node);
        let names = (0..due.doors()).map(behind).chain([VAULT.to_owned(), NOWHERE.to_owned()]);
        let topics = names.map(|name| TopicRequest { name: name.into(), ..Default::default() }).collect();
        let request = DescribeTopicPartitionsRequest { topics, ..Default::default() };
        self.asked = Asked::Doors(due);
        let key = ApiKey::DescribeTopicPartitions;
        Ok(Question::new(to, key, frame(key, VERSION, &request)))
    }

    pub fn on_answer(&mut self, answer: &Answer<'_>, checkers: &mut Checkers) -> Result<(), String> {
        self.next_at_ms = answer.now.mono_ms + self.rng.i64(0..PAUSE_MS);
        let due = match std::mem::replace(&mut self.asked, Asked::Nothing) {
            Asked::Nothing => return Ok(()),
            Asked::Deed(deed) => return deed.on_answer(answer, checkers),
            Asked::Doors(due) => due,
        };
        let response = decoded::<DescribeTopicPartitionsRequest<'_>>(answer.frame, VERSION)?;
        let about = |name: &str| response.topics.iter().find(|topic| topic.name.as_deref() == Some(name));
        let open = (0..due.doors()).map(|door| about(&behind(door)).is_some_and(is_visible)).collect();
        checkers.acls.on_said(&due, open, answer.sent_ms, &mut checkers.violations);
        // But for its name: what may not be seen looks like what is not there.
        let unnamed =
            |name| about(name).map(|topic| DescribeTopicPartitionsResponseTopic { name: None, ..topic.clone() });
        let (vault, nowhere) = (unnamed(VAULT), unnamed(NOWHERE));
        if vault != nowhere || vault.as_ref().is_none_or(is_visible) {
            checkers.violation(format!("node {} tells of what nobody may see: {vault:?}", self.node));
        }
        Ok(())
    }
}

fn is_visible(topic: &DescribeTopicPartitionsResponseTopic<'_>) -> bool {
    ErrorCode::from_i16(topic.error_code) != ErrorCode::TopicAuthorizationFailed
}
