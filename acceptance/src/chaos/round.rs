//! One round: a new cluster under load goes through the episodes of a schedule, and is checked after each.

use std::thread::sleep;
use std::time::{Duration, Instant};

use super::Totals;
use super::faults::Injector;
use super::history;
use super::schedule::{Fault, Kind, Schedule};
use super::transactions::{self, TransactionWorkload};
use crate::env::expect;
use crate::testbed::admin::Admin;
use crate::testbed::monitor::Partitions;
use crate::testbed::workload::Workload;
use crate::testbed::{NODES, PATIENCE, Testbed};

pub const TOPIC: &str = "ledger";
pub const PARTITIONS: usize = 6;
/// This topic has one partition. It is deleted and created again under the same name.
pub const SCRATCH_TOPIC: &str = "scratch";
pub const POLL_INTERVAL: Duration = Duration::from_millis(250);
const PRODUCER_PAUSE: Duration = Duration::from_millis(150);
/// A segment fills in about five seconds.
const SEGMENT_BYTES: u32 = 16_384;
pub const HISTORY_FILE: &str = "history.edn";

pub struct Round<'a> {
    pub testbed: Testbed<'a>,
    pub admin: &'a Admin,
    pub schedule: &'a Schedule,
    pub seed: u64,
}

impl Round<'_> {
    /// Returns the first finding, which may come from `after_episode`. No episode but the first starts after the deadline.
    pub fn run(
        &self,
        deadline: Option<Instant>,
        totals: &mut Totals,
        after_episode: &mut dyn FnMut() -> Result<(), String>,
    ) -> Result<(), String> {
        let replicas = |index: usize| std::array::from_fn(|i| NODES[(index + i) % NODES.len()]);
        self.create_topic(TOPIC, &(0..PARTITIONS).map(replicas).collect::<Vec<_>>())?;
        self.create_topic(SCRATCH_TOPIC, &[replicas(PARTITIONS)])?;
        self.create_topic(transactions::TOPIC, &(0..history::PARTITIONS).map(replicas).collect::<Vec<_>>())?;
        let mut transactions = TransactionWorkload::start(self.admin, &self.testbed.monitor, self.seed)?;
        let mut workloads: Vec<Workload> = (0..PARTITIONS).map(|index| self.load(TOPIC, index)).collect();
        workloads.push(self.load(SCRATCH_TOPIC, 0));
        let result = (|| {
            self.heal(&Injector::new(self)?, &workloads, &transactions, false)?;
            for (number, faults) in (1..).zip(&self.schedule.episodes) {
                self.run_episode(number, faults, &mut workloads, &transactions, totals)?;
                after_episode()?;
                if deadline.is_some_and(|deadline| Instant::now() > deadline) {
                    break;
                }
            }
            self.heal(&Injector::new(self)?, &workloads, &transactions, true)?;
            transactions.finish()
        })();
        workloads.iter().for_each(|workload| totals.add_records(workload));
        transactions.stop();
        let (history, file) = (transactions.history(), self.testbed.dir.join(HISTORY_FILE));
        history.transactions.iter().for_each(|transaction| totals.transactions[transaction.outcome as usize] += 1);
        result.and(std::fs::write(&file, history.to_edn()).map_err(|e| format!("{}: {e}", file.display())))
    }

    pub fn create_topic(&self, name: &str, assignment: &[[i32; 3]]) -> Result<(), String> {
        // The ledger needs every record, so in a soak the number of segments would never level off.
        let mut configs = Vec::from_iter((!self.schedule.is_soak).then_some(("internal.segment.bytes", SEGMENT_BYTES)));
        configs.extend(self.schedule.flushes_each_record.then_some(("flush.messages", 1)));
        self.admin.create_topic(name, assignment, &configs)
    }

    fn load(&self, topic: &str, index: usize) -> Workload {
        Workload::produce(&self.testbed.monitor, topic, index as i32, PRODUCER_PAUSE).with_consumer()
    }

    fn run_episode(
        &self,
        number: usize,
        faults: &[Fault],
        workloads: &mut Vec<Workload>,
        transactions: &TransactionWorkload,
        totals: &mut Totals,
    ) -> Result<(), String> {
        println!("    episode {number}: {}", faults.iter().map(Fault::to_string).collect::<Vec<_>>().join("; "));
        self.testbed.note(&format!("episode {number} begins"));
        faults.iter().for_each(|fault| *totals.faults.entry(fault.kind).or_default() += 1);
        // Produce requests name their topic, so a write during the deletion could rightly end up in either topic.
        let deletes_topic = faults.iter().any(|fault| fault.kind == Kind::TopicDeletion);
        if deletes_topic {
            workloads.pop().inspect(|scratch| totals.add_records(scratch));
        }
        let injector = Injector::new(self)?;
        injector.run(faults)?;
        let healing_time = self.heal(&injector, workloads, transactions, false)?;
        totals.longest_healing = totals.longest_healing.max(healing_time);
        if deletes_topic {
            workloads.push(self.load(SCRATCH_TOPIC, 0));
            self.heal(&injector, workloads, transactions, false)?;
        }
        Ok(())
    }

    /// Waits until the cluster is healthy, acknowledges new records in every partition, commits transactions, and has equal
    /// replicas. The final check also covers the node with flipped bits, and reads every record.
    fn heal(
        &self,
        injector: &Injector<'_>,
        workloads: &[Workload],
        transactions: &TransactionWorkload,
        is_final: bool,
    ) -> Result<Duration, String> {
        let (started, mut targets) = (Instant::now(), None);
        loop {
            injector.restart_exited_nodes()?;
            let (asked, committed): (_, Vec<i64>) =
                (Instant::now(), workloads.iter().map(|w| w.ledger().committed).collect());
            sleep(2 * POLL_INTERVAL);
            self.check_ledgers(workloads)?;
            let progress = match self.testbed.monitor.healthy_view(asked) {
                Ok(partitions) => {
                    check_ends(&partitions, workloads, &committed)?;
                    // Only records that were sent to the healthy cluster prove that all replicas have caught up.
                    let targets =
                        targets.get_or_insert_with(|| workloads.iter().map(|w| w.ledger().sent).collect::<Vec<_>>());
                    let check =
                        |(workload, target): (_, &i64)| self.check_partition(&partitions, workload, *target, is_final);
                    workloads
                        .iter()
                        .zip(&*targets)
                        .try_for_each(check)
                        .and_then(|()| transactions.check_progress(started))
                }
                Err(reason) => {
                    targets = None;
                    Err(reason)
                }
            };
            match progress {
                Ok(()) => break,
                Err(reason) if started.elapsed() > PATIENCE => {
                    return Err(format!(
                        "the cluster has not healed {} s after the faults: {reason}",
                        PATIENCE.as_secs()
                    ));
                }
                Err(_) => {}
            }
        }
        self.testbed.note(&format!("the cluster is healthy after {:.1} s", started.elapsed().as_secs_f64()));
        self.check_ledgers(workloads).map(|()| started.elapsed())
    }

    /// Consumers reject a corrupt batch, so serving one is a finding only if no bit was flipped.
    fn check_ledgers(&self, workloads: &[Workload]) -> Result<(), String> {
        for workload in workloads {
            let (name, ledger) = (workload.name(), workload.ledger());
            if let Some(violation) = &ledger.violation {
                return Err(format!("{name}: {violation}"));
            }
            let is_explained = ledger.corrupt_responses == 0 || self.schedule.node_with_bit_flips.is_some();
            expect(is_explained, || format!("{name}: a fetch response had a corrupt batch"))?;
        }
        Ok(())
    }

    fn check_partition(
        &self,
        all: &Partitions,
        workload: &Workload,
        target: i64,
        is_final: bool,
    ) -> Result<(), String> {
        let (name, ledger) = (workload.name(), workload.ledger());
        let state = all.get(name).ok_or_else(|| format!("{name} is not in the metadata"))?;
        expect(ledger.acknowledged() > target, || format!("{name} acknowledges no writes: {}", ledger.last_error))?;
        let mut first_epochs = None;
        for id in NODES.into_iter().filter(|id| is_final || self.schedule.node_with_bit_flips != Some(*id)) {
            match (self.testbed.replica(id, name), state.replicas.contains(&id)) {
                (Some((_, dir)), true) => {
                    let epochs = ledger.check_replica(&dir, target)?;
                    let is_equal = *first_epochs.get_or_insert_with(|| epochs.clone()) == epochs;
                    expect(is_equal, || format!("the replicas of {name} have different leader epochs"))?;
                }
                (Some(_), false) => return Err(format!("node {id} has not deleted its former replica of {name}")),
                (None, true) => return Err(format!("node {id} has no directory for {name}")),
                (None, false) => {}
            }
        }
        drop(ledger);
        let mut offset = 0;
        while is_final && offset < target {
            let next = workload.fetch(offset).map_err(|error| format!("{name} at offset {offset}: {error}"))?;
            expect(next > offset, || format!("{name} cannot be read at offset {offset}"))?;
            offset = next;
        }
        Ok(())
    }
}

/// All nodes have named these leaders after the records were committed, so none of the leaders can be outdated.
fn check_ends(partitions: &Partitions, workloads: &[Workload], committed: &[i64]) -> Result<(), String> {
    let mut losses = Vec::new();
    for (workload, &committed) in workloads.iter().zip(committed) {
        let end = partitions.get(workload.name()).and_then(|state| workload.end_offset(state.leader).ok());
        if let Some(end) = end.filter(|end| *end < committed) {
            losses.push(format!("{} ends at {end} instead of {committed}", workload.name()));
        }
    }
    expect(losses.is_empty(), || format!("committed records are lost: {}", losses.join(", ")))
}
