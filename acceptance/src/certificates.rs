//! `cargo xtask certificates`: checks that Java and Zwirn accept the same generated certificate chains.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::missing::require;
use crate::process;
use crate::stages::Outcome;

/// `--seed N` selects other keys and other random combinations than those of CI.
pub fn run(root: &Path, args: &[&str]) -> Result<(), String> {
    let seed = match args {
        [] => "1",
        ["--seed", seed] => seed,
        _ => return Err("usage: cargo xtask certificates [--seed N]".to_owned()),
    };
    compare(root, seed).map(|summary| println!("{summary}"))
}

pub fn stage(root: &Path) -> Result<Outcome, String> {
    match require(&["java", "javac"]) {
        Ok(()) => compare(root, "1").map(Outcome::Note),
        Err(missing) => Ok(Outcome::Skipped(missing)),
    }
}

fn compare(root: &Path, seed: &str) -> Result<String, String> {
    let classes = process::target_dir(root).join("certificate-classes");
    fs::create_dir_all(&classes).map_err(|e| format!("{}: {e}", classes.display()))?;
    let mut javac = Command::new("javac");
    javac.args(["-proc:none", "-nowarn", "-encoding", "UTF-8", "-d"]).arg(&classes);
    javac.args(
        ["Cert", "Chain", "Chains", "NameChains"]
            .map(|name| root.join(format!("acceptance/oracle/certificates/{name}.java"))),
    );
    process::output(javac)?;
    let mut program = Command::new(process::dev_program(root, "certificates")?);
    program.arg(&classes).arg(seed);
    Ok(process::output(program)?.trim().to_owned())
}
