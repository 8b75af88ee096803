//! Injects the faults of an episode, each on its own thread. A fault undoes itself, and does what an operator would do
//! afterwards, such as restarting a node whose disk has failed.

use std::fs;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::round::{PARTITIONS, Round, SCRATCH_TOPIC, TOPIC};
use super::schedule::{Fault, Kind, SOAK_NODE};
use crate::cluster::files_under;
use crate::env::{Side, expect, wait_until};
use crate::takeover::Random;
use crate::testbed::disk::DiskMode;
use crate::testbed::network::both_ways;
use crate::testbed::{NODES, Testbed, ledger, lock, wait_for_disk_caches};

/// A rolling restart kills a node that has not stopped by then, and goes on if a node has not rejoined by then.
const RESTART_STEP_MAX: Duration = Duration::from_secs(20);

/// Two faults that need the same part of a node take turns. A fault locks `process` before `disks`.
#[derive(Default)]
struct NodeLocks {
    process: Mutex<()>,
    disks: Mutex<()>,
    /// The node has had a disk fault that allows it to exit with an error.
    may_exit: AtomicBool,
    /// A disk was full since the last check.
    was_full: AtomicBool,
}

pub struct Injector<'a> {
    round: &'a Round<'a>,
    testbed: &'a Testbed<'a>,
    nodes: [NodeLocks; NODES.len()],
    scratch_topic_id: [u8; 16],
}

