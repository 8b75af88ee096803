//! Runs one case: it applies the faults, lets the cluster recover, and calls the judge.

use protocol::NodeId;
use protocol::records::{BatchBuilder, BatchSpec};

use super::faults::{Fault, Place, Replica, neighbour, offsets_lost_by, sole_neighbour};
use super::judge::{self, PATIENCE_MS};
use super::writer::{Content, FIRST_HALF, STEPS, Writer};
use super::{Discovery, Operation, Schedule};
use crate::durability::damage::{Files, files_at};
use crate::durability::rig::{CONTROLLER, LOG_DIRS, Rig, Stop};

const SETTINGS: &str = "zwirn.scrub.enable=false
zwirn.scrub.interval.ms=3000
offsets.topic.num.partitions=1
log.dirs=/data
";
/// The scrub begins 10 s after a start, and a pass over these logs takes less than its interval.
const SCRUB_MS: i64 = 14_000;
const SECOND_START_MS: i64 = 2_000;
const FULL_DISK_MS: i64 = 4_000;
/// A replica that is down returns after this time, in which the others scrub their logs and try to repair them.
const DOWN_MS: i64 = 25_000;

/// A cluster with a written log. Each case starts a copy of it.
pub struct Fixture {
    rig: Rig,
    writer: Writer,
    replicas: Vec<i32>,
    controller: i32,
    /// Each replica's files before the log was compacted or partly deleted.
    backups: Vec<Files>,
}

impl Fixture {
    pub fn new(content: Content, replication_factor: i32) -> Fixture {
        let controller = CONTROLLER.max(replication_factor + 1);
        let (mut rig, replicas) = (Rig::new(&[controller], SETTINGS), Vec::from_iter(1..=replication_factor));
        for id in replicas.iter().take(2) {
            for (topic, replicas) in [(neighbour(*id), &replicas[..]), (sole_neighbour(*id), &[*id])] {
                rig.create(&topic, replicas, &[]);
                let mut batch = BatchBuilder::new(BatchSpec::default());
                batch.append(rig.cluster.now.wall_ms, None, Some(b"value"), &[]);
                let batch = batch.build();
                judge::retry(&mut rig, |rig| rig.produce(&topic, batch.clone())).expect("a healthy cluster");
            }
        }
        let mut writer = Writer::create(&mut rig, content, &replicas);
        let mut backups = vec![Files::new(); replicas.len()];
        match content {
            Content::OldMessages => install_old_messages(&mut rig, &mut writer, &replicas),
            _ => backups = write_history(&mut rig, &mut writer, &replicas),
        }
        writer.model.checkpointed_end = writer.model.end;
        rig.run(2_500);
        replicas.iter().rev().for_each(|id| rig.stop(*id, Stop::Clean, 0));
        Fixture { rig: rig.fork(), writer, replicas, controller, backups }
    }

    /// Broker 1 leads when the faults hit it and broker 2.
    pub fn run(&self, faults: [(Fault, Place); 2], schedule: Schedule) -> Result<(), String> {
        let mut case = Case { fixture: self, rig: self.rig.fork(), writer: self.writer.clone(), faults, schedule };
        case.run().map_err(|problem| format!("{problem} [{}]", case.describe()))
    }
}

/// Writes the log over several leader epochs, and returns each replica's files as they were halfway.
fn write_history(rig: &mut Rig, writer: &mut Writer, replicas: &[i32]) -> Vec<Files> {
    let topic = writer.model.topic;
    (0..FIRST_HALF).try_for_each(|step| writer.step(rig, step)).expect("a healthy cluster");
    let files = replicas.iter().map(|id| Replica { id: *id, disk: rig.disk(*id), topic }).collect::<Vec<_>>();
    let backups = files.iter().map(|replica| files_at(&replica.disk, &replica.dir())).collect();
    match writer.content.is_compacted() {
        true => writer.compact(rig),
        false => writer.delete_records(rig, files[0].second_base_offset() + 2),
    }
    for step in FIRST_HALF..STEPS {
        if step % 12 == 0 {
            rig.make_leader(topic, replicas[(step / 12 + 1) as usize % replicas.len()]);
        }
        writer.step(rig, step).expect("a healthy cluster");
    }
    backups
}

