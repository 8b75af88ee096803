//! The metrics of mirrors. A broker reports the partitions that it leads, and a cluster without mirrors has none of these.

use std::collections::BTreeMap;

use metadata::mirror::PartitionState::{Connecting, Failed, Fenced, Mirroring, Paused, Stopped, Stopping};
use metadata::mirror::{MirrorReport, TopicReport};

use super::page::{Page, escape};

pub fn write(page: &mut Page, mirrors: &BTreeMap<String, MirrorReport>) {
    if mirrors.is_empty() {
        return;
    }
    let mirrors = Vec::from_iter(mirrors.iter().map(|(name, mirror)| (format!("mirror=\"{}\"", escape(name)), mirror)));
    let name = "zwirn_mirror_partitions";
    page.family(name, "gauge", "Partitions of a mirror that this broker leads, by state.");
    for (label, mirror) in &mirrors {
        for state in [Connecting, Mirroring, Paused, Failed, Stopping, Stopped, Fenced] {
            let count = mirror.partitions().filter(|(.., partition)| partition.state == state).count();
            page.value(name, &format!("{label},state=\"{}\"", state.name().to_lowercase()), count);
        }
    }
    let mut by_mirror = |name: &str, help: &str, value: fn(&MirrorReport) -> Option<f64>| {
        page.family(name, "gauge", help);
        for (label, mirror) in mirrors.iter().filter(|(_, mirror)| mirror.is_running) {
            value(mirror).into_iter().for_each(|value| page.value(name, label, value));
        }
    };
    let help = "Reasons why this broker cannot reach the source or copy its topics, groups or ACLs.";
    by_mirror("zwirn_mirror_problems", help, |mirror| Some(mirror.problems.len() as f64));
    let help = "Selected topics that the mirror cannot create or update.";
    by_mirror("zwirn_mirror_failed_topics", help, |mirror| Some(mirror.topic_problems.len() as f64));
    let help = "Time since the start of this broker's last complete copy of topics, settings, groups and ACLs.";
    by_mirror("zwirn_mirror_sync_age_seconds", help, |mirror| mirror.sync_age_ms.map(seconds));
    let mut by_topic = |name: &str, help: &str, value: fn((i64, i64)) -> f64| {
        page.family(name, "gauge", help);
        for (label, mirror) in &mirrors {
            for (topic, lag) in mirror.topics.iter().filter_map(|(name, topic)| Some((name, lag(topic)?))) {
                page.value(name, &format!("{label},topic=\"{topic}\""), value(lag));
            }
        }
    };
    let help = "Offsets of the source that the led partitions lack. It is absent while one lag is unknown.";
    by_topic("zwirn_mirror_lag_records", help, |(records, _)| records as f64);
    let help = "Longest time for which a led partition has lacked a record. It is absent while one lag is unknown.";
    by_topic("zwirn_mirror_lag_seconds", help, |(_, ms)| seconds(ms));
}

/// Returns the lag in records and in milliseconds, if it is known for every partition.
fn lag(topic: &TopicReport) -> Option<(i64, i64)> {
    let mut partitions = topic.partitions.values();
    partitions.try_fold((0i64, 0), |(records, ms), p| Some((records.saturating_add(p.lag()?), p.lag_ms?.max(ms))))
}

fn seconds(ms: i64) -> f64 {
    ms.max(0) as f64 / 1e3
}
