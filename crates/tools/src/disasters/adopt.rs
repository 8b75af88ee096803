//! `zwirn metadata adopt`: finds the brokers' stray logs, and asks the controller to make them partitions again.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::{Duration, Instant};

use chronicle::disasters::{STRAYS_TAG, StrayInfo};
use metadata::REMOTE_METADATA_TOPIC;
use metadata::controller::{AdoptedPartition, Adoption};
use protocol::error::ErrorCode;
use protocol::messages::CreateTopicsRequest;
use protocol::messages::create_topics_request::{CreatableTopic, CreatableTopicConfig};
use protocol::wire::Uuid;
use protocol::{LeaderEpoch, NodeId};

use super::{ask, registered_brokers, resume};
use crate::argparse::Parsed;
use crate::bootstrap::connect;
use crate::client::consumer::LATEST;
use crate::client::transactions::TRANSACTION_TOPIC;
use crate::client::{Client, ClientError, Resource, Target, Topics};
use crate::progress::size;
use crate::quorum::table;
use crate::terminal::Terminal;

/// The controller takes at most 10,000 records in one request.
const PARTITIONS_PER_REQUEST: usize = 5_000;
/// A directory's name is no reason to create more empty partitions than this.
const EMPTY_PARTITIONS_MAX: usize = 10_000;
/// The name of a stray directory has at least this much of its topic's name.
const UNCUT_NAME_MAX: usize = 200;
const ELECTION_WAIT: Duration = Duration::from_secs(60);
/// Brokers do not describe the keys of plugins, so their defaults stand in.
const REMOTE_PARTITIONS: (&str, &str) = ("rlmm.config.remote.log.metadata.topic.num.partitions", "50");
const REMOTE_MIN_ISR: (&str, &str) = ("rlmm.config.remote.log.metadata.topic.min.isr", "2");

/// The stray logs of one topic, by partition and broker.
type TopicLogs = BTreeMap<i32, BTreeMap<i32, StrayInfo>>;

/// The settings with which a broker creates an internal topic.
struct InternalTopic {
    name: &'static str,
    cleanup_policy: &'static str,
    partitions_key: &'static str,
    min_isr_key: Option<&'static str>,
}

const INTERNAL_TOPICS: [InternalTopic; 4] = [
    InternalTopic {
        name: REMOTE_METADATA_TOPIC,
        cleanup_policy: "delete",
        partitions_key: REMOTE_PARTITIONS.0,
        min_isr_key: Some(REMOTE_MIN_ISR.0),
    },
    InternalTopic {
        name: "__consumer_offsets",
        cleanup_policy: "compact",
        partitions_key: "offsets.topic.num.partitions",
        min_isr_key: None,
    },
    InternalTopic {
        name: "__share_group_state",
        cleanup_policy: "delete",
        partitions_key: "share.coordinator.state.topic.num.partitions",
        min_isr_key: Some("share.coordinator.state.topic.min.isr"),
    },
    InternalTopic {
        name: TRANSACTION_TOPIC,
        cleanup_policy: "compact",
        partitions_key: "transaction.state.log.num.partitions",
        min_isr_key: Some("transaction.state.log.min.isr"),
    },
];

fn internal_topic(name: &str) -> Option<&'static InternalTopic> {
    INTERNAL_TOPICS.iter().find(|topic| topic.name == name)
}

