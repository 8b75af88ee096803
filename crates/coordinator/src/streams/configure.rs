//! Matches a topology against the cluster's topics. It decides the partition counts of the internal topics and the
//! number of tasks, or finds the reason why the group is not ready. The result is never stored.
//!
//! Every step takes time in proportion to the size of the topology.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use protocol::messages::create_topics_request::{CreatableTopic, CreatableTopicConfig};
use protocol::messages::streams_group_topology_value::{Subtopology, TopicInfo};

use super::response::status;
use super::topology::{Topology, inputs, internal_topics};
use crate::cluster::ClusterView;

// DIFFERS: a topology with more than 100,000 tasks or 1,000,000 input partitions gets STREAMS_INVALID_TOPOLOGY. Kafka
// computes the assignment, and fails when its records exceed the message size of `__consumer_offsets`.
pub(super) const TASKS_MAX: usize = 100_000;
const INPUT_PARTITIONS_MAX: i64 = 1_000_000;
// DIFFERS: a topology that reads more than 10,000 partitions a second time gets STREAMS_INVALID_TOPOLOGY, because responses list
// them for each reader. Kafka accepts it, although Kafka Streams reads every topic in one subtopology.
const REPEATED_PARTITIONS_MAX: i64 = 10_000;
/// A status names this many topics.
const NAMED_TOPICS_MAX: usize = 3;