fn install_old_messages(rig: &mut Rig, writer: &mut Writer, replicas: &[i32]) {
    let (topic, segments) = (writer.model.topic, writer.old_segments(rig.cluster.now.wall_ms));
    rig.run(500);
    for id in replicas.iter().rev() {
        rig.stop(*id, Stop::Clean, 0);
        Replica { id: *id, disk: rig.disk(*id), topic }.replace_segments(&segments);
    }
    rig.start_all();
    writer.write_hot(rig).expect("a healthy cluster");
}

#[derive(Clone, Copy)]
enum Event {
    Start(i32),
    FillDisk(i32),
    FreeDisk(i32),
    PauseController,
    ResumeController,
}

struct Case<'a> {
    fixture: &'a Fixture,
    rig: Rig,
    writer: Writer,
    /// The faults of brokers 1 and 2.
    faults: [(Fault, Place); 2],
    schedule: Schedule,
}

impl Case<'_> {
    fn run(&mut self) -> Result<(), String> {
        self.prepare().map_err(|problem| format!("before the faults: {problem}"))?;
        self.stop_brokers();
        self.damage();
        self.operate(Operation::Replace);
        self.restart_brokers();
        if let Some(id) = self.schedule.down {
            self.check_without(id).map_err(|problem| format!("while broker {id} is down: {problem}"))?;
            self.rig.start(id);
        }
        if self.schedule.discovery != Discovery::Scrub {
            if self.schedule.discovery == Discovery::Late && self.writer.model.lost.is_empty() {
                self.writer.let_time_pass(&mut self.rig).map_err(|problem| format!("before the scrub: {problem}"))?;
            }
            self.rig.run(SECOND_START_MS);
            judge::check_answers(&mut self.rig, &self.writer.model).map_err(|e| format!("before the scrub: {e}"))?;
            self.rig.set_on_brokers("zwirn.scrub.enable", "true");
        }
        self.rig.run(SCRUB_MS);
        if self.writer.model.lost.is_empty() { self.check_recovery() } else { self.check_remainder() }
    }

    fn has_fault(&self, fault: Fault) -> bool {
        self.faults.iter().any(|(of, _)| *of == fault)
    }

    fn fault_of(&self, id: i32) -> Fault {
        self.faults.get(id as usize - 1).map_or(Fault::None, |(fault, _)| *fault)
    }

    fn replica(&self, id: i32) -> Replica<'static> {
        Replica { id, disk: self.rig.disk(id), topic: self.writer.model.topic }
    }

    /// The replicas that the partition has now.
    fn replicas(&self) -> Vec<i32> {
        self.rig.partition(self.writer.model.topic).map_or(Vec::new(), |(_, state)| NodeId::to_wire(&state.replicas))
    }

    /// Carries the operation out if the schedule has it, and returns whether it has.
    fn operate(&mut self, operation: Operation) -> bool {
        let Some(down) = self.schedule.down.filter(|_| self.schedule.operation == Some(operation)) else {
            return false;
        };
        let (topic, other) = (self.writer.model.topic, 3 - down);
        match operation {
            Operation::Replace => self.rig.reassign_topic(topic, &[other, 3]),
            Operation::Remove => self.rig.reassign_topic(topic, &[other]),
            Operation::Move => self.rig.move_topic_replica(topic, other),
        }
        true
    }

    fn prepare(&mut self) -> Result<(), String> {
        if self.schedule.operation == Some(Operation::Move) {
            self.rig.add_setting(&format!("log.dirs={}", LOG_DIRS.join(",")));
        }
        self.rig.start_all();
        self.await_health()?;
        let topic = self.writer.model.topic;
        judge::retry(&mut self.rig, |rig| rig.make_leader(topic, 1).then_some(())).ok_or("broker 1 is not elected")?;
        // The broker that is killed has an unflushed tail.
        self.writer.write_hot(&mut self.rig)?;
        if self.has_fault(Fault::NoOldestAfterDeleteRecords) {
            let offset = self.replica(1).second_base_offset();
            self.writer.delete_records(&mut self.rig, offset);
        }
        if self.schedule.discovery == Discovery::Scrub {
            self.rig.set_on_brokers("zwirn.scrub.enable", "true");
        }
        Ok(())
    }

    fn stop_brokers(&mut self) {
        if self.schedule.down == Some(3) {
            self.rig.stop(3, Stop::Clean, 0);
        }
        for id in self.fixture.replicas.iter().copied().take(2).rev() {
            if self.schedule.stop.is_some() || self.fault_of(id).needs_stop() || self.schedule.down == Some(id) {
                self.rig.stop(id, self.schedule.stop.unwrap_or(Stop::Clean), 0);
            }
        }
    }

    fn damage(&mut self) {
        let replicas: Vec<_> = self.fixture.replicas.iter().map(|id| self.replica(*id)).collect();
        let mut lost = offsets_lost_by(&replicas, || {
            for ((replica, (fault, place)), backup) in replicas.iter().zip(self.faults).zip(&self.fixture.backups) {
                fault.apply(replica, place, backup);
            }
        });
        // A backup brings deleted segments back, and no checkpoint names a log start that was a segment's base offset.
        self.writer.model.may_undelete = self.has_fault(Fault::NoEpochs)
            || self.has_fault(Fault::NoOldestNoEpochs)
            || (self.has_fault(Fault::BackupOverlay) && self.has_fault(Fault::NoOldestAfterDeleteRecords));
        // Damage to deleted records alone is no loss.
        self.writer.model.lost = lost.split_off(&self.writer.model.deleted_below);
    }

    /// Starts the stopped brokers, except the one that stays down, and runs the passing faults.
    fn restart_brokers(&mut self) {
        let Schedule { first, down, pause_ms, .. } = self.schedule;
        let (mut events, mut last_start_ms) = (Vec::new(), 0);
        for id in [first, 3 - first].into_iter().filter(|id| self.fixture.replicas.contains(id) && down != Some(*id)) {
            let mut at_ms = 0;
            if !self.rig.is_running(id) {
                at_ms = if id == first { 0 } else { SECOND_START_MS };
                last_start_ms = at_ms;
                events.push((at_ms, Event::Start(id)));
            }
            if self.fault_of(id) == Fault::FullDisk {
                events.extend([(at_ms, Event::FillDisk(id)), (at_ms + FULL_DISK_MS, Event::FreeDisk(id))]);
            }
        }
        if pause_ms > 0 {
            events.push((last_start_ms, Event::PauseController));
            events.push((last_start_ms + pause_ms, Event::ResumeController));
        }
        events.sort_by_key(|(at_ms, _)| *at_ms);
        let mut now_ms = 0;
        for (at_ms, event) in events {
            self.rig.run(at_ms - std::mem::replace(&mut now_ms, at_ms));
            match event {
                Event::Start(id) => self.rig.start(id),
                Event::FillDisk(id) => self.rig.disk(id).limit_free_space(LOG_DIRS[0], 0),
                Event::FreeDisk(id) => self.rig.disk(id).heal(),
                Event::PauseController => drop(self.rig.cluster.paused.insert(self.fixture.controller)),
                Event::ResumeController => self.rig.cluster.resume(self.fixture.controller),
            }
        }
    }

    /// No answer may be wrong while a replica is down, and an untouched replica must serve without it.
    fn check_without(&mut self, down: i32) -> Result<(), String> {
        self.rig.run(SECOND_START_MS);
        self.operate(Operation::Move);
        self.rig.run(DOWN_MS - SECOND_START_MS);
        if self.operate(Operation::Remove) {
            self.rig.run(SECOND_START_MS);
        }
        match [1, 2].into_iter().any(|id| id != down && self.fault_of(id).leaves_log_untouched()) {
            true => judge::check(&mut self.rig, &self.writer.model, None),
            false => judge::check_answers(&mut self.rig, &self.writer.model),
        }
    }

    /// Each record has an intact copy, so the cluster must heal, and every replica must give the same answers.
    fn check_recovery(&mut self) -> Result<(), String> {
        self.await_health()?;
        for id in self.replicas() {
            judge::check(&mut self.rig, &self.writer.model, Some(id))?;
            judge::check_duplicates(&mut self.rig, &self.writer.model)?;
            self.writer.write_hot(&mut self.rig).map_err(|problem| format!("on leader {id}, {problem}"))?;
        }
        self.await_health()
    }

    /// Some records are lost. The leader must serve the others, and so must each replica that can be elected.
    fn check_remainder(&mut self) -> Result<(), String> {
        judge::check(&mut self.rig, &self.writer.model, None)?;
        let first_leader = self.rig.leader(self.writer.model.topic);
        if self.schedule.operation.is_some() {
            return Ok(());
        }
        for id in self.fixture.replicas.iter().filter(|id| Some(**id) != first_leader) {
            if self.rig.make_leader(self.writer.model.topic, *id) {
                judge::check(&mut self.rig, &self.writer.model, None)?;
            }
        }
        if self.rig.cluster.fatal.iter().flatten().next().is_some() {
            return Err("a node has stopped".to_owned());
        }
        self.check_after_giving_up().map_err(|problem| format!("after the loss was given up: {problem}"))
    }

    /// The operator asks for a rebuild on each broker, and one of them then gets a new disk. All replicas must agree.
    fn check_after_giving_up(&mut self) -> Result<(), String> {
        let replicas = &self.fixture.replicas;
        for id in replicas {
            self.rig.stop(*id, Stop::Clean, 0);
            self.replica(*id).ask_for_rebuild();
            self.rig.start(*id);
        }
        self.await_health()?;
        if replicas.len() > 1 {
            self.rig.stop(2, Stop::Clean, 0);
            Fault::NoDirectory.apply(&self.replica(2), Place::Early, &Files::new());
            self.rig.start(2);
            self.await_health()?;
        }
        self.writer.model.are_markers_restored = self.faults.iter().all(|(fault, _)| fault.keeps_side_files());
        replicas.iter().try_for_each(|id| judge::check(&mut self.rig, &self.writer.model, Some(*id)))
    }

    fn await_health(&mut self) -> Result<(), String> {
        let mut topics = vec![self.writer.model.topic.to_owned()];
        for id in self.fixture.replicas.iter().copied().take(2) {
            // A neighbour that has lost its only copy is excused.
            let fault = self.fault_of(id);
            topics.extend((fault != Fault::NoNeighbour || self.fixture.replicas.len() > 1).then(|| neighbour(id)));
            topics.extend((fault != Fault::NoSoleNeighbour).then(|| sole_neighbour(id)));
        }
        self.rig.until(PATIENCE_MS, |rig| health_problem(rig, &topics).is_none());
        let problem = health_problem(&self.rig, &topics);
        problem.map_or(Ok(()), |problem| Err(format!("liveness: after {} s {problem}", PATIENCE_MS / 1000)))
    }

    fn describe(&self) -> String {
        let model = &self.writer.model;
        let state = self.rig.partition(model.topic).map(|(_, p)| format!("leader {}, ISR {:?}", p.leader, p.isr));
        let mut parts = Vec::from_iter(state);
        let lost = judge::ranges(model.lost.iter().copied());
        parts.extend((!lost.is_empty()).then(|| format!("no intact copy of {lost}")));
        parts.extend(self.rig.cluster.fatal.iter().flatten().map(|(id, error)| format!("node {id} stopped: {error}")));
        parts.join("; ")
    }
}

fn health_problem(rig: &Rig, topics: &[String]) -> Option<String> {
    for topic in topics {
        let Some((_, state)) = rig.partition(topic).filter(|_| rig.leader(topic).is_some()) else {
            return Some(format!("{topic} has no leader"));
        };
        if state.isr.len() < state.replicas.len() {
            return Some(format!("the ISR of {topic} is {:?}", state.isr));
        }
        if state.is_reassigning() {
            return Some(format!("the reassignment of {topic} has not finished"));
        }
    }
    rig.cluster.members.iter().find_map(|(id, member)| {
        let status = member.node.as_ref().map(|node| node.status()).filter(|status| status.is_ready());
        let Some(broker) = status.and_then(|status| status.broker) else {
            return Some(format!("broker {id} is not ready"));
        };
        if broker.damaged_replicas > 0 {
            return Some(format!("broker {id} has damaged_replicas = {}", broker.damaged_replicas));
        }
        let empty = broker.partitions.iter().find(|p| topics.contains(&p.topic) && p.high_watermark == 0);
        empty.map(|partition| format!("broker {id} has no records of {}", partition.topic))
    })
}
