//! Sentences: what became of a topic, a broker or a group, and why.

use std::collections::BTreeSet;

use crate::durability;
use crate::event::What;
use crate::merge::Seen;
use crate::reasons::{Fate, Reasons};
use crate::words::{duration, list, plain, some};

/// Changes of one cause are told in one sentence if they lie no further apart.
const TOGETHER_MS: i64 = 1_000;

/// Whose story is told.
#[derive(Clone, Debug)]
pub enum About {
    Everything,
    /// The replicas are those of now; earlier ones are found in the events.
    Topic {
        topic: String,
        partition: Option<i32>,
        replicas: Vec<i32>,
    },
    Broker(i32),
    /// The topic and partition where its state lies.
    Group {
        group: String,
        home: Option<(String, i32)>,
    },
}

#[derive(Clone, Debug)]
pub struct Sentence {
    pub at_ms: i64,
    pub text: String,
    /// The partitions that it speaks of, if it does.
    pub partitions: Vec<(String, i32)>,
    /// The places, among what was merged, of the events that it is made of: what happened first, then the evidence.
    pub events: Vec<usize>,
}

/// A sentence with a place for the names of the partitions that it is true of.
#[derive(Default)]
struct Draft {
    before: String,
    partition: Option<(String, i32)>,
    after: String,
    evidence: Vec<usize>,
}

impl Draft {
    fn whole(text: String) -> Draft {
        Draft { before: text, ..Draft::default() }
    }

    fn with(self, evidence: Vec<usize>) -> Draft {
        Draft { evidence, ..self }
    }
}

struct Story<'a> {
    all: &'a [Seen],
    reasons: Reasons<'a>,
    about: &'a About,
    /// Those that have, or had, a replica of what the story is about.
    brokers: Vec<i32>,
}

/// The newest last.
pub fn tell(all: &[Seen], about: &About) -> Vec<Sentence> {
    let story = Story { all, reasons: Reasons::new(all), about, brokers: brokers(all, about) };
    let mut told: Vec<(Draft, Sentence)> = Vec::new();
    let mut controllers = BTreeSet::new();
    for (at, seen) in all.iter().enumerate() {
        if !story.concerns(at) || story.reasons.is_repeated(at) {
            continue;
        }
        // Every node hears of it, some of them late.
        if let What::QuorumLeader { leader, epoch } = &seen.event.what
            && !controllers.insert((*epoch, *leader))
        {
            continue;
        }
        let Some(draft) = story.draft(seen) else { continue };
        let events: Vec<usize> = [at].into_iter().chain(draft.evidence.iter().copied()).collect();
        let recent = told.iter_mut().rev().take_while(|(_, other)| seen.at_ms - other.at_ms <= TOGETHER_MS);
        let same = |(other, _): &&mut (Draft, Sentence)| other.before == draft.before && other.after == draft.after;
        match recent.into_iter().find(same) {
            Some((_, sentence)) => {
                sentence.partitions.extend(draft.partition);
                sentence.events.extend(events);
            }
            None => {
                let partitions = draft.partition.clone().into_iter().collect();
                let sentence = Sentence { at_ms: seen.at_ms, text: String::new(), partitions, events };
                told.push((draft, sentence));
            }
        }
    }
    // The controller writes last, in the same moment, what is the cause of the rest: that a broker is fenced.
    told.sort_by_key(|(draft, sentence)| (sentence.at_ms, draft.partition.is_some()));
    told.into_iter().map(|(draft, sentence)| finish(&draft, sentence)).collect()
}

fn finish(draft: &Draft, mut sentence: Sentence) -> Sentence {
    sentence.partitions.sort();
    sentence.partitions.dedup();
    sentence.events.sort_unstable();
    sentence.events.dedup();
    let names: Vec<String> =
        sentence.partitions.iter().map(|(topic, number)| format!("{}-{number}", plain(topic))).collect();
    let names = if names.is_empty() { String::new() } else { some(&names) };
    sentence.text = format!("{}{names}{}", draft.before, draft.after);
    sentence
}

fn brokers(all: &[Seen], about: &About) -> Vec<i32> {
    let About::Topic { topic: wanted, partition: number, replicas } = about else { return Vec::new() };
    let mut out = replicas.clone();
    for seen in all {
        if let What::PartitionChanged { topic, partition, replicas, replicas_before, .. } = &seen.event.what
            && topic == wanted
            && number.is_none_or(|number| number == *partition)
        {
            out.extend(replicas.iter().chain(replicas_before));
        }
    }
    out.sort_unstable();
    out.dedup();
    out
}

