//! Holds random conversations of group members and transactional producers with Apache Kafka and Zwirn side by side. A
//! seed generates requests over several connections, each based on the earlier responses. A conversation ends at the
//! first difference, which is a fault unless Kafka gives Zwirn's response in a replay.

mod classic;
mod consumer;
mod groups;
mod pair;
mod patterns;
mod transactions;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Instant;

use crate::cluster::Cluster;
use crate::env::{Env, Side};
use crate::stages::Outcome;
use pair::{Pair, Speech};

const USAGE: &str = "usage: cargo xtask random-conversations [--seeds N] [--seed N] [--steps N] [--only KIND]...";
/// CI holds the same conversations on every machine.
const CI_SEEDS: u64 = 100;
/// After a difference, Kafka gets this many replays in which to give Zwirn's response.
const REPLAYS_MAX: u32 = 3;
/// A conversation that parts compares nothing from there on, so only this share of a run may part.
const PARTED_PERCENT_MAX: usize = 25;
/// A smaller run is allowed as many parted conversations as one of this size.
const SAMPLE_MIN: usize = 50;
const STEPS: u32 = 40;
/// The run stops after this many faults, because differences of one kind repeat.
const FAULTS_MAX: usize = 12;
/// Only requests may change state, because timers would not fire at the same moment on both sides. With one thread
/// of each kind, a node handles the requests of different connections in the order in which it reads them.
const SETTINGS: &str = "\
    group.initial.rebalance.delay.ms=0\n\
    group.min.session.timeout.ms=1000\n\
    group.consumer.assignment.interval.ms=0\n\
    group.consumer.assignor.offload.enable=false\n\
    num.network.threads=1\n\
    num.io.threads=1\n\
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
    /// The two sides diverge from here on, for an accepted cause.
    Parts(&'static str),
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

/// Both assignments are equally good but name different members.
const TIE: &str = "tie between assignments";

/// Tests the kind of a conversation, its difference and its requests.
type Symptom = fn(&str, &str, &str) -> bool;
/// The differences that are deliberate, or that depend on Kafka's random ids.
const KNOWN: [(&str, Symptom); 3] = [
    // Kafka fails when the first member of another protocol joins a group that has not completed a rebalance. See
    // `crates/coordinator/src/consumer/migrate.rs`.
    ("early upgrade", |kind, what, _| kind == "mixed" && what.contains("ErrorCode: Kafka -1, Zwirn 0")),
    // After the leader leaves, the next leader is the first entry in a map of random ids.
    ("other leader", |_, what, story| story.contains("LeaveGroup") && what.contains("JoinGroup.Leader: Kafka #")),
    // Kafka describes committed state. A group without records appears there only after another group's next record.
    ("uncommitted group", |_, what, _| what.contains("GroupState: Kafka \"Dead\", Zwirn \"Empty\"")),
];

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
    steps: u32,
    only: Vec<String>,
}

pub fn run(root: &Path, args: &[&str]) -> Result<(), String> {
    let mut options = Options { first: 1, seeds: 200, steps: STEPS, only: Vec::new() };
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
    let options = Options { first: 1, seeds: CI_SEEDS, steps: STEPS, only: Vec::new() };
    let env = Env::new(root)?;
    match &env.kafka {
        Ok(_) => hold(root, &env, &options).map(Outcome::Note),
        Err(missing) => Ok(Outcome::Skipped(missing.clone())),
    }
}

/// Holds a seed's conversation under a name that is new for each `attempt`.
fn play(pair: &mut Pair, seed: u64, steps: u32, attempt: u32) -> Result<(), Fault> {
    let (kind, step) = kind_of(seed);
    let name = format!("conversation{seed}.{attempt}.");
    pair.begin(&name);
    let mut conversation = Conversation { pair, seed, state: seed, name, clients: BTreeMap::new() };
    let result = (0..steps).try_for_each(|_| go_on(&mut conversation, kind, step));
    let Err(Fault::Differs(what)) = result else { return result };
    let story = pair.story();
    Err(match KNOWN.iter().find(|(_, has_symptom)| has_symptom(kind, &what, &story)) {
        Some((cause, _)) => Fault::Parts(cause),
        None => Fault::Differs(format!("after\n{story}\n{what}")),
    })
}

/// A replay replaces a conversation with a difference only if Kafka contradicts itself and gives Zwirn's response. What
/// Zwirn does in the replay excuses nothing. `varying` collects the seeds of such replays.
fn judge(pair: &mut Pair, seed: u64, steps: u32, varying: &mut Vec<u64>) -> Result<(), Fault> {
    let mut result = play(pair, seed, steps, 0);
    let mut transcript = pair.take_transcript();
    for attempt in 1..=REPLAYS_MAX {
        let Err(Fault::Differs(what)) = &result else { break };
        let replay = play(pair, seed, steps, attempt);
        if pair.kafka_has_matched(&transcript) {
            println!("seed {seed}: Kafka's own answers vary {what}\n");
            varying.push(seed);
            (result, transcript) = (replay, pair.take_transcript());
        }
    }
    result
}

fn kind_of(seed: u64) -> (&'static str, Live) {
    KINDS[(seed % KINDS.len() as u64) as usize]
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
    let (mut faults, mut conversations, mut varying) = (0, 0, Vec::new());
    let mut causes: BTreeMap<&str, usize> = KNOWN.iter().map(|(cause, _)| (*cause, 0)).chain([(TIE, 0)]).collect();
    for seed in options.first..options.first + options.seeds {
        let (kind, _) = kind_of(seed);
        if !options.only.is_empty() && !options.only.iter().any(|only| only == kind) {
            continue;
        }
        conversations += 1;
        match judge(&mut pair, seed, options.steps, &mut varying) {
            Ok(()) => {}
            Err(Fault::Broken(why)) => return Err(format!("seed {seed} ({kind}): {why}")),
            Err(Fault::Parts(cause)) => *causes.entry(cause).or_default() += 1,
            Err(Fault::Differs(what)) => {
                println!("seed {seed} ({kind}), {what}\n");
                faults += 1;
            }
        }
        if faults >= FAULTS_MAX {
            break;
        }
    }
    let (seconds, parted) = (started.elapsed().as_secs_f64(), causes.values().sum::<usize>());
    let causes: Vec<String> = causes.iter().map(|(cause, count)| format!("{cause}: {count}")).collect();
    let mut summary = format!(
        "{conversations} conversations, {parted} parted ({}), {} requests in {seconds:.0} s, {faults} faults",
        causes.join(", "),
        pair.asked
    );
    if !varying.is_empty() {
        summary += &format!("; Kafka's own answers vary with the seeds {varying:?}");
    }
    if faults > 0 {
        return Err(format!("the answers differ: {summary}"));
    }
    // Some kinds part more often than others, so the bound holds only for the whole mix.
    if options.only.is_empty() && parted * 100 > PARTED_PERCENT_MAX * SAMPLE_MIN.max(conversations) {
        return Err(format!("more than {PARTED_PERCENT_MAX} % of the conversations parted: {summary}"));
    }
    theirs.done();
    ours.done();
    Ok(summary)
}
