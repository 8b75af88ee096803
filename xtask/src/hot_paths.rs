//! Counts a node's instructions per request with callgrind, while `simulator --hot-path` sends a fixed workload. The
//! expected counts are committed, so a slower hot path fails CI.

use std::path::Path;
use std::process::Command;

use acceptance::missing::require;
use acceptance::process::{self, target_dir};
use acceptance::stages::Outcome;

const COUNTS: &str = "xtask/instructions.txt";
const HEAD: &str = "# Instructions of all three nodes for one request, by callgrind: `cargo xtask hot-paths`.\n\
                    # What is more on purpose, or less, is written by `cargo xtask hot-paths --write`.\n";
const PATHS: [&str; 4] = ["produce", "replicate", "replicate-single", "fetch"];
/// A different compiler alone changes the counts by this much.
const TOLERANCE: f64 = 0.05;
/// Only the node's functions count. The rest is the simulator and its disks.
pub const NODE: [&str; 4] = [
    "broker::node::Node::turn",
    "broker::node::Node::link_frame",
    "broker::node::requests::*::frame",
    "broker::node::work::*::done",
];

pub fn stage(root: &Path) -> Result<Outcome, String> {
    if let Err(missing) = require(&["valgrind"]) {
        return Ok(Outcome::Skipped(missing));
    }
    check(root, false).map(Outcome::Note)
}

pub fn run(root: &Path, is_written: bool) -> Result<(), String> {
    println!("{}", check(root, is_written)?);
    Ok(())
}

fn check(root: &Path, is_written: bool) -> Result<String, String> {
    acceptance::env::build_release(root)?;
    let file = root.join(COUNTS);
    let known = std::fs::read_to_string(&file).unwrap_or_default();
    let known = |path: &str| known.lines().find_map(|line| line.strip_prefix(path)?.trim().parse::<f64>().ok());
    let (mut text, mut shown, mut faults) = (HEAD.to_owned(), Vec::new(), Vec::new());
    for path in PATHS {
        let count = count(root, path)?;
        text.push_str(&format!("{path} {count}\n"));
        shown.push(format!("{path} {count}"));
        let change = known(path).map_or(f64::INFINITY, |known| count as f64 / known - 1.0);
        if change.abs() > TOLERANCE {
            faults.push(format!("{path} takes {count} instructions, {:+.1} % of what {COUNTS} says", change * 100.0));
        }
    }
    if is_written {
        std::fs::write(&file, text).map_err(|e| format!("{}: {e}", file.display()))?;
    } else if !faults.is_empty() {
        let help = "`cargo xtask hot-paths --write` writes the new counts, if they are wanted; the commit says why.\n\
                    Where they come from: callgrind_annotate --inclusive=yes target/hot-paths/NAME.out";
        return Err(format!("{}\n{help}", faults.join("\n")));
    }
    Ok(shown.join(", "))
}

/// Returns the instructions per request.
fn count(root: &Path, path: &str) -> Result<u64, String> {
    let dir = target_dir(root).join("hot-paths");
    std::fs::create_dir_all(&dir).map_err(|e| format!("{}: {e}", dir.display()))?;
    let out = dir.join(format!("{path}.out"));
    let mut command = Command::new("valgrind");
    command.arg("--tool=callgrind").arg(format!("--callgrind-out-file={}", out.display()));
    command.arg("--zero-before=simulator::hot_paths::counted*");
    command.args(NODE.map(|function| format!("--toggle-collect={function}*")));
    command.arg(target_dir(root).join("release/simulator")).args(["--hot-path", path]);
    let requests = process::output(command)?;
    let requests: u64 = requests.trim().parse().map_err(|_| format!("the simulator printed: {requests}"))?;
    let text = std::fs::read_to_string(&out).map_err(|e| format!("{}: {e}", out.display()))?;
    let total = text.lines().rev().find_map(|line| line.strip_prefix("totals: ")?.trim().parse::<u64>().ok());
    match total {
        Some(total) if total > 0 => Ok(total / requests),
        _ => Err(format!("callgrind has counted nothing in {}", NODE.join(", "))),
    }
}
