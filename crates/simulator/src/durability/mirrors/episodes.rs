//! The events of which a seed consists.

use metadata::mirror::{Action, PartitionState};
use storage::mem::MemDisk;

use super::*;

type Episode = fn(&mut Sites) -> Verdict;

pub const ALL: [(&str, Episode); 13] = [
    ("failover", failover),
    ("failover", failover),
    ("failover", failover),
    ("switchover", Sites::switch_over),
    ("switchover", Sites::switch_over),
    ("two failovers", two_failovers),
    ("power loss", power_loss),
    ("pause", pause),
    ("added partition", added_partition),
    ("unclean election", unclean_election),
    ("unclean election", unclean_election),
    ("restore", restore),
    ("recreated topic", recreated_topic),
];

/// Clients write to both clusters until the failback.
fn failover(sites: &mut Sites) -> Verdict {
    if sites.rng.bool() {
        sites.kill_all(Source);
    }
    let promoted = sites.promote()?;
    for _ in 0..sites.rng.u32(..20) {
        let side = [Source, Destination][sites.rng.usize(..2)];
        if sites.rng.bool() { sites.disturb(side) } else { sites.write_somewhere(side)? }
    }
    sites.fail_back(&promoted)
}

/// The second failover comes before the failback has ended, so either log can have records of its own below the second cut.
fn two_failovers(sites: &mut Sites) -> Verdict {
    failover(sites)?;
    // The old source's groups keep their own offsets until a round replaces them.
    sites.insist(Destination, |sites| sites.commit(Destination, 0))?;
    sites.has_source_loss = true;
    sites.ledger.entries.iter_mut().for_each(|entry| entry.home = None);
    failover(sites)
}

/// All replicas of the copy lose their unflushed ends, and copy them again.
fn power_loss(sites: &mut Sites) -> Verdict {
    sites.ids(Destination).for_each(|id| sites.rig.stop(id, Stop::PowerLoss, sites.rng.u64(..)));
    // The quarantine does not flush a short tail that the log had not flushed either.
    sites.ledger.entries.retain(|entry| entry.home.is_some());
    // A recovery's truncation may be unflushed too. The partition then stops again.
    sites.has_source_loss |= sites.has_recovered;
    sites.heal(Destination);
    // A later segment can survive without the end of the one before it. Only a new copy fills that hole.
    let damaged = |sites: &mut Sites| TOPICS.into_iter().filter(|topic| sites.is_damaged(topic)).collect::<Vec<_>>();
    sites.rig.run(5_000);
    if !damaged(sites).is_empty() {
        sites.rig.run(30_000);
        damaged(sites).into_iter().for_each(|topic| sites.on(Destination).delete(topic));
    }
    Ok(())
}

fn pause(sites: &mut Sites) -> Verdict {
    sites.command(Destination, Action::Pause(None))?;
    sites.churn(20)?;
    sites.insist(Destination, |sites| sites.expect(Destination, PartitionState::Paused))?;
    sites.command(Destination, Action::Resume(None))?;
    sites.churn(5)
}

fn added_partition(sites: &mut Sites) -> Verdict {
    sites.add_partition(Source);
    sites.churn(10)
}

fn unclean_election(sites: &mut Sites) -> Verdict {
    let topic = sites.any_topic();
    elect_uncleanly(sites, topic)
}

pub fn elect_uncleanly(sites: &mut Sites, topic: &'static str) -> Verdict {
    sites.heal(Source);
    sites.await_isr(Source)?;
    let batches = sites.rng.u32(1..8);
    let leader = sites.leader(Source, (topic, 0))?;
    sites.on(Source).set_on_topic(topic, "min.insync.replicas", "1");
    // The third node keeps the quorum alive.
    let follower = leader % 3 + sites.ids(Source).start();
    sites.on(Source).reassign_topic(topic, &[leader, follower]);
    sites.await_isr(Source)?;
    sites.rig.stop(follower, Stop::Kill, 0);
    sites.rig.run(4_000);
    sites.write(Source, (topic, 0), batches)?;
    sites.interrupt(Destination);
    lose_records(sites, |sites| {
        sites.rig.stop(leader, Stop::Kill, 0);
        sites.rig.start(follower);
        sites.eventually(|sites| {
            sites.on(Source).elect(topic, 1);
            sites.leader(Source, (topic, 0))
        })?;
        sites.on(Source).set_on_topic(topic, "min.insync.replicas", "2");
        Ok(())
    })
}

/// The restored cluster uses leader epochs again that the copy already has.
fn restore(sites: &mut Sites) -> Verdict {
    restore_after(sites, |sites| sites.churn(20))
}

pub fn restore_after(sites: &mut Sites, lost_work: impl FnOnce(&mut Sites) -> Verdict) -> Verdict {
    let backups = Vec::from_iter(sites.ids(Source).map(|id| (id, sites.rig.disk(id).fork())));
    lost_work(sites)?;
    lose_records(sites, |sites| {
        restore_disks(sites, backups);
        Ok(())
    })
}

pub fn restore_disks(sites: &mut Sites, backups: Vec<(i32, MemDisk)>) {
    sites.kill_all(Source);
    for (id, disk) in backups {
        sites.rig.cluster.members.get_mut(&id).expect("a member").disk = disk;
    }
}

fn recreated_topic(sites: &mut Sites) -> Verdict {
    sites.heal(Source);
    sites.await_isr(Source)?;
    lose_records(sites, |sites| {
        let topic = sites.any_topic();
        sites.on(Source).delete(topic);
        sites.ledger.entries.retain(|entry| entry.partition.0 != topic);
        sites.interrupt(Destination);
        sites.create(topic);
        Ok(())
    })
}

/// Lets the source lose records and go on. The copy has to keep all that it has committed, because the operator does nothing.
pub fn lose_records(sites: &mut Sites, loss: impl FnOnce(&mut Sites) -> Verdict) -> Verdict {
    let end = sites.report(Destination).topics.get(TOPIC).map_or(0, |topic| topic.partitions[&0].high_watermark.0);
    let before = sites.leader_log(Destination, (TOPIC, 0)).unwrap_or_default().records;
    tracing::info!("the source loses records");
    sites.has_source_loss = true;
    loss(sites)?;
    sites.heal(Source);
    sites.await_isr(Source)?;
    sites.ledger.producers.values_mut().for_each(workload::Producers::restart);
    for partition in sites.partitions(Source) {
        let log = sites.eventually(|sites| sites.leader_log(Source, partition))?.records;
        sites
            .ledger
            .entries
            .retain(|e| e.partition != partition || e.home.is_none() || log.get(&e.offset) == Some(&e.id));
    }
    sites.churn(15)?;
    sites.heal_all();
    sites.rig.run(6_000);
    let after = sites.eventually(|sites| sites.leader_log(Destination, (TOPIC, 0)))?.records;
    let lost = before.range(..end).find(|(offset, id)| after.get(offset) != Some(id));
    ensure!(lost.is_none(), "the copy has dropped {lost:?} without the operator");
    Ok(())
}
