//! Describes the replication throttles that limit a move, and those that were left behind.

use std::collections::BTreeMap;

use crate::event::EventKind;
use crate::merge::MergedEvent;
use crate::text::{abbreviated, broker_list, duration};

/// `covers` says whether a report of a node about a topic or one of its partitions belongs to the subject.
pub(crate) fn diagnose(all: &[MergedEvent], covers: &dyn Fn(i32, &str, Option<i32>) -> bool) -> Vec<String> {
    let mut lines = throttled_moves(all, covers);
    lines.extend(idle_throttles(all, covers));
    lines
}

fn throttled_moves(all: &[MergedEvent], covers: &dyn Fn(i32, &str, Option<i32>) -> bool) -> Vec<String> {
    // The key is the rate, the broker, the setting, and whether all brokers share it. The lowest rate comes first.
    let mut limits: BTreeMap<(i64, i32, &str, bool), (Vec<String>, i64)> = BTreeMap::new();
    for entry in all {
        if let EventKind::ThrottledMove { topic, partition, replicas, key, bytes_per_s, is_default, bytes_left } =
            &entry.event.kind
            && replicas.iter().any(|node| covers(*node, topic, Some(*partition)))
        {
            let (names, bytes) = limits.entry((*bytes_per_s, entry.node, key, *is_default)).or_default();
            names.push(format!("{topic}-{partition}"));
            *bytes = bytes.saturating_add(*bytes_left);
        }
    }
    let line = |((rate, node, key, is_default), (names, bytes)): ((i64, i32, &str, bool), (Vec<String>, i64))| {
        let estimate = match (bytes, rate) {
            (_, ..=0) => " No copy makes progress at that rate.".to_owned(),
            (..=0, _) => String::new(),
            _ => format!(
                " About {:.1} MB are left, which take {} at that rate.",
                bytes as f64 / 1e6,
                duration(bytes.saturating_mul(1_000) / rate)
            ),
        };
        let entity = if is_default { "--entity-default".to_owned() } else { format!("--entity-name {node}") };
        format!(
            "Now a throttle limits the move of {}: {key} is {rate} bytes/s on broker {node}.{estimate} Raise the rate, or \
             remove it with `zwirn configs --alter --entity-type brokers {entity} --delete-config {key}`.",
            abbreviated(&names)
        )
    };
    limits.into_iter().map(line).collect()
}

fn idle_throttles(all: &[MergedEvent], covers: &dyn Fn(i32, &str, Option<i32>) -> bool) -> Vec<String> {
    let mut topics: BTreeMap<&str, (Vec<i32>, i64, i32)> = BTreeMap::new();
    for entry in all {
        if let EventKind::IdleThrottle { topic, bytes_per_s, out_of_sync } = &entry.event.kind
            && covers(entry.node, topic, None)
        {
            let (brokers, rate, late) = topics.entry(topic).or_insert((Vec::new(), i64::MAX, 0));
            brokers.push(entry.node);
            brokers.sort_unstable();
            (*rate, *late) = (*bytes_per_s.min(rate), *out_of_sync.max(late));
        }
    }
    let line = |(topic, (brokers, rate, late)): (&str, (Vec<i32>, i64, i32))| {
        let effect = match late {
            0 => "It will slow down any replica that has to catch up".to_owned(),
            _ => format!("It slows down replicas that have to catch up, and the topic has {late} out of sync"),
        };
        format!(
            "Now a replication throttle of {rate} bytes/s applies to topic {topic} on {}, although no reassignment of the \
                 topic is running. {effect}. If it was left behind, remove it with `zwirn configs --alter --topic {topic} \
                 --delete-config leader.replication.throttled.replicas,follower.replication.throttled.replicas`.",
            broker_list(&brokers)
        )
    };
    topics.into_iter().map(line).collect()
}