pub fn run(parsed: &Parsed, terminal: &mut Terminal<'_>) -> Result<(), String> {
    let mut client = connect(parsed)?;
    let strays = list(&mut client, terminal)?;
    let Some(topic) = parsed.get("topic") else {
        print_list(&strays, terminal);
        return Ok(());
    };
    let earlier = earlier_topics(topic, strays.keys().map(|(name, _)| name.as_str()));
    let has_stray_index = strays.keys().any(|(name, _)| name == REMOTE_METADATA_TOPIC);
    let (topic_id, logs) = select(strays, topic, parsed.get("topic-id"), terminal)?;
    client.refresh("metadata", Topics::All, false).map_err(|error| error.to_string())?;
    let known = client.metadata.topics.iter().find(|(_, known)| known.id == topic_id).map(|(name, _)| name.clone());
    let name = known.as_deref().or(parsed.get("new-name")).unwrap_or(topic);
    let configs = match known {
        Some(_) if ["new-name", "topic-config", "partitions"].iter().any(|option| parsed.has(option)) => {
            return Err(format!("the logs belong to the topic {name}, which keeps its name, settings and partitions"));
        }
        Some(_) => BTreeMap::new(),
        None if client.metadata.topics.contains_key(name) => {
            return Err(format!(
                "a newer topic has the name {name}. Delete it, or choose another name with --new-name"
            ));
        }
        None => configs(&mut client, parsed, name)?,
    };
    let mut partitions = plan(&mut client, name, &logs, terminal)?;
    if partitions.is_empty() {
        return Err(format!("no partition of {name} can take a stray log"));
    }
    if known.is_none() {
        add_last_partitions(&mut client, parsed, name, &mut partitions, terminal)?;
        let settings: Vec<String> = configs.iter().map(|(key, value)| format!("{key}={value}")).collect();
        terminal
            .line(format_args!("The topic is created with its old id {topic_id}, and with {}.", settings.join(", ")));
    }
    if partitions.iter().any(|adopted| client.metadata.partition(name, adopted.number).is_some()) {
        terminal.line("The present replicas take part in the election. If one of them has taken records since the stray log was in use, it wins, and the quarantine gets the records that only the stray log has.");
    }
    let is_own_name = name == topic || (topic.len() >= UNCUT_NAME_MAX && name.starts_with(topic));
    if known.is_none() && !is_own_name {
        terminal.line(format_args!(
            "A transaction that is open in these logs gets no marker under the new name, and would end like its producer's next one. Before any producer writes to {name}, look for such transactions with `zwirn transactions describe-producers`; see docs/disasters.md."
        ));
    }
    if known.is_none() && !earlier.is_empty() {
        terminal.line(format_args!(
            "Adopt these topics first if you want them, because a coordinator forgets the offsets and transactions of missing topics: {}.",
            earlier.join(", ")
        ));
    }
    let has_index = has_stray_index || client.metadata.topics.contains_key(REMOTE_METADATA_TOPIC);
    if known.is_none() && has_index && internal_topic(name).is_none() {
        terminal.line(format_args!(
            "If the topic was tiered, its remote records need {REMOTE_METADATA_TOPIC}, the old name and --topic-config remote.storage.enable=true."
        ));
    }
    if !parsed.has("execute") {
        terminal.line("Nothing has changed. Add --execute to carry this out.");
        return Ok(());
    }
    for chunk in partitions.chunks(PARTITIONS_PER_REQUEST) {
        let adoption = Adoption { topic_id, partitions: chunk.to_vec() };
        send(&mut client, name, &configs, &adoption).map_err(|error| error.to_string())?;
    }
    await_leaders(&mut client, name, &partitions, terminal)
}

/// Returns the id and the logs of the one topic that the options name.
fn select(
    mut strays: BTreeMap<(String, Uuid), TopicLogs>,
    topic: &str,
    topic_id: Option<&str>,
    terminal: &mut Terminal<'_>,
) -> Result<(Uuid, TopicLogs), String> {
    let is_wanted = |id: &Uuid| *id == Uuid::ZERO || topic_id.is_none_or(|wanted| wanted == id.to_string());
    strays.retain(|(name, id), _| name == topic && is_wanted(id));
    if strays.contains_key(&(topic.to_owned(), Uuid::ZERO)) {
        print_list(&strays, terminal);
        return Err(format!("a log of {topic} has no topic id, and may be the most complete one"));
    }
    if strays.len() > 1 {
        print_list(&strays, terminal);
        return Err(format!("several topics had the name {topic}. Choose one with --topic-id"));
    }
    let ((_, id), logs) = strays.pop_first().ok_or_else(|| format!("no broker has a stray log of {topic} to adopt"))?;
    Ok((id, logs))
}

/// The topics with stray logs to which the state in this internal topic can refer.
fn earlier_topics<'a>(topic: &str, strays: impl Iterator<Item = &'a str>) -> Vec<String> {
    let rank = |name: &str| u8::from(internal_topic(name).is_some()) + u8::from(name == TRANSACTION_TOPIC);
    let rank = |name: &str| Some(rank(name)).filter(|_| name != REMOTE_METADATA_TOPIC);
    let is_earlier = |name: &&str| rank(name).is_some() && rank(name) < rank(topic);
    let mut earlier: Vec<String> = strays.filter(is_earlier).map(str::to_owned).collect();
    earlier.dedup();
    earlier
}

