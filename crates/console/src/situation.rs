//! The overview's statement about a degraded cluster: what has failed, what still works, what the next failure would cost,
//! and what to do.

use std::collections::{BTreeMap, BTreeSet};

use chronicle::tiering::Cause;
use serde_json::{Value, json};
use tools::client::Metadata;

use crate::mirrors::MirrorHealth;

/// A sentence names at most this many nodes.
const NAMED_MAX: usize = 5;

#[derive(Default)]
pub struct ClusterState {
    /// The hosts of the brokers that are fenced or do not answer, by id.
    pub down: BTreeMap<i32, String>,
    /// Those of `down` that the controller still considers alive. They may be frozen, or unreachable only from this node.
    pub unfenced: BTreeSet<i32>,
    /// The brokers with a full disk.
    pub full: BTreeSet<i32>,
    /// The brokers with a failed log directory.
    pub failed_disks: BTreeSet<i32>,
    /// The partitions with a damaged replica.
    pub damaged: BTreeSet<(String, i32)>,
    /// The problems of tiered storage with their brokers.
    pub remote_problems: BTreeSet<(Cause, i32)>,
    /// See [`crate::load::Survey::hidden_records`].
    pub hidden_records: Vec<(i32, String)>,
    /// See [`crate::load::Survey::missing_topics`].
    pub missing_topics: BTreeSet<String>,
    /// A broker lacks a listener that clients use.
    pub lacks_listener: bool,
    pub mirrors: MirrorHealth,
    pub has_hidden_topics: bool,
    /// `min.insync.replicas` of the topics whose configuration the visitor may describe.
    pub min_isr: BTreeMap<String, usize>,
    pub is_controller_down: bool,
    /// The voters of the metadata quorum, and whether each is in touch with its leader.
    pub voters: BTreeMap<i32, bool>,
}

/// Counts of partitions.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Impact {
    offline: usize,
    /// These refuse writes with acks=all.
    unwritable: usize,
}

#[derive(Default)]
struct PartitionCounts {
    partitions: usize,
    now: Impact,
    /// The additional impact if a broker stops.
    without: BTreeMap<i32, Impact>,
    under_replicated: usize,
    topics: BTreeSet<String>,
    /// The running brokers with replicas outside the ISR.
    lagging: BTreeSet<i32>,
    /// This concerns the affected topics only.
    is_min_isr_unknown: bool,
    is_every_min_isr_known: bool,
}

impl ClusterState {
    fn count(&self, metadata: &Metadata) -> PartitionCounts {
        let is_every_min_isr_known = metadata.topics.keys().all(|name| self.min_isr.contains_key(name));
        let mut counts = PartitionCounts { is_every_min_isr_known, ..Default::default() };
        let is_up = |id: &&i32| !self.down.contains_key(id);
        for (name, topic) in &metadata.topics {
            for partition in topic.partitions.values() {
                let in_sync: Vec<i32> = partition.isr.iter().filter(is_up).copied().collect();
                let needed = self.min_isr.get(name).map_or(1, |min| partition.replicas.len().min(*min));
                let is_offline = partition.leader < 0 || self.down.contains_key(&partition.leader);
                // Writes wait for a dead follower until the controller has removed it from the ISR.
                let is_unwritable = in_sync.len() < needed || in_sync.len() < partition.isr.len();
                counts.partitions += 1;
                counts.now.offline += usize::from(is_offline);
                counts.now.unwritable += usize::from(!is_offline && is_unwritable);
                if is_offline || in_sync.len() < partition.replicas.len() {
                    counts.under_replicated += usize::from(!is_offline);
                    counts.topics.insert(name.clone());
                    counts.is_min_isr_unknown |= !self.min_isr.contains_key(name);
                    counts.lagging.extend(partition.replicas.iter().filter(is_up).filter(|id| !in_sync.contains(id)));
                }
                for id in in_sync.iter().filter(|_| !is_offline) {
                    let impact = counts.without.entry(*id).or_default();
                    impact.offline += usize::from(in_sync.len() == 1);
                    impact.unwritable += usize::from(in_sync.len() > 1 && in_sync.len() == needed);
                }
            }
        }
        counts
    }

