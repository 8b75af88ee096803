//! `cargo xtask test`: everything CI runs.

use std::path::Path;
use std::process::Command;

use acceptance::env::build_release;
use acceptance::process::{self, cargo, target_dir};
use acceptance::stages::{Outcome, Stage};
use acceptance::{
    certificates, chaos, clients, compaction, conversations, damage, dump_log, kafka_tests, oracle, page,
    random_conversations, stories, takeover, testkit, tools,
};

use crate::report::{self, SkipPolicy};
use crate::{codegen, deny, fuzz, hot_paths, lanes, lint, package, platforms, request_work, stores, tidy};

const USAGE: &str =
    "usage: cargo xtask test [--quick|--rest] [--long] [--only STAGE]... [--fail-on-skip [--allow-skip STAGE]...]";

/// Each seed takes about a second.
const SIMULATOR_SEEDS: &str = "100";

/// The seeds that once failed.
const FIXED_SEEDS: &[&str] = &[
    "119442",   // A follower of the quorum has to truncate while a sync is pending.
    "411210",   // A damaged batch follows a compaction gap that its source does not have.
    "10072037", // The replicas' agreed retention needs an age check that this broker's own would skip.
    "8995034",  // An empty follower lowers its start, and must not wait for the disk.
    "997038",   // The response to an ACL change arrives after two nodes have restarted.
    "997711",   // A group is downgraded and upgraded again before a cooperative member has revoked its partition.
];

/// The stages that need only Rust and a C compiler, and take a few minutes together once everything is built.
#[rustfmt::skip]
const QUICK: &[&str] = &[
    "fmt", "codegen", "tidy", "clippy", "unit tests", "simulator", "release build", "story by-hand", "story drain", "story roles-apart",
    "story dynamic-quorum", "story disk-replaced", "story refused-at-start", "story listeners", "story partial-listener", "story bad-input",
    "story bad-batches", "story busy-node", "story demo", "story dev", "story dev-secure", "story cut-off",
    "story scrub", "story lost-metadata", "story verify", "story why",
];

/// The CPU-bound stages. Those that find a mistake soonest come first.
fn computing() -> Vec<Stage> {
    vec![
        Stage::new("fmt", |root| cargo(root, &["fmt", "--all", "--check"])),
        Stage::new("codegen", |root| codegen::run(root, true)),
        Stage::new("tidy", |root| tidy::run(root, false)),
        Stage::new("clippy", |root| {
            cargo(root, &["clippy", "--quiet", "--workspace", "--all-targets", "--", "-D", "warnings"])
        }),
        Stage::new("lint", lint::stage),
        Stage::new("lint self-test", lint::self_test).long(),
        Stage::new("deny", deny::stage),
        // Its result changes without a commit, and it needs the advisory database from the internet.
        Stage::new("advisories", deny::advisories).long(),
        Stage::new("unit tests", fuzz::stage),
        Stage::new("stores", stores::stage),
        Stage::new("oracle", oracle::stage),
        Stage::new("certificates", certificates::stage),
        Stage::new("compaction", compaction::stage),
        Stage::new("simulator", |root| {
            simulate(root, &["--seeds", SIMULATOR_SEEDS])?;
            for (workload, seeds) in
                [("streams", "6"), ("replacement", "8"), ("share", "8"), ("tiered", "5"), ("late-messages", "16")]
            {
                simulate(root, &["--workload", workload, "--seeds", seeds])?;
            }
            FIXED_SEEDS.iter().try_for_each(|seed| simulate(root, &["--seed", seed]))?;
            simulate(root, &["--causes"])?;
            Ok(Outcome::Note(format!("{SIMULATOR_SEEDS} seeds")))
        }),
        // It uses one core for minutes, so the other core would idle if it came last.
        Stage::new("request work", request_work::stage),
        Stage::new("durability", durability),
        Stage::new("simulated mirrors", |root| simulate(root, &["--mirrors", "50"])),
        Stage::new("quorum faults", |root| {
            // The sample below can miss the examples of the limits, and the cases that once failed.
            for case in [
                "limit",
                "Static3 Whole Leader:NoQuorumState Lagging",
                "Static3 Whole Leader:NoDirectory+Follower:NewDisk Lagging Kill:",
                "Dynamic1 Trimmed Broker:CutSnapshot Running Kill:",
                "Static3 Trimmed Follower:OlderCopy+OtherFollower:OlderCopy Lagging Clean:",
                "Static3 Trimmed Leader:OlderCopy+Broker:NewDisk Lagging PowerLoss:",
                "Static3 Whole Follower:OlderCopy Lagging PowerLoss:",
                "Static1 Whole Leader:CutAtBatch Restart PowerLoss:",
                "Static1 Whole Leader:OlderCopy+Broker:OlderCopy Running Clean:",
                "Static3 Trimmed Follower:OlderCopy+OtherFollower:NoQuorumState Running Clean:",
                "Dynamic3 Whole Follower:OlderCopy+OtherFollower:NoQuorumState Running Clean:",
                "Static3 Whole Follower:NoQuorumState+OtherFollower:CutAtBatch Lagging Kill:",
                // Only the comparison of the last committed batch protects the brokers in these cases.
                "Overtaking",
            ] {
                simulate(root, &["--quorum-faults", "--case", case])?;
            }
            simulate(root, &["--quorum-faults", "--one-in", "40"])
        }),
        Stage::new("all quorum faults", |root| simulate(root, &["--quorum-faults"])).long(),
        Stage::new("whole damage matrix", |root| simulate(root, &["--damage-matrix"])).long(),
        Stage::new("all damage pairs", |root| simulate(root, &["--damage-pairs"])).long(),
        Stage::new("macos check", platforms::macos_check),
        Stage::new("arm demo", platforms::arm_demo).long(),
        Stage::new("hot paths", hot_paths::stage),
        // Checkers that notice nothing would pass every seed.
        Stage::new("planted faults", |root| simulate(root, &["--mutations"])),
    ]
}

