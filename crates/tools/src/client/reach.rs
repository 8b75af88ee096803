//! Finds out quickly whether anything listens at the bootstrap addresses.

use std::sync::mpsc;
use std::time::{Duration, Instant};

use super::{Client, ClientError, connection};

const PATIENCE: Duration = Duration::from_secs(3);
const RETRY: Duration = Duration::from_millis(200);
/// Each address gets a thread.
const ADDRESSES_MAX: usize = 64;

impl Client {
    /// Dials all bootstrap addresses at once and keeps the first connection. It returns [`ClientError::Network`] if none
    /// accepts within `patience`, which is 3 s by default.
    pub fn reach(&mut self, patience: Option<Duration>) -> Result<(), ClientError> {
        let deadline = Instant::now() + patience.unwrap_or(PATIENCE);
        let (sender, results) = mpsc::channel();
        for (index, address) in self.settings.bootstrap.iter().cloned().enumerate().take(ADDRESSES_MAX) {
            let sender = sender.clone();
            // The threads are not joined, because a name lookup cannot be interrupted.
            std::thread::spawn(move || {
                // The first address gets a head start, so that the others are usually not dialled at all.
                std::thread::sleep(if index == 0 { Duration::ZERO } else { RETRY });
                while sender.send(None).is_ok() && Instant::now() + RETRY < deadline {
                    let result = connection::dial(&address, deadline);
                    let is_connected = result.is_ok();
                    if sender.send(Some((index, result))).is_err() || is_connected {
                        return;
                    }
                    std::thread::sleep(RETRY);
                }
            });
        }
        let mut failure = ClientError::Network("the connection attempt timed out".to_owned());
        let (index, socket) = loop {
            match results.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                Ok(None) => {}
                Ok(Some((index, Ok(socket)))) => break (index, socket),
                Ok(Some((_, Err(error)))) => failure = error,
                Err(_) => return Err(failure),
            }
        };
        drop(results);
        let (id, deadline) = (-1 - index as i32, Instant::now() + self.settings.connect_timeout);
        self.next = index;
        match self.greet(id, socket, &self.settings.bootstrap[index], deadline) {
            Ok(connection) => drop(self.connections.insert(id, connection)),
            // Something listens there, so the first call retries as usual.
            Err(error) if error.is_transient() && !error.is_http_response() => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }
}