fn await_leaders(
    client: &mut Client,
    name: &str,
    partitions: &[AdoptedPartition],
    terminal: &mut Terminal<'_>,
) -> Result<(), String> {
    let is_restoring = resume::is_restoring(client)?;
    let unready = |client: &Client| {
        let is_ready = |adopted: &&AdoptedPartition| {
            let has_holders = |replicas: &[i32]| adopted.holders.iter().all(|(broker, _)| replicas.contains(&broker.0));
            (is_restoring || client.metadata.leader(name, adopted.number).is_some())
                && client.metadata.partition(name, adopted.number).is_some_and(|known| has_holders(&known.replicas))
        };
        partitions.len() - partitions.iter().filter(is_ready).count()
    };
    match await_partitions(client, Topics::Named(&[name]), unready) {
        0 if is_restoring => terminal.line("Done. The partitions get their leaders with `zwirn metadata resume`."),
        0 => terminal.line(
            "Done. Each partition has a leader: the log with the latest leader epoch, and then the highest offset.",
        ),
        waiting => {
            return Err(format!(
                "the logs are adopted, but {waiting} partitions have no leader yet. The brokers verify each log first; see `zwirn why {name}`"
            ));
        }
    }
    Ok(())
}

/// Every broker must answer, because the one that is missing may have the best log.
pub fn list(client: &mut Client, terminal: &mut Terminal<'_>) -> Result<BTreeMap<(String, Uuid), TopicLogs>, String> {
    let mut topics: BTreeMap<(String, Uuid), TopicLogs> = BTreeMap::new();
    // A directory has only the beginning of a long name, and less of it for a higher partition.
    let mut names: BTreeMap<Uuid, String> = BTreeMap::new();
    let brokers = registered_brokers(client)?;
    if let Some(id) = brokers.iter().find(|id| !client.metadata.brokers.contains_key(id)) {
        return Err(format!(
            "broker {id} has no address on this tool's listener. Connect to a listener that all brokers have"
        ));
    }
    for broker in brokers {
        let bytes = match ask(client, broker, STRAYS_TAG) {
            Ok(bytes) => bytes,
            Err(ClientError::Unsupported(why)) => {
                terminal.error(format_args!("The logs of broker {broker} are left out: {why}."));
                continue;
            }
            Err(error @ ClientError::Server { .. }) => return Err(format!("broker {broker}: {error}")),
            Err(error) => return Err(format!("broker {broker} does not answer: {error}. Start it, or unregister it")),
        };
        let mut strays = StrayInfo::decode_all(&bytes).map_err(|error| format!("broker {broker}: {error}"))?;
        // A recovery sets the earlier metadata aside under such a name too.
        strays.retain(|stray| stray.topic != raft::METADATA_TOPIC);
        strays.retain(|stray| metadata::controller::topic_name_error(&stray.topic).is_none());
        for stray in strays {
            let known = names.entry(stray.topic_id).or_insert_with(|| stray.topic.clone());
            let is_cut = stray.topic_id != Uuid::ZERO && known.len().min(stray.topic.len()) > UNCUT_NAME_MAX;
            let name = if is_cut { known.clone() } else { stray.topic.clone() };
            let logs = topics.entry((name, stray.topic_id)).or_default();
            logs.entry(stray.partition).or_default().insert(broker, stray);
        }
    }
    Ok(topics)
}

pub fn joined(ids: impl IntoIterator<Item = i32>) -> String {
    ids.into_iter().map(|id| id.to_string()).collect::<Vec<_>>().join(",")
}

fn largest(holders: &BTreeMap<i32, StrayInfo>) -> u64 {
    holders.values().map(|stray| stray.bytes).max().unwrap_or(0)
}

pub fn print_list(topics: &BTreeMap<(String, Uuid), TopicLogs>, terminal: &mut Terminal<'_>) {
    let row = |((name, id), logs): (&(String, Uuid), &TopicLogs)| {
        let brokers: BTreeSet<i32> = logs.values().flat_map(BTreeMap::keys).copied().collect();
        vec![
            name.clone(),
            if *id == Uuid::ZERO { "missing".to_owned() } else { id.to_string() },
            logs.len().to_string(),
            joined(brokers),
            size(logs.values().map(largest).sum()),
        ]
    };
    match topics.iter().map(row).collect::<Vec<_>>() {
        rows if rows.is_empty() => {
            terminal.line("No broker has a stray log to adopt. Outdated logs are left out; see docs/disasters.md.")
        }
        rows => terminal.line(table(&["TOPIC", "TOPIC-ID", "PARTITIONS", "BROKERS", "SIZE"], &rows)),
    }
    for ((name, _), logs) in topics.iter().filter(|((_, id), _)| *id == Uuid::ZERO) {
        for (number, holders) in logs {
            terminal.line(format_args!(
                "The stray log of {name}-{number} on brokers {} has no topic id. Write the lines `version: 0` and `topic_id: ID` to its partition.metadata, or move it away.",
                joined(holders.keys().copied())
            ));
        }
    }
}

