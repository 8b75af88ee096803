//! Reads the source's topics and their settings, and has the controller follow them.

use std::collections::BTreeMap;
use std::task::Poll;

use metadata::ConfigResource;
use metadata::config::ConfigSource;
use metadata::mirror::settings::{EFFECTIVE_SETTINGS, SOURCE_CLUSTER_ID, safer_value};
use metadata::mirror::{Action, Query, Report, SourceTopic, TopicReport, TopicState, try_filter};
use protocol::LeaderEpoch;
use protocol::messages::describe_configs_request::DescribeConfigsResource;
use protocol::messages::describe_configs_response::DescribeConfigsResult;
use protocol::messages::{DescribeConfigsRequest, DescribeConfigsResponse, MetadataResponse};

use super::requests::{Context, ResponseSlot, Target, check_code};
use super::rounds::{Findings, Progress};
use super::source::{check_cluster, metadata_request};
use crate::links::Outgoing;
use crate::topics::is_valid_topic_name;

/// The topics in one request. A routine round also looks at the settings of only this many unchanged topics.
const BATCH_TOPICS: usize = 250;

enum Phase {
    Listing,
    Describing,
    /// DescribeConfigs has no topic ids, and the retention of a new topic with the same name must not reach the old one's copy.
    Confirming,
    /// A source that copies a topic from this cluster would bring it back after its deletion here.
    CheckingLoops,
    Applying,
}

pub(super) struct TopicSync {
    source: Target,
    /// The round's number selects the unchanged topics. `None` selects all.
    turn: Option<usize>,
    phase: Phase,
    response: ResponseSlot,
    queue: Vec<SourceTopic>,
    batch: Vec<SourceTopic>,
    /// This cluster's reports, which [`Phase::Confirming`] also waits for.
    reports: Vec<ResponseSlot>,
}

pub(super) fn settings_request<'a>(topics: impl IntoIterator<Item = &'a String>) -> Outgoing {
    let resource = |name: &String| DescribeConfigsResource {
        resource_type: ConfigResource::TOPIC,
        resource_name: name.clone().into(),
        configuration_keys: None,
        ..Default::default()
    };
    Outgoing::new(DescribeConfigsRequest {
        resources: topics.into_iter().map(resource).collect(),
        ..Default::default()
    })
}

fn selected_topics(slot: &ResponseSlot, cx: &Context<'_>) -> Result<BTreeMap<String, SourceTopic>, String> {
    let response: MetadataResponse<'_> = slot.decode()?;
    check_cluster(&response, cx.settings)?;
    let image = cx.world.image;
    let is_copied = |name: &str| {
        image
            .topic_ids
            .get(name)
            .and_then(|id| image.mirrors.topics.get(id))
            .is_some_and(|copy| copy.mirror == cx.mirror)
    };
    let valid = response.topics.iter().filter(|topic| topic.error_code == 0);
    let valid =
        valid.filter_map(|topic| Some((topic.name.as_deref().filter(|name| is_valid_topic_name(name))?, topic)));
    let selected = try_filter(valid, |(name, _)| Ok(is_copied(name) || cx.settings.selects_topic(name)?))?;
    let topics = selected.into_iter().filter_map(|(name, topic)| {
        let source = SourceTopic {
            name: name.to_owned(),
            source_id: topic.topic_id,
            partitions: topic.partitions.len().try_into().ok()?,
            leader_epoch: LeaderEpoch(topic.partitions.iter().map(|p| p.leader_epoch).max()?),
            replication_factor: topic.partitions.iter().map(|p| p.replica_nodes.len()).min()?.try_into().ok()?,
            settings: BTreeMap::new(),
        };
        Some((name.to_owned(), source))
    });
    Ok(topics.collect())
}