    /// Returns `None` for a healthy cluster.
    pub fn statement(&self, metadata: &Metadata) -> Option<Value> {
        let counts = self.count(metadata);
        let silent = self.voters.iter().filter(|(id, is_up)| !**is_up && !metadata.brokers.contains_key(id));
        let silent: Vec<i32> = silent.map(|(id, _)| *id).filter(|id| !self.down.contains_key(id)).collect();
        let down: Vec<i32> = self.down.keys().copied().collect();
        let lagging: Vec<i32> = counts.lagging.iter().copied().collect();
        let it = |ids: &[i32]| if ids.len() == 1 { "it" } else { "them" };
        let is = |ids: &[i32]| if ids.len() == 1 { "is" } else { "are" };
        let (headline, next_step) = if !down.is_empty() && down.len() == self.unfenced.len() {
            let step = "Check whether the process hangs, and whether this node can reach its advertised address";
            let verb = if down.len() == 1 { "does" } else { "do" };
            (
                format!("{} {verb} not answer.", nodes("Broker", &down)),
                format!("{step}: zwirn why --broker {}", down[0]),
            )
        } else if let Some((first, host)) = self.down.first_key_value() {
            let place = if down.len() == 1 { format!(" on {host}") } else { String::new() };
            let step = format!(
                "Start {}{place} again. If the process is running, check its network and disks: zwirn why --broker {first}",
                nodes("broker", &down)
            );
            (format!("{} {} down.", nodes("Broker", &down), is(&down)), step)
        } else if self.is_controller_down {
            let step =
                "Start the stopped controllers, or restore the network between them. The quorum needs a majority.";
            ("No controller answers.".to_owned(), step.to_owned())
        } else if let Some(first) = self.failed_disks.first() {
            (format!("A log directory of broker {first} has failed."), failed_disk_step(*first, counts.now))
        } else if let Some(first) = self.full.first() {
            let step = format!("Free some space, lower a retention or move replicas away: zwirn why --broker {first}");
            (format!("A disk of broker {first} is full."), step)
        } else if let Some((topic, partition)) = self.damaged.first() {
            let step = format!(
                "The brokers repair it if another replica has the records. Follow that with zwirn why --topic {topic}"
            );
            (format!("A replica of {topic}-{partition} is damaged."), step)
        } else if let Some((cause, id)) = self.remote_problems.first() {
            (remote_headline(*cause, *id), format!("Read the error and its remedy: zwirn why --broker {id}"))
        } else if let Some((id, headline)) = self.hidden_records.first() {
            (headline.clone(), format!("Read the remedy: zwirn why --broker {id}"))
        } else if let Some(headline) = self.missing_topics.first() {
            (headline.clone(), "Read the reason and its remedy: zwirn why".to_owned())
        } else if let Some(first) = lagging.first() {
            let step =
                format!("Wait while the replicas catch up. If the count does not fall, run zwirn why --broker {first}");
            (format!("{} {} out of sync.", nodes("Broker", &lagging), is(&lagging)), step)
        } else if !silent.is_empty() {
            (format!("{} {} down.", nodes("Controller", &silent), is(&silent)), format!("Start {} again.", it(&silent)))
        } else if counts.now.offline > 0 {
            ("Some partitions have no leader.".to_owned(), "Find the cause with zwirn why".to_owned())
        } else {
            (
                self.mirrors.headlines.first()?.clone(),
                "Read the reason and its remedy under Mirrors, or run zwirn why".to_owned(),
            )
        };
        Some(json!({
            "is_outage": self.is_controller_down || !self.full.is_empty() || counts.now != Impact::default(),
            "headline": headline,
            "works": self.what_works(&counts),
            "next_failure": self.next_failure(&counts),
            "next_step": next_step,
            "down": down,
            "topics": counts.topics.len(),
            "under_replicated": counts.under_replicated,
        }))
    }

