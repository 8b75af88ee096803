//! Determines what became of each record, and whether the invariant allows that.

use std::collections::{BTreeMap, BTreeSet};

use super::client::Client;
use super::records::{self, Record, Records};
use super::workload::Case;
use super::{DATA_DIRS, VICTIM};
use crate::cluster::Cluster;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fate {
    Served,
    Quarantined,
    /// The record is still in a segment, and a node has logged an error about its topic or has exited.
    BehindError,
    /// The record is still in a segment, but no error tells the operator.
    Hidden,
    Destroyed,
}

impl Fate {
    pub const ALL: [Fate; 5] = [Fate::Served, Fate::Quarantined, Fate::BehindError, Fate::Hidden, Fate::Destroyed];

    pub fn name(self) -> &'static str {
        ["served", "quarantined", "behind an error", "hidden", "destroyed"][self as usize]
    }
}

/// Returns the intact records in all of a cluster's files that end in `suffix`.
pub fn stored(cluster: &Cluster, suffix: &str) -> Records {
    DATA_DIRS.iter().flat_map(|dir| records::on_disk(&cluster.dir.join(dir), suffix)).collect()
}

#[derive(Default)]
pub struct Observation {
    pub served: Records,
    quarantined: Records,
    in_segments: Records,
    topics_with_errors: BTreeSet<String>,
    /// The warnings and errors of all nodes.
    pub log: Vec<String>,
    /// The victim's last line, if it has exited.
    pub exit_message: Option<String>,
}

impl Observation {
    pub fn update(&mut self, cluster: &mut Cluster, client: &Client<'_>, cases: &[Case]) -> Result<(), String> {
        let states = client.partitions()?;
        for case in cases {
            if let Some(port) = states.get(&case.topic).and_then(|state| client.port(state.leader).ok()) {
                records::consume(port, &case.topic, &case.required, &mut self.served);
            }
        }
        (self.in_segments, self.quarantined) = (stored(cluster, ".log"), stored(cluster, ".records"));
        if !cluster.running().contains(&VICTIM) {
            self.exit_message = cluster.output_of(VICTIM).lines().last().map(str::to_owned);
        }
        self.log.clear();
        for node in &cluster.nodes {
            let output = cluster.output_of(node.id);
            let lines = output.lines().filter(|line| line.contains("WARN") || line.contains("ERROR"));
            // Kafka logs this error for every new replica of a reassignment, and lists all partitions of a failed fetch.
            let lines =
                lines.filter(|line| !line.contains("but it was missing. Creating") && !line.contains("fetchData="));
            self.log.extend(lines.map(|line| format!("node {}: {line}", node.id)));
        }
        let errors: String = self.log.iter().filter(|line| line.contains("ERROR")).map(String::as_str).collect();
        let topics = cases.iter().map(|case| case.topic.clone());
        self.topics_with_errors =
            topics.filter(|topic| self.exit_message.is_some() || errors.contains(topic)).collect();
        Ok(())
    }

    /// Counts a partition's records as untouched behind an error, because the broker does not run with its damage.
    pub fn mark_refused(&mut self, case: &Case) {
        self.served.retain(|record| !case.required.contains(record));
        self.topics_with_errors.insert(case.topic.clone());
    }

    pub fn fate(&self, case: &Case, record: &Record) -> Fate {
        if self.served.contains(record) {
            Fate::Served
        } else if self.quarantined.contains(record) {
            Fate::Quarantined
        } else if !self.in_segments.contains(record) {
            Fate::Destroyed
        } else if self.topics_with_errors.contains(&case.topic) {
            Fate::BehindError
        } else {
            Fate::Hidden
        }
    }

    /// The records in `expected` must be served. All others may also be quarantined or behind an error.
    pub fn violation(&self, case: &Case, expected: &Records) -> Option<&'static str> {
        let problem = |record| match self.fate(case, record) {
            Fate::Destroyed => Some("records are destroyed"),
            Fate::Hidden => Some("records are hidden without an error"),
            Fate::Served => None,
            _ => expected.contains(record).then_some("records are kept but must be served"),
        };
        case.required.iter().filter_map(problem).min()
    }

    pub fn describe(&self, case: &Case) -> String {
        let mut offsets: BTreeMap<Fate, Vec<i64>> = BTreeMap::new();
        case.required.iter().for_each(|record| offsets.entry(self.fate(case, record)).or_default().push(record.offset));
        let part = |(fate, offsets): (&Fate, &Vec<i64>)| {
            format!("{} {} (offsets {} to {})", offsets.len(), fate.name(), offsets[0], offsets[offsets.len() - 1])
        };
        offsets.iter().map(part).collect::<Vec<_>>().join(", ")
    }
}
