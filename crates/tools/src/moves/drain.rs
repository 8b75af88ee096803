//! `zwirn drain N` moves all replicas off a broker, whether it is alive or dead.

use std::collections::{BTreeMap, BTreeSet};

use metadata::planner::{Layout, Obstacle, PartitionState, Plan};
use protocol::enums::config_source::DYNAMIC_BROKER;

use super::report::{counted, ids, names, print_plan};
use super::survey::{Survey, explain};
use super::{CONFIG, DRY_RUN, MIN_FREE, Mover, PARALLEL, YES};
use crate::argparse::{Program, append, flag};
use crate::bootstrap;
use crate::client::{ClientError, Resource};
use crate::terminal::Terminal;
use crate::why::named;

pub const PROGRAM: Program = Program {
    name: "drain",
    about: "Moves all replicas off one or more brokers, alive or dead, and cordons those that are alive. It prints its plan \
            first. If it is interrupted, the running moves finish, and a second run does the rest.",
    examples: &["zwirn drain 3 --dry-run", "zwirn drain 3", "zwirn drain 3 4 --yes", "zwirn drain 3 --cancel"],
    options: &[
        bootstrap::SERVER,
        CONFIG,
        append("broker", "", "A broker's node.id; the option name may be omitted."),
        DRY_RUN,
        YES,
        flag("cancel", "", "Cancel the running moves off the brokers, and lift their cordons."),
        flag("partial", "", "Move what can be moved, although some replicas have to stay."),
        flag("ignore-racks", "", "Allow a partition to end up on fewer racks than now."),
        PARALLEL,
        MIN_FREE,
    ],
    commands: &[],
};

const CORDON: &str = "cordoned.log.dirs";
const ALL_DIRS: &str = "*";
/// A further round moves the replicas that arrived during the last one.
const ROUNDS_MAX: usize = 10;

pub fn main(args: &[String], terminal: &mut Terminal<'_>) -> u8 {
    let args = named(args, &PROGRAM, "--broker");
    let parsed = match PROGRAM.parse(&args, terminal) {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };
    let leaving = parsed.all("broker").iter().flat_map(|list| list.split(',')).map(|id| id.parse().ok());
    let Some(leaving) = leaving.collect::<Option<BTreeSet<i32>>>().filter(|ids| !ids.is_empty()) else {
        return PROGRAM.refuse(&args, "name each broker by its node.id", terminal);
    };
    let drain = Drain { leaving, keeps_racks: !parsed.has("ignore-racks"), is_partial: parsed.has("partial") };
    Mover::run(&parsed, terminal, |mover| {
        let survey = mover.surveyor.complete_survey(&mut mover.client)?;
        let layout = &survey.layout;
        let has_replica =
            |id: &i32| layout.partitions.iter().any(|p| p.replicas.contains(id) || p.removing.contains(id));
        if let Some(id) = drain.leaving.iter().find(|id| !layout.brokers.contains_key(id) && !has_replica(id)) {
            return Err(format!("There is no broker {id}. The brokers are {}.", ids(layout.brokers.keys(), ", ")));
        }
        if parsed.has("cancel") { drain.cancel(mover, &survey) } else { drain.run(mover, survey) }
    })
}

struct Drain {
    leaving: BTreeSet<i32>,
    keeps_racks: bool,
    is_partial: bool,
}

impl Drain {
    fn concerns(&self, partition: &PartitionState) -> bool {
        partition.replicas.iter().chain(&partition.removing).any(|id| self.leaving.contains(id))
    }

    fn run(&self, mover: &mut Mover<'_, '_>, mut survey: Survey) -> Result<(), String> {
        for round in 0..ROUNDS_MAX {
            let layout = &survey.layout;
            let plan = layout.drain(&self.leaving, self.keeps_racks);
            let is_awaited = |p: &PartitionState| self.concerns(p) && p.is_reassigning() && p.leader.is_some();
            let awaited = layout.partitions.iter().filter(|p| is_awaited(p)).count();
            let (obstacles, is_idle) = (self.obstacles(layout, &plan), plan.moves.is_empty() && awaited == 0);
            print_plan(layout, &plan, mover.is_dry_run, mover.terminal);
            if !obstacles.is_empty() && (is_idle || !self.is_partial) {
                let partial =
                    if is_idle { "" } else { "\nThe plan was not started. --partial moves the other partitions." };
                return Err(format!("{obstacles}{partial}"));
            } else if !obstacles.is_empty() {
                mover.terminal.line(obstacles);
            }
            if awaited > 0 {
                mover.terminal.line(format_args!("The drain also waits for {}.", counted(awaited, "running move")));
            }
            if round == 0 && mover.confirm("Start the drain?")? {
                self.leaving.iter().filter(|id| layout.is_alive(**id)).for_each(|id| cordon(mover, *id));
            }
            if is_idle {
                self.leaving.iter().for_each(|id| mover.terminal.line(conclusion(layout, *id)));
            }
            if is_idle || mover.is_dry_run {
                return Ok(());
            }
            let brokers = ids(&self.leaving, " ");
            mover.terminal.line(format_args!("The moves are starting. `zwirn drain {brokers} --cancel` cancels them."));
            let moved: BTreeSet<String> = plan.moves.keys().map(|index| layout.partitions[*index].name()).collect();
            let last = mover.execute(survey, &plan, is_awaited)?;
            mover.elect_preferred(&last, |partition| moved.contains(&partition.name()))?;
            survey = mover.surveyor.complete_survey(&mut mover.client)?;
        }
        Err("New replicas keep arriving on the brokers. Stop creating topics, and run the command again.".to_owned())
    }