    fn what_works(&self, counts: &PartitionCounts) -> String {
        let Impact { offline, unwritable } = counts.now;
        let mut sentences = Vec::new();
        if offline > 0 {
            sentences.push(format!("Clients cannot read or write {}.", partitions(offline)));
        }
        if unwritable > 0 {
            sentences.push(format!("Writes with acks=all fail on {}.", partitions(unwritable)));
        }
        let may_refuse = counts.is_min_isr_unknown || !self.full.is_empty() || self.mirrors.has_read_only_topics;
        let verb = if may_refuse { "read" } else { "read and write" };
        let visible = if self.has_hidden_topics { " that this user may describe" } else { "" };
        match counts.partitions - offline - unwritable {
            0 => {}
            _ if sentences.is_empty() => sentences.push(format!("Clients can still {verb} every partition{visible}.")),
            rest => sentences.push(format!("Clients can still {verb} the other {}{visible}.", partitions(rest))),
        }
        if !self.full.is_empty() {
            sentences.push("The replicas on a full disk refuse new records.".to_owned());
        }
        if !self.damaged.is_empty() {
            sentences.push(format!(
                "Consumers may have to wait at the damaged records of {}.",
                partitions(self.damaged.len())
            ));
        }
        if self.lacks_listener {
            sentences.push("That excludes clients whose listener is missing on a partition's leader.".to_owned());
        }
        if !self.missing_topics.is_empty() {
            sentences
                .push("Groups or transactions may wait for an internal topic that could not be created.".to_owned());
        }
        if self.mirrors.has_read_only_topics {
            sentences.push("The topics of mirrors are read-only.".to_owned());
        }
        sentences.extend(self.remote_effects().map(str::to_owned));
        if self.has_hidden_topics {
            sentences.push("The state of the other topics is unknown.".to_owned());
        }
        if self.is_controller_down {
            sentences
                .push("Without an active controller, no leader can be elected and nothing can be changed.".to_owned());
        }
        sentences.join(" ")
    }

    fn remote_effects(&self) -> impl Iterator<Item = &'static str> {
        use Cause::*;
        let effects: [(&[Cause], _); 2] = [
            (
                &[Missing, Unreadable, Denied, Unavailable, Slow, Metadata],
                "Consumers may have to wait at records that are only in remote storage.",
            ),
            (
                &[NoStore, Denied, Full, Unavailable, Slow, Metadata, Unverified, Uncopied, Quota, Overdue],
                "Segments of tiered topics may pile up on the local disks.",
            ),
        ];
        let applies = |causes: &[Cause]| self.remote_problems.iter().any(|(cause, _)| causes.contains(cause));
        effects.into_iter().filter(move |(causes, _)| applies(causes)).map(|(_, effect)| effect)
    }

    /// Describes the worst failure of one more node.
    fn next_failure(&self, counts: &PartitionCounts) -> Option<String> {
        if self.is_controller_down {
            return Some("If another broker stops, the partitions that it leads go offline.".to_owned());
        }
        let voters_up = self.voters.iter().filter(|(id, is_up)| **is_up && !self.down.contains_key(id)).count();
        let is_quorum_at_risk = self.voters.len() > 1 && voters_up <= self.voters.len() / 2 + 1;
        let worst = counts.without.values().max().copied().unwrap_or_default();
        let mut sentences = Vec::new();
        if worst != Impact::default() {
            let who: Vec<i32> =
                counts.without.iter().filter(|(_, impact)| **impact == worst).map(|(id, _)| *id).collect();
            let offline = (worst.offline > 0).then(|| format!("clients lose access to {}", partitions(worst.offline)));
            let unwritable = (worst.unwritable > 0)
                .then(|| format!("writes with acks=all fail on {}", partitions(worst.unwritable)));
            let effects: Vec<String> = offline.into_iter().chain(unwritable).collect();
            sentences.push(format!("If broker {} stops too, {}.", list(&who, "or"), effects.join(", and ")));
        }
        if is_quorum_at_risk {
            sentences.push(
                "If one more controller stops, the quorum loses its majority, and no leader can be elected.".to_owned(),
            );
        }
        let is_all_known = counts.is_every_min_isr_known
            && !self.has_hidden_topics
            && !self.voters.is_empty()
            && self.hidden_records.is_empty();
        if !self.mirrors.headlines.is_empty() {
            sentences.push("If a mirror's source is lost, so is all that the mirror has not copied.".to_owned());
        }
        if sentences.is_empty() && is_all_known && counts.now == Impact::default() && self.damaged.is_empty() {
            sentences.push("The partitions would survive the loss of one more broker.".to_owned());
        }
        Some(sentences.join(" ")).filter(|text| !text.is_empty())
    }
}

