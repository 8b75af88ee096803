//! Reads a topic's settings from each broker. A topic without a value of its own follows the broker's file, and files can differ.

use std::collections::{BTreeMap, BTreeSet};

use chronicle::stop::removes_more;

use super::recordings::{MIN_ISR, PATIENCE};
use super::{Client, Resource, Target};

/// Broker `to` takes over the records of a topic that broker `from` has.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Handover {
    pub topic: String,
    pub from: i32,
    pub to: i32,
}

impl Handover {
    /// Pairs each of `holders` with each other broker in `successors`.
    pub fn between(topic: &str, holders: &[i32], successors: &[i32]) -> Vec<Handover> {
        let pairs = holders.iter().flat_map(|from| successors.iter().map(|to| (*from, *to)));
        pairs.filter(|(from, to)| from != to).map(|(from, to)| Handover { topic: topic.to_owned(), from, to }).collect()
    }

    pub fn describe_conflict(&self) -> String {
        let Handover { topic, from, to } = self;
        format!(
            "The log.cleanup.policy of broker {to} removes records of {} that broker {from} keeps. Give all brokers the same default. \
             If broker {to} has replicas of the topic, then rebuild them from broker {from} as docs/repair.md describes; no check finds \
             the records that it has already removed.",
            topic.escape_debug()
        )
    }
}

#[derive(Default)]
pub struct PolicyCheck {
    /// In these handovers, the cleanup policy of `to` removes records that `from` keeps.
    pub conflicts: Vec<Handover>,
    /// A sentence for each broker whose policies are unknown.
    pub gaps: Vec<String>,
    /// One of those brokers did not answer.
    pub has_silent_broker: bool,
}

pub fn compare_policies(client: &Client, handovers: BTreeSet<Handover>) -> PolicyCheck {
    let mut topics_by_broker: BTreeMap<i32, BTreeSet<String>> = BTreeMap::new();
    for Handover { topic, from, to } in &handovers {
        for broker in [from, to] {
            topics_by_broker.entry(*broker).or_default().insert(topic.clone());
        }
    }
    let (mut check, mut policies) = (PolicyCheck::default(), BTreeMap::new());
    for (broker, topics) in topics_by_broker {
        let found = policies_on(client, broker, &Vec::from_iter(topics), &mut check);
        policies.extend(found.into_iter().map(|(topic, policy)| ((broker, topic), policy)));
    }
    check.conflicts.extend(handovers.into_iter().filter(|Handover { topic, from, to }| {
        let [from, to] = [from, to].map(|broker| policies.get(&(*broker, topic.clone())));
        to.zip(from).is_some_and(|(to, from)| removes_more(to, from))
    }));
    check
}

/// A topic whose settings the user cannot read may follow the broker's default, so that one stands in for it.
fn policies_on(client: &Client, broker: i32, topics: &[String], check: &mut PolicyCheck) -> BTreeMap<String, String> {
    if !client.metadata.brokers.contains_key(&broker) {
        check.gaps.push(format!("broker {broker} is down, or has no address on this listener"));
        return BTreeMap::new();
    }
    let mut client = with_short_deadline(client);
    let mut policies = match client.topic_setting(Target::Broker(broker), topics, "cleanup.policy") {
        Ok(policies) => policies,
        Err(error) => {
            check.gaps.push(format!("broker {broker} does not report its cleanup.policy: {error}"));
            check.has_silent_broker = true;
            return BTreeMap::new();
        }
    };
    let unread = Vec::from_iter(topics.iter().filter(|topic| !policies.contains_key(*topic)));
    let Some(first) = unread.first() else { return policies };
    let configs = client.describe_configs(&Resource { kind: Resource::BROKER, name: broker.to_string() });
    match configs.into_iter().flatten().find(|config| config.name == "log.cleanup.policy").and_then(|config| config.value) {
        Some(default) => policies.extend(unread.into_iter().map(|topic| (topic.clone(), default.clone()))),
        None => check.gaps.push(format!(
            "the cleanup.policy of {} cannot be read on broker {broker}; the user needs DescribeConfigs on the topic or the cluster",
            first.escape_debug()
        )),
    }
    policies
}

/// Returns the broker's `min.insync.replicas` for each of the topics, or a sentence.
pub(super) fn min_isr_on(client: &Client, broker: i32, topics: &[String]) -> Result<BTreeMap<String, usize>, String> {
    let silent = format!("broker {broker} would have to take over, and does not report its min.insync.replicas");
    let values = with_short_deadline(client).topic_setting(Target::Broker(broker), topics, MIN_ISR);
    let values = values.map_err(|error| format!("{silent}: {error}"))?;
    match topics.iter().find(|topic| !values.contains_key(*topic)) {
        Some(topic) => Err(format!("{silent} for {}", topic.escape_debug())),
        None => Ok(values),
    }
}

fn with_short_deadline(client: &Client) -> Client {
    let mut client = client.with_short_timeouts();
    client.settings.api_timeout = PATIENCE;
    client
}
