//! A story does what a user would do, with real processes and with Zwirn's and Apache Kafka's tools. It starts nodes,
//! injects faults or bad input, and checks the guarantees.
//!
//! A story that lacks a prerequisite calls [`Env::skip`] or [`Env::skip_story`]. Each story has a directory under
//! `target/stories`, which is kept if the story fails. Every wait has a limit, and every process is stopped by its id.

mod admin;
mod bad_input;
mod balanced;
mod batches;
mod busy;
mod by_hand;
mod compaction;
mod consumer_groups;
mod cut_off;
mod dev;
mod disasters;
mod disks;
mod drain;
mod faults;
mod gates;
mod hanging_transactions;
mod kafka_tools;
mod kerberos;
mod kraft_version;
mod kubernetes;
mod listeners;
mod lost_metadata;
mod mirror;
mod monitoring;
mod move_dirs;
mod oauth;
mod older;
mod producer;
mod quarantine;
mod reassign;
mod releases;
mod scrub;
mod secured;
mod shapes;
mod share_move;
mod slow_disk;
mod streams_groups;
mod swap;
mod takeover_check;
mod tiered;
mod tls;
mod transactions;
mod verify;
mod voters;
mod watchdog;
mod why;

use std::path::Path;

pub use disks::http_get;
pub use releases::record_release;

use crate::cluster;
use crate::env::{Env, FORCED_THREADS, Side, Variables, expect, wait_until};
use crate::jars::Kafka;
use crate::process;
use crate::stages::{Outcome, Stage};
use crate::wire;

/// A story adds its figures and remarks to the notes. The table shows the last one.
type Story = fn(&Env, &mut Vec<String>) -> Result<(), String>;

/// Each story's name, whether it needs Apache Kafka, and its function.
const STORIES: &[(&str, bool, Story)] = &[
    ("story by-hand", false, by_hand::story),
    ("story same-as-kafka", true, by_hand::same_as_kafka),
    ("story kafka-tools", true, kafka_tools::story),
    ("story producer-perf", true, kafka_tools::producer_perf),
    ("story kcat", false, kafka_tools::kcat),
    ("story tls", true, tls::story),
    ("story secured", true, secured::story),
    ("story oauth", true, oauth::story),
    ("story kerberos", true, kerberos::story),
    ("story leader-killed", true, faults::leader_killed),
    ("story leader-stopped", true, faults::leader_stopped),
    ("story all-killed", true, faults::all_killed),
    ("story bad-minute", true, faults::bad_minute),
    ("story reassign", true, reassign::story),
    ("story drain", false, drain::story),
    ("story move-dirs", true, move_dirs::story),
    ("story move-dirs-swap", true, move_dirs::swapped),
    ("story compaction", true, compaction::story),
    ("story tiered", true, tiered::story),
    ("story tiered-kafka", true, tiered::on_kafka),
    ("story mirror-drill", true, mirror::drill::story),
    ("story mirror-guards", true, mirror::guards::story),
    ("story mirror-kafka", true, mirror::kafka::story),
    ("story mirror-recovery", false, mirror::recovery::story),
    ("story mirror-zookeeper", true, mirror::zookeeper::story),
    ("story monitoring", false, monitoring::story),
    ("story kubernetes", false, kubernetes::story),
    ("story disk-full", false, disks::full),
    ("story disk-full-kafka", true, disks::full_among_jvms),
    ("story slow-disk", false, slow_disk::story),
    ("story watchdog", false, watchdog::story),
    ("story disk-gone", false, disks::gone),
    ("story disk-gone-kafka", true, disks::gone_among_jvms),
    ("story admin", true, admin::story),
    ("story thousand-partitions", false, faults::thousand_partitions),
    ("story roles-apart", false, shapes::roles_apart),
    ("story dynamic-quorum", false, shapes::dynamic_quorum),
    ("story disk-replaced", false, shapes::disk_replaced),
    ("story voters", false, voters::story),
    ("story kraft-version", true, kraft_version::story),
    ("story segments", false, shapes::segments),
    ("story refused-at-start", false, shapes::refused_at_start),
    ("story listeners", false, listeners::story),
    ("story partial-listener", false, listeners::partial),
    ("story cut-off", false, cut_off::story),
    ("story load-balancer", false, balanced::story),
    ("story bad-input", false, bad_input::story),
    ("story bad-batches", false, batches::story),
    ("story busy-node", false, busy::story),
    ("story consumer-groups", true, consumer_groups::story),
    ("story share-move", true, share_move::story),
    ("story streams-groups", true, streams_groups::story),
    ("story transactions", true, transactions::story),
    ("story hanging-transactions", true, hanging_transactions::story),
    ("story takeover-check", true, takeover_check::story),
    ("story swap", true, swap::swapped),
    ("story swap-dynamic", true, swap::swapped_dynamic),
    ("story swap-mixed", true, swap::mixed),
    ("story demo", false, faults::demo),
    ("story dev", false, dev::story),
    ("story dev-secure", false, dev::secure),
    ("story quarantine", false, quarantine::story),
    ("story releases", false, releases::story),
    ("story scrub", false, scrub::story),
    ("story scrub-kafka", true, scrub::among_jvms),
    ("story disasters", false, disasters::story),
    ("story lost-metadata", false, lost_metadata::story),
    ("story verify", false, verify::story),
    ("story why", false, why::story),
];

