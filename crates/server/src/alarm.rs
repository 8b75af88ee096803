//! A timer that one thread waits for and other threads move.
//!
//! Linux moves a kernel timer without waking the thread that waits. The fallback wakes that thread at the old time, and it
//! then sleeps on.

use std::io;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::platform::KernelTimer;

pub enum Alarm {
    Kernel(KernelTimer),
    Portable { due: Mutex<Option<Instant>>, advanced: Condvar },
}

impl Alarm {
    pub fn new() -> io::Result<Alarm> {
        Ok(KernelTimer::new()?.map_or_else(Alarm::portable, Alarm::Kernel))
    }

    fn portable() -> Alarm {
        Alarm::Portable { due: Mutex::default(), advanced: Condvar::new() }
    }

    /// Replaces the time that was set before.
    pub fn set(&self, after: Duration) {
        match self {
            Alarm::Kernel(timer) => timer.set(after),
            Alarm::Portable { due, advanced } => {
                let at = Instant::now() + after;
                if due.lock().replace(at).is_none_or(|before| at < before) {
                    advanced.notify_one();
                }
            }
        }
    }

    /// Returns when the time that was set last has come.
    pub fn wait(&self) {
        match self {
            Alarm::Kernel(timer) => timer.wait(),
            Alarm::Portable { due, advanced } => {
                let mut due = due.lock();
                while due.take_if(|at| *at <= Instant::now()).is_none() {
                    match *due {
                        Some(at) => drop(advanced.wait_until(&mut due, at)),
                        None => advanced.wait(&mut due),
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn the_last_setting_counts() {
        for alarm in [Alarm::new().unwrap(), Alarm::portable()] {
            // A kernel timer takes a time of zero as an order to stop.
            alarm.set(Duration::ZERO);
            alarm.wait();

            let (begun, later) = (Instant::now(), Duration::from_millis(30));
            alarm.set(Duration::ZERO);
            alarm.set(later);
            alarm.wait();
            assert!(begun.elapsed() >= later);

            alarm.set(Duration::from_secs(86_400));
            thread::scope(|scope| {
                scope.spawn(|| alarm.wait());
                thread::sleep(Duration::from_millis(10));
                alarm.set(Duration::ZERO);
            });
        }
    }
}
