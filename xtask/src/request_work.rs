//! Counts the instructions of the most expensive requests of every API with callgrind, at two sizes. The work must grow no faster
//! than the request, and stay below a bound for each element.

use std::path::Path;
use std::process::Command;

use acceptance::missing::require;
use acceptance::process::{self, target_dir};
use acceptance::stages::Outcome;

use crate::hot_paths::NODE;

/// Ten times the elements may take this many times the instructions. Ordered maps add a logarithm.
const GROWTH_MAX: u64 = 16;
/// The turns during which a request waits do not depend on its size.
const WAITING_INSTRUCTIONS: u64 = 6_000_000;
const ELEMENT_INSTRUCTIONS_MAX: u64 = 12_000;
/// These need a right to change the cluster, and validate or hash each element.
const COSTLY: [&str; 5] =
    ["AlterConfigs ", "IncrementalAlterConfigs ", "CreateAcls ", "AlterUserScramCredentials ", "AlterReplicaLogDirs "];
const COSTLY_FACTOR: u64 = 6;
/// These responses are built in slices, so a costly element delays nobody.
const SLICED: [&str; 10] = [
    "DescribeConfigs ",
    "DescribeGroups ",
    "ConsumerGroupDescribe ",
    "ShareGroupDescribe ",
    "StreamsGroupDescribe ",
    "DescribeProducers ",
    "DescribeTransactions ",
    "OffsetFetch v8 groups ",
    "OffsetFetch v10 groups ",
    "FindCoordinator ",
];

pub fn stage(root: &Path) -> Result<Outcome, String> {
    if let Err(missing) = require(&["valgrind"]) {
        return Ok(Outcome::Skipped(missing));
    }
    acceptance::env::build_release(root)?;
    check(root, "").map(Outcome::Note)
}

/// Prints the counts of the requests whose description contains `only`.
pub fn run(root: &Path, only: &str) -> Result<(), String> {
    acceptance::env::build_release(root)?;
    println!("{}", check(root, only)?);
    Ok(())
}

fn check(root: &Path, only: &str) -> Result<String, String> {
    let out = target_dir(root).join("request-work.out");
    let mut command = Command::new("valgrind");
    command.args(["--tool=callgrind", "--combine-dumps=yes", "--dump-line=no"]);
    command.arg(format!("--callgrind-out-file={}", out.display()));
    // The first count of each node includes its start, which only makes that request's growth look smaller.
    command.arg("--dump-after=simulator::extreme_requests::counted*");
    command.args(NODE.map(|function| format!("--toggle-collect={function}*")));
    command.arg(target_dir(root).join("release/simulator")).args(["--extreme-requests", only]);
    let printed = process::output(command)?;
    let text = std::fs::read_to_string(&out).map_err(|e| format!("{}: {e}", out.display()))?;
    let counts = text.lines().filter_map(|line| line.strip_prefix("totals: ")?.trim().parse::<u64>().ok());
    let counted: Vec<(&str, u64)> = printed.lines().zip(counts).collect();
    if counted.is_empty() || counted.len() < printed.lines().count() || counted.iter().any(|(_, count)| *count == 0) {
        return Err(format!("callgrind has counted nothing for some requests; see {}", out.display()));
    }
    let (mut faults, mut shown) = (Vec::new(), String::new());
    for [(_, small), (line, large)] in counted.as_chunks().0 {
        let (elements, request) = line.split_once(' ').ok_or_else(|| format!("the simulator printed: {line}"))?;
        let each =
            large.saturating_sub(*small) * 10 / 9 / elements.parse::<u64>().map_err(|e| format!("{line}: {e}"))?;
        let summary = format!("{request}: {small} instructions, then {large}, or {each} for each element");
        let factor = if COSTLY.iter().any(|api| request.starts_with(api)) { COSTLY_FACTOR } else { 1 };
        let is_sliced = SLICED.iter().any(|api| request.starts_with(api));
        if *large > GROWTH_MAX * small + WAITING_INSTRUCTIONS
            || (each > factor * ELEMENT_INSTRUCTIONS_MAX && !is_sliced)
        {
            faults.push(summary.clone());
        }
        if !only.is_empty() {
            shown.push_str(&format!("{summary}\n"));
        }
    }
    if !faults.is_empty() {
        return Err(format!("{shown}These requests take too much work:\n{}", faults.join("\n")));
    }
    Ok(format!("{shown}{} requests take work in proportion to their size", counted.len() / 2))
}
