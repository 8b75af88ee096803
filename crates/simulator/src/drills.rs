//! Drills of self-healing (docs/self-healing.md). A drill gives a healthy cluster one fault, and checks in simulated time
//! how soon the sick broker is evacuated, that no node waits for it afterwards, that it stays away while the fault lasts, and that it returns afterwards.

use broker::NodeStatus;
use metadata::image::Partition;
use protocol::NodeId;

use crate::checkers::Checker;
use crate::client::{Role, TOPIC};
use crate::network::Impairment;
use crate::simulation::NODES;
use crate::world::World;

const STEP_MS: i64 = 20;
/// A fault lasts longer than the shortest hold time, so that a broker which returns in spite of it is noticed.
const FAULT_MS: i64 = 8_000;
/// A broker learns of an evacuation with the response to its next report, which it sends four times a second.
const REPORT_MS: i64 = 260;
/// A broker returns neither sooner nor later than this after its fault.
const RETURN_MIN_MS: i64 = 2_000;
const RETURN_MAX_MS: i64 = 25_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Drill {
    Freeze,
    /// The host loses power and sends nothing, not even a reset.
    Vanish,
    /// Only clients reach the broker.
    Isolate,
    /// The broker reaches the controller but no broker listener, and no broker reaches its listener.
    CutBrokerPorts,
    BlockInbound,
    BlockOutbound,
    /// The broker's packets to the other nodes are dropped.
    OneWayCut,
    FlappingCut,
    /// Two brokers cannot reach each other's listeners.
    BrokenLink,
    SlowDisk,
    HangingDisk,
    /// A broker freezes while another one is still evacuated.
    SecondFreeze,
    // No broker may be evacuated in the remaining drills.
    AllDisksSlow,
    AllFreeze,
    TwoFreeze,
    /// All nodes pause again and again, as on overloaded machines.
    Overload,
}

pub const DRILLS: [Drill; 16] = {
    use Drill::*;
    [
        Freeze,
        Vanish,
        Isolate,
        CutBrokerPorts,
        BlockInbound,
        BlockOutbound,
        OneWayCut,
        FlappingCut,
        BrokenLink,
        SlowDisk,
        HangingDisk,
        SecondFreeze,
        AllDisksSlow,
        AllFreeze,
        TwoFreeze,
        Overload,
    ]
};

/// Why a drill has failed. It is empty if a checker has recorded the violation.
type Outcome<T = ()> = Result<T, String>;

pub fn run(world: &mut World, drill: Drill) {
    if let Err(why) = run_drill(world, drill)
        && !why.is_empty()
    {
        world.checkers.violation(Checker::Drill, format!("drill {drill:?}: {why}"));
    }
}

fn run_drill(world: &mut World, drill: Drill) -> Outcome {
    wait_for_full_isrs(world)?;
    let settle_ms = world.rng.i64(1_500..2_000);
    run_for(world, settle_ms)?;
    let leader = partitions(world, 1).first().map_or(1, |partition| partition.leader.0);
    let victim = if world.rng.bool() { leader } else { world.rng.i32(1..=NODES) };
    let other = victim % NODES + 1;
    world.note(&format!("drill {drill:?} on {victim}"));
    match drill {
        Drill::AllDisksSlow => expect_no_evacuation(world, slow_all_disks),
        Drill::AllFreeze => expect_no_evacuation(world, |world| freeze_repeatedly(world, &[1, 2, 3])),
        Drill::TwoFreeze => expect_no_evacuation(world, |world| freeze_repeatedly(world, &[victim, other])),
        Drill::Overload => expect_no_evacuation(world, overload),
        Drill::SecondFreeze => {
            world.pause(other, true);
            run_for(world, 2_500)?;
            world.pause(other, false);
            run_for(world, 3_000)?;
            expect_evacuation(world, drill, victim, other)
        }
        _ => expect_evacuation(world, drill, victim, other),
    }
}