/// The topic's own settings are lost, so it deletes nothing unless the operator says otherwise.
fn configs(client: &mut Client, parsed: &Parsed, name: &str) -> Result<BTreeMap<String, String>, String> {
    let internal = internal_topic(name);
    let policy = internal.map_or("delete", |topic| topic.cleanup_policy);
    let defaults = [("cleanup.policy", policy), ("retention.bytes", "-1"), ("retention.ms", "-1")].map(Ok);
    let min_isr = internal.and_then(|topic| topic.min_isr_key).map_or(Ok(None), |key| broker_setting(client, key))?;
    let min_isr = min_isr.as_deref().map(|value| Ok(("min.insync.replicas", value)));
    let clean = (name == TRANSACTION_TOPIC).then_some(Ok(("unclean.leader.election.enable", "false")));
    let given = parsed
        .all("topic-config")
        .iter()
        .map(|pair| pair.split_once('=').ok_or_else(|| format!("'{pair}' is not KEY=VALUE")));
    let all = defaults.into_iter().chain(min_isr).chain(clean).chain(given);
    all.map(|pair| pair.map(|(key, value)| (key.to_owned(), value.to_owned()))).collect()
}

fn broker_setting(client: &mut Client, key: &str) -> Result<Option<String>, String> {
    let Some(broker) = registered_brokers(client)?.into_iter().next() else { return Ok(None) };
    let resource = Resource { kind: Resource::BROKER, name: broker.to_string() };
    let settings = client.describe_configs(&resource).map_err(|error| error.to_string())?;
    let default =
        [REMOTE_PARTITIONS, REMOTE_MIN_ISR].into_iter().find(|(of, _)| *of == key).map(|(_, is)| is.to_owned());
    Ok(settings.into_iter().find(|setting| setting.name == key).and_then(|setting| setting.value).or(default))
}

/// The logs of a topic's last partitions may be lost too, and the number of partitions decides where keys and groups belong.
fn add_last_partitions(
    client: &mut Client,
    parsed: &Parsed,
    name: &str,
    partitions: &mut Vec<AdoptedPartition>,
    terminal: &mut Terminal<'_>,
) -> Result<(), String> {
    let Some(last) = partitions.last().cloned() else { return Ok(()) };
    let found = partitions.len();
    let Some(count) = parsed.number::<usize>("partitions")? else {
        let Some(key) = internal_topic(name).map(|topic| topic.partitions_key) else {
            terminal.line(format_args!(
                "The topic ends with {name}-{}. If it had more partitions, pass --partitions.",
                last.number
            ));
            return Ok(());
        };
        return match broker_setting(client, key)?.and_then(|value| value.parse::<usize>().ok()) {
            Some(configured) if configured != found => Err(format!(
                "the last log is {name}-{}, but {key} is {configured}{}. A wrong number hides the state in all other logs, so pass the number that the topic had with --partitions",
                last.number,
                if key == REMOTE_PARTITIONS.0 {
                    " by default, and the brokers do not show their own value"
                } else {
                    ""
                }
            )),
            _ => Ok(()),
        };
    };
    if !(found..=found + EMPTY_PARTITIONS_MAX).contains(&count) {
        return Err(format!("--partitions must lie between {found} and {}", found + EMPTY_PARTITIONS_MAX));
    }
    partitions.extend(empty_partitions(name, last.number + 1..count as i32, &last, terminal));
    Ok(())
}

/// The partitions get the brokers of `neighbour`.
fn empty_partitions(
    name: &str,
    numbers: Range<i32>,
    neighbour: &AdoptedPartition,
    terminal: &mut Terminal<'_>,
) -> Vec<AdoptedPartition> {
    let empty = |number| {
        terminal.line(format_args!(
            "{name}-{number}: no broker has a log, so the partition starts empty. Reset the groups' offsets for it."
        ));
        AdoptedPartition { number, ..neighbour.clone() }
    };
    numbers.map(empty).collect()
}