fn failed_disk_step(broker: i32, impact: Impact) -> String {
    let caution = "Try to restore the disk first, because it may have the only copy of the offline partitions. ";
    format!(
        "{}Recreate its replicas elsewhere with zwirn rebalance, or replace the disk and restart the broker: zwirn why --broker {broker}",
        if impact.offline > 0 { caution } else { "" }
    )
}

pub fn remote_headline(cause: Cause, broker: i32) -> String {
    let mut text = cause.headline(broker) + ".";
    text[..1].make_ascii_uppercase();
    text
}

fn partitions(count: usize) -> String {
    let digits = count.to_string();
    let groups: Vec<_> = digits.as_bytes().rchunks(3).rev().map(String::from_utf8_lossy).collect();
    format!("{} partition{}", groups.join(","), if count == 1 { "" } else { "s" })
}

fn nodes(noun: &str, ids: &[i32]) -> String {
    format!("{noun}{} {}", if ids.len() == 1 { "" } else { "s" }, list(ids, "and"))
}

fn list(ids: &[i32], conjunction: &str) -> String {
    let mut names: Vec<String> = ids.iter().take(NAMED_MAX).map(i32::to_string).collect();
    names.extend((ids.len() > NAMED_MAX).then(|| format!("{} more", ids.len() - NAMED_MAX)));
    match names.split_last() {
        Some((last, others @ [_, ..])) => format!("{} {conjunction} {last}", others.join(", ")),
        _ => names.concat(),
    }
}

#[cfg(test)]
mod tests {
    use protocol::error::ErrorCode;
    use protocol::wire::Uuid;
    use tools::client::{Partition, Topic};

    use super::*;

    /// Each partition is given by its replicas and its ISR, whose first member leads. The topic needs two in-sync replicas.
    fn statement(partitions: &[(&[i32], &[i32])], down: &[i32], is_controller_down: bool) -> Option<String> {
        statement_with(partitions, down, ClusterState { is_controller_down, ..Default::default() })
    }

    fn statement_with(partitions: &[(&[i32], &[i32])], down: &[i32], state: ClusterState) -> Option<String> {
        let partition = |(replicas, isr): &(&[i32], &[i32])| {
            let leader = isr.first().copied().unwrap_or(-1);
            Partition {
                error: ErrorCode::None,
                leader,
                leader_epoch: 0,
                replicas: replicas.to_vec(),
                isr: isr.to_vec(),
                offline_replicas: Vec::new(),
            }
        };
        let partitions = (0..).zip(partitions.iter().map(partition)).collect();
        let topic = Topic { error: ErrorCode::None, id: Uuid::ZERO, internal: false, partitions };
        let state = ClusterState {
            down: down.iter().map(|id| (*id, format!("kafka-{id}"))).collect(),
            min_isr: [("t".to_owned(), 2)].into(),
            voters: [1, 2, 3].map(|id| (id, !down.contains(&id))).into(),
            ..state
        };
        let statement =
            state.statement(&Metadata { topics: [("t".to_owned(), topic)].into(), ..Default::default() })?;
        Some(
            ["headline", "works", "next_failure", "next_step"]
                .map(|name| statement[name].as_str().unwrap_or(""))
                .join(" "),
        )
    }