fn copied_settings(result: &DescribeConfigsResult<'_>, cx: &Context<'_>) -> Result<BTreeMap<String, String>, String> {
    check_code(result.error_code)?;
    // Without these, this cluster's defaults would decide which records the copy keeps.
    for key in ["cleanup.policy", "retention.ms"] {
        let found = result.configs.iter().find(|config| config.name == key && config.value.is_some());
        found.ok_or_else(|| format!("{key} is missing"))?;
    }
    let copied = result.configs.iter().filter(|config| {
        let is_own = config.config_source == ConfigSource::DynamicTopicConfig as i8;
        (is_own || EFFECTIVE_SETTINGS.contains(&&*config.name)) && cx.settings.copied_settings.contains(&config.name)
    });
    Ok(copied.filter_map(|config| Some((config.name.to_string(), config.value.as_deref()?.to_owned()))).collect())
}

fn lacks_partitions(topic: &SourceTopic, cx: &Context<'_>) -> bool {
    cx.world.image.topic(&topic.name).is_none_or(|local| local.partition_count() < topic.partitions)
}

impl TopicSync {
    pub fn begin(source: Target, turn: Option<usize>, cx: &mut Context<'_>) -> Self {
        let response = cx.ask(source.clone(), metadata_request(None));
        TopicSync {
            source,
            turn,
            phase: Phase::Listing,
            response,
            queue: Vec::new(),
            batch: Vec::new(),
            reports: Vec::new(),
        }
    }

    pub fn poll(&mut self, previous: &Findings, findings: &mut Findings, cx: &mut Context<'_>) -> Progress {
        if !self.reports.iter().chain([&self.response]).all(ResponseSlot::is_filled) {
            return Poll::Pending;
        }
        let slot = std::mem::take(&mut self.response);
        match self.phase {
            Phase::Listing => self.fill_queue(selected_topics(&slot, cx)?, previous, findings, cx),
            Phase::Describing => self.keep_changed(&slot.decode()?, findings, cx),
            Phase::Confirming => {
                let current = selected_topics(&slot, cx)?;
                self.batch.retain(|topic| current.get(&topic.name).is_some_and(|now| now.source_id == topic.source_id));
                self.hold_unconfirmed_settings(findings, cx);
            }
            Phase::CheckingLoops => self.drop_loops(slot.report().unwrap_or_default(), findings, cx),
            Phase::Applying => {
                let result = slot.command_result()?;
                findings.topic_problems.extend(result.refused);
                self.batch.retain(|_| result.is_partial);
            }
        }
        (self.phase, self.response) = match self.phase {
            _ if self.batch.is_empty() && self.queue.is_empty() => return Poll::Ready(Ok(())),
            _ if self.batch.is_empty() => (Phase::Describing, self.describe_next_batch(cx)),
            Phase::Describing => {
                let names = self.batch.iter().map(|topic| topic.name.clone()).collect();
                self.reports = cx.ask_for_reports();
                (Phase::Confirming, cx.ask(self.source.clone(), metadata_request(Some(names))))
            }
            Phase::Confirming if self.batch.iter().any(|topic| cx.world.image.topic(&topic.name).is_none()) => {
                (Phase::CheckingLoops, cx.ask(self.source.clone(), Outgoing::new(Query::default().to_request())))
            }
            _ => (Phase::Applying, cx.command(Action::SyncTopics(self.batch.clone()))),
        };
        Poll::Pending
    }

