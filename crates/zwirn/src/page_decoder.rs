//! The child process in which the page parses schemas and records. It is this program, with a limit on its memory.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitCode, Stdio};

use rustix::process::{Resource, Rlimit, setrlimit};

use crate::platform;

/// The help does not list this command, because only a node runs it.
pub const COMMAND: &str = "page-decoder";

/// Dropping this ends the process.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// This is the console's `Launcher`. The process also ends with the node, because its socket closes.
pub fn launch(socket: UnixStream, memory_bytes: usize) -> io::Result<Box<dyn Send>> {
    let child = Command::new(platform::running_program()?)
        .arg0("zwirn")
        .args([COMMAND, &memory_bytes.to_string()])
        // The allocator would otherwise map a writable arena at its start, inside which no limit applies.
        .env("MIMALLOC_ARENA_EAGER_COMMIT", "0")
        .stdin(OwnedFd::from(socket))
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()?;
    Ok(Box::new(Running(child)))
}

pub fn run(args: &[String]) -> ExitCode {
    let serve = || -> io::Result<()> {
        let bytes = args.first().and_then(|bytes| bytes.parse().ok()).ok_or(io::ErrorKind::InvalidInput)?;
        setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) })?;
        platform::limit_own_memory(bytes)?;
        let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
        console::serve_decoder(&socket, &socket)
    };
    if serve().is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
