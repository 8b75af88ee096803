//! `cargo xtask test`: everything CI runs.

use std::path::Path;
use std::process::Command;

use acceptance::env::build_release;
use acceptance::process::{self, cargo, dev_program, target_dir};
use acceptance::stages::{Outcome, Stage};
use acceptance::{
    certificates, chaos, clients, compaction, conversations, damage, dump_log, kafka_tests, oracle, page,
    random_conversations, stories, takeover, testkit, tools,
};

use crate::lanes::Queues;
use crate::report::{self, SkipPolicy};
use crate::turns::{self, Turns};
use crate::{codegen, deny, hot_paths, lanes, lint, package, platforms, request_work, stores, tidy, unit_tests};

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

/// The stages that need only Rust and a C compiler. They share the debug build of `cargo run`.
#[rustfmt::skip]
const QUICK: &[&str] = &[
    "fmt", "codegen", "tidy", "unit tests", "simulator sample", "story by-hand", "story drain", "story roles-apart",
    "story dynamic-quorum", "story disk-replaced", "story refused-at-start", "story listeners", "story partial-listener", "story bad-input",
    "story bad-batches", "story busy-node", "story demo", "story dev", "story dev-secure", "story cut-off",
    "story scrub", "story lost-metadata", "story verify", "story why",
];

/// The CPU-bound stages. Those that find a mistake soonest come first.
fn computing() -> Vec<Stage> {
    let mut stages = vec![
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
        Stage::new("unit tests", unit_tests::stage),
        Stage::new("simulator sample", simulator_sample),
        Stage::new("stores", stores::stage),
        Stage::new("oracle", oracle::stage),
        Stage::new("certificates", certificates::stage),
        Stage::new("compaction", compaction::stage),
        Stage::new("simulator", |root| {
            simulate(root, &["--seeds", SIMULATOR_SEEDS])?;
            for (workload, seeds) in [
                ("streams", "6"),
                ("replacement", "8"),
                ("share", "8"),
                ("tiered", "5"),
                ("small-disks", "6"),
                ("late-messages", "16"),
            ] {
                simulate(root, &["--workload", workload, "--seeds", seeds])?;
            }
            FIXED_SEEDS.iter().try_for_each(|seed| simulate(root, &["--seed", seed]))?;
            simulate(root, &["--causes"])?;
            Ok(Outcome::Note(format!("{SIMULATOR_SEEDS} seeds")))
        }),
        // It uses one core for minutes, so the other core would idle if it came last.
        Stage::new("request work", request_work::stage),
        Stage::new("crash points", |root| simulate(root, &["--crash-points"])),
        Stage::new("damaged files", |root| {
            simulate(root, &["--damage-matrix", "--one-in", "6"])?;
            simulate(root, &["--damage-pairs", "--one-in", "20"])
        }),
        Stage::new("histories", |root| {
            simulate(root, &["--unclean", "300"])?;
            simulate(root, &["--histories", "500"])
        }),
        Stage::new("tiered damage", tiered_damage),
        Stage::new("simulated mirrors", |root| simulate(root, &["--mirrors", "50"])),
        Stage::new("quorum faults", quorum_faults),
        Stage::new("all quorum faults", |root| simulate(root, &["--quorum-faults"])).long(),
        Stage::new("whole damage matrix", |root| simulate(root, &["--damage-matrix"])).long(),
        Stage::new("all damage pairs", |root| simulate(root, &["--damage-pairs"])).long(),
        Stage::new("macos check", platforms::macos_check),
        Stage::new("arm demo", platforms::arm_demo).long(),
        Stage::new("hot paths", hot_paths::stage),
        // Checkers that notice nothing would pass every seed.
        Stage::new("planted faults", |root| simulate(root, &["--mutations"])),
    ];
    stages.extend(unit_tests::group_stages());
    stages
}

/// A seed takes 15 times as long in the debug build, which also checks for overflows.
fn simulator_sample(root: &Path) -> Result<(), String> {
    let mut simulator = Command::new(dev_program(root, "simulator")?);
    simulator.args(["--seeds", "3"]);
    process::run(simulator)
}

fn quorum_faults(root: &Path) -> Result<(), String> {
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
}

fn tiered_damage(root: &Path) -> Result<(), String> {
    simulate(root, &["--tiered-damage", "150"])?;
    // A replica without its snapshots copies the marker of an aborted transaction.
    simulate(root, &["--tiered-damage", "638", "--case", "tiered 638:"])?;
    // A stale follower waits for its own repair, a replica loses its epochs during one, and an epoch's start moves into the remote head.
    for seed in ["211", "287", "250"] {
        simulate(root, &["--tiered-damage", seed, "--case", &format!("tiered {seed}:")])?;
    }
    Ok(())
}