impl<'a> Injector<'a> {
    pub fn new(round: &'a Round<'a>) -> Result<Injector<'a>, String> {
        let scratch_topic_id = round.admin.topic_id(SCRATCH_TOPIC)?;
        Ok(Injector { round, testbed: &round.testbed, nodes: Default::default(), scratch_topic_id })
    }

    /// Returns when all faults have ended.
    pub fn run(&self, faults: &[Fault]) -> Result<(), String> {
        std::thread::scope(|scope| {
            let threads: Vec<_> = faults.iter().map(|fault| scope.spawn(move || self.inject(fault))).collect();
            threads.into_iter().try_for_each(|thread| thread.join().expect("a fault does not panic"))
        })
    }

    /// Restarts the nodes that have exited because of a disk fault. Any other exit is a finding.
    pub fn restart_exited_nodes(&self) -> Result<(), String> {
        // A new disk that is full at the start takes no lock file. It is offline, and the node's log asks for a restart.
        let lacks_lock = |id: &i32| self.testbed.disks(*id).iter().any(|disk| !disk.backing.join(".lock").exists());
        for id in
            NODES.into_iter().filter(|id| self.locks(*id).was_full.swap(false, Ordering::Relaxed)).filter(lacks_lock)
        {
            self.kill(id)?;
            self.testbed.start_node(id)?;
        }
        for id in NODES.into_iter().filter(|id| self.testbed.has_exited(*id)) {
            self.kill(id)?;
            let may_exit = self.locks(id).may_exit.swap(false, Ordering::Relaxed);
            expect(may_exit, || format!("node {id} has exited by itself"))?;
            self.testbed.start_node(id)?;
        }
        Ok(())
    }

    fn locks(&self, id: i32) -> &NodeLocks {
        &self.nodes[id as usize - 1]
    }

    fn kill(&self, id: i32) -> Result<(), String> {
        match self.testbed.kill(id) {
            Some(exit) if exit.is_crash() || !self.locks(id).may_exit.load(Ordering::Relaxed) => {
                Err(format!("node {id} has crashed ({}): {}", exit.status, exit.message))
            }
            _ => Ok(()),
        }
    }

    fn inject(&self, fault: &Fault) -> Result<(), String> {
        sleep(fault.start);
        let (locks, random) = (self.locks(fault.node), &mut Random(fault.seed));
        let is_restarted = matches!(fault.kind, Kind::FailingDisk | Kind::ReplacedDisk)
            || fault.kind == Kind::FullDisk && self.testbed.side == Side::Kafka;
        let needs_process = is_restarted || matches!(fault.kind, Kind::Kill | Kind::Freeze | Kind::PowerLoss);
        let needs_disks =
            is_restarted || matches!(fault.kind, Kind::SlowDisk | Kind::HungDisk | Kind::FullDisk | Kind::BitFlip);
        let _locked = (needs_process.then(|| lock(&locks.process)), needs_disks.then(|| lock(&locks.disks)));
        self.testbed.note(&format!("begin: {fault}"));
        match fault.kind {
            Kind::Kill => {
                self.kill(fault.node)?;
                sleep(fault.duration);
                self.testbed.start_node(fault.node)?;
            }
            Kind::Freeze => {
                self.testbed.freeze(fault.node, true);
                sleep(fault.duration);
                self.testbed.freeze(fault.node, false);
            }
            Kind::Cut | Kind::OneWayCut | Kind::FlappingCut | Kind::PacketLoss => self.drop_packets(fault, random)?,
            Kind::SlowDisk | Kind::HungDisk | Kind::FullDisk | Kind::FailingDisk => {
                self.degrade_disk(fault, is_restarted, random)?;
            }
            Kind::ReplacedDisk => self.replace_disk(fault)?,
            Kind::BitFlip => self.flip_bit(fault.node, random),
            Kind::ClockJump => {
                // A jump of a day would expire the producers' state, and thereby permit duplicates.
                let seconds = [-43_200, -600, -15, 15, 600, 43_200][random.below(6)];
                self.testbed.note(&format!("the clock of node {} is off by {seconds} s", fault.node));
                self.testbed.set_clock(fault.node, seconds)?;
                sleep(fault.duration);
                self.testbed.set_clock(fault.node, 0)?;
            }
            Kind::PowerLoss => self.lose_power(&[fault.node], fault.duration, random)?,
            Kind::Blackout => {
                let _all = self.nodes.each_ref().map(|locks| lock(&locks.process));
                self.lose_power(&NODES, fault.duration, random)?;
            }
            Kind::RollingRestart => {
                let mut nodes = NODES.into_iter().filter(|id| !self.round.schedule.is_soak || *id != SOAK_NODE);
                nodes.try_for_each(|id| self.restart_in_order(id))?;
            }
            Kind::Reassignment => self.reassign(random)?,
            Kind::TopicDeletion => {
                self.round.admin.delete_topic(self.scratch_topic_id)?;
                self.round.create_topic(SCRATCH_TOPIC, &[random_replicas(random)])?;
            }
        }
        self.testbed.note(&format!("end: {fault}"));
        Ok(())
    }

    fn drop_packets(&self, fault: &Fault, random: &mut Random) -> Result<(), String> {
        let mut paths = both_ways(fault.node, &fault.peers);
        if fault.kind == Kind::OneWayCut {
            let is_outbound = random.below(2) == 0;
            paths.retain(|(from, _)| (*from == fault.node) == is_outbound);
        }
        let percent = if fault.kind == Kind::PacketLoss { [5, 20, 50][random.below(3)] } else { 100 };
        self.testbed.note(&format!("{percent} % of the packets are dropped on {paths:?}"));
        let started = Instant::now();
        loop {
            let loss = self.testbed.network.drop_packets(&paths, percent)?;
            let mut phase = || Duration::from_millis(200 + random.below(2_000) as u64);
            sleep(if fault.kind == Kind::FlappingCut { phase() } else { fault.duration });
            loss.end()?;
            if started.elapsed() >= fault.duration {
                return Ok(());
            }
            sleep(phase());
        }
    }

    /// Zwirn has to recover from a full disk by itself. Apache Kafka needs a restart.
    fn degrade_disk(&self, fault: &Fault, is_restarted: bool, random: &mut Random) -> Result<(), String> {
        let (id, disk) = (fault.node, &self.testbed.disks(fault.node)[fault.disk]);
        let mode = match fault.kind {
            Kind::SlowDisk => DiskMode::Slow(Duration::from_millis([50, 500, 2_000][random.below(3)])),
            Kind::HungDisk => DiskMode::Hung,
            Kind::FullDisk => DiskMode::Full,
            _ => DiskMode::Failing,
        };
        // A node stops if it cannot write the metadata log.
        if is_restarted || mode == DiskMode::Full && fault.disk == 0 {
            self.locks(id).may_exit.store(true, Ordering::Relaxed);
        }
        self.locks(id).was_full.fetch_or(mode == DiskMode::Full, Ordering::Relaxed);
        self.testbed.note(&format!("disk {} of node {id} is {mode:?}", fault.disk));
        disk.set_mode(mode);
        sleep(fault.duration);
        if is_restarted {
            self.kill(id)?;
        }
        disk.set_mode(DiskMode::Healthy);
        if mode == DiskMode::Failing {
            self.lose_unsynced_writes(id, fault.disk, random)?;
            wait_for_disk_caches();
        }
        if is_restarted { self.testbed.start_node(id) } else { Ok(()) }
    }

    fn replace_disk(&self, fault: &Fault) -> Result<(), String> {
        self.kill(fault.node)?;
        self.testbed.disks(fault.node)[fault.disk]
            .erase()
            .map_err(|e| format!("the testbed cannot erase a disk: {e}"))?;
        wait_for_disk_caches();
        self.testbed.format(fault.node)?;
        sleep(fault.duration);
        self.testbed.start_node(fault.node)
    }

    fn lose_unsynced_writes(&self, id: i32, disk: usize, random: &mut Random) -> Result<(), String> {
        let lost = self.testbed.disks(id)[disk].lose_unsynced_writes(random);
        let lost = lost.map_err(|e| format!("the testbed cannot drop writes: {e}"))?;
        self.testbed.note(&format!("disk {disk} of node {id} loses {lost} unsynced bytes"));
        Ok(())
    }

    /// A machine without power resets no connections, so it is cut off before its process is killed.
    fn lose_power(&self, nodes: &[i32], duration: Duration, random: &mut Random) -> Result<(), String> {
        nodes.iter().for_each(|id| self.testbed.freeze(*id, true));
        let cuts = nodes.iter().map(|id| self.testbed.network.isolate(*id)).collect::<Result<Vec<_>, _>>()?;
        for &id in nodes {
            self.kill(id)?;
            self.testbed.network.reboot(id)?;
            (0..2).try_for_each(|disk| self.lose_unsynced_writes(id, disk, random))?;
        }
        wait_for_disk_caches();
        sleep(duration);
        cuts.into_iter().try_for_each(|cut| cut.end())?;
        nodes.iter().try_for_each(|id| self.testbed.start_node(*id))
    }

    /// Other faults may keep a node from stopping or rejoining, so neither is required here.
    fn restart_in_order(&self, id: i32) -> Result<(), String> {
        let process = lock(&self.locks(id).process);
        self.testbed.note(&format!("node {id} gets SIGTERM"));
        self.testbed.signal(id, Signal::TERM);
        let _ = wait_until(RESTART_STEP_MAX, "", || expect(self.testbed.has_exited(id), String::new));
        self.kill(id)?;
        self.testbed.start_node(id)?;
        drop(process);
        let started = Instant::now();
        let _ = wait_until(RESTART_STEP_MAX, "", || self.testbed.monitor.check_in_sync(id, started));
        Ok(())
    }

    fn reassign(&self, random: &mut Random) -> Result<(), String> {
        for _ in 0..2 {
            let (partition, replicas) = (random.below(PARTITIONS) as i32, random_replicas(random));
            self.testbed.note(&format!("{TOPIC}-{partition} is reassigned to {replicas:?}"));
            self.round.admin.reassign(TOPIC, partition, replicas)?;
        }
        self.round.admin.elect_preferred_leaders()
    }

    /// One flip in three hits the offset, the length or the leader epoch, which the batch's checksum does not cover.
    fn flip_bit(&self, id: i32, random: &mut Random) {
        let mut sealed = Vec::new();
        for (disk, dir) in (0..PARTITIONS).filter_map(|index| self.testbed.replica(id, &format!("{TOPIC}-{index}"))) {
            sealed.extend(files_under(&dir, ".log").into_iter().rev().skip(1).map(|segment| (disk, segment)));
        }
        let mut flip = || {
            let (disk, segment) = sealed.get(random.below(sealed.len().max(1)))?;
            let bytes = fs::read(segment).ok()?;
            let lengths: Vec<usize> = ledger::batches(&bytes).map(<[u8]>::len).collect();
            let index = random.below(lengths.len().max(1));
            let range = if random.below(3) == 0 { 16 } else { *lengths.get(index)? };
            let (start, byte, bit) = (lengths[..index].iter().sum::<usize>(), random.below(range), random.below(8));
            // The node may have removed the segment meanwhile.
            let result = disk.flip_bit(segment, (start + byte) as u64, bit as u8);
            Some(format!(
                "flip of bit {bit} in byte {byte} of the batch at {start} in {}: {result:?}",
                segment.display()
            ))
        };
        self.testbed.note(&flip().unwrap_or_else(|| format!("node {id} has no sealed segment to damage")));
    }
}

fn random_replicas(random: &mut Random) -> [i32; 3] {
    let mut nodes = NODES.to_vec();
    std::array::from_fn(|_| nodes.remove(random.below(nodes.len())))
}
