//! Mixes the usual faults with those of the store and with an operator's actions.

use metadata::MetadataImage;
use metadata::image::Partition;
use remote::mem::FaultMode;

use super::requests::{self, Election};
use super::{ARCHIVE, HEALTHY_LATENCY_MS, LOG_DIRS, Removal, Scenario, TOPICS, TieredClient, is_tiered, small_disks};
use crate::checkers::Checker;
use crate::checkers::history::Retention;
use crate::client::{ClientRequest, PARTITIONS, Role, TOPIC};
use crate::faults::Faults;
use crate::plan::Plan;
use crate::simulation::{NODES, RECOVERY_MS};
use crate::world::{RemoteStore, World};

const FAULTS_MS: i64 = 45_000;
const STEP_MS: i64 = 100;

pub struct Operator<'a> {
    pub(super) world: &'a mut World,
    plan: Plan,
    scenario: Scenario,
    pub(super) faults: Faults,
}

impl<'a> Operator<'a> {
    pub fn new(world: &'a mut World, plan: &Plan, scenario: Scenario) -> Self {
        Operator { world, plan: *plan, scenario, faults: Faults::new(plan) }
    }

    pub fn run(&mut self) {
        self.create_archive();
        self.wait(4_000);
        let until_ms = self.world.now.mono_ms + FAULTS_MS;
        while self.world.now.mono_ms < until_ms && self.world.checkers.violations.is_empty() {
            self.act();
            let pause_ms = self.world.rng.i64(20..1_200);
            self.wait(pause_ms);
            self.world.check_disks();
        }
        self.heal();
        self.create_archive();
    }

    fn act(&mut self) {
        if self.faults.count(self.world) > 0 && self.world.rng.bool() {
            return self.faults.heal_some(self.world);
        }
        let node = self.world.rng.i32(1..=NODES);
        if self.scenario.has_small_disks && self.world.rng.u32(0..3) == 0 {
            small_disks::fill_or_free(self.world, node);
        }
        let partition = (TOPICS[self.world.rng.usize(..TOPICS.len())], self.world.rng.i32(0..PARTITIONS));
        match self.world.rng.u32(0..16) {
            0..=3 => self.faults.inject(self.world),
            4..=6 => self.change_store(),
            7 => self.hit_uploader(),
            8..=9 => self.rebuild(node),
            10 => self.reassign(node, partition),
            11..=12 if self.scenario.moves_replicas => {
                let dir = LOG_DIRS[self.world.rng.usize(..LOG_DIRS.len())];
                self.send(
                    format!("move {partition:?} of {node} to {dir}"),
                    requests::move_replica(node, partition, dir),
                );
            }
            13..=15 => self.remove_records(partition.1),
            _ => {}
        }
    }

    pub(super) fn store(&mut self) -> &mut RemoteStore {
        self.world.store.as_mut().expect("these runs have a store")
    }

    /// The metadata of the node that has the newest.
    fn image(&self) -> Option<&MetadataImage> {
        let nodes = self.world.hosts.values().filter_map(|host| host.node.as_ref());
        nodes.max_by_key(|node| node.status().metadata_offset).map(|node| node.image())
    }

    pub(super) fn partition(&self, (topic, number): (&str, i32)) -> Option<Partition> {
        self.image()?.topic(topic)?.partitions.get(&number).map(|partition| (**partition).clone())
    }

    pub(super) fn send(&mut self, what: String, request: ClientRequest) {
        self.world.note(&what);
        let queue = self.world.clients.iter_mut().find_map(|client| match &mut client.role {
            Role::Tiered(client) => match &mut **client {
                TieredClient::Admin(queue) => Some(queue),
                _ => None,
            },
            _ => None,
        });
        // The queue stays short while the admin waits for a node, so that few requests come late.
        queue
            .filter(|queue| queue.len() < 3)
            .into_iter()
            .zip([request])
            .for_each(|(queue, request)| queue.push_back(request));
    }

    pub(super) fn wait(&mut self, ms: i64) {
        self.world.run_until(self.world.now.mono_ms + ms);
    }

    /// Repeats `attempt` until it returns true, and returns whether it has.
    pub(super) fn try_for(&mut self, ms: i64, mut attempt: impl FnMut(&mut Self) -> bool) -> bool {
        let until_ms = self.world.now.mono_ms + ms;
        while self.world.checkers.violations.is_empty() && self.world.now.mono_ms < until_ms {
            if attempt(self) {
                return true;
            }
            self.wait(STEP_MS);
        }
        false
    }

    pub(super) fn heal(&mut self) {
        small_disks::free_all(self.world);
        self.faults.heal(self.world);
        self.heal_store();
    }

