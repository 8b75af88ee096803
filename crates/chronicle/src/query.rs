//! The question in a request for a recording. It limits what a node reports about partitions and groups.

/// A query names at most this many topics.
const TOPICS_MAX: usize = 200;

/// The default asks about the whole cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Query {
    /// An empty list stands for all topics.
    pub topics: Vec<String>,
    pub group: Option<String>,
}

impl Query {
    pub fn of_topic(topic: Option<&str>) -> Query {
        Query { topics: topic.map(str::to_owned).into_iter().collect(), group: None }
    }

    pub fn has_topic(&self, topic: &str) -> bool {
        self.topics.is_empty() || self.topics.iter().any(|wanted| wanted == topic)
    }

    /// Commas separate the topics, and a zero byte precedes the group. Release 0.1 reads the bytes as one topic name.
    pub fn encode(&self) -> Vec<u8> {
        let group = self.group.as_ref().map(|group| format!("\0{group}"));
        (self.topics.join(",") + &group.unwrap_or_default()).into_bytes()
    }

    pub fn decode(bytes: &[u8]) -> Query {
        let text = std::str::from_utf8(bytes).unwrap_or_default();
        let (topics, group) = text.split_once('\0').map_or((text, None), |(topics, group)| (topics, Some(group)));
        let topics = topics.split(',').filter(|topic| !topic.is_empty()).take(TOPICS_MAX);
        Query { topics: topics.map(str::to_owned).collect(), group: group.map(str::to_owned) }
    }
}
