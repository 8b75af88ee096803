//! A topology as the first member sent it: subtopologies with the topics that they read and write.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use protocol::messages::create_topics_request::CreatableTopic;
use protocol::messages::streams_group_topology_value::{Subtopology, TopicInfo};
use protocol::messages::{StreamsGroupTopologyValue, streams_group_heartbeat_request};

use crate::cluster::ClusterView;
use crate::java_hash;

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Topology {
    pub epoch: i32,
    /// In the order in which the member sent them.
    pub subtopologies: Vec<Subtopology<'static>>,
    /// The subtopology that reads each source topic and repartition topic.
    pub readers: BTreeMap<String, Arc<str>>,
}

/// Copies a topology out of a request or a record. Their types differ but have the same fields.
macro_rules! copy_topology {
    ($topology:expr) => {{
        use protocol::messages::streams_group_topology_value::{CopartitionGroup, TopicConfig};
        let text = |text: &protocol::wire::Str<'_>| protocol::wire::Str::from(text.to_string());
        let subtopologies = $topology.subtopologies.iter().map(|from| {
            let [state_changelog_topics, repartition_source_topics] =
                [&from.state_changelog_topics, &from.repartition_source_topics].map(|topics| {
                    let topics = topics.iter().map(|topic| TopicInfo {
                        name: text(&topic.name),
                        partitions: topic.partitions,
                        replication_factor: topic.replication_factor,
                        topic_configs: (topic.topic_configs.iter())
                            .map(|c| TopicConfig { key: text(&c.key), value: text(&c.value), ..Default::default() })
                            .collect(),
                        ..Default::default()
                    });
                    topics.collect()
                });
            let groups = from.copartition_groups.iter().map(|group| CopartitionGroup {
                source_topics: group.source_topics.clone(),
                source_topic_regex: group.source_topic_regex.clone(),
                repartition_source_topics: group.repartition_source_topics.clone(),
                ..Default::default()
            });
            Subtopology {
                subtopology_id: text(&from.subtopology_id),
                source_topics: from.source_topics.iter().map(text).collect(),
                source_topic_regex: from.source_topic_regex.iter().map(text).collect(),
                state_changelog_topics,
                repartition_sink_topics: from.repartition_sink_topics.iter().map(text).collect(),
                repartition_source_topics,
                copartition_groups: groups.collect(),
                ..Default::default()
            }
        });
        Topology::new($topology.epoch, subtopologies.collect())
    }};
}

impl Topology {
    /// An estimate of its memory and that of its configured form, which has each name again.
    pub fn bytes(&self) -> usize {
        let of_text = |text: &protocol::wire::Str<'_>| 2 * text.len() + 96;
        let of_subtopologies = self.subtopologies.iter().map(|part| {
            let names = part.source_topics.iter().chain(&part.source_topic_regex).chain(&part.repartition_sink_topics);
            let internal = part.state_changelog_topics.iter().chain(&part.repartition_source_topics);
            let configs = internal.clone().flat_map(|topic| &topic.topic_configs);
            // A missing topic also has the request that creates it.
            let of_internal =
                internal.clone().map(|topic| size_of_val(topic) + size_of::<CreatableTopic<'_>>() + topic.name.len());
            let texts = names.chain(internal.map(|topic| &topic.name)).chain(configs.flat_map(|c| [&c.key, &c.value]));
            let of_groups = part.copartition_groups.iter().map(|group| {
                size_of_val(group)
                    + 2 * (group.source_topics.len()
                        + group.source_topic_regex.len()
                        + group.repartition_source_topics.len())
            });
            size_of_val(part)
                + of_text(&part.subtopology_id)
                + texts.map(of_text).sum::<usize>()
                + of_internal.chain(of_groups).sum::<usize>()
        });
        of_subtopologies.sum()
    }

    pub fn from_request(topology: &streams_group_heartbeat_request::Topology<'_>) -> Self {
        copy_topology!(topology)
    }

    pub fn from_value(value: &StreamsGroupTopologyValue<'_>) -> Self {
        copy_topology!(value)
    }

    fn new(epoch: i32, subtopologies: Vec<Subtopology<'static>>) -> Self {
        let mut readers = BTreeMap::new();
        for subtopology in &subtopologies {
            let id: Arc<str> = subtopology.subtopology_id.as_ref().into();
            readers.extend(inputs(subtopology).map(|topic| (topic.to_owned(), id.clone())));
        }
        Self { epoch, subtopologies, readers }
    }

    pub fn to_value(&self) -> StreamsGroupTopologyValue<'static> {
        StreamsGroupTopologyValue { epoch: self.epoch, subtopologies: self.subtopologies.clone(), ..Default::default() }
    }

    pub fn by_id(&self) -> BTreeMap<&str, &Subtopology<'static>> {
        self.subtopologies.iter().map(|subtopology| (subtopology.subtopology_id.as_ref(), subtopology)).collect()
    }

    /// Returns each subtopology's input topics in alphabetical order, with their partition counts, which may differ.
    pub fn input_counts(&self, cluster: &dyn ClusterView) -> BTreeMap<&str, Vec<(&str, i32)>> {
        let count = |topic| cluster.topic_id(topic).and_then(|id| cluster.partition_count(id)).unwrap_or(0);
        let counts = self.subtopologies.iter().map(|subtopology| {
            let topics = inputs(subtopology).collect::<BTreeSet<_>>().into_iter();
            (subtopology.subtopology_id.as_ref(), topics.map(|topic| (topic, count(topic))).collect())
        });
        counts.collect()
    }

    /// The order of the subtopologies does not matter.
    pub fn is_same(&self, other: &Topology) -> bool {
        self.epoch == other.epoch && self.by_id() == other.by_id()
    }

    /// The topics that must exist before tasks are assigned.
    pub fn required_topics(&self) -> BTreeSet<&str> {
        let changelogs = self.subtopologies.iter().flat_map(|subtopology| &subtopology.state_changelog_topics);
        changelogs.map(|topic| topic.name.as_ref()).chain(self.readers.keys().map(String::as_str)).collect()
    }

    /// Returns the subtopologies in the iteration order of a Java `HashMap` of their ids. Kafka visits them in that
    /// order, and it decides the partition count of a repartition topic with several writers. Another count would stop
    /// the application when its group moves between Kafka and Zwirn.
    pub fn in_kafka_order(&self) -> Vec<&Subtopology<'static>> {
        let buckets = (self.subtopologies.len() * 4).div_ceil(3).next_power_of_two().max(16);
        let mut ordered: Vec<_> = self.subtopologies.iter().collect();
        ordered.sort_by_cached_key(|subtopology| {
            let hash = java_hash(&subtopology.subtopology_id) as u32;
            (hash ^ (hash >> 16)) as usize % buckets
        });
        ordered
    }
}

/// The source topics and repartition topics that a subtopology reads.
pub(super) fn inputs<'a>(subtopology: &'a Subtopology<'_>) -> impl Iterator<Item = &'a str> {
    let repartition = subtopology.repartition_source_topics.iter().map(|topic| topic.name.as_ref());
    subtopology.source_topics.iter().map(AsRef::as_ref).chain(repartition)
}

/// The repartition topics that a subtopology reads, and its changelog topics.
pub(super) fn internal_topics<'a, 's>(subtopology: &'a Subtopology<'s>) -> impl Iterator<Item = &'a TopicInfo<'s>> {
    subtopology.repartition_source_topics.iter().chain(&subtopology.state_changelog_topics)
}
