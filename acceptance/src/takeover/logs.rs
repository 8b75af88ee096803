//! Filters the logs of nodes and clients during a takeover, dropping the usual messages about leader changes.

use crate::env::Side;

/// Every node logs these when brokers come and go.
const ORDINARY: &[&str] = &[
    "could not be established",
    "Connection to node",
    "disconnected",
    "Bootstrap broker",
    "Received invalid metadata error in produce request",
    "Got error produce response",
    "NOT_LEADER_OR_FOLLOWER",
    "FENCED_LEADER_EPOCH",
    "Error while fetching metadata",
    "Non-monotonic update of high watermark",
    "deprecated",
    "Connection refused",
    // A JVM logs these for the same events.
    "was disconnected before the response was read",
    "Error in response for fetch request",
    "NotControllerException",
    "NotEnoughReplicasException",
    "marked as failed",
    "Renouncing the leadership",
    "Performing controller activation",
    "Attempting to close NetworkClient that has already been closed",
    "with a network exception",
    // These appear when all nodes stop at once.
    "Graceful shutdown",
    // This appears when a partition is added to a topic.
    "to exist, but it was missing. Creating...",
    "the coordinator is loading",
    "The coordinator is loading",
    "This is not the correct coordinator",
    "The coordinator is not available",
    // A retry can overtake an earlier batch at a new leader. The producer itself reports what it cannot repair.
    "OutOfOrderSequenceException",
    // A JVM logs these when it starts and stops.
    "ControllerServer.raftManager()",
    "KafkaRaftManager.client()",
    "RequestMetrics$ErrorMeter",
    "num.partitions is defined in the broker role",
    "Auto topic creation failed",
    "Could not delete offsets for deleted topics",
    "Unable to cleanup state for the deleted topics",
    // These also appear in a cluster of JVMs only.
    "TransactionCoordinatorFencedException",
    "Stopped loading records from",
    "Coordinator loader is closed",
    "NotLeaderOrFollowerException",
    "the broker is not the current leader",
    "controller event queue overloaded",
    "in UPDATE_RAFT_VOTER response",
    "assignments failed; global error",
    "handling request RequestHeader(apiKey=ASSIGN_REPLICAS_TO_DIRS",
    // Apache Kafka cannot upgrade a classic group that is in its first join phase.
    "topicPartitions=[]) hit an unexpected exception: No value present",
    // A killed follower delays these until a JVM controller has waited for its session to expire.
    "failed due to CoordinatorWriteEvent",
    // A JVM's frequent retention checks race with the truncation of its logs.
    "cannot be resumed since it is not paused",
    // A JVM follower tries again once it has read as much of the remote metadata as its leader.
    "the previous remote log segment metadata was not found",
    // These appear on an overloaded machine.
    "Exceptionally slow controller event",
];

/// Returns a node's warnings and errors, without the parts that vary between occurrences.
pub fn worth_reading(side: Side, text: &str) -> Vec<String> {
    let words: [&str; 3] = match side {
        Side::Kafka => [" WARN ", " ERROR ", " FATAL "],
        Side::Zwirn => [" WARN", " ERROR", "panicked at"],
    };
    let is_loud = |line: &str| words.iter().any(|word| line.contains(word));
    let is_ordinary = |line: &str| ORDINARY.iter().any(|words| line.contains(words));
    let mut lines = text.lines().peekable();
    let mut found = Vec::new();
    while let Some(line) = lines.next() {
        if !is_loud(line) {
            continue;
        }
        // The exception that follows the line is more informative than the line.
        let cause = lines.peek().filter(|next| !next.starts_with('[')).copied().unwrap_or_default();
        if !is_ordinary(line) && !is_ordinary(cause) {
            let cause = if cause.is_empty() { String::new() } else { format!(": {}", without_numbers(cause)) };
            found.push(plain(line) + &cause);
        }
    }
    found
}

pub fn of_clients(text: &str) -> Vec<String> {
    worth_reading(Side::Kafka, text)
}

/// The severity of a line from [`worth_reading`], prefixed with its implementation, for the round.
pub enum Weight {
    /// Something is wrong.
    Finding,
    /// An error that a JVM reports and survives. Most have nothing to do with Zwirn; `--control` shows those of a pure
    /// Kafka cluster.
    Complaint,
    Remark,
}

pub fn weight(line: &str) -> Weight {
    // Apache Kafka's fault handlers report metadata that cannot be loaded or published, and fatal errors.
    if ["panicked at", " FATAL", " fault: "].iter().any(|words| line.contains(words)) {
        return Weight::Finding;
    }
    match (line.contains(" ERROR"), line.starts_with("Kafka")) {
        (true, true) => Weight::Complaint,
        (true, false) => Weight::Finding,
        (false, _) => Weight::Remark,
    }
}

/// Removes the time and all numbers.
fn plain(line: &str) -> String {
    let from = ["WARN", "ERROR", "FATAL", "panicked"].iter().filter_map(|word| line.find(word)).min().unwrap_or(0);
    format!(" {}", without_numbers(&line[from..]))
}

fn without_numbers(line: &str) -> String {
    let mut text = String::new();
    for c in line.chars() {
        match (c.is_ascii_digit(), text.ends_with('#')) {
            (true, true) => {}
            (true, false) => text.push('#'),
            (false, _) => text.push(c),
        }
    }
    text.chars().take(250).collect()
}