    pub(super) fn heal_store(&mut self) {
        (self.store().fault, self.store().latency_ms) = (FaultMode::None, HEALTHY_LATENCY_MS);
    }

    fn change_store(&mut self) {
        let percent = self.world.rng.u8(2..40);
        let (fault, latency_ms) = match self.world.rng.u32(0..12) {
            0 => (FaultMode::Unavailable, (100, 5_000)),
            1 => ([FaultMode::Denied, FaultMode::Full][self.world.rng.usize(..2)], HEALTHY_LATENCY_MS),
            2..=3 => (FaultMode::Flaky { seed: 0, percent }, (50, 1_000)),
            4 => (FaultMode::None, (500, 3_000)),
            5 => (FaultMode::None, (200, 30_000)),
            _ => (FaultMode::None, HEALTHY_LATENCY_MS),
        };
        (self.store().fault, self.store().latency_ms) = (fault, latency_ms);
        self.world.note(&format!("the store has the fault {fault:?} and takes {latency_ms:?} ms"));
    }

    /// Kills or pauses a leader during an upload. A paused one finishes it after its successor has begun.
    fn hit_uploader(&mut self) {
        let until_ms = self.world.now.mono_ms + 1_000;
        while self.store().uploader().is_none()
            && self.world.now.mono_ms < until_ms
            && self.world.checkers.violations.is_empty()
        {
            self.wait(2);
        }
        match (self.store().uploader(), self.world.rng.bool()) {
            (Some(id), true) => self.world.kill(id),
            (Some(id), false) => {
                self.world.pause(id, true);
                let pause_ms = self.world.rng.i64(0..8_000);
                self.wait(pause_ms);
            }
            (None, _) => {}
        }
    }

    /// Gives a node empty disks, and lets it lead with what it has restored from the store.
    fn rebuild(&mut self, node: i32) {
        if !self.faults.replace_disks(self.world, node) || self.world.rng.bool() {
            return;
        }
        self.world.restore(node);
        let is_in_sync = |this: &mut Self| this.faults.are_all_recovered(this.world);
        if self.try_for(5_000, is_in_sync) {
            let partition = self.world.rng.i32(0..PARTITIONS);
            self.reassign(node, (TOPIC, partition));
        }
    }

