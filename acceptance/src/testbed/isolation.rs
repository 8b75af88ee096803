//! Runs an xtask command again in private network, mount and PID namespaces. The kernel removes every process, mount
//! and interface of that command when it ends, even after SIGKILL, and nothing in it can reach the machine's network.

use std::path::Path;
use std::process::Command;

use crate::env::{Env, expect};
use crate::missing::{Missing, require};
use crate::process::output;

const MARKER: &str = "ZWIRN_TESTBED";
const UNSHARE: [&str; 7] = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"];

/// Whether this process is the one that [`run_isolated`] has started.
pub fn is_isolated() -> bool {
    std::process::id() == 1 && std::env::var_os(MARKER).is_some()
}

pub fn check_prerequisites() -> Result<(), Missing> {
    if !rustix::process::geteuid().is_root() {
        return Err(Missing::new("it needs root, to create network namespaces and to mount FUSE file systems"));
    }
    require(&["cc", "ip", "nsenter", "setpriv", "setsid", "tc", "unshare"])?;
    if !Path::new("/dev/fuse").exists() {
        return Err(Missing::new("it needs /dev/fuse"));
    }
    let mut probe = Command::new(UNSHARE[0]);
    probe.args(&UNSHARE[1..]).arg("true");
    output(probe).map(drop).map_err(|error| Missing::new(format!("it cannot create namespaces: {}", error.trim())))
}

/// `args` are xtask's. Everything that the command needs must be downloaded before this call.
pub fn run_isolated(env: &Env, args: &[&str]) -> Result<(), String> {
    let xtask = std::env::current_exe().map_err(|e| e.to_string())?;
    // `unshare` ignores SIGINT and SIGTERM while it waits, so it has to die with this process.
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL"]).args(UNSHARE);
    // Without its own session, a frozen node gets SIGHUP when the shell that started the command exits.
    command.arg("setsid").arg(xtask).args(args);
    let status = command.env(MARKER, "1").env("ZWIRN_BINARY", &env.binary).status();
    expect(status.map_err(|e| format!("setpriv: {e}"))?.success(), || format!("`{}` failed", args.join(" ")))
}
