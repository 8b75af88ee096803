//! Polling, which a signal can end.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use signal_hook::consts::{SIGINT, SIGTERM};

const POLL_MIN: Duration = Duration::from_millis(10);
const POLL_MAX: Duration = Duration::from_millis(250);

/// Repeats `attempt` until it succeeds, and returns its last error after `timeout`.
pub fn poll<T>(timeout: Duration, mut attempt: impl FnMut() -> Result<T, String>) -> Result<T, String> {
    let start = Instant::now();
    loop {
        match attempt() {
            Err(_) if start.elapsed() < timeout => std::thread::sleep((start.elapsed() / 20).clamp(POLL_MIN, POLL_MAX)),
            result => return result,
        }
    }
}

/// The default is never triggered.
#[derive(Default)]
pub struct Interrupt(Arc<AtomicBool>);

impl Interrupt {
    /// Catches the first signal, so that the command can undo its changes. The second one ends the process.
    pub fn on_signals() -> Interrupt {
        let interrupt = Interrupt::default();
        for signal in [SIGINT, SIGTERM] {
            let _ = signal_hook::flag::register_conditional_default(signal, interrupt.0.clone());
            let _ = signal_hook::flag::register(signal, interrupt.0.clone());
        }
        interrupt
    }

    fn check(&self) -> Result<(), String> {
        if self.0.load(Ordering::Relaxed) { Err("the command was interrupted".to_owned()) } else { Ok(()) }
    }

    /// Like [`poll`], but it fails if a signal has come, even during the last attempt.
    pub fn poll<T>(&self, timeout: Duration, mut attempt: impl FnMut() -> Result<T, String>) -> Result<T, String> {
        let value = poll(timeout, || self.check().map_or_else(|why| Ok(Err(why)), |()| attempt().map(Ok)))?;
        self.check().and(value)
    }
}