/// Returns the time within which the cluster has to react.
fn inject(world: &mut World, drill: Drill, victim: i32, other: i32) -> i64 {
    let is_controller = world.hosts[&victim].node.as_ref().is_some_and(|node| node.status().active_controller);
    let since_ms = world.now.mono_ms;
    for peer in (1..=NODES).filter(|id| *id != victim && (drill != Drill::BrokenLink || *id == other)) {
        let inbound = Impairment::BrokerPort { from: peer, to: victim };
        let outbound = Impairment::BrokerPort { from: victim, to: peer };
        match drill {
            Drill::Isolate => world.net.cut(victim, peer),
            Drill::CutBrokerPorts | Drill::BrokenLink => world.net.impairments.extend([inbound, outbound]),
            Drill::BlockInbound => world.net.impairments.push(inbound),
            Drill::BlockOutbound => world.net.impairments.push(outbound),
            Drill::OneWayCut => world.net.impairments.push(Impairment::OneWay { from: victim, to: peer }),
            _ => {}
        }
    }
    match drill {
        Drill::Freeze | Drill::SecondFreeze => world.pause(victim, true),
        Drill::Vanish => world.cut_power(victim),
        Drill::FlappingCut => {
            world.net.impairments.push(Impairment::Flapping { machine: victim, since_ms, cut_ms: 2_000, up_ms: 700 });
        }
        Drill::SlowDisk => set_disk(world, victim, Some(2_000)),
        Drill::HangingDisk => set_disk(world, victim, Some(FAULT_MS + 3_000)),
        _ => {}
    }
    let goal_ms = match drill {
        Drill::SlowDisk | Drill::HangingDisk | Drill::SecondFreeze => 3_000,
        Drill::FlappingCut => 5_000,
        Drill::Vanish | Drill::Isolate | Drill::OneWayCut | Drill::Freeze if is_controller => 4_000,
        _ => 2_000,
    };
    // The goals are for one data centre. Between regions the round trips add up.
    goal_ms + round_trips_ms(world, 10)
}

fn round_trips_ms(world: &World, count: i64) -> i64 {
    if world.net.delay_ms.0 > 0 { 2 * count * world.net.delay_ms.1 } else { 0 }
}

/// No request of another node outlasts the evacuation by more than the time in which that node learns of it.
fn expect_no_waiting(world: &mut World, victim: i32) -> Outcome {
    let waiting = |world: &World| {
        let others = world.hosts.iter().filter(|(id, _)| **id != victim).filter_map(|(_, host)| host.node.as_ref());
        others.flat_map(|node| node.requests_waiting_for(NodeId(victim))).collect::<Vec<_>>()
    };
    let limit_ms = REPORT_MS + round_trips_ms(world, 2);
    let took_ms = wait_until(world, limit_ms, |world| waiting(world).is_empty())?;
    let why =
        || format!("{limit_ms} ms after its evacuation, these requests wait for broker {victim}: {:?}", waiting(world));
    took_ms.map(drop).ok_or_else(why)
}

fn expect_evacuation(world: &mut World, drill: Drill, victim: i32, other: i32) -> Outcome {
    let (begin_ms, goal_ms) = (world.now.mono_ms, inject(world, drill, victim, other));
    let is_affected = |partition: &Partition| match drill {
        Drill::BrokenLink => [victim, other].contains(&partition.leader.0) && partition.isr.len() == NODES as usize,
        _ => partition.isr.contains(&NodeId(victim)),
    };
    let is_evacuated = |world: &World| !partitions(world, other).iter().any(is_affected);
    let took_ms = wait_until(world, goal_ms, is_evacuated)?;
    took_ms.ok_or_else(|| format!("broker {victim} is not evacuated after {goal_ms} ms"))?;
    world.note(&format!("drill: evacuated after {} ms", world.now.mono_ms - begin_ms));
    let positions = consumer_positions(world);
    let end_ms = world.now.mono_ms + FAULT_MS;
    // A broken link moves no leader.
    if drill != Drill::BrokenLink {
        expect_no_waiting(world, victim)?;
    }
    if wait_until(world, end_ms - world.now.mono_ms, |world| !is_evacuated(world))?.is_some() {
        return Err(format!("broker {victim} is back although its fault lasts"));
    }
    // A client that has to time out on a silent broker can be unlucky for any length of time.
    let is_silent = matches!(drill, Drill::Freeze | Drill::SecondFreeze | Drill::Vanish);
    if !is_silent && consumer_positions(world).iter().zip(positions).any(|(after, before)| *after == before) {
        return Err(format!("a consumer has read nothing since broker {victim} was evacuated"));
    }
    heal(world);
    let is_restarted = drill == Drill::Vanish;
    if !is_restarted && let Some(ms) = wait_until(world, RETURN_MIN_MS, |world| !is_evacuated(world))? {
        return Err(format!("broker {victim} is back only {ms} ms after its fault"));
    }
    wait_for_full_isrs(world)
}

fn expect_no_evacuation(world: &mut World, fault: impl FnOnce(&mut World) -> Outcome) -> Outcome {
    let before = world.checkers.evacuations.total;
    fault(world)?;
    heal(world);
    run_for(world, 3_000)?;
    match world.checkers.evacuations.total > before {
        true => Err("a broker was evacuated although the others were no better".to_owned()),
        false => wait_for_full_isrs(world),
    }
}