#[derive(Clone, Debug)]
pub(crate) struct ConfiguredTopology {
    /// The hash of the topics from which this was computed.
    pub metadata_hash: i64,
    pub outcome: Result<TaskLayout, TopologyProblem>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct TaskLayout {
    pub subtopologies: BTreeMap<Arc<str>, SubtopologyTasks>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct SubtopologyTasks {
    pub count: i32,
    /// Only tasks with a changelog get standby tasks.
    pub is_stateful: bool,
}

#[derive(Clone, Debug)]
pub(crate) enum TopologyProblem {
    /// Heartbeats are refused with STREAMS_INVALID_TOPOLOGY and this message.
    Invalid(String),
    /// Heartbeats succeed and report this status.
    NotReady { status: i8, detail: String, topics_to_create: Vec<CreatableTopic<'static>> },
}

fn not_ready<T>(status: i8, detail: String) -> Result<T, TopologyProblem> {
    Err(TopologyProblem::NotReady { status, detail, topics_to_create: Vec::new() })
}

fn invalid<T>(message: impl Into<String>) -> Result<T, TopologyProblem> {
    Err(TopologyProblem::Invalid(message.into()))
}

pub(super) fn configure(topology: &Topology, cluster: &dyn ClusterView) -> Result<TaskLayout, TopologyProblem> {
    let subtopologies = topology.in_kafka_order();
    let mut counts = PartitionCounts { cluster, decided: BTreeMap::new() };
    let sources = subtopologies.iter().flat_map(|subtopology| &subtopology.source_topics);
    let missing: BTreeSet<&str> = sources.map(AsRef::as_ref).filter(|name| counts.existing(name).is_none()).collect();
    if !missing.is_empty() {
        let names = summarize(missing.into_iter());
        return not_ready(status::MISSING_SOURCE_TOPICS, format!("Source topics {names} are missing."));
    }
    counts.decide_repartition_topics(&subtopologies)?;
    counts.enforce_copartitioning(&subtopologies)?;
    let mut layout = TaskLayout::default();
    for subtopology in &subtopologies {
        let id = subtopology.subtopology_id.as_ref();
        let Some(count) = inputs(subtopology).map(|topic| counts.get(topic)).max() else {
            return invalid(format!("No source topics found for subtopology {id}"));
        };
        let changelogs = &subtopology.state_changelog_topics;
        counts.decided.extend(changelogs.iter().map(|topic| (topic.name.as_ref(), count)));
        layout.subtopologies.insert(id.into(), SubtopologyTasks { count, is_stateful: !changelogs.is_empty() });
    }
    counts.check_internal_topics(&subtopologies)?;
    let tasks: usize = layout.subtopologies.values().map(|tasks| tasks.count.max(0) as usize).sum();
    let read = subtopologies.iter().flat_map(|subtopology| inputs(subtopology));
    let partitions: i64 = read.map(|topic| i64::from(counts.get(topic))).sum();
    if tasks > TASKS_MAX || partitions > INPUT_PARTITIONS_MAX {
        return invalid(format!(
            "The topology has {tasks} tasks that read {partitions} partitions. The limits are {TASKS_MAX} tasks and \
             {INPUT_PARTITIONS_MAX} partitions."
        ));
    }
    let repeated = partitions - topology.readers.keys().map(|topic| i64::from(counts.get(topic))).sum::<i64>();
    if repeated > REPEATED_PARTITIONS_MAX {
        return invalid(format!(
            "The topology reads {repeated} partitions a second time. The limit is {REPEATED_PARTITIONS_MAX}."
        ));
    }
    Ok(layout)
}

struct PartitionCounts<'a> {
    cluster: &'a dyn ClusterView,
    /// The counts that the internal topics should have.
    decided: BTreeMap<&'a str, i32>,
}

impl<'a> PartitionCounts<'a> {
    fn existing(&self, topic: &str) -> Option<i32> {
        self.cluster.partition_count(self.cluster.topic_id(topic)?)
    }

    /// An existing topic counts with the partitions that it has.
    fn get(&self, topic: &str) -> i32 {
        self.existing(topic).or_else(|| self.decided.get(topic).copied()).unwrap_or(0)
    }

    /// A repartition topic without a count of its own gets the largest input count of its first writer. Kafka passes
    /// over the subtopologies again and again, and a writer takes its turn as soon as one of its inputs has a count.
    /// `due` yields the same sequence without the idle visits.
    fn decide_repartition_topics(&mut self, subtopologies: &[&'a Subtopology<'_>]) -> Result<(), TopologyProblem> {
        let mut readers: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
        for (at, subtopology) in subtopologies.iter().enumerate() {
            for topic in &subtopology.repartition_source_topics {
                readers.entry(&topic.name).or_default().push(at);
                self.decided.extend((topic.partitions != 0).then_some((topic.name.as_ref(), topic.partitions)));
            }
        }
        let mut due: BTreeSet<usize> = (0..subtopologies.len()).collect();
        let (mut done, mut next) = (vec![false; subtopologies.len()], 0);
        while let Some(at) = due.range(next..).next().or(due.first()).copied() {
            due.remove(&at);
            next = at + 1;
            let subtopology = subtopologies[at];
            let repartitioned = subtopology.repartition_source_topics.iter();
            let known = repartitioned.filter_map(|topic| self.decided.get(topic.name.as_ref()).copied());
            let sources = subtopology.source_topics.iter().filter_map(|topic| self.existing(topic));
            let Some(count) = known.chain(sources).max() else { continue };
            done[at] = true;
            for sink in subtopology.repartition_sink_topics.iter().map(AsRef::as_ref) {
                if !self.decided.contains_key(sink) {
                    self.decided.insert(sink, count);
                    due.extend(readers.get(sink).into_iter().flatten().filter(|reader| !done[**reader]));
                }
            }
        }
        const FAILED: &str = "Failed to compute number of partitions for all repartition topics";
        let mut sinks = subtopologies.iter().flat_map(|subtopology| &subtopology.repartition_sink_topics);
        if sinks.any(|sink| !self.decided.contains_key(sink.as_ref())) {
            return invalid(format!("{FAILED}. There may be loops in the topology that cannot be resolved."));
        }
        if readers.keys().any(|topic| !self.decided.contains_key(topic)) {
            return invalid(format!("{FAILED}, because a repartition source topic is never used as a sink topic."));
        }
        Ok(())
    }

    /// Topics that are joined must have the same count. Repartition topics follow the source topics of their group.
    fn enforce_copartitioning(&mut self, subtopologies: &[&'a Subtopology<'_>]) -> Result<(), TopologyProblem> {
        let repartition = || subtopologies.iter().flat_map(|subtopology| &subtopology.repartition_source_topics);
        let all: BTreeSet<&str> = repartition().map(|topic| topic.name.as_ref()).collect();
        let fixed: BTreeSet<&str> = repartition().filter(|t| t.partitions != 0).map(|t| t.name.as_ref()).collect();
        // As in Kafka, a group of repartition topics follows the fixed counts of the whole topology.
        let fixed_counts: BTreeSet<i32> = fixed.iter().map(|topic| self.get(topic)).collect();
        for group in subtopologies.iter().flat_map(|subtopology| copartition_groups(subtopology)) {
            let (internal, external): (BTreeMap<&str, i32>, BTreeMap<&str, i32>) =
                group.into_iter().map(|topic| (topic, self.get(topic))).partition(|(topic, _)| all.contains(topic));
            let count = match (external.values().next(), fixed_counts.first()) {
                (Some(first), _) if external.values().any(|count| count != first) => return unequal(&external),
                (None, _) if fixed_counts.len() > 1 && !internal.is_empty() => return unequal(&internal),
                (Some(&count), _) | (None, Some(&count)) => count,
                (None, None) => internal.values().copied().max().unwrap_or(0),
            };
            for (topic, own) in internal {
                if own != count && fixed.contains(topic) {
                    let detail = format!(
                        "Number of partitions [{own}] of repartition topic [{topic}] doesn't match number of partitions \
                         [{count}] of the source topic."
                    );
                    return not_ready(status::INCORRECTLY_PARTITIONED_TOPICS, detail);
                }
                self.decided.insert(topic, count);
            }
        }
        Ok(())
    }

    fn check_internal_topics(&self, subtopologies: &[&Subtopology<'_>]) -> Result<(), TopologyProblem> {
        let mut missing = BTreeMap::new();
        for topic in subtopologies.iter().flat_map(|subtopology| internal_topics(subtopology)) {
            let name = topic.name.as_ref();
            let decided = self.decided.get(name).copied().unwrap_or(0);
            let expected = if topic.partitions == 0 { decided } else { topic.partitions };
            match self.existing(name) {
                None => drop(missing.insert(name, creatable(topic, expected))),
                Some(found) if found != expected => {
                    let detail = format!(
                        "Existing topic {name} has different number of partitions: expected {expected}, found {found}"
                    );
                    return not_ready(status::INCORRECTLY_PARTITIONED_TOPICS, detail);
                }
                Some(_) => {}
            }
        }
        if missing.is_empty() {
            return Ok(());
        }
        Err(TopologyProblem::NotReady {
            status: status::MISSING_INTERNAL_TOPICS,
            detail: format!("Internal topics are missing: {}", summarize(missing.keys().copied())),
            topics_to_create: missing.into_values().collect(),
        })
    }
}

/// Resolves the indexes of each copartition group to topic names.
fn copartition_groups<'a>(subtopology: &'a Subtopology<'_>) -> impl Iterator<Item = BTreeSet<&'a str>> {
    subtopology.copartition_groups.iter().map(|group| {
        let sources = group.source_topics.iter().filter_map(|at| subtopology.source_topics.get(*at as usize));
        let repartition = group.repartition_source_topics.iter();
        let repartition = repartition.filter_map(|at| subtopology.repartition_source_topics.get(*at as usize));
        sources.chain(repartition.map(|topic| &topic.name)).map(AsRef::as_ref).collect()
    })
}

fn unequal(counts: &BTreeMap<&str, i32>) -> Result<(), TopologyProblem> {
    // A status detail has at most 32,767 bytes.
    const LISTED_MAX: usize = 100;
    let listed: Vec<String> = counts.iter().take(LISTED_MAX).map(|(topic, count)| format!("{topic}={count}")).collect();
    let detail = format!("Following topics do not have the same number of partitions: [{{{}}}]", listed.join(", "));
    not_ready(status::INCORRECTLY_PARTITIONED_TOPICS, detail)
}

fn creatable(topic: &TopicInfo<'_>, num_partitions: i32) -> CreatableTopic<'static> {
    let configs = topic.topic_configs.iter().map(|config| CreatableTopicConfig {
        name: config.key.to_string().into(),
        value: Some(config.value.to_string().into()),
        ..Default::default()
    });
    CreatableTopic {
        name: topic.name.to_string().into(),
        num_partitions,
        replication_factor: if topic.replication_factor == 0 { -1 } else { topic.replication_factor },
        configs: configs.collect(),
        ..Default::default()
    }
}

fn summarize<'a>(topics: impl ExactSizeIterator<Item = &'a str>) -> String {
    let others = topics.len().saturating_sub(NAMED_TOPICS_MAX);
    let named = topics.take(NAMED_TOPICS_MAX).collect::<Vec<_>>().join(", ");
    if others == 0 { named } else { format!("{named} and {others} additional topics") }
}
