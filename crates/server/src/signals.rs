//! What signals ask of a node, as a JVM understands them: SIGTERM, SIGINT and SIGHUP end it in order, SIGQUIT has it say
//! what its threads do. Rust ignores SIGPIPE from the start.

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
pub enum Asked {
    Stop(&'static str),
    Threads,
}

/// A pipe for each signal, with a byte for each time it came.
pub struct Signals {
    pipes: Vec<(Asked, mio::net::UnixStream)>,
}

impl Signals {
    pub fn open(registry: &Registry, token: Token) -> io::Result<Signals> {
        // A file that reaches the limit of `ulimit -f` is a write that fails, not the end of the node.
        flag::register(SIGXFSZ, Arc::new(AtomicBool::new(false)))?;
        // Whoever started this with `nohup`, or in the background of a script, wants it to outlive them.
        let ending = ENDING.into_iter().filter(|(signal, _)| !platform::is_signal_ignored(*signal));
        let all = ending.map(|(signal, name)| (signal, Asked::Stop(name))).chain([(SIGQUIT, Asked::Threads)]);
        let open = |(signal, asked)| {
            let (ours, theirs) = UnixStream::pair()?;
            low_level::pipe::register(signal, theirs)?;
            ours.set_nonblocking(true)?;
            let mut ours = mio::net::UnixStream::from_std(ours);
            registry.register(&mut ours, token, Interest::READABLE)?;
            Ok((asked, ours))
        };
        Ok(Signals { pipes: all.map(open).collect::<io::Result<_>>()? })
    }

    /// What came since the last call; the same signal several times counts once.
    pub fn take(&mut self) -> Vec<Asked> {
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
pub fn say_threads() {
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