fn slow_all_disks(world: &mut World) -> Outcome {
    let controller = |world: &World| {
        let statuses = world.hosts.values().filter_map(|host| Some(host.node.as_ref()?.status()));
        statuses.filter(|status| status.active_controller).max_by_key(|status| status.quorum.epoch)
    };
    let epoch = controller(world).map(|status| status.quorum.epoch);
    (1..=NODES).for_each(|id| set_disk(world, id, Some(2_000)));
    run_for(world, 2 * FAULT_MS)?;
    // Disks this slow can cost the quorum its leader, and then no controller is there to warn.
    let is_lasting = |status: &NodeStatus| Some(status.quorum.epoch) == epoch;
    match controller(world).filter(is_lasting).is_some_and(|status| status.health.evacuations_withheld == 0) {
        true => Err("the controller has not reported that all disks are slow".to_owned()),
        false => Ok(()),
    }
}

/// A node that has just stalled must not suspect the others.
fn freeze_repeatedly(world: &mut World, nodes: &[i32]) -> Outcome {
    for _ in 0..4 {
        nodes.iter().for_each(|id| world.pause(*id, true));
        run_for(world, 1_800)?;
        nodes.iter().for_each(|id| world.pause(*id, false));
        let suspects = |world: &World| {
            let thawed = nodes.iter().filter_map(|id| world.hosts[id].node.as_ref());
            thawed.map(|node| node.status().health.suspected_brokers).any(|suspects| suspects > 0)
        };
        let calm_ms = world.rng.i64(750..1_000);
        if wait_until(world, calm_ms, suspects)?.is_some() {
            return Err("a node suspects another after its own stall".to_owned());
        }
    }
    Ok(())
}

/// The pauses grow until they are longer than the silence that evacuates a broker in a quiet cluster.
fn overload(world: &mut World) -> Outcome {
    let begin_ms = world.now.mono_ms;
    let mut changes_ms = [begin_ms; NODES as usize];
    while world.now.mono_ms < begin_ms + 2 * FAULT_MS {
        let pause_ms = if world.now.mono_ms < begin_ms + FAULT_MS { 400..700 } else { 400..1_200 };
        for (id, change_ms) in (1..).zip(&mut changes_ms) {
            if *change_ms <= world.now.mono_ms {
                let pauses = !world.hosts[&id].is_paused;
                world.pause(id, pauses);
                *change_ms = world.now.mono_ms + world.rng.i64(if pauses { pause_ms.clone() } else { 200..900 });
            }
        }
        run_for(world, STEP_MS)?;
    }
    Ok(())
}

fn set_disk(world: &mut World, id: i32, ms: Option<i64>) {
    world.hosts.get_mut(&id).expect("a known host").slow_disk_ms = ms;
}

fn heal(world: &mut World) {
    world.net.heal();
    world.note("drill: the fault ends");
    (1..=NODES).for_each(|id| world.restore(id));
}

/// The partitions of the producers' topic as one node knows them.
fn partitions(world: &World, id: i32) -> Vec<Partition> {
    let topic = world.hosts[&id].node.as_ref().and_then(|node| node.image().topic(TOPIC));
    topic.iter().flat_map(|topic| topic.partitions.values().map(|p| (**p).clone())).collect()
}

fn consumer_positions(world: &World) -> Vec<i64> {
    let position = |role: &Role| if let Role::Consumer(consumer) = role { Some(consumer.position) } else { None };
    world.clients.iter().filter_map(|client| position(&client.role)).collect()
}

fn wait_for_full_isrs(world: &mut World) -> Outcome {
    let is_full = |partition: &Partition| partition.isr.len() == NODES as usize;
    let knows =
        |world: &World, id| Some(partitions(world, id)).is_some_and(|all| !all.is_empty() && all.iter().all(is_full));
    let took_ms = wait_until(world, RETURN_MAX_MS, |world| (1..=NODES).all(|id| knows(world, id)))?;
    took_ms.map(drop).ok_or_else(|| format!("the ISRs are not complete after {RETURN_MAX_MS} ms without a fault"))
}

/// Returns the time after which the condition held, or `None` if it did not hold within `limit_ms`.
fn wait_until(world: &mut World, limit_ms: i64, condition: impl Fn(&World) -> bool) -> Outcome<Option<i64>> {
    for waited_ms in (STEP_MS..=limit_ms).step_by(STEP_MS as usize) {
        run_for(world, STEP_MS)?;
        if condition(world) {
            return Ok(Some(waited_ms));
        }
    }
    Ok(None)
}

fn run_for(world: &mut World, ms: i64) -> Outcome {
    world.run_until(world.now.mono_ms + ms);
    if world.checkers.violations.is_empty() { Ok(()) } else { Err(String::new()) }
}
