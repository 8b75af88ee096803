//! `zwirn mirror` creates, shows and ends the mirrors of other clusters' topics (docs/mirroring.md).

mod cluster;
mod failback;
mod failover;
mod groups;
mod manage;
mod options;
mod output;
mod recover;
mod reports;
mod reverse;
mod settings;
mod switchover;
#[cfg(test)]
mod tests;
mod wait;

use std::time::Duration;

use metadata::mirror::Patterns;
use metadata::mirror::settings::check_name;
use metadata::mirror::{MirrorReport, MirrorSettings, PartitionState, TopicReport, TopicState};
use protocol::wire::Uuid;

pub(crate) use cluster::Cluster;
pub(crate) use options::PROGRAM;
pub use reports::fetch_report;
pub(crate) use reports::try_fetch_report;

use crate::argparse::Parsed;
use crate::terminal::{Terminal, printable};

pub fn main(args: &[String], terminal: &mut Terminal<'_>) -> u8 {
    let is_flag_form = args.iter().any(|arg| arg == "--create");
    let args = options::normalize(args);
    let parsed = match PROGRAM.parse(&args, terminal) {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };
    if !parsed.has("mirror") && !["list", "describe"].contains(&parsed.command) {
        return PROGRAM.refuse(&args, "the mirror's name is required", terminal);
    }
    let Err(message) = run(&parsed, is_flag_form, terminal) else { return 0 };
    terminal.error(format_args!("mirror: error: {}", printable(message)));
    1
}

fn run(parsed: &Parsed, is_flag_form: bool, terminal: &mut Terminal<'_>) -> Result<(), String> {
    parsed.get("mirror").map(check_name).transpose()?;
    let scope = &Scope(parsed.get("topics").map(|list| Patterns::parse("--topics", list)).transpose()?);
    let default = if parsed.command == "failback" { 120 } else { 60 };
    let timeout = Duration::from_secs(parsed.number::<u32>("timeout")?.unwrap_or(default).into());
    let cluster = &mut Cluster::local(parsed)?;
    match parsed.command {
        "list" | "describe" => output::show(cluster, parsed, scope, terminal),
        "create" => manage::create(cluster, parsed, is_flag_form, terminal),
        "alter" | "start" => manage::alter(cluster, parsed, terminal),
        "pause" => manage::set_state(cluster, scope, TopicState::Paused, terminal),
        "resume" => manage::set_state(cluster, scope, TopicState::Mirroring, terminal),
        "recover" => recover::run(cluster, scope, timeout, terminal),
        "failover" => failover::run(cluster, scope, timeout, terminal),
        "switchover" => switchover::run(cluster, parsed, scope, timeout, terminal),
        "unfence" => manage::unfence(cluster, scope, terminal),
        "failback" => failback::run(cluster, parsed, scope, timeout, terminal),
        _ => manage::delete(cluster, terminal),
    }
}

/// The topics that `--topics` limits a command to.
struct Scope(Option<Patterns>);

impl Scope {
    fn is_whole(&self) -> bool {
        self.0.is_none()
    }

    fn contains(&self, topic: &str) -> bool {
        self.0.as_ref().is_none_or(|patterns| patterns.matches_without_limit(topic))
    }

    /// Keeps the selected topics that are or were copies.
    fn narrow(&self, mut mirror: MirrorReport) -> MirrorReport {
        mirror.topics.retain(|name, topic| topic.state.is_some() && self.contains(name));
        mirror.topic_problems.retain(|name, _| self.contains(name));
        mirror
    }

    /// Like [`Scope::narrow`], but a pattern must match.
    fn select(&self, mirror: MirrorReport) -> Result<MirrorReport, String> {
        let mirror = self.narrow(mirror);
        match mirror.topics.is_empty() && !self.is_whole() {
            true => Err("--topics matches no topic of the mirror".to_owned()),
            false => Ok(mirror),
        }
    }

    /// Returns the selection of a command for a narrowed report.
    fn ids(&self, mirror: &MirrorReport) -> Option<Vec<Uuid>> {
        (!self.is_whole()).then(|| mirror.topics.values().map(|topic| topic.id).collect())
    }
}

/// Whether a topic still belongs to its source.
pub(crate) fn is_copy(topic: &TopicReport) -> bool {
    matches!(topic.state, Some(TopicState::Mirroring | TopicState::Paused))
}

/// Says which partition of a topic is in another state.
fn require_state(name: &str, topic: &TopicReport, state: PartitionState) -> Result<(), String> {
    let Some((number, partition)) = topic.partitions.iter().find(|(_, p)| p.state != state) else { return Ok(()) };
    Err(match (&partition.problem, partition.state) {
        (Some(problem), state) => format!("{name}-{number} is {}: {problem}", state.name()),
        (None, PartitionState::Unknown) => format!("no leader reports on {name}-{number}"),
        (None, state) => format!("{name}-{number} is {}", state.name()),
    })
}

/// Says why the logs of a fenced topic can still grow.
fn require_final<'a>(name: &str, source: &'a MirrorReport) -> Result<&'a TopicReport, String> {
    let topic = source.topics.get(name).filter(|topic| topic.is_fenced);
    let topic = topic.ok_or_else(|| format!("the source still accepts writes to {name}"))?;
    require_state(name, topic, PartitionState::Fenced).map_err(|why| format!("on the source, {why}"))?;
    for (number, p) in &topic.partitions {
        if p.high_watermark != p.log_end {
            return Err(format!("the source has not replicated the end of {name}-{number}"));
        } else if p.last_stable_offset != p.log_end {
            return Err(format!("a transaction is open in {name}-{number} at offset {}", p.last_stable_offset));
        }
    }
    Ok(topic)
}

/// Another cluster's mirror of the same name may have fenced the source.
fn require_own_fences(source: &MirrorReport, scope: &Scope, destination: &str) -> Result<(), String> {
    let mut fenced = source.topics.iter().filter(|(name, topic)| topic.is_fenced && scope.contains(name));
    match fenced.find(|(_, topic)| topic.fence_destination != destination) {
        Some((name, topic)) => Err(format!("the source hands {name} over to the cluster {}", topic.fence_destination)),
        None => Ok(()),
    }
}

fn require_visible(mirror: &MirrorReport) -> Result<(), String> {
    match mirror.hidden_topics {
        0 => Ok(()),
        count => Err(format!("you lack Describe on {count} of the mirror's topics")),
    }
}

pub(crate) fn settings_of(mirror: &MirrorReport) -> Result<MirrorSettings, String> {
    MirrorSettings::parse(&settings::stored(mirror))
}