fn simulate(root: &Path, args: &[&str]) -> Result<(), String> {
    build_release(root)?;
    let mut simulator = Command::new(target_dir(root).join("release/simulator"));
    simulator.args(args).current_dir(root);
    process::run(simulator)
}

/// The stages that mostly wait for processes, the longest first.
fn waiting(debug_stories: &[&str]) -> Vec<Stage> {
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
    stages.extend(stories::stages(debug_stories));
    stages
}

#[derive(Default)]
struct Options<'a> {
    is_quick: bool,
    has_due: bool,
    has_long: bool,
    is_release: bool,
    only: Vec<&'a str>,
    policy: SkipPolicy<'a>,
}

impl<'a> Options<'a> {
    fn parse(args: &[&'a str]) -> Result<Options<'a>, String> {
        let mut options = Options::default();
        let mut rest = args.iter();
        while let Some(arg) = rest.next() {
            match *arg {
                "--quick" => options.is_quick = true,
                "--due" => options.has_due = true,
                "--long" => options.has_long = true,
                "--release" => options.is_release = true,
                "--only" if rest.len() > 0 => options.only.extend(rest.next()),
                "--fail-on-skip" => options.policy.fails = true,
                "--allow-skip" if rest.len() > 0 => options.policy.allowed.extend(rest.next()),
                _ => return Err(format!("test does not take {arg} there; `cargo xtask help` lists its options")),
            }
        }
        Ok(options)
    }

    /// Returns all stages. The quick ones come first, because they do not wait for the release build.
    fn stages(&self) -> Queues {
        let debug_stories = if self.is_release { Vec::new() } else { [QUICK, &self.only].concat() };
        let mut stages = [computing(), waiting(&debug_stories)];
        stages.iter_mut().for_each(|stages| stages.sort_by_key(|stage| !QUICK.contains(&stage.name)));
        stages
    }

    fn selects(&self, stage: &Stage) -> bool {
        match self.only[..] {
            [] if self.is_quick && !self.has_due => QUICK.contains(&stage.name),
            [] => self.has_long || !stage.is_long,
            _ => self.only.contains(&stage.name),
        }
    }
}

pub fn run(root: &Path, args: &[&str]) -> Result<(), String> {
    let options = Options::parse(args)?;
    let mut stages = options.stages();
    let slow = Vec::from_iter(turns::slow_stages().flat_map(|(names, _)| names));
    let mut named = options.only.iter().chain(&options.policy.allowed).chain(QUICK).chain(&slow);
    if let Some(unknown) = named.find(|name| stages.iter().flatten().all(|stage| stage.name != **name)) {
        return Err(format!("no stage is called {unknown}; `cargo xtask help` lists the stages"));
    }
    stages.iter_mut().for_each(|stages| stages.retain(|stage| options.selects(stage)));
    // A story that `--only` names may use another build than in CI, so its result is not stored.
    let stored = stages.iter().flatten().map(|stage| stage.name).filter(|_| options.only.is_empty());
    let mut turns = Turns::load(root, &Vec::from_iter(stored))?;
    let deferred = if options.has_due { turns.defer(&mut stages) } else { Queues::default() };
    let reports = match Vec::from_iter(stages.iter().chain(&deferred).flatten())[..] {
        [stage] => vec![lanes::run_here(root, stage)],
        _ => lanes::run(vec![stages, deferred], args, &turns),
    };
    println!("{}", report::summary(&reports));
    report::verdict(&reports, &options.policy)
}

/// Runs one stage for the parent process in [`lanes::run`].
pub fn run_as_child(root: &Path, name: &str, args: &[&str]) -> Result<(), String> {
    let stage = Options::parse(args)?.stages().into_iter().flatten().find(|stage| stage.name == name);
    lanes::run_as_child(root, &stage.ok_or_else(|| format!("no stage is called {name}"))?);
    Ok(())
}

/// Lists the stages for `cargo xtask help`.
pub fn help() -> String {
    let stages = Vec::from_iter(Options::default().stages().into_iter().flatten());
    let list = |title: &str, is_listed: fn(&Stage) -> bool| {
        let names =
            Vec::from_iter(stages.iter().filter(|stage| is_listed(stage)).map(|stage| format!("{:30}", stage.name)));
        let rows = names.chunks(4).map(|row| format!("\n  {}", row.join(" ").trim_end()));
        format!("{title} stages:{}", String::from_iter(rows))
    };
    let quick = list("quick", |stage| QUICK.contains(&stage.name));
    let other = list("other", |stage| !QUICK.contains(&stage.name) && !stage.is_long);
    [quick, other, list("long", |stage| stage.is_long)].join("\n")
}
