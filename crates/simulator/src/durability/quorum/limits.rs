//! The cases in which the controllers can lose committed metadata, and what may follow from that. Any other finding fails.

use super::faults::Fault;
use super::judge::{Check, Finding};
use super::{Case, Role, Schedule};
use crate::durability::rig::Stop;

/// The ways in which a voter forgets records and still votes. The quotations are from docs/disasters.md.
#[derive(Clone, Copy)]
enum Limit {
    /// "A voter whose directory is restored from an older copy looks intact and votes."
    RestoredVoter,
    /// "An empty voter votes only in a cluster in which no voter that answers has records."
    OnlyEmptyVoters,
}

/// These cases must produce these findings. They prove that each limit still exists, and that the checkers fire.
pub const EXAMPLES: [(&str, &[Check]); 2] = [
    ("Static3 Whole Follower:OlderCopy Lagging Kill:", &[Check::Committed, Check::History, Check::Stalled]),
    ("Static1 Whole Leader:NewDisk Restart Kill:", &[Check::Committed, Check::SetAside]),
];

impl Limit {
    fn applies_to(self, case: &Case) -> bool {
        // In a clean restart, the voter that stops first misses the records with which the others shut down.
        let has_lag =
            case.schedule == Schedule::Lagging || (case.schedule, case.stop) == (Schedule::Restart, Stop::Clean);
        // One of three voters that forgets does harm only together with a second that lacks the records.
        let lacks_majority = has_lag || !case.has_intact_majority();
        let is_empty = |role: Role| case.faults.iter().any(|(of, fault)| *of == role && fault.empties_directory());
        match self {
            Limit::RestoredVoter => lacks_majority && case.voters_with(|fault| fault == Fault::OlderCopy) > 0,
            Limit::OnlyEmptyVoters if case.quorum.has_one_voter() => is_empty(Role::Leader),
            // The third voter starts late. In a dynamic quorum, an empty node is no voter.
            Limit::OnlyEmptyVoters => {
                let are_empty = is_empty(Role::Follower) && is_empty(Role::OtherFollower);
                are_empty && case.schedule == Schedule::Lagging && !case.quorum.is_dynamic()
            }
        }
    }
}

/// Whether the finding is a known consequence of controllers that have lost metadata.
fn is_consequence(case: &Case, finding: &Finding) -> bool {
    // A node with an intact copy stops and changes nothing.
    let may_follow = !finding.has_copy || finding.fault.is_some_and(|f| f.loses_records(case.shape));
    match finding.check {
        Check::Committed | Check::History | Check::SetAside => may_follow,
        Check::Stalled => true,
        Check::LastCopy | Check::Records | Check::Service | Check::BusyLoop => false,
    }
}

pub fn check(case: &Case, mut findings: Vec<Finding>) -> Result<(), String> {
    let limits = [Limit::RestoredVoter, Limit::OnlyEmptyVoters];
    if limits.iter().any(|limit| limit.applies_to(case)) {
        findings.retain(|finding| !is_consequence(case, finding));
    }
    let lines: Vec<String> = findings.iter().map(|finding| format!("[{:?}] {}", finding.check, finding.what)).collect();
    if lines.is_empty() { Ok(()) } else { Err(lines.join("; ")) }
}

pub fn check_example(expected: &[Check], findings: &[Finding]) -> Result<(), String> {
    match expected.iter().find(|check| findings.iter().all(|finding| finding.check != **check)) {
        Some(check) => Err(format!("[{check:?}] has not fired: either the limit is gone, or the checker is blind")),
        None => Ok(()),
    }
}
