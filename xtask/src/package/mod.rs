//! `cargo xtask package NAME`: builds packages and images from the binary of the `dist` profile.

mod archive;
mod deb;
pub mod image;
mod manuals;
mod oci;

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use acceptance::containers;
use acceptance::env::release_binary;
use acceptance::missing::{Missing, require};
use acceptance::platform::Platform;
use acceptance::process::{self, cargo, output, target_dir};
use acceptance::stages::{Outcome, Skip};
use acceptance::testkit::{self, fresh, put, strip};

const USAGE: &str = "\
usage: cargo xtask package <name>
  image           a container image that replaces Kafka's images: target/packages/zwirn-image.tar
  image-static    an image with only the binary: target/packages/zwirn-static-image.tar
  deb             a Debian package with a user, a service and a first node
  archive         bin/ and config/ as in Apache Kafka's archive
  static          a statically linked binary
  wheel, npm, maven, crate
                  a test cluster for Python, Node.js, Java or Rust; see docs/testing.md
  release         all of them, with SHA256SUMS: target/packages/zwirn-VERSION
ZWIRN_BINARY=PATH packages that binary instead of building one, except for static and image-static.
release then leaves those two out.";

const VERSION: &str = env!("CARGO_PKG_VERSION");

pub fn run(root: &Path, args: &[&str]) -> Result<(), String> {
    let made = match args {
        ["release"] => release(root)?,
        [kind] => make(root, kind)?,
        _ => return Err(USAGE.to_owned()),
    };
    if made.is_dir() {
        println!("{}", made.display());
        return Ok(());
    }
    println!("{}: {}", made.display(), size(&made)?);
    Ok(())
}

fn make(root: &Path, kind: &str) -> Result<PathBuf, String> {
    match kind {
        "image" => image::debian(root, &binary(root)?),
        "image-static" => image::binary_only(root, &static_binary(root)?),
        "deb" => deb::make(root, &binary(root)?),
        "archive" => archive::make(root, &binary(root)?),
        "static" => {
            let to = dir(root)?.join("zwirn");
            strip(&static_binary(root)?, &to).map(|()| to)
        }
        _ if testkit::KINDS.contains(&kind) => testkit::package(root, kind, &binary(root)?, &dir(root)?),
        _ => Err(USAGE.to_owned()),
    }
}

/// Collects every package in one directory, next to their checksums. A package that is a directory becomes an archive.
fn release(root: &Path) -> Result<PathBuf, String> {
    let out = dir(root)?.join(format!("zwirn-{VERSION}"));
    fresh(&out)?;
    let statics = ["static", "image-static"].into_iter().filter(|_| std::env::var_os("ZWIRN_BINARY").is_none());
    let mut sum = Command::new("sha256sum");
    for kind in ["archive", "deb", "image"].into_iter().chain(statics).chain(testkit::KINDS) {
        let made = make(root, kind)?;
        if made.is_dir() {
            let (name, mut tar) = (format!("zwirn-{VERSION}-{kind}.tar.gz"), Command::new("tar"));
            tar.arg("-czf").arg(out.join(&name)).arg("-C").arg(&made).arg(".");
            output(tar)?;
            sum.arg(name);
        } else {
            let name = made.file_name().ok_or("a package has a name")?;
            fs::copy(&made, out.join(name)).map_err(|error| format!("{}: {error}", made.display()))?;
            sum.arg(name);
        }
    }
    sum.current_dir(&out);
    put(&out.join("SHA256SUMS"), &format!("{}\n", output(sum)?.trim_end()))?;
    Ok(out)
}

/// Uses the image that was built last, or builds one.
pub fn compose(root: &Path, files: &[&str]) -> Result<(), String> {
    prerequisites()?;
    let dir = dir(root)?;
    let archive = || match dir.join(image::ARCHIVE) {
        archive if archive.exists() => Ok(archive),
        _ => image::debian(root, &binary(root)?),
    };
    containers::run(&archive, &dir.join("containers"), files)
}

/// Packages the release binary, installs the packages, and runs the most telling compose files with the image.
pub fn stage(root: &Path) -> Result<Outcome, String> {
    if let Err(missing) = prerequisites() {
        return Ok(Outcome::Skipped(missing));
    }
    let binary = release_binary(root)?;
    try_packages(root, &deb::make(root, &binary)?, &archive::make(root, &binary)?)?;
    let archive = image::debian(root, &binary)?;
    let count = containers::check(&archive, &dir(root)?.join("containers"), false)?;
    let skips = require(&["systemd-analyze"]).err().map(|missing| Skip::new("the systemd unit", missing));
    let note = format!("{count} compose files, an image of {}", size(&archive)?);
    Ok(Outcome::of_parts(note, skips.into_iter().collect()))
}

