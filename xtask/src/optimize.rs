//! `cargo xtask optimize` builds the binary with profile-guided optimization: it builds one that counts its branches, runs
//! that under [load](crate::bench::train), and builds again with the counts.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use acceptance::process::{self, cargo_command, target_dir};
use acceptance::testkit::{fresh, put};

/// The compiler favours size over speed in code that the training has not run, so only the data path's crates get a profile.
/// `zwirn` links the code that writes it.
const CRATES: [&str; 7] = ["protocol", "locks", "storage", "replication", "broker", "server", "zwirn"];

/// Returns the optimized binary.
pub fn build(root: &Path) -> Result<PathBuf, String> {
    let mut merge = llvm_profdata()?;
    let dir = target_dir(root).join("optimized");
    let counts = dir.join("counts");
    fresh(&counts)?;
    println!("building the instrumented binary");
    let instrumented = compile(root, &dir, &format!("-Cprofile-generate={}", counts.display()))?;
    crate::bench::train(root, instrumented)?;
    let profile = dir.join("zwirn.profdata");
    merge.args(["merge", "-o"]).args([&profile, &counts]);
    process::run(merge)?;
    println!("building the optimized binary");
    compile(root, &dir, &format!("-Cprofile-use={}", profile.display()))
}

/// Stable Cargo cannot give flags to single crates, so a wrapper of rustc does. Cargo does not see that the flag changes.
fn compile(root: &Path, dir: &Path, flag: &str) -> Result<PathBuf, String> {
    let wrapper = dir.join("rustc-wrapper");
    let crates = CRATES.join("|");
    put(
        &wrapper,
        &format!("#!/bin/sh\ncase $CARGO_PKG_NAME in {crates}) exec \"$@\" \"$PROFILE_FLAG\";; esac\nexec \"$@\"\n"),
    )?;
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755))
        .map_err(|e| format!("{}: {e}", wrapper.display()))?;
    let target = dir.join("build");
    let cargo = |verb: &str, crates: &[&str]| {
        let mut command = cargo_command(root, &[verb, "--quiet", "--profile", "dist"]);
        command.args(crates.iter().flat_map(|name| ["-p", name])).env("CARGO_TARGET_DIR", &target);
        command.env("RUSTC_WORKSPACE_WRAPPER", &wrapper).env("PROFILE_FLAG", flag);
        process::run(command)
    };
    cargo("clean", &CRATES)?;
    cargo("build", &["zwirn"])?;
    Ok(target.join("dist/zwirn"))
}

/// The profile's format changes with LLVM's version, so the program has to be the toolchain's own.
fn llvm_profdata() -> Result<Command, String> {
    let mut rustc = Command::new("rustc");
    rustc.args(["--print", "target-libdir"]);
    let program = Path::new(process::output(rustc)?.trim()).with_file_name("bin/llvm-profdata");
    if !program.exists() {
        return Err("llvm-profdata is missing: rustup component add llvm-tools".to_owned());
    }
    Ok(Command::new(program))
}
