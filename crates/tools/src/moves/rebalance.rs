//! `zwirn rebalance` spreads replicas and leaders over the brokers.

use metadata::planner::{Layout, PartitionState, Plan};

use super::owner::{Job, unfinished_jobs};
use super::report::{counted, names, remedy};
use super::survey::Survey;
use super::{CONFIG, DRY_RUN, MIN_FREE, Mover, PARALLEL, YES, is_misled};
use crate::argparse::{Program, flag};
use crate::bootstrap;
use crate::terminal::Terminal;

pub const PROGRAM: Program = Program {
    name: "rebalance",
    about: "Recreates the replicas of failed directories, and spreads replicas and leaders over the brokers that are not cordoned. \
            It prints its plan first. If it is interrupted, the running moves finish, and a second run does the rest.",
    examples: &["zwirn rebalance --dry-run", "zwirn rebalance", "zwirn rebalance --cancel"],
    options: &[
        bootstrap::SERVER,
        CONFIG,
        DRY_RUN,
        YES,
        flag(
            "cancel",
            "",
            "Stop the rebalance and cancel all running reassignments, except those off a broker that is down or cordoned.",
        ),
        PARALLEL,
        MIN_FREE,
    ],
    commands: &[],
};

pub fn main(args: &[String], terminal: &mut Terminal<'_>) -> u8 {
    let parsed = match PROGRAM.parse(args, terminal) {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };
    Mover::run(&parsed, terminal, |mover| {
        let survey = mover.surveyor.complete_survey(&mut mover.client)?;
        if !parsed.has("cancel") {
            return rebalance(mover, survey);
        }
        let is_selected = |survey: &Survey, partition: &PartitionState| {
            partition.removing.iter().all(|id| survey.open_brokers.contains(id))
        };
        mover.cancel(survey, &[Job::Rebalance], is_selected).map(drop)
    })
}

fn rebalance(mover: &mut Mover<'_, '_>, mut survey: Survey) -> Result<(), String> {
    refuse_conflict(mover, &survey)?;
    // A partition cannot change its leader while it moves, so a second round may follow the running reassignments
    // and those that replace offline replicas.
    let running = survey.layout.partitions.iter().filter(|p| p.is_reassigning()).count();
    let heals = survey.layout.partitions.iter().any(|p| !p.offline.is_empty());
    let mut unhealed = None;
    for round in 0..if running > 0 || heals { 2 } else { 1 } {
        let layout = &survey.layout;
        let plan = layout.rebalance();
        mover.print_plan(&survey, &plan);
        let awaited = if round == 0 { running } else { 0 };
        if awaited > 0 {
            mover.terminal.line(format_args!("The rebalance also waits for {}.", counted(awaited, "running move")));
        }
        print_exceptions(layout, &plan, mover.terminal);
        unhealed = offline_obstacles(layout, &plan);
        let misled = layout.partitions.iter().filter(|partition| is_misled(partition)).count();
        if misled > 0 {
            mover.terminal.line(format_args!("{} will return to the preferred leader.", counted(misled, "partition")));
        }
        if plan.moves.is_empty() && awaited == 0 && misled == 0 {
            mover.terminal.line("No move would improve the balance.");
            return unhealed.map_or(Ok(()), Err);
        }
        if !mover.confirm("Start the rebalance?")? {
            return unhealed.map_or(Ok(()), Err);
        }
        if round == 0 {
            // The operator may have taken long to answer.
            let current = mover.surveyor.complete_survey(&mut mover.client)?;
            refuse_conflict(mover, &current)?;
            mover.claim(&[Job::Rebalance]);
        }
        mover.terminal.line("The moves are starting. `zwirn rebalance --cancel` cancels them.");
        let last = mover.execute(survey, &plan, |_| true, false)?;
        mover.elect_preferred(&last, |_| true)?;
        survey = mover.surveyor.complete_survey(&mut mover.client)?;
    }
    unhealed.map_or(Ok(()), Err)?;
    mover.terminal.line("The rebalance is complete.");
    Ok(())
}

fn refuse_conflict(mover: &mut Mover<'_, '_>, survey: &Survey) -> Result<(), String> {
    survey.refuse_hidden_parts(&mut mover.client)?;
    refuse_outage(&survey.layout)?;
    for job in unfinished_jobs(&mut mover.client) {
        if let Job::Drain(id) = job
            && survey.layout.partitions.iter().any(|p| p.replicas.contains(&id) || p.removing.contains(&id))
        {
            return Err(format!(
                "The drain of broker {id} is running or was interrupted. Run `zwirn drain {id}` or `zwirn drain {id} --cancel` first."
            ));
        }
    }
    Ok(())
}

/// Returns a line about the offline replicas that the plan cannot replace.
fn offline_obstacles(layout: &Layout, plan: &Plan) -> Option<String> {
    let (obstacle, reason) = plan.obstacles.values().find_map(|obstacle| Some((obstacle, remedy(*obstacle, "")?)))?;
    let same =
        plan.obstacles.iter().filter(|(_, other)| *other == obstacle).map(|(index, _)| &layout.partitions[*index]);
    Some(format!("The offline replicas of {} cannot be recreated: {reason}.", names(same)))
}

/// A plan that ignores a broker would be undone when it returns, and its copies would burden a weakened cluster.
fn refuse_outage(layout: &Layout) -> Result<(), String> {
    match layout.partitions.iter().flat_map(|partition| &partition.replicas).find(|id| !layout.is_alive(**id)) {
        Some(id) => Err(format!("Broker {id} is down and has replicas. Start it, or run `zwirn drain {id}` first.")),
        None => Ok(()),
    }
}

fn print_exceptions(layout: &Layout, plan: &Plan, terminal: &mut Terminal<'_>) {
    let lags = |p: &&PartitionState| !p.is_reassigning() && p.replicas.iter().any(|id| !p.isr.contains(id));
    let lagging = names(
        (0..).zip(&layout.partitions).filter(|(index, _)| !plan.moves.contains_key(index)).map(|(_, p)| p).filter(lags),
    );
    if !lagging.is_empty() {
        terminal.line(format_args!("The plan leaves out partitions with a replica out of sync: {lagging}."));
        terminal.line("Run the rebalance again once they have caught up. `zwirn drain` moves them off a full broker.");
    }
    for (id, broker) in layout.brokers.iter().filter(|(_, broker)| broker.is_alive) {
        match &broker.room {
            None => terminal.line(format_args!("Broker {id} is cordoned and gets no replicas.")),
            Some(room) if !room.fits(0) => {
                terminal.line(format_args!("Broker {id} is below --min-free and gets no replicas."))
            }
            Some(_) => {}
        }
    }
}
