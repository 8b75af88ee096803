//! Checks the dependencies with cargo-deny and `deny.toml`.

use std::path::Path;
use std::process::Command;

use acceptance::missing::{Missing, download};
use acceptance::process::{cargo, has_program, output};
use acceptance::stages::Outcome;

/// cargo-deny prints this when it has no network.
const NO_DATABASE: &str = "failed to fetch advisory database";

pub fn stage(root: &Path) -> Result<Outcome, String> {
    if let Err(missing) = prepare(root) {
        return Ok(Outcome::Skipped(missing));
    }
    cargo(root, &["deny", "--log-level", "error", "check", "licenses", "bans", "sources"])?;
    Ok(Outcome::Note("licences, bans and sources".to_owned()))
}

pub fn advisories(root: &Path) -> Result<Outcome, String> {
    if let Err(missing) = prepare(root) {
        return Ok(Outcome::Skipped(missing));
    }
    let mut check = Command::new("cargo");
    check.current_dir(root).args(["deny", "--log-level", "error", "check", "advisories"]);
    match output(check) {
        Ok(_) => Ok(Outcome::Passed),
        Err(error) if error.contains(NO_DATABASE) => {
            Ok(Outcome::Skipped(Missing::new("the advisory database cannot be fetched")))
        }
        Err(error) => Err(error),
    }
}

/// cargo-deny reads the crates of all platforms, which a build does not download.
fn prepare(root: &Path) -> Result<(), Missing> {
    if !has_program("cargo-deny") {
        return Err(Missing::new("cargo-deny is not installed").installed_by("cargo install --locked cargo-deny"));
    }
    download(|| cargo(root, &["fetch", "--quiet"]))
}
