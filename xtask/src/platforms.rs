//! Stages for the platforms that CI does not run on (docs/install.md).

use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc::channel;
use std::time::Duration;

use acceptance::env::{expect, release_binary, wait_until};
use acceptance::missing::Missing;
use acceptance::process::{Running, cargo_command, finish, has_program, output, run, target_dir};
use acceptance::stages::Outcome;
use acceptance::testkit::fresh;

const MACOS: &str = "aarch64-apple-darwin";
const ARM: &str = "aarch64-unknown-linux-gnu";
const ARM_CC: &str = "aarch64-linux-gnu-gcc";
const QEMU: &str = "qemu-aarch64";
/// Debian's cross compiler keeps the target's C library here.
const ARM_SYSROOT: &str = "/usr/aarch64-linux-gnu";
const DEMO_MAX: Duration = Duration::from_secs(300);

/// Type-checks the binary for macOS. This needs no Apple SDK: `cargo check` links nothing, so `true` stands in for the C
/// compiler that build scripts call.
pub fn macos_check(root: &Path) -> Result<Outcome, String> {
    if !has_target(root, MACOS)? {
        return Ok(missing_target(MACOS));
    }
    let mut command = cargo(root, "check", MACOS);
    if !cfg!(target_os = "macos") {
        command.envs([("CC_aarch64_apple_darwin", "true"), ("AR_aarch64_apple_darwin", "true")]);
        command.env("SDKROOT", root).env("MACOSX_DEPLOYMENT_TARGET", "11.0");
    }
    run(command).map(Outcome::from)
}

/// Runs the demo with the fallbacks that other systems use instead of Linux's own calls.
pub fn portable_demo(root: &Path) -> Result<(), String> {
    let (binary, temp) = (release_binary(root)?, target_dir(root).join("portable"));
    fresh(&temp)?;
    let portable = |subcommand: &str| {
        let mut command = Command::new(&binary);
        command.arg(subcommand).env("ZWIRN_PORTABLE", "1").env("TMPDIR", &temp);
        command
    };
    finish(portable("demo"), "", DEMO_MAX)?.good()?;
    node_exits_with_its_parent(portable("test-cluster"), &temp)?;
    fresh(&temp)
}

fn node_exits_with_its_parent(mut test_cluster: Command, temp: &Path) -> Result<(), String> {
    let (sender, lines) = channel();
    test_cluster.stdin(Stdio::piped());
    let (mut parent, _) = Running::heard(test_cluster, &temp.join("stderr"), move |line| drop(sender.send(line)))?;
    let line = lines.recv_timeout(DEMO_MAX).map_err(|error| format!("zwirn test-cluster did not start: {error}"))?;
    let address = line.strip_prefix("| bootstrap ").ok_or_else(|| format!("zwirn test-cluster printed: {line}"))?;
    TcpStream::connect(address).map_err(|error| format!("{address}: {error}"))?;
    parent.0.kill().map_err(|error| error.to_string())?;
    let has_exited = || expect(TcpStream::connect(address).is_err(), || format!("{address} still accepts connections"));
    wait_until(Duration::from_secs(60), "the node to exit after its parent was killed", has_exited).map(drop)
}

/// Cross-builds for Arm Linux and runs the demo under user-mode emulation.
pub fn arm_demo(root: &Path) -> Result<Outcome, String> {
    if !has_target(root, ARM)? {
        return Ok(missing_target(ARM));
    }
    if !has_program(ARM_CC) || !has_program(QEMU) {
        let missing = Missing::new(format!("{ARM_CC} or {QEMU} is not installed"));
        return Ok(Outcome::Skipped(missing.in_packages("gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-user")));
    }
    let mut build = cargo(root, "build", ARM);
    build.env("CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER", ARM_CC);
    run(build)?;
    let mut demo = Command::new(QEMU);
    demo.arg(target_dir(root).join(ARM).join("debug/zwirn")).arg("demo");
    // Without binfmt_misc the kernel cannot start the nodes' Arm processes by itself.
    demo.env("QEMU_LD_PREFIX", ARM_SYSROOT).env("ZWIRN_NODE_RUNNER", QEMU);
    let printed = finish(demo, "", DEMO_MAX)?.good()?.stdout;
    Ok(Outcome::Note(printed.lines().last().unwrap_or_default().to_owned()))
}

fn cargo(root: &Path, verb: &str, target: &str) -> Command {
    cargo_command(root, &[verb, "--quiet", "-p", "zwirn", "--target", target])
}

fn missing_target(target: &str) -> Outcome {
    let missing = Missing::new(format!("the Rust target {target} is not installed"));
    Outcome::Skipped(missing.installed_by(&format!("rustup target add {target}")))
}

fn has_target(root: &Path, target: &str) -> Result<bool, String> {
    let mut rustc = Command::new("rustc");
    rustc.current_dir(root).args(["--print", "target-libdir", "--target", target]);
    Ok(Path::new(output(rustc)?.trim()).is_dir())
}
