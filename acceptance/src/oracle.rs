//! `cargo xtask oracle`: compiles the Java program that calls Kafka's own classes, and compares them with Zwirn's
//! codec.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::jars::Kafka;
use crate::process;
use crate::stages::Outcome;

/// Values per message and version in CI; a nightly run takes thousands.
const VALUES: &str = "24";

/// Passes the command line's options on to the oracle.
pub fn run(root: &Path, args: &[&str]) -> Result<(), String> {
    ask(root, Kafka::get(root)?.libs(), args)
}

pub fn stage(root: &Path) -> Result<Outcome, String> {
    let kafka = match Kafka::get(root) {
        Ok(kafka) => kafka,
        Err(missing) => return Ok(Outcome::Skipped(missing)),
    };
    ask(root, kafka.libs(), &["--values", VALUES])?;
    Ok(Outcome::Note(format!("{VALUES} values of each version")))
}

fn ask(root: &Path, libs: &Path, args: &[&str]) -> Result<(), String> {
    let classes = process::target_dir(root).join("oracle-classes");
    fs::create_dir_all(&classes).map_err(|e| format!("{}: {e}", classes.display()))?;
    let mut javac = Command::new("javac");
    javac.args(["-proc:none", "-nowarn", "-cp"]).arg(libs.join("*")).arg("-d").arg(&classes);
    let sources =
        ["Oracle.java", "RandomValues.java", "StateFiles.java"].map(|name| root.join("acceptance/oracle").join(name));
    process::output({
        javac.args(sources);
        javac
    })?;
    let mut oracle = Command::new(process::dev_program(root, "oracle")?);
    oracle.arg("--classes").arg(&classes).arg("--libs").arg(libs).args(args);
    process::run(oracle)
}
