//! Handles signals as a JVM does: SIGTERM, SIGINT and SIGHUP shut the node down cleanly, and SIGQUIT logs its threads.
//! Rust programs ignore SIGPIPE.

use std::io::{self, Read};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use mio::{Interest, Registry, Token};
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGXFSZ};
use signal_hook::{flag, low_level};

use crate::platform;

const ENDING: [(i32, &str); 3] = [(SIGTERM, "SIGTERM"), (SIGINT, "SIGINT"), (SIGHUP, "SIGHUP")];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SignalAction {
    Stop(&'static str),
    Threads,
}

/// Each signal has a pipe that gets one byte for each delivery.
#[derive(Default)]
pub struct Signals {
    pipes: Vec<(SignalAction, mio::net::UnixStream)>,
}

impl Signals {
    pub fn open() -> io::Result<Signals> {
        // Reaching the limit of `ulimit -f` fails the write instead of killing the node.
        flag::register(SIGXFSZ, Arc::new(AtomicBool::new(false)))?;
        // A node started with `nohup` or in a script's background is meant to outlive its parent.
        let ending = ENDING.into_iter().filter(|(signal, _)| !platform::is_signal_ignored(*signal));
        let all =
            ending.map(|(signal, name)| (signal, SignalAction::Stop(name))).chain([(SIGQUIT, SignalAction::Threads)]);
        let open = |(signal, asked)| {
            let (ours, theirs) = UnixStream::pair()?;
            low_level::pipe::register(signal, theirs)?;
            ours.set_nonblocking(true)?;
            Ok((asked, mio::net::UnixStream::from_std(ours)))
        };
        Ok(Signals { pipes: all.map(open).collect::<io::Result<_>>()? })
    }

    pub fn register(&mut self, registry: &Registry, token: Token) -> io::Result<()> {
        self.pipes.iter_mut().try_for_each(|(_, pipe)| registry.register(pipe, token, Interest::READABLE))
    }

    /// Returns the signals received since the last call, each once.
    pub fn take(&mut self) -> Vec<SignalAction> {
        let mut asked = Vec::new();
        let mut bytes = [0; 64];
        for (what, pipe) in &mut self.pipes {
            while pipe.read(&mut bytes).is_ok_and(|n| n > 0) {
                if !asked.contains(what) {
                    asked.push(*what);
                }
            }
        }
        asked
    }
}

/// Logs each thread's state and CPU time.
pub fn log_threads() {
    let threads = platform::threads();
    if threads.is_empty() {
        tracing::warn!("SIGQUIT: the node can list its threads only on Linux, with /proc mounted");
    }
    for thread in threads {
        let state = match thread.state.as_str() {
            "R" => "runs",
            "D" => "waits for a disk",
            "S" => "waits",
            other => other,
        };
        let (at, cpu_ms) = (thread.wait_channel, thread.cpu_ms);
        tracing::warn!(id = %thread.id, at, cpu_ms, "thread \"{}\" {state}", thread.name);
    }
}
