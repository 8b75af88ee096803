//! Sentences about the automatic replacement of a lost broker, and about paced copies.

use crate::event::EventKind;
use crate::text::{duration, list, sanitize};

/// Whether an event of this file, which `node` recorded, concerns the broker `id`.
pub(crate) fn concerns_broker(node: i32, what: &EventKind, id: i32) -> bool {
    match what {
        EventKind::ReplacementStarted { broker, .. }
        | EventKind::OfflineReplicasReplaced { broker, .. }
        | EventKind::ReplacementBlocked { broker, .. }
        | EventKind::ReplacementEnded { broker, .. } => *broker == id,
        EventKind::ReplacementSuspended { gone, .. } => gone.contains(&id),
        EventKind::CopiesSlowed { .. } => node == id,
        _ => false,
    }
}

pub(crate) fn sentence(node: i32, what: &EventKind) -> Option<String> {
    let EventKind::CopiesSlowed { bytes_per_second, latency_ms, baseline_ms } = what else {
        return replacement_sentence(what);
    };
    Some(format!(
        "broker {node} slowed the copies of reassignments to {:.1} MB/s: its producers waited {} on average instead of {}. \
         zwirn.copy.pacing.min.bytes.per.second sets this minimum.",
        *bytes_per_second as f64 / 1e6,
        duration(*latency_ms),
        duration(*baseline_ms)
    ))
}

/// The controller also writes these sentences to its log.
pub fn replacement_sentence(what: &EventKind) -> Option<String> {
    Some(match what {
        EventKind::ReplacementStarted { broker, gone_ms, replicas } => format!(
            "broker {broker} had been gone for {}, so the controller began to recreate its {} on other brokers \
             (zwirn.replacement.delay.ms).",
            duration(*gone_ms),
            if *replicas == 1 { "replica".to_owned() } else { format!("{replicas} replicas") }
        ),
        EventKind::OfflineReplicasReplaced { broker, offline_ms, replicas } => format!(
            "broker {broker} had had offline replicas for {}, so the controller began to recreate {replicas} of them on other \
             brokers (zwirn.replacement.delay.ms). Check its log directories.",
            duration(*offline_ms)
        ),
        EventKind::ReplacementBlocked { broker, obstacle, partitions, example } => {
            let more = if *partitions > 1 { format!(" and {} more", partitions - 1) } else { String::new() };
            let (example, advice) = (sanitize(example), advice(obstacle, *broker));
            format!("the controller cannot replace broker {broker} in partition {example}{more}: {advice}.")
        }
        EventKind::ReplacementSuspended { gone, brokers_max } => format!(
            "the controller recreates no replicas: brokers {} are gone, and zwirn.replacement.max.brokers is {brokers_max}. \
             Check the network and start them, or run `zwirn drain` for those that are lost.",
            list(gone)
        ),
        EventKind::ReplacementEnded { broker, has_returned: true } => format!(
            "broker {broker} returned during its replacement. The running copies finish, and it keeps its other replicas. \
             `zwirn rebalance` gives it its share again."
        ),
        EventKind::ReplacementEnded { broker, .. } => format!(
            "all replicas of broker {broker} were recreated on other brokers. If it is lost for good, run \
             `zwirn cluster unregister --id {broker}`."
        ),
        _ => return None,
    })
}

fn advice(obstacle: &str, broker: i32) -> String {
    match obstacle {
        "no-leader" => "no live replica has all records. Start a broker that has them".to_owned(),
        "reassigning" => {
            "another reassignment is running. The replacement follows when it ends or is cancelled".to_owned()
        }
        "unregistered" => "another replica is on an unregistered broker. Run `zwirn drain` for both".to_owned(),
        "no-broker" => "every live broker without a cordon already has a replica. Add a broker".to_owned(),
        "no-rack" => format!(
            "it would survive the loss of fewer racks. Add a broker to its rack, or run `zwirn drain {broker} --ignore-racks`"
        ),
        "no-room" => "no suitable broker has enough free disk space. Free some, or add a broker".to_owned(),
        other => sanitize(other),
    }
}
