//! Finds a node to talk to: a bootstrap address at which something listens, and a broker with current metadata.

use std::io::Write;
use std::sync::{Once, mpsc};
use std::time::{Duration, Instant};

use super::{Client, ClientError, connection};

const PATIENCE: Duration = Duration::from_secs(3);
const RETRY: Duration = Duration::from_millis(200);
/// Each address gets a thread.
const ADDRESSES_MAX: usize = 64;
/// A search that has found no broker with current metadata is repeated after this time.
const SEARCH_AGAIN: Duration = Duration::from_secs(10);

/// The result of a search for a broker that is not cut off from the metadata log.
#[derive(Clone, Copy)]
pub(super) enum Detour {
    Found(i32),
    /// If all brokers have answered, none of them knows more than the others.
    NotFound {
        at: Instant,
        have_all_answered: bool,
    },
}

impl Client {
    /// Returns whether the last answers came from a broker that is cut off, while another one may know more.
    pub fn may_be_outdated(&self) -> bool {
        matches!(self.detour, Some(Detour::NotFound { have_all_answered: false, .. }))
    }

    /// Returns a connected node for a call that any broker can serve. It avoids one that is cut off, if it can.
    pub(super) fn informed_broker(&mut self, deadline: Instant) -> Result<i32, ClientError> {
        let id = match self.detour {
            Some(Detour::Found(id)) if self.connections.contains_key(&id) => id,
            _ => self.any()?,
        };
        let is_cut_off = self.connection(id)?.is_cut_off(deadline).inspect_err(|_| {
            self.connections.remove(&id);
            self.next = (self.next + 1) % self.settings.bootstrap.len().max(1);
        })?;
        match self.detour {
            Some(Detour::NotFound { .. }) if !is_cut_off => self.detour = None,
            Some(Detour::NotFound { at, .. }) if at.elapsed() < SEARCH_AGAIN => {}
            _ if is_cut_off => self.detour = Some(self.search_detour(id, deadline)?),
            _ => {}
        }
        if self.may_be_outdated() && self.settings.warns_if_outdated {
            static WARNING: Once = Once::new();
            let text = "The brokers that answer have lost the controller, and others do not answer. What follows may be outdated.";
            WARNING.call_once(|| drop(writeln!(std::io::stderr(), "{text}")));
        }
        Ok(match self.detour {
            Some(Detour::Found(other)) if is_cut_off => other,
            _ => id,
        })
    }

    /// Asks the brokers that `cut_off` knows all at once, and takes the first that is not cut off.
    fn search_detour(&mut self, cut_off: i32, deadline: Instant) -> Result<Detour, ClientError> {
        let known = self.brokers_known_to(cut_off)?;
        let (sender, results) = mpsc::channel();
        for id in known.brokers.keys().copied().take(ADDRESSES_MAX) {
            let (sender, mut client) = (sender.clone(), self.with_short_timeouts());
            client.metadata = known.clone();
            let mut ask = move || match client.connection(id)?.is_cut_off(deadline)? {
                true => Ok::<_, ClientError>(None),
                false => Ok(Some((id, client.brokers_known_to(id)?, client.connections.remove(&id)))),
            };
            // The threads are not joined, because a frozen broker would delay the result.
            let _ = std::thread::Builder::new().spawn(move || drop(sender.send(ask())));
        }
        drop(sender);
        let mut answered = 0;
        for result in results.into_iter().flatten() {
            answered += 1;
            if let Some((id, current, Some(connection))) = result {
                (self.metadata.cluster_id, self.metadata.brokers) = (current.cluster_id, current.brokers);
                self.connections.insert(id, connection);
                return Ok(Detour::Found(id));
            }
        }
        Ok(Detour::NotFound { at: Instant::now(), have_all_answered: answered == known.brokers.len() })
    }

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