    fn fill_queue(
        &mut self,
        topics: BTreeMap<String, SourceTopic>,
        previous: &Findings,
        findings: &mut Findings,
        cx: &Context<'_>,
    ) {
        let (image, turns) = (cx.world.image, topics.len().div_ceil(BATCH_TOPICS));
        for (at, (name, topic)) in topics.into_iter().enumerate() {
            let has_turn = self.turn.is_none_or(|turn| turn % turns == at % turns);
            let copy = |id| image.mirrors.topics.get(id).filter(|copy| copy.mirror == cx.mirror);
            match image.topic_ids.get(&name).map(copy) {
                // The topic is about to become a copy.
                Some(None)
                    if image
                        .mirrors
                        .fences
                        .get(&image.topic_ids[&name])
                        .is_some_and(|fence| fence.mirror == cx.mirror) => {}
                Some(None) => {
                    let why = "this cluster has another topic of that name; add it to topics.exclude, or delete it here if nobody needs its records";
                    findings.topic_problems.insert(name, why.to_owned());
                }
                Some(Some(copy)) if copy.state == TopicState::Stopped || !copy.is_copy_of(topic.source_id) => {}
                _ if has_turn || lacks_partitions(&topic, cx) || previous.topic_problems.contains_key(&name) => {
                    self.queue.push(topic)
                }
                _ => {}
            }
        }
    }

    /// A source that has not confirmed a copy's records may be a restored one, whose settings would delete what only the copy has.
    fn hold_unconfirmed_settings(&mut self, findings: &mut Findings, cx: &Context<'_>) {
        let report = cx.merge_reports(&std::mem::take(&mut self.reports));
        for topic in
            self.batch.iter_mut().filter(|topic| !report.topics.get(&topic.name).is_some_and(TopicReport::is_mirroring))
        {
            for (key, new) in &mut topic.settings {
                let old = cx.world.image.topic_configs(&topic.name).and_then(|configs| configs.get(key));
                if let Some(safer) = old.and_then(|old| safer_value(key, old, new)) {
                    let why = format!(
                        "its {key} differs here, because the source's value deletes more; it follows once all partitions are being copied"
                    );
                    findings.topic_problems.insert(topic.name.clone(), why);
                    *new = safer;
                }
            }
        }
    }

    /// The report of Apache Kafka is empty.
    fn drop_loops(&mut self, source: Report, findings: &mut Findings, cx: &Context<'_>) {
        for (name, mirror) in &source.mirrors {
            let follows = mirror.setting(SOURCE_CLUSTER_ID) == Some(cx.cluster_id);
            self.batch.retain(|topic| {
                let why = match mirror.topics.get(&topic.name) {
                    Some(theirs) if follows && theirs.state.is_some_and(|state| state != TopicState::Stopped) => {
                        format!("the source's mirror {name:.100} copies it from this cluster, which would be a loop; add it to topics.exclude")
                    }
                    Some(theirs) if theirs.fence_destination == cx.cluster_id && cx.world.image.topic(&topic.name).is_none() => {
                        "it was deleted here after a switchover; delete or unfence it on the source".to_owned()
                    }
                    _ => return true,
                };
                findings.topic_problems.insert(topic.name.clone(), why);
                false
            });
        }
    }

    fn describe_next_batch(&mut self, cx: &mut Context<'_>) -> ResponseSlot {
        self.batch = self.queue.split_off(self.queue.len().saturating_sub(BATCH_TOPICS));
        cx.ask(self.source.clone(), settings_request(self.batch.iter().map(|topic| &topic.name)))
    }

    fn keep_changed(&mut self, response: &DescribeConfigsResponse<'_>, findings: &mut Findings, cx: &Context<'_>) {
        let results = BTreeMap::from_iter(response.results.iter().map(|result| (&*result.resource_name, result)));
        self.batch.retain_mut(|topic| {
            let result = results.get(&*topic.name).ok_or_else(|| "no answer".to_owned());
            match result.and_then(|result| copied_settings(result, cx)) {
                Ok(settings) => topic.settings = settings,
                Err(why) => {
                    let why = format!(
                        "the source does not return its settings ({why}); the mirror's user needs DescribeConfigs on it"
                    );
                    findings.topic_problems.insert(topic.name.clone(), why);
                    return false;
                }
            }
            let local = cx.world.image.topic_configs(&topic.name).into_iter().flatten();
            lacks_partitions(topic, cx)
                || local.filter(|(key, _)| cx.settings.copied_settings.contains(key)).ne(&topic.settings)
        });
    }
}
