//! The owner of a drain or a rebalance. The cluster lists the owners in a dynamic setting, so that a second tool can take over or
//! cancel the work of a first one, whether that still runs or not.
//!
//! The controller applies APPEND and SUBTRACT atomically, and the last entry of a job owns it. Apache Kafka does not know the key, and a
//! user may lack the right to set it. The tool then works without an owner.

use std::fmt;
use std::time::{Duration, Instant};

use protocol::NodeId;
use protocol::enums::config_operation::{APPEND, SUBTRACT};

use crate::client::{Client, ClientError, Resource};

const KEY: &str = "zwirn.move.owners";
/// A broker's metadata may lag behind the controller's by this much.
pub const METADATA_LAG: Duration = Duration::from_secs(2);
const VISIBLE_WITHIN: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Job {
    Drain(NodeId),
    Rebalance,
}

impl fmt::Display for Job {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Job::Drain(broker) => write!(f, "drain-{broker}"),
            Job::Rebalance => write!(f, "rebalance"),
        }
    }
}

/// A job and the run of a tool that has claimed it.
type Entry = (Job, String);

fn defaults() -> Resource {
    Resource { kind: Resource::BROKER, name: String::new() }
}

/// Returns the entries in order, or `None` if the broker hides them.
fn read(client: &mut Client) -> Result<Option<Vec<Entry>>, ClientError> {
    let Some(config) = client.describe_configs(&defaults())?.into_iter().find(|config| config.name == KEY) else {
        return Ok(Some(Vec::new()));
    };
    let entry = |text: &str| {
        let (job, run) = text.split_once(':')?;
        let job =
            if job == "rebalance" { Job::Rebalance } else { Job::Drain(job.strip_prefix("drain-")?.parse().ok()?) };
        Some((job, run.to_owned()))
    };
    Ok(config.value.map(|list| list.split(',').filter_map(entry).collect()))
}

fn change(client: &mut Client, operation: i8, entries: &[Entry]) -> Result<(), ClientError> {
    let entries: Vec<String> = entries.iter().map(|(job, run)| format!("{job}:{run}")).collect();
    if entries.is_empty() {
        Ok(())
    } else {
        client.change_configs(&defaults(), &[(KEY, operation, &entries.join(","))])
    }
}

/// Returns the jobs that some tool has begun and not ended.
pub fn unfinished_jobs(client: &mut Client) -> Vec<Job> {
    read(client).ok().flatten().into_iter().flatten().map(|(job, _)| job).collect()
}

/// Tells the tools that own these jobs to stop.
pub fn revoke(client: &mut Client, jobs: &[Job]) -> Result<(), ClientError> {
    let mut entries = read(client)?.unwrap_or_default();
    entries.retain(|(job, _)| jobs.contains(job));
    change(client, SUBTRACT, &entries)
}

/// This run's claim on its jobs.
pub struct Ownership {
    entries: Vec<Entry>,
    missing_since: Option<Instant>,
    /// Another drain has run meanwhile, and may have changed partitions of this one's plan.
    pub has_company: bool,
}

impl Ownership {
    /// Takes the jobs over from earlier runs. A drain also ends a rebalance.
    pub fn claim(client: &mut Client, jobs: &[Job]) -> Result<Ownership, String> {
        let run = crate::random::nonce()[..8].to_owned();
        let entries: Vec<Entry> = jobs.iter().map(|job| (*job, run.clone())).collect();
        change(client, APPEND, &entries).map_err(|error| error.to_string())?;
        let (ownership, deadline) =
            (Ownership { entries, missing_since: None, has_company: false }, Instant::now() + VISIBLE_WITHIN);
        while Instant::now() < deadline {
            let Ok(Some(mut earlier)) = read(client) else { break };
            if let Some(own) = earlier.iter().position(|(_, other)| *other == run) {
                earlier.truncate(own);
                earlier.retain(|(job, _)| jobs.contains(job) || *job == Job::Rebalance);
                change(client, SUBTRACT, &earlier).map_err(|error| error.to_string())?;
                return Ok(ownership);
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        ownership.release(client);
        Err(format!("the broker does not show {KEY}"))
    }

    /// Returns whether moves may start now. An error means that the jobs are no longer this run's.
    pub fn check(&mut self, client: &mut Client) -> Result<bool, String> {
        match read(client) {
            Ok(Some(listed)) => self.observe(&listed, Instant::now()),
            Ok(None) => Ok(true),
            Err(_) => Ok(false),
        }
    }

    fn observe(&mut self, listed: &[Entry], now: Instant) -> Result<bool, String> {
        self.has_company |= listed.iter().any(|entry| !self.entries.contains(entry));
        let Some((lost, _)) = self.entries.iter().find(|entry| !listed.contains(entry)) else {
            self.missing_since = None;
            return Ok(true);
        };
        if now - *self.missing_since.get_or_insert(now) < METADATA_LAG {
            return Ok(false);
        }
        Err(match listed.iter().find(|(job, _)| job == lost || *lost == Job::Rebalance) {
            Some((Job::Drain(broker), _)) => {
                format!("Another run of `zwirn drain {broker}` has taken over, so this one stops.")
            }
            Some((Job::Rebalance, _)) => {
                "Another run of `zwirn rebalance` has taken over, so this one stops.".to_owned()
            }
            None => "Another run has cancelled or completed this work, so this one stops.".to_owned(),
        })
    }

    /// An entry that stays behind only makes a later rebalance ask for the drain to be finished.
    pub fn release(self, client: &mut Client) {
        let _ = change(client, SUBTRACT, &self.entries);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_entry_stops_new_moves_at_once_and_the_tool_if_it_stays_missing() {
        let entry = |run: &str| (Job::Drain(NodeId(3)), run.to_owned());
        let mut ownership = Ownership { entries: vec![entry("own")], missing_since: None, has_company: false };
        let at = |lags: u32| Instant::now() + lags * METADATA_LAG;
        assert_eq!(ownership.observe(&[], at(0)), Ok(false));
        assert_eq!(ownership.observe(&[entry("own")], at(1)), Ok(true));
        assert_eq!(ownership.observe(&[entry("next")], at(2)), Ok(false));
        assert!(ownership.observe(&[entry("next")], at(3)).unwrap_err().contains("`zwirn drain 3` has taken over"));
    }
}
