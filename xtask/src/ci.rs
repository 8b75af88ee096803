//! `cargo xtask test`: everything CI runs.

use std::path::Path;

use acceptance::process::cargo;
use acceptance::stages::{Outcome, Stage};
use acceptance::{
    clients, compaction, conversations, damage, dump_log, kafka_tests, oracle, page, random_conversations, stories,
    takeover, testkit, tools,
};

use crate::{codegen, deny, fuzz, hot_paths, lanes, package, tidy};

/// Simulated lives of a cluster; a quarter of a second each.
const SIMULATOR_SEEDS: &str = "100";

/// What keeps processors busy, in the order in which a mistake is found soonest.
fn computing() -> Vec<Stage> {
    vec![
        Stage::new("fmt", |root| cargo(root, &["fmt", "--all", "--check"])),
        Stage::new("codegen", |root| codegen::run(root, true)),
        Stage::new("tidy", |root| tidy::run(root, false)),
        Stage::new("clippy", |root| {
            cargo(root, &["clippy", "--quiet", "--workspace", "--all-targets", "--", "-D", "warnings"])
        }),
        Stage::new("deny", deny::stage),
        Stage::new("unit tests", fuzz::stage),
        Stage::new("oracle", oracle::stage),
        Stage::new("compaction", compaction::stage),
        Stage::new("simulator", |root| {
            simulate(root, &["--seeds", SIMULATOR_SEEDS])?;
            simulate(root, &["--causes"])?;
            Ok(Outcome::Note(format!("{SIMULATOR_SEEDS} seeds")))
        }),
        Stage::new("durability", |root| {
            simulate(root, &["--damage-matrix", "--one-in", "6"])?;
            simulate(root, &["--crash-points"])?;
            simulate(root, &["--histories", "200"])
        }),
        Stage::new("whole damage matrix", |root| simulate(root, &["--damage-matrix"])).long(),
        Stage::new("hot paths", hot_paths::stage),
        // Checkers that notice nothing would pass every seed.
        Stage::new("planted faults", |root| simulate(root, &["--mutations"])),
    ]
}

fn simulate(root: &Path, args: &[&str]) -> Result<(), String> {
    cargo(root, &[&["run", "--quiet", "--release", "-p", "simulator", "--"], args].concat())
}

/// What waits for processes most of the time, the longest first. All of it needs the release binary.
fn waiting() -> Vec<Stage> {
    let mut stages = vec![
        Stage::new("release build", |root| {
            cargo(root, &["build", "--quiet", "--release", "-p", "zwirn", "-p", "simulator"])
        }),
        Stage::new("clients", clients::stage),
        Stage::new("logins", clients::logins::stage),
        Stage::new("takeover", takeover::stage),
        Stage::new("tools", tools::stage),
        Stage::new("conversations", conversations::stage),
        Stage::new("kafka tests", kafka_tests::stage),
        Stage::new("random conversations", random_conversations::stage),
        Stage::new("damage", damage::stage),
        Stage::new("dump-log", dump_log::stage),
        Stage::new("packages", package::stage),
        Stage::new("compose files", package::compose_files).long(),
        Stage::new("testkit", testkit::stage),
        Stage::new("manifests", testkit::manifests),
        Stage::new("page", page::stage),
    ];
    stages.extend(stories::stages());
    stages
}

pub fn run(root: &Path, args: &[&str]) -> Result<(), String> {
    let (mut only, mut has_long) = (Vec::new(), false);
    let mut rest = args.iter();
    while let Some(arg) = rest.next() {
        match *arg {
            "--long" => has_long = true,
            "--only" if rest.len() > 0 => only.extend(rest.next()),
            _ => return Err("usage: cargo xtask test [--long] [--only STAGE]...".to_owned()),
        }
    }
    let (mut computing, mut waiting) = (computing(), waiting());
    if let Some(unknown) = only.iter().find(|name| computing.iter().chain(&waiting).all(|stage| stage.name != **name)) {
        return Err(format!("no stage is called {unknown}"));
    }
    for stages in [&mut computing, &mut waiting] {
        stages.retain(|stage| match only[..] {
            [] => has_long || !stage.is_long,
            _ => only.contains(&stage.name),
        });
    }
    match (&computing[..], &waiting[..]) {
        ([stage], []) | ([], [stage]) => lanes::run_one(root, stage),
        _ => lanes::run(computing, waiting),
    }
}
