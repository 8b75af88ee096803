//! A Debian package: the binary under all its names, a user, directories, a service and its first node.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use acceptance::platform::Platform;
use acceptance::process::run;

use super::{link, make_dir, put, set_mode};

const SERVICE: &str = include_str!("files/zwirn@.service");
const SCRIPTS: [(&str, &str); 2] =
    [("postinst", include_str!("files/postinst")), ("prerm", include_str!("files/prerm"))];
const CONFIG_FILES: &str = "/etc/zwirn/server.properties\n/etc/logrotate.d/zwirn\n";

pub fn make(repository: &Path, binary: &Path) -> Result<PathBuf, String> {
    let architecture = Platform::of_linux(binary)?.debian;
    let dir = super::dir(repository)?;
    let root = dir.join("deb");
    super::fresh(&root)?;
    let bin = root.join("usr/lib/zwirn/bin");
    let service = root.join("usr/lib/systemd/system/zwirn@.service");
    for path in [&bin, &root.join("usr/bin"), &root.join("DEBIAN")] {
        make_dir(path)?;
    }
    super::strip(binary, &root.join("usr/bin/zwirn"))?;
    let scripts = super::scripts(repository, binary, &dir.join("scripts"))?;
    super::manuals::install(repository, binary, &root.join("usr/share"), &scripts)?;
    for name in scripts {
        link("/usr/bin/zwirn", &bin.join(&name))?;
        // Other Kafka packages put the tools on the path without `.sh`.
        if !name.ends_with(".sh") {
            link("zwirn", &root.join("usr/bin").join(&name))?;
        }
    }
    put(&service, SERVICE)?;
    let config = root.join("etc/zwirn/server.properties");
    put(&config, &super::server_properties("/var/lib/zwirn/data"))?;
    // Operators add passwords to this file. `postinst` gives it to the service's group.
    set_mode(&config, 0o640)?;
    put(&root.join("etc/logrotate.d/zwirn"), include_str!("files/logrotate"))?;
    for (from, to) in [("README.md", "README.md"), ("LICENSE", "copyright")] {
        let text = fs::read_to_string(repository.join(from)).map_err(|error| format!("{from}: {error}"))?;
        put(&root.join("usr/share/doc/zwirn").join(to), &text)?;
    }
    let version = super::VERSION;
    put(
        &root.join("DEBIAN/control"),
        &format!(
            "Package: zwirn\nVersion: {version}\nArchitecture: {architecture}\nSection: net\nPriority: optional\n\
             Maintainer: The Zwirn project <zwirn@localhost>\nDepends: libc6, libgcc-s1, passwd\nConflicts: kafka\n\
             Description: broker and controller for clients of Apache Kafka\n One native program with Kafka's protocols, \
             files and command-line tools.\n"
        ),
    )?;
    put(&root.join("DEBIAN/conffiles"), CONFIG_FILES)?;
    for (name, text) in SCRIPTS {
        let path = root.join("DEBIAN").join(name);
        put(&path, text)?;
        set_mode(&path, 0o755)?;
    }
    let package = dir.join(format!("zwirn_{version}_{architecture}.deb"));
    let mut build = Command::new("dpkg-deb");
    build.args(["--root-owner-group", "-Zxz", "-z2", "--build"]).arg(&root).arg(&package);
    run(build)?;
    Ok(package)
}
