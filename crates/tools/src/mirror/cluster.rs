//! One side of a mirror: the connection, the commands, and the waiting for their effects.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use metadata::mirror::settings::{BOOTSTRAP_SERVERS, SOURCE_CLUSTER_ID};
use metadata::mirror::{Action, Command, CommandResult, MirrorReport, Query, Report, Wire};
use protocol::error::ErrorCode;
use protocol::messages::OffsetForLeaderEpochRequest;
use protocol::messages::offset_for_leader_epoch_request::{OffsetForLeaderPartition, OffsetForLeaderTopic};
use protocol::wire::Uuid;

use super::groups::Offsets;
use super::output::grouped;
use super::reports::{ReportReader, UNSUPPORTED};
use super::settings::Values;
use super::settings::{has_login, load};
use super::wait::{Interrupt, poll};
use crate::argparse::Parsed;
use crate::bootstrap;
use crate::client::{Client, ClientError, Settings, Target, Topic, Topics};
use crate::props::Props;

/// A call must end soon enough for a switchover to keep its timeout.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(7);
const TOPICS_PER_REQUEST: usize = 500;

pub(crate) struct Cluster {
    pub client: Client,
    pub id: String,
    /// The mirror's name, or nothing for all mirrors.
    pub(super) name: String,
    reader: ReportReader,
}

impl Cluster {
    fn new(mut client: Client, name: &str, props: &Props) -> Result<Cluster, ClientError> {
        client.settings.warn_as = None;
        if props.get("request.timeout.ms").or(props.get("default.api.timeout.ms")).is_none() {
            (client.settings.api_timeout, client.settings.request_timeout) = (CALL_TIMEOUT, REQUEST_TIMEOUT);
        }
        // The client's own retries would report a missing login as a timeout.
        let mut result = client.refresh_once(Topics::None, false);
        for _ in 0..client.settings.bootstrap.len() {
            result = result.or_else(|_| client.refresh_once(Topics::None, false));
        }
        result?;
        let id = client.metadata.cluster_id.clone().unwrap_or_default();
        Ok(Cluster { client, id, name: name.to_owned(), reader: ReportReader::default() })
    }

    /// Connects to the cluster of `--bootstrap-server`.
    pub fn local(parsed: &Parsed) -> Result<Cluster, String> {
        let props = bootstrap::properties(parsed)?;
        let client = bootstrap::connect_with(parsed, &props)?;
        Cluster::new(client, parsed.get("mirror").unwrap_or_default(), &props).map_err(|error| error.to_string())
    }

    /// Connects to the other cluster with nothing but these properties.
    pub(super) fn remote(name: &str, values: &BTreeMap<String, String>) -> Result<Cluster, ClientError> {
        let mut props = Props::default();
        values.iter().for_each(|(key, value)| props.set(key, value));
        let settings = Settings::admin(props.get(BOOTSTRAP_SERVERS).unwrap_or_default(), &props)?;
        let mut client = Client::new(Settings { warn_as: None, ..settings });
        client.reach(None)?;
        Cluster::new(client, name, &props)
    }

    /// Connects to a mirror's source with `--source-config`, which may also have another address.
    pub fn source(&self, mirror: &MirrorReport, parsed: &Parsed) -> Result<Cluster, String> {
        if has_login(mirror) && !parsed.has("source-config") {
            return Err("the source needs TLS or a login; pass a client's properties with --source-config".to_owned());
        }
        let mut values = load(parsed.get("source-config"))?;
        let stored = mirror.setting(BOOTSTRAP_SERVERS).unwrap_or_default();
        let address = values.entry(BOOTSTRAP_SERVERS.to_owned()).or_insert(stored.to_owned()).clone();
        let source = Cluster::remote(&self.name, &values);
        let source = source.map_err(|error| format!("the connection to the source at {address} failed: {error}"))?;
        match mirror.setting(SOURCE_CLUSTER_ID).unwrap_or_default() {
            id if id == source.id => Ok(source),
            id => Err(format!("the cluster at {address} has the id {}, but the mirror's source is {id}", source.id)),
        }
    }

    pub(super) fn silent_brokers(&self) -> impl Iterator<Item = (&i32, &ClientError)> {
        self.reader.failures().iter()
    }

    /// Whether all brokers support mirrors.
    pub(super) fn is_zwirn(&mut self) -> Result<bool, String> {
        let report = self.reader.fetch(&mut self.client, &Query::default())?;
        Ok(report.is_some() && !self.silent_brokers().any(|(_, error)| error.is_unsupported_version()))
    }

    pub(super) fn query(&mut self, query: Query) -> Result<Report, String> {
        let query = Query { mirror: Some(self.name.clone()).filter(|name| !name.is_empty()), ..query };
        self.reader.fetch(&mut self.client, &query)?.ok_or_else(|| UNSUPPORTED.to_owned())
    }

    /// The report is empty if the cluster has neither the mirror nor fences in its name.
    pub fn report(&mut self) -> Result<MirrorReport, String> {
        Ok(self.query(Query::default())?.mirrors.remove(&self.name).unwrap_or_default())
    }

    /// Returns the report of a mirror that must exist.
    pub fn mirror(&mut self) -> Result<MirrorReport, String> {
        match (self.report()?, &self.id, &self.name) {
            (mirror, ..) if !mirror.settings.is_empty() => Ok(mirror),
            (mirror, id, name) if mirror.topics.is_empty() => Err(format!("the cluster {id} has no mirror {name}")),
            (_, id, name) => Err(format!(
                "the cluster {id} is the source of the mirror {name}. Run the command against the destination, or `zwirn mirror unfence {name}` if that is lost"
            )),
        }
    }

