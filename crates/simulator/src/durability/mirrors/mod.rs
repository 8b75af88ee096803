//! Two clusters that mirror each other in turn (docs/mirroring.md).
//!
//! A seed is a series of episodes, such as a switchover or a restore of the source. Random faults and writes come before and during each
//! episode. After it the faults end, and the copy has to catch up. [`cases`] has the deterministic tests.

mod cases;
mod checks;
mod episodes;
mod operator;
mod workload;

use std::ops::{Range, RangeInclusive};

use testing::Route;

use super::Cases;
use super::rig::{Rig, Stop, TOPIC};
use workload::Ledger;

/// [`TOPIC`] keeps all records. This one has a retention, and the operator deletes records from it.
const TRIMMED: &str = "r";
const COMPACTED: &str = "c";
const TOPICS: [&str; 3] = [TOPIC, TRIMMED, COMPACTED];
const EPISODES: usize = 5;
/// Without faults, everything has to succeed within this simulated time.
const PATIENCE_MS: i64 = 90_000;
const SETTINGS: &str = "min.insync.replicas=2\noffsets.topic.num.partitions=1\nreplica.fetch.max.bytes=600\n";

type Verdict<T = ()> = Result<T, String>;
type TopicPartition = (&'static str, i32);

macro_rules! ensure {
    ($holds:expr, $($problem:tt)*) => {
        let true = ($holds) else { return Err(format!($($problem)*)) };
    };
}
use ensure;

/// The role that a cluster has at the moment. The roles change with a reversal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Side {
    Source,
    Destination,
}
use Side::{Destination, Source};

struct Sites {
    rig: Rig,
    rng: fastrand::Rng,
    is_reversed: bool,
    has_faults: bool,
    /// The source has lost records, and the operator has not dealt with that yet.
    has_source_loss: bool,
    has_recovered: bool,
    link_broken_since_ms: Option<i64>,
    ledger: Ledger,
}

pub fn run(seeds: Range<u64>, cases: &mut Cases<'_>) {
    cases::ALL.iter().for_each(|(name, case)| cases(&format!("case {name}:"), case));
    seeds.for_each(|seed| cases(&format!("seed {seed}:"), &|| run_seed(seed)));
}

fn run_seed(seed: u64) -> Verdict {
    let snapshots = if seed.is_multiple_of(2) { cases::FREQUENT_SNAPSHOTS } else { "" };
    let mut sites = Sites { has_faults: true, ..Sites::new(seed, snapshots) };
    (0..sites.rng.u32(..20)).try_for_each(|_| sites.write_somewhere(Source))?;
    sites.start_mirror(Destination, &[])?;
    sites.converge()?;
    for number in 0..EPISODES {
        let (name, episode) = episodes::ALL[sites.rng.usize(..episodes::ALL.len())];
        tracing::info!(number, name, source = ?sites.ids(Source), "next episode");
        let result = sites.churn(20).and_then(|()| episode(&mut sites)).and_then(|()| sites.converge());
        result.map_err(|problem| format!("in episode {number} ({name}), {problem}"))?;
    }
    Ok(())
}

impl Sites {
    fn new(seed: u64, settings: &str) -> Sites {
        let mut sites = Sites {
            rig: Rig::with_two_clusters(&format!("{SETTINGS}{settings}")),
            rng: fastrand::Rng::with_seed(seed),
            is_reversed: false,
            has_faults: false,
            has_source_loss: false,
            has_recovered: false,
            link_broken_since_ms: None,
            ledger: Ledger::default(),
        };
        TOPICS.into_iter().for_each(|topic| sites.create(topic));
        sites
    }

    fn index(&self, side: Side) -> usize {
        usize::from(self.is_reversed == (side == Source))
    }

    fn ids(&self, side: Side) -> RangeInclusive<i32> {
        if self.index(side) == 0 { 1..=3 } else { 4..=6 }
    }

    fn on(&mut self, side: Side) -> &mut Rig {
        self.rig.selected = Some(self.ids(side));
        &mut self.rig
    }

    fn partitions(&mut self, side: Side) -> Vec<TopicPartition> {
        let image = self.on(side).contact().map(|(_, image)| image);
        let count = |topic| image.and_then(|image| image.topic(topic)).map_or(0, |topic| topic.partition_count());
        TOPICS.into_iter().flat_map(|topic| (0..count(topic)).map(move |number| (topic, number))).collect()
    }

