//! The violations of a run, each with the checker that has reported it.

use std::fmt;

/// The checkers in this directory have the names of their files. The others are part of the clients and of the driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Checker {
    Acknowledged,
    Acls,
    /// A request thread has waited for a disk.
    Blocking,
    Candidates,
    Compacted,
    /// A consumer has lost its position, or got records that it must not get.
    Consumer,
    /// The reaction to a drill's fault is wrong or late.
    Drill,
    Evacuations,
    /// Writes have not resumed after a remedy for full disks.
    FullDisks,
    Groups,
    /// An assertion of the product has failed, and the run has ended with a panic.
    Invariant,
    Leaders,
    /// A node has stopped, or the cluster has not finished its work after the last fault.
    Liveness,
    Pipeline,
    /// A producer's next batch is refused, which happens when the log lacks an acknowledged one.
    Producer,
    /// A response does not belong to its request.
    Protocol,
    Quorum,
    /// A replica has a gap between the store and its segments.
    RemoteLogs,
    /// A tiered partition returns wrong records, offsets or aborted transactions.
    RemoteReads,
    /// A record of a tiered partition is hidden or deleted within its retention.
    RemoteRetention,
    Replacements,
    Replicas,
    Scrub,
    Share,
    Starvation,
    Transactions,
    /// A request waits although its answer is ready.
    Wakeups,
}

impl Checker {
    /// The tag in front of this checker's reports.
    pub fn tag(self) -> String {
        format!("[{self:?}]")
    }
}

#[derive(Debug)]
pub struct Violation {
    checker: Checker,
    what: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.checker.tag(), self.what)
    }
}

#[derive(Debug, Default)]
pub struct Violations {
    reported: Vec<Violation>,
    ignored: &'static [Checker],
}

impl Violations {
    /// Drops the reports of these checkers, so that they do not end the run.
    pub fn ignore(&mut self, checkers: &'static [Checker]) {
        self.ignored = checkers;
    }

    pub fn report(&mut self, checker: Checker, what: String) {
        if !self.ignored.contains(&checker) {
            self.reported.push(Violation { checker, what });
        }
    }

    pub fn report_all(&mut self, checker: Checker, all: Vec<String>) {
        all.into_iter().for_each(|what| self.report(checker, what));
    }

    pub fn is_empty(&self) -> bool {
        self.reported.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = &Violation> {
        self.reported.iter()
    }
}
