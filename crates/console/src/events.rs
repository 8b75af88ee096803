//! The sentences of `zwirn why` for the page, both as they are and with repetitions folded.

use std::collections::{BTreeMap, BTreeSet};

use chronicle::{EventKind, Sentence, Subject};
use metadata::INTERNAL_TOPICS;
use serde_json::{Value, json};
use tools::why::{self, Why};

use crate::api::{ApiError, Result, Session};
use crate::request::Request;

const SENTENCES_MAX: usize = 200;
/// A fold lists this many of its earlier sentences.
const EARLIER_MAX: usize = 50;
/// Sentences of the same pattern are folded if they are at most this far apart.
const FOLD_GAP_MS: i64 = 15 * 60_000;
/// A sentence links to at most this many topics.
const LINKS_MAX: usize = 8;

pub fn describe(Session { client, memory, .. }: &mut Session, request: &Request) -> Result<Value> {
    let why = match (request.text("topic"), request.number("node"), request.text("group")) {
        (Some(topic), ..) => why::of_topic(client, topic),
        (_, Some(node), _) => why::ask(client, None, Subject::Broker(node), Vec::new()),
        (.., Some(group)) => why::of_group(client, group),
        _ => why::ask(client, None, Subject::Everything, Vec::new()),
    };
    let is_denial = |message: &str| message.contains("authorization failed");
    let why = why.map_err(|message| if is_denial(&message) { ApiError::forbidden(message) } else { message.into() })?;
    let recent = &why.sentences[why.sentences.len().saturating_sub(SENTENCES_MAX)..];
    let texts: Vec<(i64, &str)> =
        why.sentences.iter().map(|sentence| (sentence.at_ms, sentence.text.as_str())).collect();
    let folds = fold(&texts);
    let limit = request.number("limit").unwrap_or(SENTENCES_MAX).min(SENTENCES_MAX);
    let mut json = json!({
        "now": why.now,
        "folded_count": folds.len(),
        "fencings": fencings(&why),
        "missing": why.missing,
    });
    json["sentences"] = memory.collect_rows(recent[recent.len().saturating_sub(limit)..].iter().map(sentence_json));
    json["folded"] = memory.collect_rows(folds.iter().take(limit).map(|fold| fold_json(&why, fold)));
    Ok(json)
}

fn sentence_json(sentence: &Sentence) -> Value {
    json!({ "at_ms": sentence.at_ms, "text": sentence.text })
}

/// `fold` has the indexes of its sentences, oldest first. The newest one stands for all.
fn fold_json(why: &Why, fold: &[usize]) -> Value {
    let mut sentences = fold.iter().rev().map(|index| &why.sentences[*index]);
    let Some(newest) = sentences.next() else { return Value::Null };
    let mut topics: BTreeSet<String> = newest.partitions.iter().map(|(topic, _)| topic.clone()).collect();
    let mut groups = BTreeSet::new();
    for merged in newest.events.iter().take(LINKS_MAX).filter_map(|index| why.seen.get(*index)) {
        let event: Value = serde_json::from_str(&merged.event.to_json()).unwrap_or_default();
        let name = |field: &str| event[field].as_str().filter(|name| !name.is_empty()).map(str::to_owned);
        topics.extend(name("topic"));
        groups.extend(name("group"));
    }
    let mut json = sentence_json(newest);
    json["count"] = fold.len().into();
    json["first_ms"] = why.sentences[fold[0]].at_ms.into();
    json["earlier"] = sentences.take(EARLIER_MAX).map(sentence_json).collect();
    let (internal, own): (Vec<_>, Vec<_>) =
        topics.into_iter().partition(|name| INTERNAL_TOPICS.contains(&name.as_str()));
    json["topics"] = own.into_iter().chain(internal).take(LINKS_MAX).collect();
    json["groups"] = groups.into_iter().collect();
    json["is_failure"] = fenced_broker(why, newest).is_some().into();
    json
}

/// Returns the broker whose fencing the sentence reports.
fn fenced_broker(why: &Why, sentence: &Sentence) -> Option<i32> {
    let events = sentence.events.iter().filter(|_| sentence.partitions.is_empty());
    events.filter_map(|index| why.seen.get(*index)).find_map(|merged| match &merged.event.kind {
        EventKind::BrokerChanged { broker, change } if change == "fenced" && merged.at_ms == sentence.at_ms => {
            Some(*broker)
        }
        _ => None,
    })
}

/// Returns the sentence about each broker's last fencing, by broker id.
fn fencings(why: &Why) -> Value {
    let fencings = why.sentences.iter().filter_map(|sentence| Some((fenced_broker(why, sentence)?, sentence)));
    let last: BTreeMap<i32, &Sentence> = fencings.collect();
    last.into_iter().map(|(broker, sentence)| (broker.to_string(), sentence_json(sentence))).collect()
}

/// Groups the indexes of sentences, which are given oldest first. The fold with the newest sentence comes first.
fn fold(sentences: &[(i64, &str)]) -> Vec<Vec<usize>> {
    let mut folds: Vec<Vec<usize>> = Vec::new();
    let mut open: BTreeMap<String, (usize, i64)> = BTreeMap::new();
    for (index, (at_ms, text)) in sentences.iter().enumerate() {
        let (fold, last_ms) = open.entry(pattern(text)).or_insert((folds.len(), *at_ms));
        if at_ms.saturating_sub(*last_ms) > FOLD_GAP_MS {
            *fold = folds.len();
        }
        *last_ms = *at_ms;
        match folds.get_mut(*fold) {
            Some(fold) => fold.push(index),
            None => folds.push(vec![index]),
        }
    }
    folds.sort_by_key(|fold| std::cmp::Reverse(fold.last().copied()));
    folds
}

/// Replaces the numbers, partitions and topic names of a sentence. Node ids and group names stay, because trouble with
/// another node or group is another event.
fn pattern(text: &str) -> String {
    let (mut words, mut previous) = (Vec::new(), "");
    for word in text.split(' ') {
        let is_variable = match previous {
            "broker" | "node" | "controller" | "group" => false,
            "topic" => true,
            _ => word.contains(|c: char| c.is_ascii_digit()),
        };
        // A list of partitions counts as one, whatever its length.
        let is_in_list =
            words.last() == Some(&"#") && (is_variable || matches!(word.trim_end_matches([',', '.']), "and" | "more"));
        if !is_in_list {
            words.push(if is_variable { "#" } else { word });
        }
        previous = word;
    }
    words.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repetitions_are_folded_but_other_nodes_and_later_incidents_are_not() {
        let sentences = [
            (0, "topic orders was created at the request of User:admin."),
            (1, "broker 2 left the ISR of a-0 after 30 s."),
            (2, "topic bills was created at the request of User:admin."),
            (3, "broker 3 left the ISR of a-0 after 30 s."),
            (4, "broker 2 left the ISR of a-1, b-7 and 12 more after 31.5 s."),
            (FOLD_GAP_MS + 5, "broker 2 left the ISR of a-0 after 30 s."),
        ];
        assert_eq!(fold(&sentences), [vec![5], vec![1, 4], vec![3], vec![0, 2]]);
    }
}