fn prerequisites() -> Result<(), Missing> {
    require(&["dpkg-deb", "apt-get", "unshare", "ip"])?;
    if containers::are_possible() { Ok(()) } else { Err(Missing::new("network namespaces need root")) }
}

/// Runs all recorded compose files, of which [`stage`] runs a few.
pub fn compose_files(root: &Path) -> Result<Outcome, String> {
    if let Err(missing) = prerequisites() {
        return Ok(Outcome::Skipped(missing));
    }
    // The stage `packages` may run at the same time, so this one has its own image.
    let dir = dir(root)?.join("compose-files");
    let archive = image::debian_in(root, &dir, &release_binary(root)?)?;
    let count = containers::check(&archive, &dir.join("containers"), true)?;
    Ok(Outcome::Note(format!("{count} compose files")))
}

/// Installs both packages, starts a node of each, and has a client write and read.
fn try_packages(root: &Path, deb: &Path, archive: &Path) -> Result<(), String> {
    let work = dir(root)?.join("installed");
    fresh(&work)?;
    let steps = work.join("try-packages.sh");
    put(&steps, include_str!("files/try-packages.sh"))?;
    let mut script = Command::new("unshare");
    script.args(["--net", "--mount", "--pid", "--fork", "--kill-child", "sh"]).args([&steps, &work, deb, archive]);
    process::finish(script, "", Duration::from_secs(120))?.good().map(drop)
}

/// Returns the output directory.
fn dir(root: &Path) -> Result<PathBuf, String> {
    let dir = target_dir(root).join("packages");
    fs::create_dir_all(&dir).map_err(|error| format!("{}: {error}", dir.display()))?;
    Ok(dir)
}

/// Builds the binary unless `ZWIRN_BINARY` names one.
fn binary(root: &Path) -> Result<PathBuf, String> {
    if let Some(binary) = std::env::var_os("ZWIRN_BINARY") {
        return Ok(binary.into());
    }
    cargo(root, &["build", "--quiet", "--profile", "dist", "-p", "zwirn"])?;
    Ok(target_dir(root).join("dist/zwirn"))
}

/// Builds a binary that needs no system library.
fn static_binary(root: &Path) -> Result<PathBuf, String> {
    let target = format!("{}-unknown-linux-musl", std::env::consts::ARCH);
    cargo(root, &["build", "--quiet", "--profile", "dist", "-p", "zwirn", "--target", &target])?;
    Ok(target_dir(root).join(target).join("dist/zwirn"))
}

/// Returns the binary, or a debug build if this machine cannot run it.
fn runnable(repository: &Path, binary: &Path) -> Result<PathBuf, String> {
    if Platform::of(binary)?.is_native() { Ok(binary.to_owned()) } else { process::dev_program(repository, "zwirn") }
}

/// Returns the names of Kafka's scripts that the binary replaces.
fn scripts(repository: &Path, binary: &Path, scratch: &Path) -> Result<Vec<String>, String> {
    fresh(scratch)?;
    let mut links = Command::new(runnable(repository, binary)?);
    links.arg("links").arg(scratch);
    output(links)?;
    let failed = |error: std::io::Error| format!("{}: {error}", scratch.display());
    let entries = fs::read_dir(scratch).map_err(failed)?;
    let mut names: Vec<String> = entries.flatten().map(|e| e.file_name().to_string_lossy().into_owned()).collect();
    names.sort();
    fs::remove_dir_all(scratch).map_err(failed)?;
    Ok(names)
}

/// Returns the configuration of a single node.
fn server_properties(log_dirs: &str) -> String {
    include_str!("files/server.properties").replace("@LOG_DIRS@", log_dirs)
}

fn make_dir(dir: &Path) -> Result<(), String> {
    fs::create_dir_all(dir).map_err(|error| format!("{}: {error}", dir.display()))
}

fn link(to: &str, path: &Path) -> Result<(), String> {
    symlink(to, path).map_err(|error| format!("{}: {error}", path.display()))
}

fn set_mode(path: &Path, mode: u32) -> Result<(), String> {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).map_err(|error| format!("{}: {error}", path.display()))
}

fn size(path: &Path) -> Result<String, String> {
    let bytes = fs::metadata(path).map_err(|error| format!("{}: {error}", path.display()))?.len();
    Ok(format!("{:.1} MB", bytes as f64 / 1e6))
}
