//! Prints a plan: its moves, and what each broker has before and after.

use std::collections::BTreeMap;

use metadata::planner::{Layout, Obstacle, PartitionState, Plan};
use protocol::NodeId;

use crate::progress::size;
use crate::terminal::Terminal;

/// A plan lists this many moves, unless it is a dry run.
const MOVES_SHOWN: usize = 20;

/// Returns `1 move` or `2 moves`.
pub fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

pub fn ids<'a>(brokers: impl IntoIterator<Item = &'a NodeId>, separator: &str) -> String {
    brokers.into_iter().map(NodeId::to_string).collect::<Vec<_>>().join(separator)
}

/// Returns why a partition cannot move and the remedy, or `None` if it only has to wait. `drained` lists the brokers of the command.
pub fn remedy(obstacle: Obstacle, drained: &str) -> Option<String> {
    Some(match obstacle {
        Obstacle::Reassigning => return None,
        Obstacle::NoLeader => {
            "no live replica has all records. Start a broker that has them, with all its disks mounted. If all are lost, delete the topic, or \
                               accept a loss with an unclean election (`zwirn leader-election --help`)"
                .to_owned()
        }
        Obstacle::Unregistered(id) => {
            format!("another replica is on the unregistered broker {id}. Run `zwirn drain {drained}{id}`")
        }
        Obstacle::NoBroker => {
            "too few other brokers are up and not cordoned. Make one available, add one, or lower the replication factor \
                               (`zwirn reassign-partitions --help`)"
                .to_owned()
        }
        Obstacle::NoRack => {
            let or = if drained.is_empty() { "" } else { ", or use --ignore-racks" };
            format!("the loss of a rack would cost more replicas than now. Add a broker to the old replica's rack, or bring its other replicas in sync{or}")
        }
        Obstacle::NoRoom => {
            "no suitable broker has room. Free disk space, add a broker, or lower --min-free".to_owned()
        }
    })
}

/// Names the first few partitions and counts the rest.
pub fn names<'a>(partitions: impl IntoIterator<Item = &'a PartitionState>) -> String {
    let mut partitions = partitions.into_iter();
    let named = partitions.by_ref().take(3).map(PartitionState::name).collect::<Vec<_>>().join(", ");
    match partitions.count() {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

pub fn print_plan(layout: &Layout, plan: &Plan, is_complete: bool, terminal: &mut Terminal<'_>) {
    let rackless = layout.brokers_without_rack();
    if !rackless.is_empty() {
        terminal.error(format_args!(
            "Warning: broker.rack is missing on broker {}. Such a broker may stand in any rack, so it gets few replicas or none.",
            ids(&rackless, ", ")
        ));
    }
    let rack = |id: &NodeId| layout.brokers.get(id)?.rack.as_ref();
    let shares_rack = |to: &[NodeId]| {
        (1..to.len()).any(|at| rack(&to[at]).is_some() && to[..at].iter().any(|id| rack(id) == rack(&to[at])))
    };
    let crowded = plan.moves.iter().filter(|(_, to)| shares_rack(to)).map(|(index, _)| &layout.partitions[*index]);
    let doubtful = names(
        crowded.filter(|partition| partition.replicas.iter().any(|id| !layout.is_alive(*id) && rack(id).is_none())),
    );
    if !doubtful.is_empty() {
        terminal.error(format_args!(
            "Warning: {doubtful} will have several replicas in one rack. That may be less safe than before, because the rack of a \
             missing broker is unknown."
        ));
    }
    let (mut rows, mut copies, mut bytes, mut leaders) = (Vec::new(), 0, 0, 0);
    for (index, to) in &plan.moves {
        let partition = &layout.partitions[*index];
        let added = to.iter().filter(|id| !partition.replicas.contains(id) && !partition.isr.contains(id)).count();
        copies += added;
        bytes += added as u64 * partition.bytes;
        leaders += usize::from(to.first() != partition.replicas.first());
        let cost = if added == 0 { "none".to_owned() } else { size(added as u64 * partition.bytes) };
        rows.push(vec![partition.name(), format!("{} -> {}", ids(&partition.replicas, ","), ids(to, ",")), cost]);
    }
    if rows.is_empty() {
        return;
    }
    let (copies, leaders) = (counted(copies, "replica"), counted(leaders, "preferred leader"));
    terminal.line(format_args!("The plan copies {copies} ({}) and changes {leaders}.\n", size(bytes)));
    let hidden = if is_complete { 0 } else { rows.drain(MOVES_SHOWN.min(rows.len())..).count() };
    table(&["PARTITION", "REPLICAS", "COPY"], rows, terminal);
    if hidden > 0 {
        terminal.line(format_args!("({hidden} more; --dry-run lists all)"));
    }
    terminal.line("");
    table(&["BROKER", "RACK", "REPLICAS", "LEADERS", "SIZE", "STATE"], broker_rows(layout, plan), terminal);
    terminal.line("");
}

fn broker_rows(layout: &Layout, plan: &Plan) -> Vec<Vec<String>> {
    // Each broker has its replicas, preferred leaders and bytes before and after the plan.
    let mut sums: BTreeMap<NodeId, [[u64; 3]; 2]> = layout.brokers.keys().map(|id| (*id, Default::default())).collect();
    for (index, partition) in layout.partitions.iter().enumerate() {
        let after = plan.moves.get(&index).unwrap_or(&partition.replicas);
        for (side, replicas) in [&partition.replicas, after].into_iter().enumerate() {
            for (position, id) in replicas.iter().enumerate() {
                let sum = &mut sums.entry(*id).or_default()[side];
                *sum = [sum[0] + 1, sum[1] + u64::from(position == 0), sum[2] + partition.bytes];
            }
        }
    }
    let row = |(id, [before, after]): (NodeId, [[u64; 3]; 2])| {
        let broker = layout.brokers.get(&id);
        let state = match broker.map(|broker| (broker.is_alive, &broker.room)) {
            None => "unregistered",
            Some((false, _)) => "down",
            Some((true, None)) => "cordoned",
            Some((true, Some(room))) if !room.fits(0) => "full",
            Some(_) => "up",
        };
        let rack = broker.and_then(|broker| broker.rack.as_deref()).unwrap_or("-").escape_debug().to_string();
        let change = |at: usize| format!("{} -> {}", before[at], after[at]);
        let sizes = format!("{} -> {}", size(before[2]), size(after[2]));
        vec![id.to_string(), rack, change(0), change(1), sizes, state.to_owned()]
    };
    sums.into_iter().map(row).collect()
}

fn table(head: &[&str], mut rows: Vec<Vec<String>>, terminal: &mut Terminal<'_>) {
    rows.insert(0, head.iter().map(|title| (*title).to_owned()).collect());
    let widths: Vec<usize> =
        (0..head.len()).map(|at| rows.iter().map(|row| row[at].len()).max().unwrap_or(0)).collect();
    for row in rows {
        let cells: Vec<String> = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:width$}")).collect();
        terminal.line(cells.join("  ").trim_end());
    }
}
