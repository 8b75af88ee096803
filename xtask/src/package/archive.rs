//! An archive laid out like Apache Kafka's, for scripts that use `$KAFKA_HOME`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use acceptance::platform::Platform;
use acceptance::process::run;

use super::{link, make_dir, put};

pub fn make(repository: &Path, binary: &Path) -> Result<PathBuf, String> {
    let dir = super::dir(repository)?;
    let name = format!("zwirn-{}", super::VERSION);
    let root = dir.join("archive").join(&name);
    super::fresh(&root)?;
    let bin = root.join("bin");
    make_dir(&bin)?;
    super::strip(binary, &bin.join("zwirn"))?;
    let mut scripts = super::scripts(repository, binary, &dir.join("scripts"))?;
    // Kafka's archive has only the names that end with `.sh`.
    scripts.retain(|script| script.ends_with(".sh"));
    scripts.iter().try_for_each(|script| link("zwirn", &bin.join(script)))?;
    super::manuals::install(repository, binary, &root.join("share"), &scripts)?;
    put(&root.join("config/server.properties"), &super::server_properties("/tmp/kraft-combined-logs"))?;
    for client in ["producer", "consumer"] {
        put(&root.join(format!("config/{client}.properties")), "bootstrap.servers=localhost:9092\n")?;
    }
    for file in ["README.md", "LICENSE"] {
        fs::copy(repository.join(file), root.join(file)).map_err(|error| format!("{file}: {error}"))?;
    }
    let Platform { os, arch, .. } = Platform::of(binary)?;
    // npm's package is `zwirn-*.tgz`, and that pattern must match only one file.
    let archive = dir.join(format!("{name}-{os}-{arch}.tar.gz"));
    let mut tar = Command::new("tar");
    tar.args(["--owner=0", "--group=0", "--sort=name", "-czf"])
        .arg(&archive)
        .arg("-C")
        .arg(dir.join("archive"))
        .arg(&name);
    run(tar)?;
    Ok(archive)
}