fn durability(root: &Path) -> Result<(), String> {
    simulate(root, &["--damage-matrix", "--one-in", "6"])?;
    simulate(root, &["--damage-pairs", "--one-in", "20"])?;
    simulate(root, &["--crash-points"])?;
    simulate(root, &["--unclean", "300"])?;
    simulate(root, &["--tiered-damage", "150"])?;
    // A replica without its snapshots copies the marker of an aborted transaction.
    simulate(root, &["--tiered-damage", "638", "--case", "tiered 638:"])?;
    // A stale follower waits for its own repair, a replica loses its epochs during one, and an epoch's start moves into the remote head.
    for seed in ["211", "287", "250"] {
        simulate(root, &["--tiered-damage", seed, "--case", &format!("tiered {seed}:")])?;
    }
    simulate(root, &["--histories", "500"])
}

fn simulate(root: &Path, args: &[&str]) -> Result<(), String> {
    build_release(root)?;
    let mut simulator = Command::new(target_dir(root).join("release/simulator"));
    simulator.args(args).current_dir(root);
    process::run(simulator)
}

/// The stages that mostly wait for processes, the longest first. All of them need the release binary.
fn waiting() -> Vec<Stage> {
    let mut stages = vec![
        Stage::new("release build", build_release),
        Stage::new("chaos", chaos::stage).long(),
        Stage::new("clients", clients::stage),
        Stage::new("older share consumers", clients::older_queues_stage).long(),
        Stage::new("logins", clients::logins::stage),
        Stage::new("takeover tiered", takeover::tiered_stage),
        Stage::new("takeover", takeover::stage),
        Stage::new("tools", tools::stage),
        Stage::new("share tools", tools::share_stage).long(),
        Stage::new("streams tools", tools::streams_stage).long(),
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
        Stage::new("portable demo", platforms::portable_demo),
    ];
    stages.extend(stories::stages());
    stages
}

pub fn run(root: &Path, args: &[&str]) -> Result<(), String> {
    let (mut only, mut has_long, mut is_quick) = (Vec::new(), false, None);
    let mut policy = SkipPolicy::default();
    let mut rest = args.iter();
    while let Some(arg) = rest.next() {
        match *arg {
            "--quick" | "--rest" => is_quick = Some(*arg == "--quick"),
            "--long" => has_long = true,
            "--only" if rest.len() > 0 => only.extend(rest.next()),
            "--fail-on-skip" => policy.fails = true,
            "--allow-skip" if rest.len() > 0 => policy.allowed.extend(rest.next()),
            _ => return Err(USAGE.to_owned()),
        }
    }
    let (mut computing, mut waiting) = (computing(), waiting());
    let mut named = only.iter().chain(&policy.allowed).chain(QUICK);
    if let Some(unknown) = named.find(|name| computing.iter().chain(&waiting).all(|stage| stage.name != **name)) {
        return Err(format!("no stage is called {unknown}"));
    }
    for stages in [&mut computing, &mut waiting] {
        stages.retain(|stage| match only[..] {
            [] => {
                (has_long || !stage.is_long) && is_quick.is_none_or(|is_quick| is_quick == QUICK.contains(&stage.name))
            }
            _ => only.contains(&stage.name),
        });
    }
    let reports = match (&computing[..], &waiting[..]) {
        ([stage], []) | ([], [stage]) => vec![lanes::run_here(root, stage)],
        _ => lanes::run(computing, waiting),
    };
    println!("{}", report::summary(&reports));
    report::verdict(&reports, &policy)
}

/// Runs one stage for the parent process in [`lanes::run`].
pub fn run_as_child(root: &Path, name: &str) -> Result<(), String> {
    let stage = computing().into_iter().chain(waiting()).find(|stage| stage.name == name);
    lanes::run_as_child(root, &stage.ok_or_else(|| format!("no stage is called {name}"))?);
    Ok(())
}