/// What happens to a broker itself.
fn is_of_broker(seen: &Seen, id: i32) -> bool {
    match &seen.event.what {
        What::BrokerChanged { broker, change } => *broker == id && change != "registered",
        What::SlowDisk { .. }
        | What::StoodStill { .. }
        | What::DirectoryFailed { .. }
        | What::DirectoryFull { .. }
        | What::Started { .. }
        | What::Stopping { .. } => seen.node == id,
        What::OutOfReach { node, .. } => seen.node == id || *node == id,
        What::IdTaken { broker, .. } => *broker == id,
        _ => false,
    }
}

impl Story<'_> {
    fn concerns(&self, at: usize) -> bool {
        let seen = &self.all[at];
        let (node, what) = (seen.node, &seen.event.what);
        if let Some(replica) = what.replica() {
            return match self.about {
                About::Everything => true,
                About::Topic { topic, partition, .. } => replica == (topic.as_str(), partition.unwrap_or(replica.1)),
                About::Broker(id) => node == *id,
                About::Group { .. } => false,
            };
        }
        let is_of_quorum = matches!(what, What::QuorumLeader { .. } | What::QuorumLeaderLost { .. });
        match (self.about, what) {
            (_, What::Decided { .. } | What::FellBehind { .. }) => false,
            (About::Everything, _) => true,
            (
                About::Topic { topic: wanted, partition: number, .. },
                What::PartitionChanged { topic, partition, .. },
            ) => topic == wanted && number.is_none_or(|number| number == *partition),
            (
                About::Topic { topic: wanted, .. },
                What::TopicChanged { topic, .. } | What::ConfigChanged { topic, .. },
            ) => topic == wanted,
            (About::Topic { .. }, _) => is_of_quorum || self.brokers.iter().any(|id| is_of_broker(seen, *id)),
            (About::Broker(id), What::PartitionChanged { leader_before, leader, isr_before, isr, .. }) => {
                let has_moved = leader != leader_before && [leader, leader_before].contains(&id);
                isr_before.contains(id) != isr.contains(id) || has_moved
            }
            (About::Broker(id), What::Throttled { .. }) => node == *id,
            (About::Broker(id), What::ConfigChanged { topic, broker, .. }) => {
                topic.is_empty() && (broker.is_empty() || *broker == id.to_string())
            }
            (About::Broker(id), _) => is_of_quorum || is_of_broker(seen, *id),
            (About::Group { group: wanted, .. }, What::Rebalanced { group, .. }) => group == wanted,
            (
                About::Group { home: Some((home, number)), .. },
                What::PartitionChanged { topic, partition, leader_before, leader, .. },
            ) => leader != leader_before && (topic, partition) == (home, number),
            (About::Group { .. }, What::Throttled { quota, .. }) => quota == "fetch",
            (About::Group { .. }, _) => false,
        }
    }

    fn draft(&self, seen: &Seen) -> Option<Draft> {
        let (node, offset) = (seen.node, seen.event.offset);
        Some(match &seen.event.what {
            What::PartitionChanged { .. } => return self.of_partition(seen),
            What::BrokerChanged { broker, change } => match change.as_str() {
                "unfenced" => Draft::whole(format!("broker {broker} serves.")),
                "leaving" => Draft::whole(format!("broker {broker} is being stopped: others take over from it.")),
                "registered" => return None,
                "unregistered" => {
                    let (by, evidence) = self.reasons.who_asked(offset);
                    Draft::whole(format!("broker {broker} is no longer part of the cluster{by}.")).with(evidence)
                }
                _ => {
                    let reason = self.reasons.of_fencing(*broker, offset, seen.at_ms);
                    Draft::whole(format!("broker {broker} was fenced{}.", reason.behind_colon())).with(reason.events)
                }
            },
            What::TopicChanged { topic, is_there } => {
                let (by, evidence) = self.reasons.who_asked(offset);
                let verb = if *is_there { "created" } else { "deleted" };
                Draft::whole(format!("topic {} was {verb}{by}.", plain(topic))).with(evidence)
            }
            What::ConfigChanged { topic, broker, key, value, is_set } => {
                let (by, evidence) = self.reasons.who_asked(offset);
                let of = match (topic.is_empty(), broker.is_empty()) {
                    (false, _) => format!("topic {}", plain(topic)),
                    (true, false) => format!("broker {}", plain(broker)),
                    _ => "all brokers".to_owned(),
                };
                let to = match (is_set, value.is_empty()) {
                    (true, false) => format!("was set to {}", plain(value)),
                    (true, true) => "was set".to_owned(),
                    (false, _) => "was unset".to_owned(),
                };
                Draft::whole(format!("{} of {of} {to}{by}.", plain(key))).with(evidence)
            }
            What::Truncated { topic, partition, from, to, leader } => Draft {
                before: format!("broker {node} cut its copy of "),
                partition: Some((topic.clone(), *partition)),
                after: format!(
                    " back from offset {from} to {to}: behind that its leader, broker {leader}, has another history."
                ),
                evidence: Vec::new(),
            },
            other => match other.replica() {
                Some((topic, partition)) => {
                    let (before, after) = durability::sentence(node, other)?;
                    Draft { before, partition: Some((topic.to_owned(), partition)), after, evidence: Vec::new() }
                }
                None => Draft::whole(own_words(node, other)?),
            },
        })
    }

    fn of_partition(&self, seen: &Seen) -> Option<Draft> {
        let What::PartitionChanged {
            topic,
            partition,
            leader_before,
            leader,
            isr_before,
            isr,
            replicas_before,
            replicas,
            ..
        } = &seen.event.what
        else {
            return None;
        };
        let name = Some((topic.clone(), *partition));
        if leader != leader_before {
            return Some(Draft { partition: name, ..self.of_leader(seen) });
        }
        let left: Vec<i32> = isr_before.iter().copied().filter(|id| !isr.contains(id)).collect();
        if let Some(gone) = left.first() {
            let who = if left.len() == 1 { format!("broker {gone}") } else { format!("brokers {}", list(&left)) };
            let (why, evidence) = self.why_left(seen, *gone);
            return Some(Draft {
                before: format!("{who} left the ISR of "),
                partition: name,
                after: format!("{why}."),
                evidence,
            });
        }
        let joined: Vec<i32> = isr.iter().copied().filter(|id| !isr_before.contains(id)).collect();
        if !joined.is_empty() {
            let who = if joined.len() == 1 { "broker" } else { "brokers" };
            let before = format!("{who} {} caught up and joined the ISR of ", list(&joined));
            return Some(Draft { before, partition: name, after: ".".to_owned(), evidence: Vec::new() });
        }
        let (by, evidence) = self.reasons.who_asked(seen.event.offset);
        let after = format!(" {}, before on {}{by}.", place(replicas), list(replicas_before));
        (replicas != replicas_before).then_some(Draft { before: String::new(), partition: name, after, evidence })
    }

    /// Another leader, or none.
    fn of_leader(&self, seen: &Seen) -> Draft {
        let What::PartitionChanged { leader_before, leader, eligible, unclean, replicas, replicas_before, .. } =
            &seen.event.what
        else {
            return Draft::default();
        };
        let (why, evidence) = self.why_led_by_another(seen);
        if *leader < 0 {
            let after = format!(
                " has no leader: nobody who has all of its records is there. Broker {leader_before} led it{why}."
            );
            return Draft { after, evidence, ..Draft::default() };
        }
        let mut after = match leader_before {
            ..0 => format!(", which had no leader{why}"),
            id => format!(" instead of broker {id}{why}"),
        };
        if *unclean {
            after += "; it was not in sync, and what it had not copied is lost";
        } else if !eligible.is_empty() {
            let brokers = if eligible.len() == 1 { "broker" } else { "brokers" };
            after += &format!("; {brokers} {} could have led as well", list(eligible));
        }
        if replicas != replicas_before {
            after += &format!("; it {}", place(replicas));
        }
        Draft { before: format!("broker {leader} leads "), after: after + ".", evidence, partition: None }
    }

    /// What is told in a sentence of its own is only named in others.
    fn fate(&self, broker: i32, seen: &Seen) -> Option<(String, Vec<usize>)> {
        let (at, fate) = self.reasons.fate(broker, seen.event.offset, seen.at_ms)?;
        Some(match fate {
            Fate::Leaving => ("is being stopped".to_owned(), vec![at]),
            Fate::Fenced if self.concerns(at) => ("was fenced".to_owned(), vec![at]),
            Fate::Fenced => {
                let reason = self.reasons.of_fencing(broker, self.all[at].event.offset, self.all[at].at_ms);
                let events = [at].into_iter().chain(reason.events.iter().copied()).collect();
                (format!("was fenced{}", reason.behind_colon()), events)
            }
        })
    }

    fn why_led_by_another(&self, seen: &Seen) -> (String, Vec<usize>) {
        let What::PartitionChanged { leader_before, leader, replicas, .. } = &seen.event.what else {
            return Default::default();
        };
        if *leader_before >= 0
            && let Some((fate, evidence)) = self.fate(*leader_before, seen)
        {
            return (format!(", which {fate}"), evidence);
        }
        let Some((at, What::Decided { cause, by, .. })) = self.reasons.decision(seen.event.offset) else {
            return Default::default();
        };
        let why = match cause.as_str() {
            "time" if replicas.first() == Some(leader) => ": it is the first of the replicas again".to_owned(),
            // A directory is offline, or has no room.
            "BrokerHeartbeat" | "AssignReplicasToDirs" if *leader_before >= 0 => {
                let reason = self.reasons.troubles(*leader_before, seen.at_ms - TOGETHER_MS, seen.at_ms + TOGETHER_MS);
                let events = [at].into_iter().chain(reason.events.iter().copied()).collect();
                let said = || ", which said that it cannot serve it".to_owned();
                let why = if reason.words.is_empty() { said() } else { reason.behind_colon() };
                return (why, events);
            }
            "BrokerHeartbeat" | "BrokerRegistration" => ": it is back".to_owned(),
            _ if by.is_empty() => String::new(),
            _ => format!(", as {} asked", plain(by)),
        };
        (why, vec![at])
    }

    fn why_left(&self, seen: &Seen, gone: i32) -> (String, Vec<usize>) {
        let What::PartitionChanged { topic, partition, partition_epoch, leader, .. } = &seen.event.what else {
            return Default::default();
        };
        if let Some(reason) = self.reasons.of_lag(topic, *partition, *partition_epoch, gone, seen.at_ms) {
            return (reason.behind_colon(), reason.events);
        }
        if let Some((fate, evidence)) = self.fate(gone, seen) {
            return (format!(", since it {fate}"), evidence);
        }
        let reason = self.reasons.troubles(gone, seen.at_ms - TOGETHER_MS, seen.at_ms + TOGETHER_MS);
        match reason.words.is_empty() {
            true => (format!("; broker {leader}, which leads it, does not tell why"), reason.events),
            false => (reason.behind_colon(), reason.events),
        }
    }
}

