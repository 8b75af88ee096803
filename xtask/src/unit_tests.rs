//! The stages that run `cargo test`. Each test belongs to the first group that matches its name, and otherwise to the stage `unit tests`.

use std::path::Path;

use acceptance::process::{WORKSPACE, cargo_command, run};
use acceptance::stages::Stage;

/// The groups that take minutes, and the texts that select their tests.
const GROUPS: &[(&str, &[&str])] = &[
    ("tiered tests", &["tiered"]),
    ("share tests", &["share_"]),
    ("mirror tests", &["mirror"]),
    ("damage tests", &["damage::", "scrub::", "quarantine::", "rebuild::"]),
    ("limit tests", &["limits::", "batch_workers::", "rights_is_limited", "too_many_offsets"]),
    ("fuzz tests", &["seeds_and_their_mutations"]),
];
/// The number of mutated inputs for each fuzz target. libFuzzer finds more, but cargo-fuzz and a nightly build would take too long.
const FUZZ_INPUTS: &str = "250";

pub fn stage(root: &Path) -> Result<(), String> {
    test(root, &[], &[], GROUPS)
}

pub fn group_stages() -> impl Iterator<Item = Stage> {
    let groups = GROUPS.iter().enumerate();
    groups.map(|(index, (name, texts))| Stage::new(name, move |root| test(root, &["--tests"], texts, &GROUPS[..index])))
}

fn test(root: &Path, targets: &[&str], texts: &[&str], skipped: &[(&str, &[&str])]) -> Result<(), String> {
    let mut command = cargo_command(root, &["test", "--quiet", "--no-fail-fast"]);
    command.args(WORKSPACE).args(targets).arg("--").args(texts).env("FUZZ_INPUTS", FUZZ_INPUTS);
    command.args(skipped.iter().flat_map(|(_, texts)| *texts).flat_map(|text| ["--skip", text]));
    run(command)
}
