//! `cargo xtask compaction`: compacts the same logs with Kafka's cleaner and with Zwirn's, and compares the results.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::jars::Kafka;
use crate::process;
use crate::stages::Outcome;

/// The number of log directories in CI.
const ROUNDS: &str = "8";

/// Accepts `--rounds N` and `--seed N`.
pub fn run(root: &Path, args: &[&str]) -> Result<(), String> {
    compare(root, Kafka::get(root)?.libs(), args)
}

pub fn stage(root: &Path) -> Result<Outcome, String> {
    match Kafka::get(root) {
        Ok(kafka) => {
            compare(root, kafka.libs(), &["--rounds", ROUNDS]).map(|()| Outcome::Note(format!("{ROUNDS} logs")))
        }
        Err(missing) => Ok(Outcome::Skipped(missing)),
    }
}

fn compare(root: &Path, libs: &Path, args: &[&str]) -> Result<(), String> {
    let classes = process::target_dir(root).join("compaction-classes");
    let work = process::target_dir(root).join("compaction");
    compile(root, libs, &classes)?;
    let mut program = Command::new(process::dev_program(root, "compaction")?);
    program.arg("--classes").arg(&classes).arg("--libs").arg(libs).arg("--work").arg(&work).args(args);
    process::run(program)
}

fn compile(root: &Path, libs: &Path, classes: &Path) -> Result<(), String> {
    fs::create_dir_all(classes).map_err(|e| format!("{}: {e}", classes.display()))?;
    let mut javac = Command::new("javac");
    javac.args(["-proc:none", "-nowarn", "-cp"]).arg(libs.join("*")).arg("-d").arg(classes);
    javac.arg(root.join("acceptance/oracle/Compaction.java"));
    process::output(javac).map(drop)
}