/// Where a partition is once it was moved.
fn place(replicas: &[i32]) -> String {
    let brokers = if replicas.len() == 1 { "broker" } else { "brokers" };
    format!("lies on {brokers} {} now", list(replicas))
}

/// Of what a node says of itself, or of its clients.
fn own_words(node: i32, what: &What) -> Option<String> {
    Some(match what {
        What::QuorumLeader { leader: ..0, .. } => return None,
        What::QuorumLeader { leader, epoch } => format!("node {leader} is the active controller, in epoch {epoch}."),
        What::QuorumLeaderLost { leader, is_refused: true, .. } => {
            format!("node {leader}, the active controller, was gone: nobody listened there any more.")
        }
        What::QuorumLeaderLost { leader, .. } => {
            format!(
                "node {node} did not hear of node {leader}, the active controller, in time, and called for an election."
            )
        }
        What::SlowDisk { what, ms } => {
            format!("node {node}'s disk needed {} to write {}.", duration(*ms), plain(what))
        }
        What::StoodStill { ms } => {
            format!(
                "node {node} had stood still for {}: its process was frozen, or its machine too busy.",
                duration(*ms)
            )
        }
        What::Throttled { user, client, quota, ms_max } => format!(
            "broker {node} made client {} of user {} wait for up to {}: its {quota} quota was used up.",
            plain(client),
            plain(user),
            duration(*ms_max)
        ),
        What::Rebalanced { group, generation, member, client, host, cause } => format!(
            "group {} divides its partitions anew, after generation {generation}: client {} at {} {}. It was member {}.",
            plain(group),
            plain(client),
            plain(host),
            plain(cause),
            plain(member)
        ),
        What::DirectoryFailed { dir, error } => {
            format!("node {node}'s log directory {} failed: {}. The others serve on.", plain(dir), plain(error))
        }
        What::DirectoryFull { dir } => format!("node {node}'s log directory {} is full.", plain(dir)),
        What::Started { before } => match before.as_str() {
            "killed" => format!("node {node} started; its last process had been killed, or had crashed."),
            "lost" => format!("node {node} started; its machine had gone down with the last process."),
            _ => format!("node {node} started."),
        },
        What::Stopping { .. } => format!("node {node} was told to stop."),
        What::OutOfReach { node: other, address, ms, why } => {
            format!("node {node} could not reach node {other} at {} for {}: {why}.", plain(address), duration(*ms))
        }
        What::IdTaken { broker, address } => format!(
            "another process, at {}, wants to be broker {broker} and is refused: that one is alive. Each needs a node.id of its \
             own.",
            plain(address)
        ),
        _ => return None,
    })
}
