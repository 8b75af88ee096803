//! Schedules the scrub (docs/repair.md): each log directory has one pass at a time, and a worker verifies it in steps.
//!
//! DIFFERS: Kafka never reads a flushed segment again unless a client asks for it. Zwirn verifies every committed byte in
//! the background, and repairs what it finds from another replica.

use std::collections::{BTreeSet, VecDeque};
use std::io;

use chronicle::EventKind;
use faults::Fault;
use metadata::config::NodeConfig;
use protocol::time::Now;
use protocol::wire::Uuid;
use protocol::{Offset, PartitionKey};
use storage::scrub::{FILE_COST_BYTES, SegmentCheck};
use storage::{Disk, StorageError, checkpoint};

use crate::effect::Job;
use crate::replicas::{LogDirs, Outcome, ReplicaTable, Task, World};
use crate::status::ScrubStatus;

/// A step reads about this much.
const STEP_BYTES: u64 = 4 << 20;
/// The scrub pauses this many times as long as its last step took, so a busy disk or CPU slows it down. One step that
/// met a stall must not stop it for minutes, so this pause ends after `zwirn.scrub.interval.ms` at the latest.
const PAUSE_FACTOR: i64 = 4;
/// The first pass waits this long, or one interval if that is shorter, because a start keeps the disks busy.
const START_DELAY_MS: i64 = 10_000;
/// A running pass saves its position, and measures its directory again, this often.
const SAVE_MS: i64 = 60_000;
/// This file in the log directory has the position of the pass and the segments with known damage. Apache Kafka ignores it.
const FILE: &str = "zwirn-scrub";

/// A partition and the base offset of one of its segments.
type SegmentRef = (PartitionKey, Offset);

pub(in crate::replicas) struct Scrub {
    /// The index is that of the log directory.
    dirs: Vec<DirScrub>,
    /// Replicas that have a suspect segment.
    suspects: BTreeSet<PartitionKey>,
    ignores_epochs: Fault,
    /// No directory and no comparison has work before this time.
    due_ms: i64,
    status: ScrubStatus,
}

#[derive(Default)]
struct DirScrub {
    /// The logs that the current pass has not finished. It is empty between passes.
    queue: VecDeque<PartitionKey>,
    pass_begun_ms: Option<i64>,
    /// How long the last complete pass took.
    last_pass_ms: i64,
    pause: Pause,
    is_step_running: bool,
    /// The size of the logs, in the units of a step's budget.
    total_bytes: u64,
    saved_ms: i64,
    /// The position in the file. After a start the first pass resumes there.
    saved: Option<SegmentRef>,
    /// The lines of the file.
    lines: Vec<String>,
}

/// The pause before the scrub's next step. Its end is computed from the settings, which may change meanwhile.
#[derive(Clone, Copy, Default)]
enum Pause {
    #[default]
    None,
    Start {
        at_ms: i64,
    },
    AfterStep {
        begun_ms: i64,
        took_ms: i64,
        cost_bytes: u64,
    },
    AfterPass {
        begun_ms: i64,
    },
}

impl DirScrub {
    fn next_step_ms(&self, config: &NodeConfig) -> i64 {
        let interval_ms = pass_interval_ms(config);
        match self.pause {
            _ if !config.zwirn_scrub_enable || self.is_step_running => i64::MAX,
            Pause::None => 0,
            Pause::Start { at_ms } => at_ms + START_DELAY_MS.min(interval_ms),
            Pause::AfterStep { begun_ms, took_ms, cost_bytes } => {
                begun_ms.saturating_add(step_interval_ms(cost_bytes, took_ms, self.total_bytes, config))
            }
            Pause::AfterPass { begun_ms } => begun_ms + interval_ms,
        }
    }
}

/// A step that a worker runs.
pub(crate) struct ScrubStep {
    dir: usize,
    /// The partition of each check.
    keys: Vec<PartitionKey>,
    begun_ms: i64,
    /// It is `None` for the check of a suspect segment, which is not paced.
    cost_bytes: Option<u64>,
}

impl Scrub {
    pub fn new(dirs: usize, ignores_epochs: Fault) -> Scrub {
        let dirs = (0..dirs).map(|_| DirScrub::default()).collect();
        let (suspects, status) = Default::default();
        Scrub { dirs, suspects, ignores_epochs, due_ms: i64::MAX, status }
    }