    /// Sets the routes between the clusters.
    fn set_link(&mut self, route: Route) {
        for (a, b) in (1..=3).flat_map(|a| (4..=6).flat_map(move |b| [(a, b), (b, a)])) {
            self.rig.cluster.set_route(a, b, route);
        }
        let since_ms = self.link_broken_since_ms.unwrap_or(self.rig.cluster.now.mono_ms);
        self.link_broken_since_ms = (route == Route::Broken).then_some(since_ms);
    }

    /// Sets the routes over which a broker follows the others of its cluster.
    fn set_follower(&mut self, side: Side, id: i32, route: Route) {
        self.ids(side).for_each(|leader| self.rig.cluster.set_route(id, leader, route));
    }

    fn kill_all(&mut self, side: Side) {
        self.ids(side).for_each(|id| self.rig.stop(id, Stop::Kill, 0));
    }

    fn heal(&mut self, side: Side) {
        tracing::info!(?side, "the faults end");
        for id in self.ids(side) {
            self.set_follower(side, id, Route::Open);
            self.rig.start(id);
        }
    }

    fn heal_all(&mut self) {
        self.heal(Source);
        self.heal(Destination);
        self.set_link(Route::Open);
    }

    /// Causes or ends one fault, or lets time pass. It leaves a quorum running.
    fn disturb(&mut self, side: Side) {
        let (id, action, topic) = (self.rng.i32(self.ids(side)), self.rng.u32(..13), self.any_topic());
        let slow = Route::Slow(self.rng.i64(1..900));
        let route = [Route::Open, Route::Open, slow, Route::Broken][self.rng.usize(..4)];
        tracing::info!(action, id, topic, ?route, ms = self.rig.cluster.now.mono_ms, "next fault");
        match action {
            0..=2 => match self.ids(side).find(|id| !self.rig.is_running(*id)) {
                Some(stopped) => self.rig.start(stopped),
                None => self.rig.stop(id, if action == 0 { Stop::Clean } else { Stop::Kill }, 0),
            },
            3..=4 => self.set_follower(side, id, route),
            5..=6 => self.set_link(route),
            7..=8 => drop(self.on(side).make_leader(topic, id)),
            9 => self.rig.run(self.rng.i64(0..7_000)),
            10 => {
                let replicas = Vec::from_iter(self.ids(side).filter(|other| *other != id || route != Route::Broken));
                self.on(side).reassign_topic(topic, &replicas);
            }
            _ => (0..self.rng.u32(..8)).for_each(|_| self.rig.run(30)),
        }
    }

    /// Injects a few faults into the middle of an operation.
    fn interrupt(&mut self, side: Side) {
        let count = if self.has_faults { self.rng.u32(..5) } else { 0 };
        (0..count).for_each(|_| self.disturb(side));
    }

    /// Mixes faults with the work of the source's clients, and checks the copy after each step.
    fn churn(&mut self, steps_max: u32) -> Verdict {
        for _ in 0..if self.has_faults { self.rng.u32(..=steps_max) } else { 0 } {
            match self.rng.u32(..8) {
                0 => self.disturb(Source),
                1..=3 => self.disturb(Destination),
                _ => self.write_somewhere(Source)?,
            }
            self.check_step()?;
        }
        Ok(())
    }

    /// Repeats an attempt until it succeeds, and returns its last problem otherwise.
    fn within<T>(&mut self, ms: i64, mut attempt: impl FnMut(&mut Sites) -> Verdict<T>) -> Verdict<T> {
        let (end_ms, mut pause_ms) = (self.rig.cluster.now.mono_ms + ms, 30);
        loop {
            match attempt(self) {
                Err(_) if self.rig.cluster.now.mono_ms < end_ms => self.rig.run(pause_ms),
                result => return result,
            }
            pause_ms = (2 * pause_ms).min(1_000);
        }
    }

    fn eventually<T>(&mut self, attempt: impl FnMut(&mut Sites) -> Verdict<T>) -> Verdict<T> {
        self.within(PATIENCE_MS, attempt)
    }

    /// Ends the faults of a cluster only if the attempt does not succeed with them.
    fn insist<T>(&mut self, side: Side, mut attempt: impl FnMut(&mut Sites) -> Verdict<T>) -> Verdict<T> {
        self.within(7_000, &mut attempt).or_else(|_| {
            self.heal(side);
            self.eventually(attempt)
        })
    }
}
