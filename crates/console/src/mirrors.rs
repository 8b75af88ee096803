//! The mirrors with their lags, problems and cuts. Each broker reports the partitions that it leads.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use metadata::mirror::settings::{BOOTSTRAP_SERVERS, SOURCE_CLUSTER_ID};
use metadata::mirror::{MirrorReport, PartitionReport, PartitionState, Query, Report, TopicReport, TopicState, Wire};
use protocol::error::ErrorCode;
use serde_json::{Value, json};
use tools::client::{Target, Topics};

use crate::api::{ApiError, Result, Session};
use crate::load::Survey;
use crate::request::Request;

const NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// The mirrors of one response share this many topics equally, and this many problems.
const TOPICS_MAX: usize = 500;
const PROBLEMS_MAX: usize = 20;
const PARTITIONS_MAX: usize = 200;
/// A problem names this many of its topics or partitions.
const NAMED_MAX: usize = 3;

/// Returns the mirrors, and the brokers that have not reported. Only `nodes` are asked.
fn fetch(session: &mut Session, nodes: &[i32]) -> Result<(BTreeMap<String, MirrorReport>, Vec<i32>)> {
    let mut answers = session.ask_each(nodes, NODE_TIMEOUT, |client, node| {
        let answer = client.once(Target::Broker(node), |_| Query::default().to_request()).ok()?;
        let response = answer.get().ok()?;
        Some((ErrorCode::from_i16(response.error_code), Report::from_tags(&response.unknown_tags)))
    });
    if answers.values().any(|(code, _)| *code == ErrorCode::ClusterAuthorizationFailed) {
        return Err(ApiError::forbidden(
            "this user may not describe the cluster, so its mirrors are unknown".to_owned(),
        ));
    }
    // Apache Kafka and older releases answer without an error and without a report.
    answers.retain(|_, (code, _)| *code == ErrorCode::None);
    if answers.is_empty() {
        return Err("no broker reports its mirrors".to_owned().into());
    }
    let unlisted = session.client.describe_cluster(false)?.unlisted;
    let brokers = session.client.metadata.brokers.keys().chain(unlisted.keys());
    let missing = brokers.clone().copied().filter(|id| !answers.contains_key(id)).collect();
    Ok((Report::merge(brokers.map(|id| answers.remove(id)?.1)).unwrap_or_default().mirrors, missing))
}

/// Returns the mirror that copies one of the topics, if the visitor may see it and its report fits the memory budget.
pub fn copier_of(session: &mut Session, topics: &[&str]) -> Result<Option<String>> {
    session.memory.end_query().map_or(Ok(()), Err)?;
    let answer =
        session.client.call("describeMirrors", Target::Any, |_| Query::default().to_request(), |_| ErrorCode::None);
    let report = answer.and_then(|answer| Ok(Report::from_tags(&answer.get()?.unknown_tags)));
    let report = if session.memory.end_query().is_some() { None } else { report? };
    let mut mirrors = report.into_iter().flat_map(|report| report.mirrors);
    Ok(mirrors
        .find(|(_, mirror)| topics.iter().any(|topic| mirror.topics.get(*topic).is_some_and(is_copy)))
        .map(|(name, _)| name))
}

/// The mirrors' part of the overview.
#[derive(Clone, Default)]
pub struct MirrorHealth {
    /// A sentence for each mirror with a problem.
    pub headlines: Vec<String>,
    pub has_read_only_topics: bool,
    pub is_unknown: bool,
}

/// The reports are released at once, and the overview goes on without them if they exceed the memory budget.
pub fn health(session: &mut Session, survey: &Survey) -> Result<MirrorHealth> {
    // Only a visitor who may describe the cluster gets the traffic.
    let nodes = Vec::from_iter(survey.reports.iter().filter(|(_, report)| report.traffic.is_some()).map(|(id, _)| *id));
    if nodes.is_empty() {
        return Ok(MirrorHealth::default());
    }
    session.memory.end_query().map_or(Ok(()), Err)?;
    let (mirrors, missing) = fetch(session, &nodes).unwrap_or_else(|_| (BTreeMap::new(), nodes.clone()));
    let failing = mirrors.iter().filter(|(_, mirror)| !problems(mirror).is_empty());
    Ok(MirrorHealth {
        headlines: failing.map(|(name, _)| format!("Mirror {name} has a problem.")).collect(),
        has_read_only_topics: mirrors.values().flat_map(|mirror| mirror.topics.values()).any(is_read_only),
        is_unknown: session.memory.end_query().is_some() || missing.iter().any(|id| nodes.contains(id)),
    })
}

pub fn list(session: &mut Session, request: &Request) -> Result<Value> {
    session.client.refresh("describeCluster", Topics::None, false)?;
    let nodes = Vec::from_iter(session.client.metadata.brokers.keys().copied());
    let (mut mirrors, missing) = fetch(session, &nodes)?;
    mirrors.retain(|_, mirror| request.text("topic").is_none_or(|topic| mirror.topics.contains_key(topic)));
    let listed = mirrors.iter().map(|(name, mirror)| mirror_json(name, mirror, request, mirrors.len()));
    Ok(json!({ "mirrors": session.memory.collect_rows(listed), "missing": missing }))
}