    pub fn next_deadline(&self) -> i64 {
        self.due_ms
    }

    /// Makes the next turn look at the directories again.
    pub fn wake(&mut self) {
        self.due_ms = 0;
    }

    pub fn add_suspect(&mut self, key: PartitionKey) {
        if self.suspects.insert(key) {
            self.wake();
        }
    }

    pub fn status(&self) -> ScrubStatus {
        self.status
    }

    /// The repairs add their results to the scrub's counters.
    pub fn counters(&mut self) -> &mut ScrubStatus {
        &mut self.status
    }

    /// Begins to poll the directories. The comparisons share the scrub's timer.
    pub fn begin_poll(&mut self, comparisons_due_ms: i64, table: &ReplicaTable) {
        self.due_ms = comparisons_due_ms;
        self.suspects.retain(|key| table.contains(*key));
    }

    /// Begins the check of a suspect segment. Returns a replica that has no suspect segment left instead, if it finds one first.
    pub fn poll_suspects(
        &mut self,
        dir: usize,
        table: &mut ReplicaTable,
        now: Now,
        outcomes: &mut Vec<Outcome>,
    ) -> Option<PartitionKey> {
        if self.dirs[dir].is_step_running {
            return None;
        }
        let key = self.suspects.iter().copied().find(|key| table.dir_of(*key) == dir)?;
        let partition = table.partition_mut(key).expect("found above");
        let end = partition.scrub_end();
        let Some(check) = partition.log_mut().plan_suspect_check(end, STEP_BYTES) else {
            return self.suspects.take(&key);
        };
        self.run_step(
            ScrubStep { dir, keys: vec![key], begun_ms: now.mono_ms, cost_bytes: None },
            vec![check],
            outcomes,
        );
        None
    }

    /// Begins the next step of a directory's pass if it is due. Returns whether the directory's file has to be saved.
    pub fn poll_pass(
        &mut self,
        dir: usize,
        table: &mut ReplicaTable,
        world: &World<'_>,
        outcomes: &mut Vec<Outcome>,
    ) -> bool {
        let is_due = world.now.mono_ms >= self.dirs[dir].next_step_ms(world.config);
        let needs_save = is_due && self.continue_pass(dir, table, world.now, outcomes);
        self.due_ms = self.due_ms.min(self.dirs[dir].next_step_ms(world.config));
        needs_save
    }

    /// Reads each directory's file at the start. A missing or damaged one only restarts the pass.
    pub fn load(&mut self, dirs: &LogDirs) {
        for dir in 0..self.dirs.len() {
            let lines = checkpoint::read_lines(&**dirs.disk(), &dirs[dir].path.join(FILE)).unwrap_or_default();
            let state = &mut self.dirs[dir];
            state.saved = lines.iter().find_map(|line| parse_line(line, "next"));
            state.lines = lines;
        }
    }

    /// Schedules the first passes once the replicas are open. Damage that an earlier process knew of is checked at once.
    pub fn start(&mut self, table: &mut ReplicaTable, now: Now) {
        for state in &mut self.dirs {
            state.pause = Pause::Start { at_ms: now.mono_ms };
            for (key, segment) in state.lines.iter().filter_map(|line| parse_line(line, "damaged")) {
                let Some(replica) = table.get_mut(key) else { continue };
                replica.partition.log_mut().note_earlier_damage(segment);
                self.suspects.insert(key);
            }
        }
        self.wake();
    }

    /// Notices reads that failed without a call of `Repair::check_damage`, and changed settings.
    pub fn collect_suspects(&mut self, table: &ReplicaTable) {
        let suspects = table.iter().filter(|(_, replica)| replica.partition.log().has_suspects());
        self.suspects.extend(suspects.map(|(key, _)| *key));
        self.wake();
    }