/// These run only with `--long`, because shorter stories, `takeover` or the simulator cover the same ground.
const LONG: [&str; 17] = [
    "story mirror-zookeeper",
    "story tiered-kafka",
    "story share-move",
    "story streams-groups",
    "story scrub-kafka",
    "story monitoring",
    "story kubernetes",
    "story producer-perf",
    "story leader-stopped",
    "story bad-minute",
    "story move-dirs-swap",
    "story compaction",
    "story disk-gone-kafka",
    "story segments",
    "story swap",
    "story swap-dynamic",
    "story swap-mixed",
];

/// With `--long`, each of these stages repeats the story of the same name with [`FORCED_THREADS`].
const THREADED: &[&str] = &[
    "threaded story tls",
    "threaded story secured",
    "threaded story oauth",
    "threaded story leader-killed",
    "threaded story all-killed",
    "threaded story drain",
    "threaded story slow-disk",
    "threaded story watchdog",
    "threaded story listeners",
    "threaded story bad-input",
    "threaded story bad-batches",
    "threaded story consumer-groups",
    "threaded story transactions",
    "threaded story tiered",
    "threaded story mirror-drill",
    "threaded story verify",
    "threaded story why",
];

/// Each story is a stage. Those in `debug_stories` use the debug build.
pub fn stages(debug_stories: &[&str]) -> impl Iterator<Item = Stage> {
    let stage = |name: &'static str, (_, needs_kafka, story): (&str, bool, Story), variables: Variables| {
        let profile = if debug_stories.contains(&name) { "dev" } else { "release" };
        Stage::new(name, move |root| tell(Env::of_profile(root, profile)?, needs_kafka, story, variables))
    };
    let plain = STORIES.iter().map(move |row| {
        let stage = stage(row.0, *row, &[]);
        if LONG.contains(&row.0) { stage.long() } else { stage }
    });
    plain.chain(THREADED.iter().map(move |name| {
        let row = STORIES.iter().find(|row| name.strip_prefix("threaded ") == Some(row.0));
        stage(name, *row.expect("the stage names a story"), FORCED_THREADS).long()
    }))
}

fn tell(mut env: Env, needs_kafka: bool, story: Story, variables: Variables) -> Result<Outcome, String> {
    env.node_variables = variables;
    if let (true, Err(why)) = (needs_kafka, &env.kafka) {
        return Ok(Outcome::Skipped(why.clone()));
    }
    let mut notes = Vec::new();
    let result = story(&env, &mut notes);
    for note in &notes {
        println!("    {note}");
    }
    result?;
    let skips = env.take_skips();
    if let Some(whole) = skips.iter().find(|skip| skip.part.is_empty()) {
        return Ok(Outcome::Skipped(whole.missing.clone()));
    }
    Ok(match notes.pop() {
        None if skips.is_empty() => Outcome::Passed,
        note => Outcome::of_parts(note.unwrap_or_else(|| "the other checks".to_owned()), skips),
    })
}

/// `cargo xtask swap [--steps N] [--seed N] [--version X [--release R]]`.
pub fn swap(root: &Path, args: &[&str]) -> Result<(), String> {
    const USAGE: &str = "usage: cargo xtask swap [--steps N] [--seed N] [--version X [--release R]]";
    let (mut steps, mut seed) = (20, u64::from(std::process::id()));
    let (mut version, mut release) = (None, None);
    for pair in args.chunks(2) {
        match *pair {
            ["--steps", n] => steps = n.parse().map_err(|e| format!("--steps {n}: {e}"))?,
            ["--seed", n] => seed = n.parse().map_err(|e| format!("--seed {n}: {e}"))?,
            ["--version", text] => version = Some(text),
            ["--release", text] => release = Some(text),
            _ => return Err(USAGE.to_owned()),
        }
    }
    let env = Env::new(root)?;
    let mut notes = Vec::new();
    let result = match version {
        Some(version) => {
            let kafka = Kafka::of_version(root, version)?;
            older::story(&env, &older::Older { kafka, release }, seed, steps, &mut notes)
        }
        None => swap::wander(&env, seed, steps, &mut notes),
    };
    notes.iter().for_each(|note| println!("{note}"));
    result
}
