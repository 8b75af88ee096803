//! Holds random conversations of group members and transactional producers with Apache Kafka and Zwirn side by side. A
//! seed generates requests over several connections, each based on the earlier responses. A conversation ends at the
//! first difference.

mod classic;
mod consumer;
mod groups;
mod pair;
mod patterns;
mod transactions;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::cluster::Cluster;
use crate::env::{Env, Side};
use crate::stages::Outcome;
use pair::{Pair, Speech};

const USAGE: &str = "usage: cargo xtask random-conversations [--seeds N] [--seed N] [--steps N] [--only KIND]...";
/// CI starts new conversations for this long.
const CI_BUDGET: Duration = Duration::from_secs(30);
const STEPS: u32 = 40;
/// The run stops after this many faults, because differences of one kind repeat.
const FAULTS_MAX: usize = 12;
/// Only requests may change state, because timers would not fire at the same moment on both sides.
const SETTINGS: &str = "\
    group.initial.rebalance.delay.ms=0\n\
    group.min.session.timeout.ms=1000\n\
    group.consumer.assignment.interval.ms=0\n\
    group.consumer.assignor.offload.enable=false\n\
    offsets.topic.num.partitions=1\n\
    transaction.state.log.num.partitions=1\n";

/// One step of a conversation.
type Live = fn(&mut Conversation<'_>) -> Result<(), Fault>;
const KINDS: &[(&str, Live)] = &[
    ("classic", classic::step),
    ("consumer", consumer::step),
    ("transactions", transactions::step),
    ("mixed", mixed),
    ("patterns", patterns::step),
];

/// A group whose members change between the protocols.
fn mixed(conversation: &mut Conversation<'_>) -> Result<(), Fault> {
    if conversation.random(2) == 0 { classic::step(conversation) } else { consumer::step(conversation) }
}

/// The reason why a conversation cannot continue.
pub enum Fault {
    /// The answers differ.
    Differs(String),
    /// Both assignments are equally good but name different members, so the two sides diverge from here on.
    Parts,
    /// The test itself failed.
    Broken(String),
}

/// The state of one conversation.
pub struct Conversation<'a> {
    pair: &'a mut Pair,
    seed: u64,
    state: u64,
    /// This is part of every name, which keeps conversations apart.
    name: String,
    /// The state of each client, by its number.
    clients: BTreeMap<u64, u32>,
}

impl Conversation<'_> {
    /// Returns a random number below `n`.
    fn random(&mut self, n: u64) -> u64 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.state;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)) % n
    }

    fn choose<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.random(from.len() as u64) as usize]
    }
}

/// Whether a difference is deliberate, or also occurs between two runs of Kafka.
fn is_known(kind: &str, what: &str, story: &str) -> bool {
    // Kafka fails when the first member of another protocol joins a group that has not completed a rebalance. See
    // `crates/coordinator/src/consumer/migrate.rs`.
    let fails = kind == "mixed" && what.contains("ErrorCode: Kafka -1, Zwirn 0");
    // After the leader leaves, the next leader is the first entry in a map of random ids.
    let has_other_leader = story.contains("LeaveGroup") && what.contains("JoinGroup.Leader: Kafka #");
    // Kafka describes committed state. A group without records appears there only after another group's next record.
    let is_uncommitted = what.contains("GroupState: Kafka \"Dead\", Zwirn \"Empty\"");
    fails || has_other_leader || is_uncommitted
}

/// Runs one step. It compares partition owners at once, because a later change would hide the difference.
fn go_on(conversation: &mut Conversation<'_>, kind: &str, step: Live) -> Result<(), Fault> {
    let stepped = step(conversation);
    if matches!(kind, "consumer" | "mixed") && !matches!(stepped, Err(Fault::Broken(_))) {
        conversation.pair.compare_owners()?;
    }
    stepped
}

struct Options {
    first: u64,
    seeds: u64,
    /// No conversation starts after this time.
    budget: Duration,
    steps: u32,
    only: Vec<String>,
}

pub fn run(root: &Path, args: &[&str]) -> Result<(), String> {
    let mut options = Options { first: 1, seeds: 200, budget: Duration::MAX, steps: STEPS, only: Vec::new() };
    for pair in args.chunks(2) {
        let number = |text: &str| text.parse::<u64>().map_err(|_| USAGE.to_owned());
        match *pair {
            ["--seeds", n] => options.seeds = number(n)?,
            ["--seed", n] => (options.first, options.seeds) = (number(n)?, 1),
            ["--steps", n] => options.steps = u32::try_from(number(n)?).map_err(|_| USAGE.to_owned())?,
            ["--only", kind] if KINDS.iter().any(|(name, _)| *name == kind) => options.only.push(kind.to_owned()),
            _ => return Err(USAGE.to_owned()),
        }
    }
    hold(root, &Env::new(root)?, &options).map(|summary| println!("{summary}"))
}

/// Runs the conversations of CI.
pub fn stage(root: &Path) -> Result<Outcome, String> {
    let options = Options { first: 1, seeds: u64::from(u32::MAX), budget: CI_BUDGET, steps: STEPS, only: Vec::new() };
    let env = Env::new(root)?;
    match &env.kafka {
        Ok(_) => hold(root, &env, &options).map(Outcome::Note),
        Err(missing) => Ok(Outcome::Skipped(missing.clone())),
    }
}

fn hold(root: &Path, env: &Env, options: &Options) -> Result<String, String> {
    let speech = Speech::of(root)?;
    let start = |side: Side| {
        Cluster::serving(env, side, &format!("random-conversations-{}", side.name()), 1, &|_| SETTINGS.to_owned())
    };
    let (theirs, ours) = (start(Side::Kafka)?, start(Side::Zwirn)?);
    let mut pair = Pair::new(speech, [theirs.node(1).port, ours.node(1).port]);
    pair.prepare()?;
    let started = Instant::now();
    let (mut faults, mut conversations, mut parted) = (0, 0, 0);
    for seed in options.first..options.first + options.seeds {
        let (kind, step) = KINDS[(seed % KINDS.len() as u64) as usize];
        if !options.only.is_empty() && !options.only.iter().any(|only| only == kind) {
            continue;
        }
        conversations += 1;
        let mut play = |time: u32| {
            let name = format!("conversation{seed}.{time}.");
            pair.begin(&name);
            let mut conversation = Conversation { pair: &mut pair, seed, state: seed, name, clients: BTreeMap::new() };
            (0..options.steps).try_for_each(|_| go_on(&mut conversation, kind, step))
        };
        // Kafka generates random ids and machines can be slow, so a difference counts only if it repeats.
        let lived = match play(1) {
            Err(Fault::Differs(_) | Fault::Broken(_)) => play(2),
            lived => lived,
        };
        match lived {
            Ok(()) => {}
            Err(Fault::Broken(why)) => return Err(format!("seed {seed} ({kind}): {why}")),
            Err(Fault::Parts) => parted += 1,
            Err(Fault::Differs(what)) if is_known(kind, &what, &pair.story()) => parted += 1,
            Err(Fault::Differs(what)) => {
                println!("seed {seed} ({kind}), after\n{}\n{what}\n", pair.story());
                faults += 1;
            }
        }
        if faults >= FAULTS_MAX || started.elapsed() > options.budget {
            break;
        }
    }
    let seconds = started.elapsed().as_secs_f64();
    let summary = format!(
        "{conversations} conversations, {parted} parted, {} requests in {seconds:.0} s, {faults} faults",
        pair.asked
    );
    if faults > 0 {
        return Err(format!("the answers differ: {summary}"));
    }
    theirs.done();
    ours.done();
    Ok(summary)
}