    /// Returns whether the position has to be saved.
    fn continue_pass(&mut self, dir: usize, table: &mut ReplicaTable, now: Now, outcomes: &mut Vec<Outcome>) -> bool {
        if self.dirs[dir].pass_begun_ms.is_none() {
            self.begin_pass(dir, table, now);
        }
        let (mut budget, mut keys, mut checks) = (STEP_BYTES, Vec::new(), Vec::new());
        let (queue, mut index) = (&mut self.dirs[dir].queue, 0);
        while let Some(&key) = queue.get(index).filter(|_| budget > 0) {
            let replica = table.get_mut(key).filter(|replica| replica.dir() == dir);
            let planned = replica.map_or(Vec::new(), |replica| {
                let end = replica.partition.scrub_end();
                replica.partition.log_mut().plan_scrub(end, &mut budget, now)
            });
            match planned.is_empty() {
                true => drop(queue.remove(index)),
                false => index += 1,
            }
            keys.extend(planned.iter().map(|_| key));
            checks.extend(planned);
        }
        if checks.is_empty() {
            self.end_pass(dir, now.mono_ms);
            return true;
        }
        let mut has_position = false;
        if now.mono_ms - self.dirs[dir].saved_ms >= SAVE_MS {
            self.measure_directory(dir, table, now);
            has_position = self.note_position(dir, table);
        }
        self.run_step(
            ScrubStep { dir, keys, begun_ms: now.mono_ms, cost_bytes: Some(STEP_BYTES - budget) },
            checks,
            outcomes,
        );
        has_position
    }

    fn begin_pass(&mut self, dir: usize, table: &mut ReplicaTable, now: Now) {
        let state = &mut self.dirs[dir];
        let (first, segment) = state.saved.unwrap_or((PartitionKey::new(Uuid::ZERO, 0), Offset::ZERO));
        let is_due = |key: &PartitionKey| state.saved.is_none() || *key >= first;
        for (key, replica) in table.iter_mut().filter(|(key, replica)| replica.dir() == dir && is_due(key)) {
            let end = replica.partition.scrub_end();
            replica.partition.log_mut().begin_scrub(if *key == first { segment } else { Offset::ZERO }, end);
            if self.ignores_epochs.is_on() {
                replica.partition.log_mut().ignore_epochs();
            }
            state.queue.push_back(*key);
        }
        state.pass_begun_ms = Some(now.mono_ms);
        self.measure_directory(dir, table, now);
    }

    fn measure_directory(&mut self, dir: usize, table: &ReplicaTable, now: Now) {
        let cost = |log: &storage::Log| log.size_bytes() + log.segment_count() as u64 * FILE_COST_BYTES;
        let replicas = table.values().filter(|replica| replica.dir() == dir);
        let state = &mut self.dirs[dir];
        state.total_bytes = replicas.map(|replica| cost(replica.partition.log())).sum();
        state.saved_ms = now.mono_ms;
    }

    fn end_pass(&mut self, dir: usize, now_ms: i64) {
        let state = &mut self.dirs[dir];
        let begun_ms = state.pass_begun_ms.take().unwrap_or(now_ms);
        // A pass that was resumed after a restart may have skipped most of a small directory.
        let was_partial = state.saved.take().is_some() && state.last_pass_ms == 0;
        state.pause = if was_partial { Pause::None } else { Pause::AfterPass { begun_ms } };
        state.last_pass_ms = (now_ms - begun_ms).max(1);
        self.status.passes += 1;
    }

    fn run_step(&mut self, step: ScrubStep, checks: Vec<SegmentCheck>, outcomes: &mut Vec<Outcome>) {
        self.dirs[step.dir].is_step_running = true;
        outcomes.push(Outcome::Run(Task::Scrub(step), Job::Scrub(checks)));
    }

    /// Returns the step's directory, and the partition of each of its checks.
    pub fn end_step(&mut self, step: ScrubStep, now: Now) -> (usize, Vec<PartitionKey>) {
        let (state, now_ms) = (&mut self.dirs[step.dir], now.mono_ms);
        state.is_step_running = false;
        if let Some(cost_bytes) = step.cost_bytes {
            state.pause = Pause::AfterStep { begun_ms: step.begun_ms, took_ms: now_ms - step.begun_ms, cost_bytes };
        }
        let pass_ms = |dir: &DirScrub| dir.last_pass_ms.max(dir.pass_begun_ms.map_or(0, |at_ms| now_ms - at_ms));
        self.status.pass_ms_max = self.dirs.iter().map(pass_ms).max().unwrap_or(0);
        self.wake();
        (step.dir, step.keys)
    }

    /// Notes the position of a running pass for the next save, and returns whether there is one.
    pub fn note_position(&mut self, dir: usize, table: &ReplicaTable) -> bool {
        let state = &mut self.dirs[dir];
        let position = state.queue.iter().find_map(|key| Some((*key, table.partition(*key)?.log().scrub_position()?)));
        state.saved = position.or(state.saved);
        position.is_some()
    }