    #[test]
    fn the_statement_counts_what_fails_now_and_after_the_next_failure() {
        const ALL: &[i32] = &[1, 2, 3];
        assert_eq!(statement(&[(ALL, ALL), (&[1], &[1])], &[], false), None);
        let text = statement(&[(ALL, &[1, 3]), (ALL, &[3, 1])], &[2], false).unwrap();
        let expected = "Broker 2 is down. Clients can still read and write every partition. If broker 1 or 3 stops too, \
                        writes with acks=all fail on 2 partitions. If one more controller stops, the quorum loses";
        assert!(text.starts_with(expected) && text.contains("Start broker 2 on kafka-2 again."), "{text}");
        let text = statement(&[(ALL, &[1, 3]), (&[2], &[]), (&[2, 3], &[3])], &[2], false).unwrap();
        let expected = "Clients cannot read or write 1 partition. Writes with acks=all fail on 1 partition. Clients can still \
                        read and write the other 1 partition. If broker 3 stops too, clients lose access to 1 partition, and";
        assert!(text.contains(expected), "{text}");
        // No controller has fenced the dead brokers, so the metadata still look healthy.
        let text = statement(&[(ALL, ALL), (ALL, &[2, 1, 3])], &[2, 3], true).unwrap();
        assert!(
            text.starts_with("Brokers 2 and 3 are down. Clients cannot read or write 1 partition. Writes with"),
            "{text}"
        );
        assert!(statement(&[(ALL, &[1, 3])], &[], false).unwrap().starts_with("Broker 2 is out of sync."));
    }

    #[test]
    fn frozen_brokers_full_disks_and_hidden_topics_get_no_promise() {
        const ALL: &[i32] = &[1, 2, 3];
        let frozen = ClusterState { unfenced: [3].into(), ..Default::default() };
        let text = statement_with(&[(&[3], &[3]), (ALL, ALL)], &[3], frozen).unwrap();
        let expected =
            "Broker 3 does not answer. Clients cannot read or write 1 partition. Writes with acks=all fail on 1";
        assert!(text.starts_with(expected), "{text}");
        let text = statement_with(&[(ALL, ALL)], &[], ClusterState { full: [2].into(), ..Default::default() }).unwrap();
        assert!(text.starts_with("A disk of broker 2 is full. Clients can still read every partition."), "{text}");
        let failed = ClusterState { failed_disks: [2].into(), ..Default::default() };
        assert!(
            statement_with(&[(ALL, &[1, 3])], &[], failed)
                .unwrap()
                .starts_with("A log directory of broker 2 has failed.")
        );
        let damaged = ClusterState { damaged: [("t".to_owned(), 0)].into(), ..Default::default() };
        assert!(statement_with(&[(ALL, ALL)], &[], damaged).unwrap().starts_with("A replica of t-0 is damaged."));
        let denied = ClusterState { remote_problems: [(Cause::Denied, 2)].into(), ..Default::default() };
        let text = statement_with(&[(ALL, ALL)], &[], denied).unwrap();
        assert!(text.starts_with("The remote store refuses broker 2 access.") && text.contains("pile up"), "{text}");
        let hidden = ClusterState { has_hidden_topics: true, ..Default::default() };
        let text = statement_with(&[(ALL, &[1, 3])], &[2], hidden).unwrap();
        assert!(
            text.contains("every partition that this user may describe. The state of the other topics is"),
            "{text}"
        );
    }
}