    /// Makes a node the leader. In runs with reassignments, it may first take the node's replica away.
    fn reassign(&mut self, node: i32, partition: (&'static str, i32)) {
        if partition.0 == ARCHIVE && self.scenario.removal == Removal::UncleanElection {
            return;
        }
        let others = || (1..=NODES).filter(|id| *id != node);
        if self.plan.reassignments && self.world.rng.bool() {
            self.send(format!("take {partition:?} from {node}"), requests::reassign(partition, others().collect()));
            self.wait(1_000);
        }
        let replicas = [node].into_iter().chain(others()).collect();
        self.send(format!("prefer {node} for {partition:?}"), requests::reassign(partition, replicas));
        self.send(format!("elect {node}"), requests::elect(partition, Election::Preferred));
    }

    /// Makes a node of a healthy cluster the leader of all its tiered partitions.
    pub fn make_leader(&mut self, node: i32) {
        let leads_all = |this: &mut Self| {
            let mut all = TOPICS.into_iter().flat_map(|topic| (0..PARTITIONS).map(move |number| (topic, number)));
            let is_due = |state: &Partition| state.leader.0 != node && state.replicas.iter().any(|id| id.0 == node);
            let Some((partition, state)) = all.find_map(|of| Some((of, this.partition(of).filter(is_due)?))) else {
                return true;
            };
            let mut replicas: Vec<i32> = state.replicas.iter().map(|id| id.0).collect();
            replicas.sort_by_key(|id| *id != node);
            let request = match state.replicas[0].0 == node {
                true => requests::elect(partition, Election::Preferred),
                false => requests::reassign(partition, replicas),
            };
            this.send(format!("prefer {node} for {partition:?}"), request);
            false
        };
        if !self.try_for(RECOVERY_MS, leads_all) && self.world.checkers.violations.is_empty() {
            self.world.checkers.violation(Checker::Liveness, format!("node {node} does not become the leader"));
        }
    }

    fn request_archive(&mut self) {
        let mut configs = self.scenario.topic_configs();
        match self.scenario.retention {
            Retention::Unlimited => {}
            Retention::Ms(ms) => configs.push(("retention.ms", ms.to_string())),
            Retention::Bytes(bytes) => configs.push(("retention.bytes", bytes.to_string())),
        }
        // A lone leader accepts records, and the third node completes the quorum that elects its follower.
        let may_diverge = self.scenario.removal == Removal::UncleanElection;
        configs.extend(may_diverge.then(|| ("min.insync.replicas", "1".to_owned())));
        self.send(format!("create {ARCHIVE}"), requests::create_archive(if may_diverge { 2 } else { 3 }, &configs));
    }

    /// Ends with a topic that exists, and with three replicas for all partitions that had them.
    pub(super) fn create_archive(&mut self) {
        let is_settled = |this: &mut Self| {
            let id = this.image().and_then(|image| image.topic(ARCHIVE)).map(|topic| topic.id);
            let all = TOPICS.into_iter().flat_map(|topic| (0..PARTITIONS).map(move |number| (topic, number)));
            let mut reduced = all.filter(|of| {
                let is_reduced = |state: Partition| state.replicas.len() - state.removing.len() < NODES as usize;
                this.partition(*of).is_some_and(is_reduced)
                    && (of.0 != ARCHIVE || this.scenario.removal != Removal::UncleanElection)
            });
            match (id, reduced.next()) {
                (None, _) => this.request_archive(),
                (Some(id), _) if this.world.checkers.remote_logs.deleted_topics.contains(&id) => {
                    this.send(format!("delete {id}"), requests::delete_topic(id));
                }
                (_, Some(of)) => this.send(format!("restore {of:?}"), requests::reassign(of, (1..=NODES).collect())),
                _ => return true,
            }
            false
        };
        // A request that was under way when the faults ended may still have an effect.
        let mut settled_steps = 0;
        let stays_settled = |this: &mut Self| {
            settled_steps = if is_settled(this) { settled_steps + 1 } else { 0 };
            settled_steps > 30
        };
        if !self.try_for(RECOVERY_MS, stays_settled) && self.world.checkers.violations.is_empty() {
            self.world.checkers.violation(Checker::Liveness, "the operator's requests have no effect".to_owned());
        }
    }

    fn remove_records(&mut self, number: i32) {
        let Some(image) = self.image() else { return };
        let Some((id, was_tiered)) = image.topic(ARCHIVE).map(|topic| (topic.id, is_tiered(image))) else {
            return self.request_archive();
        };
        let is_due = self.world.rng.u8(..3) == 0;
        match self.scenario.removal {
            Removal::DeleteRecords => self.delete_records(number),
            Removal::DeleteTopic if is_due => {
                self.world.checkers.remote_logs.deleted_topics.insert(id);
                self.send(format!("delete {id}"), requests::delete_topic(id));
                self.request_archive();
            }
            Removal::DisableTiering if is_due || !was_tiered => {
                self.world.checkers.remote_logs.on_untiered();
                self.send(format!("set tiered to {}", !was_tiered), requests::set_tiered(!was_tiered));
            }
            Removal::UncleanElection if is_due => self.elect_uncleanly((ARCHIVE, number)),
            _ => {}
        }
    }

    fn delete_records(&mut self, number: i32) {
        let statuses = self.world.hosts.values().filter_map(|host| host.node.as_ref()).map(|node| node.status());
        let mut replicas = statuses.filter_map(|status| status.broker).flat_map(|broker| broker.partitions);
        let Some(of) = replicas.find(|of| of.is_leader && of.topic == ARCHIVE && of.partition == number) else {
            return;
        };
        let offset = self.world.rng.i64(of.log_start.min(of.high_watermark)..=of.high_watermark);
        self.world.checkers.remote_logs.history(ARCHIVE, of.topic_id, number).on_delete_records(offset);
        let request = requests::delete_records(of.leader.unwrap_or(1), number, offset);
        self.send(format!("delete the records of partition {number} below {offset}"), request);
    }

    /// Elects a follower that lags or has empty disks. The other topics lose nothing, because they have a third replica.
    fn elect_uncleanly(&mut self, partition: (&'static str, i32)) {
        self.heal();
        self.try_for(10_000, |this| this.faults.are_all_recovered(this.world));
        let Some(state) = self.partition(partition).filter(|state| state.isr.len() == 2) else { return };
        let Some(follower) = state.isr.iter().find(|id| **id != state.leader).map(|id| id.0) else { return };
        if !(self.world.rng.bool() && self.faults.replace_disks(self.world, follower)) {
            self.world.kill(follower);
        }
        let lag_ms = self.world.rng.i64(2_000..6_000);
        self.wait(lag_ms);
        self.world.kill(state.leader.0);
        self.world.restore(follower);
        self.try_for(15_000, |this| {
            let is_elected = this.partition(partition).is_some_and(|state| state.leader.0 == follower);
            if !is_elected {
                this.send(format!("elect {follower} uncleanly"), requests::elect(partition, Election::Unclean));
            }
            is_elected
        });
        let alone_ms = self.world.rng.i64(0..5_000);
        self.wait(alone_ms);
    }
}