    /// Rewrites a directory's file in the background if its content has changed.
    pub fn save(&mut self, dir: usize, damaged: Vec<SegmentRef>, dirs: &LogDirs) {
        let mut lines: Vec<String> = damaged.into_iter().map(|segment| format_line("damaged", segment)).collect();
        lines.dedup();
        lines.extend(self.dirs[dir].saved.map(|position| format_line("next", position)));
        if lines != self.dirs[dir].lines && dirs.is_online(dir) {
            let text = checkpoint::format_lines(lines.iter().cloned());
            // A disk that cannot take this file reports that with its next write.
            let _ = Disk::replace_later(&**dirs.disk(), &dirs[dir].path.join(FILE), text.into_bytes());
            self.dirs[dir].lines = lines;
        }
    }

    /// Only a missing file is handled like a reader's error. An unreadable sector that no reader needs must not take the
    /// whole directory offline.
    pub fn on_read_error(
        &mut self,
        key: PartitionKey,
        segment: Offset,
        error: io::Error,
        table: &ReplicaTable,
        failures: &mut Vec<StorageError>,
        outcomes: &mut Vec<Outcome>,
    ) {
        let Some(partition) = table.partition(key) else { return };
        let (topic, path) = (partition.topic.clone(), partition.log().segment_path(segment));
        if error.kind() == io::ErrorKind::NotFound {
            return failures.push(StorageError { path, error });
        }
        let (partition, file, error) = (key.partition, path.display().to_string(), error.to_string());
        tracing::error!(
            topic,
            partition,
            file,
            error,
            "the scrub cannot read the segment and skips it; check the disk"
        );
        self.counters().read_errors += 1;
        outcomes.push(Outcome::Event(EventKind::SegmentUnreadable { topic, partition, file, error }));
    }
}

/// The minimum time between the starts of two passes.
pub(in crate::replicas) fn pass_interval_ms(config: &NodeConfig) -> i64 {
    config.zwirn_scrub_interval_ms.min(config.zwirn_scrub_period_ms / 2)
}

/// The time from the start of a step to the start of the next one. The period takes precedence over the load.
pub(in crate::replicas) fn step_interval_ms(
    cost_bytes: u64,
    took_ms: i64,
    total_bytes: u64,
    config: &NodeConfig,
) -> i64 {
    let at_rate_ms = cost_bytes as f64 * 1000.0 / config.zwirn_scrub_bytes_per_second as f64;
    let under_load_ms = took_ms + (took_ms * PAUSE_FACTOR).min(config.zwirn_scrub_interval_ms);
    // A pass takes at most half the period, because a byte can be written just after one pass has begun and be the last
    // one that the next pass reads.
    let latest_ms = config.zwirn_scrub_period_ms as f64 / 2.0 * cost_bytes as f64 / total_bytes.max(1) as f64;
    (at_rate_ms as i64).max(under_load_ms).min(latest_ms as i64)
}

fn format_line(kind: &str, (PartitionKey { topic_id: topic, partition }, segment): SegmentRef) -> String {
    format!("{kind} {topic} {partition} {segment}")
}

fn parse_line(line: &str, kind: &str) -> Option<SegmentRef> {
    let mut words = line.strip_prefix(kind)?.split_whitespace();
    Some((PartitionKey::new(Uuid::parse(words.next()?)?, words.next()?.parse().ok()?), words.next()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_slows_the_scrub_down_but_not_below_the_rate_that_its_period_needs() {
        let text =
            "process.roles=broker\nnode.id=1\ncontroller.listener.names=CONTROLLER\ncontroller.quorum.voters=2@h:1\n";
        let (config, _) = NodeConfig::from_text(text, "test", &[]).expect("a valid configuration");
        let interval_ms = |took_ms, total_bytes| step_interval_ms(STEP_BYTES, took_ms, total_bytes, &config);
        assert_eq!(interval_ms(10, 1 << 30), 2_000);
        assert_eq!(interval_ms(1_000, 1 << 30), 5_000);
        assert_eq!(interval_ms(40_000, 1 << 30), 70_000);
        // 4 TiB are 2^20 steps in half a week.
        assert_eq!([10, 1_000].map(|took_ms| interval_ms(took_ms, 4 << 40)), [288, 288]);
    }
}