/// Prints what happens to each partition, and returns those that change.
fn plan(
    client: &mut Client,
    name: &str,
    logs: &TopicLogs,
    terminal: &mut Terminal<'_>,
) -> Result<Vec<AdoptedPartition>, String> {
    let count = client.metadata.topics.get(name).map_or(0, |topic| topic.partitions.len()) as i32;
    let led = logs.keys().filter(|number| client.metadata.leader(name, **number).is_some());
    let wanted: Vec<_> = led.map(|number| ((name.to_owned(), *number), LATEST)).collect();
    let ends = client.offsets(&wanted, false);
    let (mut partitions, mut next) = (Vec::new(), count);
    for (&number, holders) in logs {
        let replicas = client.metadata.partition(name, number).map(|known| known.replicas.clone()).unwrap_or_default();
        let others = holders.iter().filter(|(broker, _)| !replicas.contains(broker));
        let adopted = AdoptedPartition {
            number,
            leader_epoch: LeaderEpoch(holders.values().map(|stray| stray.leader_epoch).max().unwrap_or(-1)),
            holders: others.map(|(broker, stray)| (NodeId(*broker), stray.directory)).collect(),
        };
        let end = ends
            .get(&(name.to_owned(), number))
            .cloned()
            .transpose()
            .map_err(|error| format!("{name}-{number}: {error}"))?;
        if end.is_some_and(|end| end.offset > 0) || adopted.holders.is_empty() {
            let why = if adopted.holders.is_empty() {
                "those brokers have another log of it"
            } else {
                "the partition has records"
            };
            terminal.line(format_args!(
                "{name}-{number}: the logs on brokers {} stay strays, because {why}.",
                joined(holders.keys().copied())
            ));
            continue;
        }
        if partitions.len() + (next..number).len() > logs.len() + EMPTY_PARTITIONS_MAX {
            return Err(format!(
                "{name}-{number} would need more than {EMPTY_PARTITIONS_MAX} empty partitions before it"
            ));
        }
        partitions.extend(empty_partitions(name, next..number, &adopted, terminal));
        next = next.max(number.saturating_add(1));
        let brokers = joined(adopted.holders.iter().map(|(broker, _)| broker.0));
        terminal.line(format_args!(
            "{name}-{number}: the logs on brokers {brokers} become replicas, with up to {}.",
            size(largest(holders))
        ));
        partitions.push(adopted);
    }
    Ok(partitions)
}

fn send(
    client: &mut Client,
    name: &str,
    configs: &BTreeMap<String, String>,
    adoption: &Adoption,
) -> Result<(), ClientError> {
    let build = |_: i16| {
        let configs = configs.iter().map(|(name, value)| CreatableTopicConfig {
            name: name.as_str().into(),
            value: Some(value.as_str().into()),
            ..Default::default()
        });
        let topic = CreatableTopic {
            name: name.into(),
            num_partitions: 0,
            replication_factor: -1,
            configs: configs.collect(),
            unknown_tags: adoption.to_tags(),
            ..Default::default()
        };
        CreateTopicsRequest { topics: vec![topic], timeout_ms: ELECTION_WAIT.as_millis() as i32, ..Default::default() }
    };
    let answer = client.call("createTopics", Target::Any, build, |response| {
        response.topics.first().map_or(ErrorCode::None, |topic| ErrorCode::from_i16(topic.error_code))
    })?;
    let response = answer.get()?;
    let result =
        response.topics.first().ok_or_else(|| ClientError::Malformed("the response has no topic".to_owned()))?;
    match ErrorCode::from_i16(result.error_code) {
        ErrorCode::None => Ok(()),
        ErrorCode::InvalidPartitions => Err(ClientError::Unsupported(
            "the active controller runs Apache Kafka or an older Zwirn, which adopts no logs".to_owned(),
        )),
        code => Err(ClientError::server(code, result.error_message.as_deref())),
    }
}

/// Waits until `unready` counts no partition, and returns its last count. A broker may not know of the latest change yet.
pub fn await_partitions(client: &mut Client, topics: Topics<'_>, unready: impl Fn(&Client) -> usize) -> usize {
    let deadline = Instant::now() + ELECTION_WAIT;
    loop {
        let _ = client.refresh("metadata", topics, false);
        let waiting = unready(client);
        if waiting == 0 || Instant::now() > deadline {
            return waiting;
        }
        std::thread::sleep(Duration::from_millis(100));
    }
}
