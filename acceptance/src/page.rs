//! The page of the HTTP endpoint, clicked through in a headless browser: `npm test` of `crates/console/page`.

use std::path::Path;
use std::process::Command;

use crate::env::release_binary;
use crate::missing::require;
use crate::process::output;
use crate::stages::Outcome;

pub fn stage(root: &Path) -> Result<Outcome, String> {
    if let Err(missing) = require(&["node", "chromedriver", "chromium"]) {
        return Ok(Outcome::Skipped(missing));
    }
    let mut test = Command::new("node");
    test.arg("test.mjs").current_dir(root.join("crates/console/page")).env("ZWIRN", release_binary(root)?);
    output(test).map(|_| Outcome::Passed)
}
