//! Reads a topic's settings from each broker. A topic without a value of its own follows the broker's file, and files can differ.

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

use chronicle::stop::removes_more;

use super::recordings::PATIENCE;
use super::{Client, Target};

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
            "The log.cleanup.policy of broker {to} removes records of {} that broker {from} keeps. Set cleanup.policy on the topic, or \
             give all brokers the same default.",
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
        match setting_on::<String>(client, broker, &Vec::from_iter(topics), "cleanup.policy") {
            Ok(found) => drop(policies.insert(broker, found)),
            Err(why) => check.gaps.push(why),
        }
    }
    check.conflicts.extend(handovers.into_iter().filter(|Handover { topic, from, to }| {
        policies.get(to).zip(policies.get(from)).is_some_and(|(to, from)| removes_more(&to[topic], &from[topic]))
    }));
    check
}

/// Returns the broker's value of `key` for each of the topics, or a sentence.
pub(super) fn setting_on<T: FromStr>(
    client: &Client,
    broker: i32,
    topics: &[String],
    key: &str,
) -> Result<BTreeMap<String, T>, String> {
    let mut client = client.with_short_timeouts();
    client.settings.api_timeout = PATIENCE;
    let values = client.topic_setting(Target::Broker(broker), topics, key);
    let values = values.map_err(|error| format!("broker {broker} does not report its {key}: {error}"))?;
    match topics.iter().find(|topic| !values.contains_key(*topic)) {
        Some(topic) => Err(format!("broker {broker} does not report its {key} for {}", topic.escape_debug())),
        None => Ok(values),
    }
}