    /// Returns a line for each kind of partition that has to stay, with the remedy.
    fn obstacles(&self, layout: &Layout, plan: &Plan) -> String {
        let mut groups: BTreeMap<Obstacle, Vec<&PartitionState>> = BTreeMap::new();
        for (index, partition) in layout.partitions.iter().enumerate() {
            // A move that began earlier cannot end without a leader either.
            let is_stalled = partition.leader.is_none() && self.concerns(partition);
            if let Some(obstacle) = plan.obstacles.get(&index).copied().or(is_stalled.then_some(Obstacle::NoLeader)) {
                groups.entry(obstacle).or_default().push(partition);
            }
        }
        let line = |(obstacle, partitions): (Obstacle, Vec<&PartitionState>)| {
            let reason = match obstacle {
                Obstacle::Reassigning => return None,
                Obstacle::NoLeader => {
                    "no live replica has all records. Start a broker that has them. If all are lost, delete \
                                       the topic, or accept a loss with `zwirn leader-election --election-type unclean`"
                        .to_owned()
                }
                Obstacle::Unregistered(id) => format!(
                    "another replica is on the unregistered broker {id}. Run `zwirn drain {} {id}`",
                    ids(&self.leaving, " ")
                ),
                Obstacle::NoBroker => {
                    "too few other brokers are up and not cordoned. Add a broker, or lower the replication \
                                       factor with `zwirn reassign-partitions`"
                        .to_owned()
                }
                Obstacle::NoRack => "a rack would be lost. Add a broker to that rack, or use --ignore-racks".to_owned(),
                Obstacle::NoRoom => {
                    "no suitable broker has room. Free disk space, add a broker, or lower --min-free".to_owned()
                }
            };
            Some(format!("{} cannot move: {reason}.", names(partitions)))
        };
        groups.into_iter().filter_map(line).collect::<Vec<_>>().join("\n")
    }

    fn cancel(&self, mover: &mut Mover<'_, '_>, survey: &Survey) -> Result<(), String> {
        let cancelled = mover.cancel(survey, |partition| partition.removing.iter().any(|id| self.leaving.contains(id)));
        if mover.is_dry_run || cancelled.is_err() {
            return cancelled;
        }
        for id in self.leaving.iter().filter(|id| survey.layout.is_alive(**id)) {
            if cordoned_dirs(mover, *id).map_err(explain)?.as_deref() == Some(ALL_DIRS) {
                mover.client.alter_configs(&resource(*id), &[CORDON.to_owned()], &[]).map_err(explain)?;
                mover.terminal.line(format_args!("Broker {id} takes new replicas again."));
            }
        }
        Ok(())
    }
}

fn resource(broker: i32) -> Resource {
    Resource { kind: Resource::BROKER, name: broker.to_string() }
}

/// Returns the broker's dynamic value of `cordoned.log.dirs`.
fn cordoned_dirs(mover: &mut Mover<'_, '_>, broker: i32) -> Result<Option<String>, ClientError> {
    let configs = mover.client.describe_configs(&resource(broker))?;
    Ok(configs
        .into_iter()
        .find(|config| config.name == CORDON && config.source == DYNAMIC_BROKER)
        .and_then(|c| c.value))
}

/// Keeps new partitions off the broker (KIP-1066). The drain works without that, so a failure is only reported.
fn cordon(mover: &mut Mover<'_, '_>, broker: i32) {
    let before = cordoned_dirs(mover, broker).ok().flatten().filter(|dirs| !dirs.is_empty() && dirs != ALL_DIRS);
    let before = before.map(|dirs| format!(", instead of {}", dirs.escape_debug())).unwrap_or_default();
    match mover.client.alter_configs(&resource(broker), &[], &[(CORDON.to_owned(), ALL_DIRS.to_owned())]) {
        Ok(()) => mover.terminal.line(format_args!("Broker {broker} is cordoned ({CORDON}={ALL_DIRS}{before}).")),
        Err(error) => {
            mover.terminal.error(format_args!("Broker {broker} cannot be cordoned, so new topics may use it: {error}"))
        }
    }
}

fn conclusion(layout: &Layout, broker: i32) -> String {
    let unregister = format!("`zwirn cluster unregister --id {broker}`");
    match layout.brokers.get(&broker).map(|state| state.is_alive) {
        Some(true) => format!(
            "Broker {broker} has no replicas. To retire it, stop it and run {unregister}. To use it again, run \
             `zwirn drain {broker} --cancel`."
        ),
        Some(false) => format!("Broker {broker} has no replicas. New topics may use it until you run {unregister}."),
        None => format!("Broker {broker} has no replicas."),
    }
}