fn mirror_json(name: &str, mirror: &MirrorReport, request: &Request, mirror_count: usize) -> Value {
    let (part, only) = (request.text("q").unwrap_or_default(), request.text("topic"));
    let is_wanted = |name: &str| name.contains(part) && only.is_none_or(|only| only == name);
    let mut topics = Vec::from_iter(mirror.topics.iter().filter(|(name, _)| is_wanted(name)));
    topics.sort_by_cached_key(|(_, topic)| (urgency(state(topic)), Reverse(Lag::of([*topic]).ms / 1_000)));
    let listed = topics.iter().take(TOPICS_MAX.div_ceil(mirror_count)).map(|(name, topic)| {
        json!({
            "name": name,
            "state": state(topic).name(),
            "is_read_only": is_read_only(topic),
            "partition_count": topic.partitions.len(),
            "lag": Lag::of([*topic]).to_json(),
            "partitions": only.map(|_| partitions_json(topic)),
        })
    });
    let problems = problems(mirror);
    let shown = problems.iter().take(PROBLEMS_MAX.div_ceil(mirror_count)).map(|((_, text), places)| {
        let name = |(topic, number): &Place<'_>| number.map_or(topic.to_string(), |number| format!("{topic}-{number}"));
        json!({ "text": text, "count": places.len(), "names": Value::from_iter(places.iter().take(NAMED_MAX).map(name)) })
    });
    json!({
        "name": name,
        "source": mirror.setting(BOOTSTRAP_SERVERS),
        "source_cluster_id": mirror.setting(SOURCE_CLUSTER_ID),
        "is_running": mirror.is_running,
        "sync_age_ms": mirror.sync_age_ms.filter(|_| mirror.is_running),
        "lag": Lag { is_partial: mirror.hidden_topics > 0, ..Lag::default() }.with(mirror.topics.values()).to_json(),
        "problem_count": problems.len(),
        "problems": Value::from_iter(shown),
        "topic_count": topics.len(),
        "topics": Value::from_iter(listed),
        "has_hidden_topics": mirror.hidden_topics > 0,
    })
}

fn partitions_json(topic: &TopicReport) -> Value {
    let mut partitions = Vec::from_iter(&topic.partitions);
    partitions.sort_by_key(|(_, partition)| urgency(partition.state));
    let one = |(number, p): (&i32, &PartitionReport)| {
        let cut =
            topic.cuts.get(number).filter(|_| topic.state == Some(metadata::mirror::TopicState::Stopped)).map(|cut| {
                let source_end = cut.source_end.is_known().then_some(cut.source_end.0);
                json!({ "offset": cut.offset.0, "source_end": source_end, "aborted_transactions": cut.aborted_count })
            });
        let lag = json!({ "records": p.lag(), "ms": p.lag_ms, "is_partial": p.lag().is_none() });
        json!({
            "partition": number,
            "state": p.state.name(),
            "end": (p.state != PartitionState::Unknown).then_some(p.high_watermark.0),
            "lag": is_copy(topic).then_some(lag),
            "problem": p.problem,
            "cut": cut,
        })
    };
    partitions.into_iter().take(PARTITIONS_MAX).map(one).collect()
}

/// A topic, or one of its partitions.
type Place<'a> = (&'a str, Option<i32>);

/// Groups equal problems. The number in the key puts those of the whole mirror first, and those that may end by themselves last.
fn problems(mirror: &MirrorReport) -> BTreeMap<(u8, &str), Vec<Place<'_>>> {
    let mut problems = BTreeMap::from_iter(mirror.problems.iter().map(|text| ((0, text.as_str()), Vec::new())));
    for (topic, text) in &mirror.topic_problems {
        problems.entry((2, text)).or_default().push((topic.as_str(), None));
    }
    for (topic, number, partition) in mirror.partitions() {
        if let Some(text) = partition.problem.as_ref().filter(|text| !mirror.problems.contains(text)) {
            let rank = if partition.state == PartitionState::Failed { 1 } else { 3 };
            problems.entry((rank, text)).or_default().push((topic, Some(number)));
        }
    }
    problems
}

fn urgency(state: PartitionState) -> Option<usize> {
    use PartitionState::*;
    [Failed, Fenced, Unknown, Stopping, Connecting, Paused, Mirroring, Stopped].iter().position(|other| *other == state)
}

/// A topic has the most urgent state of its partitions.
fn state(topic: &TopicReport) -> PartitionState {
    let states = topic.partitions.values().map(|p| p.state).chain(topic.is_fenced.then_some(PartitionState::Fenced));
    states.min_by_key(|state| urgency(*state)).unwrap_or_default()
}

fn is_copy(topic: &TopicReport) -> bool {
    matches!(topic.state, Some(TopicState::Mirroring | TopicState::Paused))
}

fn is_read_only(topic: &TopicReport) -> bool {
    is_copy(topic) || topic.is_fenced || topic.partitions.values().any(|p| p.state == PartitionState::Stopping)
}

/// The sum of the known lags in records, and the longest in time.
#[derive(Default)]
struct Lag {
    records: Option<i64>,
    ms: i64,
    is_partial: bool,
}

impl Lag {
    fn of<'a>(topics: impl IntoIterator<Item = &'a TopicReport>) -> Lag {
        Lag::default().with(topics)
    }

    fn with<'a>(mut self, topics: impl IntoIterator<Item = &'a TopicReport>) -> Lag {
        for partition in topics.into_iter().filter(|topic| is_copy(topic)).flat_map(|topic| topic.partitions.values()) {
            self.records = self.records.into_iter().chain(partition.lag()).reduce(i64::saturating_add);
            self.ms = self.ms.max(partition.lag_ms.unwrap_or(0));
            self.is_partial |= partition.lag().is_none();
        }
        self
    }

    /// Returns `None` if no topic is a copy.
    fn to_json(&self) -> Option<Value> {
        let json =
            json!({ "records": self.records, "ms": self.records.map(|_| self.ms), "is_partial": self.is_partial });
        (self.records.is_some() || self.is_partial).then_some(json)
    }
}