    /// Waits until the reports show every command that the controller has received.
    pub(super) fn await_metadata(&mut self) -> Result<(), String> {
        self.send(Action::Unfence(BTreeMap::new()))?;
        let end = self.client.describe_quorum().map_err(|error| error.to_string())?.high_watermark;
        poll(CALL_TIMEOUT, || match self.query(Query::default())?.metadata_offset.0 >= end - 1 {
            true => Ok(()),
            false => Err("the brokers' metadata lag behind the controller".to_owned()),
        })
    }

    /// Makes the brokers copy the source's topics and groups now, and waits for the end of that round.
    pub(super) fn await_round(&mut self, timeout: Duration, interrupt: &Interrupt) -> Result<MirrorReport, String> {
        let mut is_requested = false;
        interrupt.poll(timeout, || {
            if !is_requested {
                self.query(Query { refreshes: true, ..Query::default() })?;
                is_requested = self.silent_brokers().next().is_none();
            }
            let mirror = self.mirror()?;
            if is_requested && mirror.sync_layout.is_some() {
                return Ok(mirror);
            } else if !mirror.is_running {
                return Err("another command has stopped the mirror".to_owned());
            }
            let silent = self.silent_brokers().map(|(id, error)| format!("broker {id} does not answer: {error}"));
            let cause = silent.chain(mirror.problems).next();
            Err(cause.unwrap_or("the brokers have not copied the source's topics and groups yet".to_owned()))
        })
    }

    /// After an error the command may still have taken effect.
    pub(super) fn send(&mut self, action: Action) -> Result<(), String> {
        let request = Command { mirror: self.name.clone(), action }.to_request();
        let unknown = |why: String| format!("the controller has not confirmed the change ({why})");
        loop {
            let answer = self.client.call(
                "mirror",
                Target::Any,
                |_| request.clone(),
                |response| {
                    if CommandResult::is_in(&response.unknown_tags) {
                        ErrorCode::None
                    } else {
                        ErrorCode::RequestTimedOut
                    }
                },
            );
            let result = answer.and_then(|answer| Ok(CommandResult::from_tags(&answer.get()?.unknown_tags)));
            match result.map_err(|error| unknown(error.to_string()))? {
                None => return Err(unknown("it is unavailable, or runs Apache Kafka or an older Zwirn".to_owned())),
                Some(CommandResult { error: Some(error), .. }) => return Err(error),
                Some(result) if result.is_partial => {}
                Some(result) if result.refused.is_empty() => return Ok(()),
                Some(result) => return Err(grouped(result.refused).join("; ")),
            }
        }
    }

    /// Returns the topics that exist now.
    pub fn topics(&mut self) -> Result<BTreeMap<String, Topic>, String> {
        self.client.metadata.topics.clear();
        self.client.refresh("metadata", Topics::All, false).map_err(|error| error.to_string())?;
        Ok(self.client.metadata.topics.clone())
    }

    /// Returns the leaders' log ends, which are the ends of their current epochs. ListOffsets stops at the high watermark, and producers
    /// with `acks=1` can be beyond that.
    pub(super) fn log_ends(&mut self, topics: &BTreeMap<String, Topic>) -> Result<Offsets, ClientError> {
        let (mut by_leader, mut ends) = (BTreeMap::<i32, BTreeMap<&str, Vec<_>>>::new(), Offsets::new());
        for (name, topic) in topics {
            for (&partition, p) in topic.partitions.iter().filter(|(_, p)| p.leader >= 0) {
                let asked = OffsetForLeaderPartition {
                    partition,
                    current_leader_epoch: p.leader_epoch,
                    leader_epoch: p.leader_epoch,
                    ..Default::default()
                };
                by_leader.entry(p.leader).or_default().entry(name).or_default().push(asked);
            }
        }
        for (leader, topics) in by_leader {
            let topics = topics.into_iter().map(|(name, partitions)| OffsetForLeaderTopic {
                topic: name.into(),
                partitions,
                ..Default::default()
            });
            let request =
                OffsetForLeaderEpochRequest { replica_id: -1, topics: topics.collect(), ..Default::default() };
            for topic in self.client.once(Target::Broker(leader), |_| request.clone())?.get()?.topics {
                let found = topic.partitions.iter().filter(|p| p.error_code == 0);
                ends.extend(found.map(|p| ((topic.topic.to_string(), p.partition), p.end_offset)));
            }
        }
        Ok(ends)
    }

    /// Returns those of the topics whose setting `key` contains `word`.
    pub(super) fn topics_with(&mut self, names: &[String], key: &str, word: &str) -> Result<Vec<String>, String> {
        let has_word = |values: &Values| values.get(key).is_some_and(|value| value.to_lowercase().contains(word));
        Ok(self
            .topic_settings(names)?
            .into_iter()
            .filter_map(|(name, values)| has_word(&values).then_some(name))
            .collect())
    }

    /// Lets these topics accept writes again, unless they are fenced for another destination.
    pub(super) fn unfence(&mut self, ids: BTreeSet<Uuid>, destination: &str) -> Result<(), String> {
        let fences = ids.into_iter().map(|id| (id, destination.to_owned())).collect();
        self.send(Action::Unfence(fences)).map(|()| drop(self.await_metadata()))
    }

    /// Returns the effective settings of these topics.
    pub(super) fn topic_settings(&mut self, names: &[String]) -> Result<BTreeMap<String, Values>, String> {
        let mut found = BTreeMap::new();
        for names in names.chunks(TOPICS_PER_REQUEST) {
            let configs = self.client.topic_configs(names);
            for (name, entries) in configs.map_err(|error| format!("the topics' settings cannot be read: {error}"))? {
                found.insert(name, entries.into_iter().filter_map(|entry| Some((entry.name, entry.value?))).collect());
            }
        }
        Ok(found)
    }
}
