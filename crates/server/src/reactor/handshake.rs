//! Drives TLS handshakes. The loop reads and writes, and workers do the expensive parts, mainly signatures. Nothing
//! blocks: a session goes to a worker with the received bytes and returns with the reply.

use std::io::{self, ErrorKind, Read};

use broker::{HostFault, LinkId};
use mio::Token;
use tls::Session;

use crate::channel::{Channel, Encryption, Purpose};
use crate::clock;
use crate::handshakes::Rank;
use crate::workers::Job;

use super::Reactor;
use super::faults::is_worth_recording;

/// A client is disconnected once the node has waited this long in total for its handshake.
const PATIENCE_MS: i64 = 30_000;
/// The most that one step reads. Hellos and certificates are shorter.
const STEP_BYTES_MAX: usize = 16 * 1024;
/// The first byte of a TLS handshake record. A client that sends anything else is logged.
const HELLO: u8 = 22;

impl Reactor {
    /// A connection to a TLS listener starts with a handshake.
    pub(super) fn encryption_of(&self, listener: &str) -> Result<Encryption, String> {
        if !self.config.tls.contains_key(listener) {
            return Ok(Encryption::None);
        }
        let server = self.secured.server(listener).ok_or("the listener's keys are not loaded")?;
        Ok(Encryption::handshaking(Some(Session::server(server)?), clock::mono_ms() + PATIENCE_MS))
    }

    /// Starts TLS on a newly connected link. Returns whether the link uses TLS.
    pub(super) fn begin_tls(&mut self, token: Token, link: LinkId) -> bool {
        let Some((listener, host)) = self.dials.target(link) else { return false };
        let needs_tls = self.config.protocols.get(listener).is_some_and(|protocol| protocol.has_tls());
        let Some(channel) = self.channels.get_mut(token).filter(|_| needs_tls) else { return false };
        let client = self.secured.client(listener).ok_or_else(|| "no keys are loaded for the listener".to_owned());
        let session = client.and_then(|client| Session::client(client, host));
        match session {
            Ok(session) => {
                channel.encryption = Encryption::handshaking(None, i64::MAX);
                self.handshakes.sent();
                self.workers.submit(Job::Handshake { token, session: Box::new(session), received: Vec::new() });
            }
            Err(why) => self.tls_failed(token, &why),
        }
        true
    }

    /// Queues a handshake that has received bytes. The client's timeout pauses meanwhile, and `until_ms` holds the
    /// remaining time.
    pub(super) fn queue_handshake(&mut self, token: Token) {
        let Some(channel) = self.channels.get_mut(token) else { return };
        let Encryption::Handshaking { session, until_ms, input } = &mut channel.encryption else { return };
        // The session is queued or with a worker, and reading resumes when it returns.
        let Some(taken) = session.take() else { return };
        *until_ms = until_ms.saturating_sub(clock::mono_ms());
        let rank = match taken.has_answered() {
            _ if !input.is_prompt() => Rank::Other,
            true => Rank::Answered,
            false if self.is_of_cluster(token) => Rank::OfCluster,
            false => Rank::Other,
        };
        self.handshakes.wait(token, taken, rank);
        self.go_on_with_handshakes();
    }

    /// Judges by the listener, which clients may share.
    fn is_of_cluster(&self, token: Token) -> bool {
        match self.channels.get(token).map(|channel| channel.purpose) {
            Some(Purpose::Conn { listener, .. }) => {
                let of_brokers = &self.config.inter_broker_listener_name;
                let of_controllers = &self.config.controller_listener_names;
                let name = self.listening.name(listener);
                name.is_some_and(|name| name == of_brokers || of_controllers.iter().any(|other| other == name))
            }
            Some(Purpose::Link { .. }) => true,
            None => false,
        }
    }

    fn go_on_with_handshakes(&mut self) {
        while let Some((token, session)) = self.handshakes.next() {
            self.read_handshake(token, session);
        }
    }

    /// Reads the received bytes and hands them to a worker once they complete a record.
    fn read_handshake(&mut self, token: Token, session: Box<Session>) {
        let Some(channel) = self.channels.get_mut(token) else { return };
        let is_conn = matches!(channel.purpose, Purpose::Conn { .. });
        let mut received = vec![0; STEP_BYTES_MAX];
        match channel.stream.read(&mut received) {
            // A port probe is not worth a log line.
            Ok(0) if is_conn => self.on_closed(token, clock::now()),
            Ok(0) => {
                self.tls_failed(token, "the peer closed the connection during the handshake; it may expect plain text")
            }
            // The client closed while it was queued, so a reply would be wasted.
            Ok(_) if is_conn && channel.hung_up && !session.has_answered() && received[0] == HELLO => {
                self.on_closed(token, clock::now());
            }
            Ok(n) => {
                self.metrics.bytes_in += n as u64;
                let Encryption::Handshaking { input, .. } = &mut channel.encryption else { return };
                match input.add(&received[..n]) {
                    Ok(Some(received)) => {
                        self.handshakes.sent();
                        self.workers.submit(Job::Handshake { token, session, received });
                    }
                    Ok(None) => {
                        give_back(channel, session);
                        self.channels.is_readable(token);
                    }
                    Err(why) => self.tls_failed(token, &why),
                }
            }
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                channel.readable = false;
                let has_output = session.has_output();
                give_back(channel, session);
                if error.kind() == ErrorKind::Interrupted {
                    self.channels.is_readable(token);
                }
                // The socket may have become writable while the session was queued.
                if has_output {
                    self.channels.is_dirty(token);
                }
            }
            Err(error) => self.tls_failed(token, &error.to_string()),
        }
    }

    /// A worker has taken the handshake one step further.
    pub(super) fn on_handshake_step(&mut self, token: Token, session: Box<Session>, result: Result<(), String>) {
        self.handshakes.came_back();
        self.take_step(token, session, result);
        self.go_on_with_handshakes();
    }

    fn take_step(&mut self, token: Token, mut session: Box<Session>, result: Result<(), String>) {
        let Some(channel) = self.channels.get_mut(token) else { return };
        let flushed = session.flush(&mut channel.stream);
        if let Err(why) = result {
            return self.tls_failed(token, &why);
        }
        match flushed {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => channel.write_blocked = true,
            Err(error) => return self.tls_failed(token, &error.to_string()),
        }
        if session.is_handshaking() {
            give_back(channel, session);
            // Bytes that arrived in the meantime are still unread.
            return self.channels.is_readable(token);
        }
        self.metrics.handshakes += 1;
        let (purpose, peer) = (channel.purpose, session.peer());
        channel.encryption = Encryption::Session(session);
        self.channels.is_readable(token);
        match purpose {
            Purpose::Conn { id, listener, .. } => {
                self.count_log_in(listener, true);
                if let Some(subject) = peer {
                    self.node.identified(id, &subject);
                    self.touched = true;
                }
            }
            Purpose::Link { id, .. } => self.on_link_up(token, id),
        }
    }

    /// Sends the rest of a handshake step. Returns whether the handshake is still in progress.
    pub(super) fn write_handshake(&mut self, token: Token) -> bool {
        let Some(channel) = self.channels.get_mut(token) else { return false };
        let Encryption::Handshaking { session, .. } = &mut channel.encryption else { return false };
        match session.as_mut().map_or(Ok(()), |session| session.flush(&mut channel.stream)) {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => channel.write_blocked = true,
            Err(error) => self.tls_failed(token, &error.to_string()),
        }
        true
    }

    /// Handles a failed handshake. A link tries its next address, if it has one.
    fn tls_failed(&mut self, token: Token, why: &str) {
        self.metrics.handshakes_failed += 1;
        let now = clock::now();
        match self.channels.get(token).map(|channel| channel.purpose) {
            Some(purpose @ Purpose::Conn { listener, .. }) => {
                self.count_log_in(listener, false);
                self.complain(purpose, why);
                self.on_closed(token, now);
            }
            Some(Purpose::Link { id, .. }) => {
                let address = self.channels.get(token).and_then(|channel| channel.stream.peer_addr().ok());
                if let (Some(address), Some((listener, host))) = (address, self.dials.target(id))
                    && let Some(suppressed) = self.complaints.may_say(listener, (address.ip(), why), now.mono_ms)
                {
                    tracing::warn!(listener, host, %address, why, suppressed, "no TLS connection to another node");
                }
                self.forget(token);
                let next = self.dials.failed(id, &io::Error::other("no TLS"));
                self.dial(id, next);
            }
            None => {}
        }
    }

    /// On a SASL listener, only the end of the SASL login counts as a success.
    fn count_log_in(&mut self, listener: Token, is_successful: bool) {
        let Some(name) = self.listening.name(listener) else { return };
        let has_more = self.config.protocols.get(name).is_some_and(|protocol| protocol.has_login());
        let counts = self.metrics.log_ins.of(name, "TLS");
        match is_successful {
            true => counts.successful += u64::from(!has_more),
            false => counts.failed += 1,
        }
    }

    /// Logs why a client's connection is closed, unless the same was just logged for that peer.
    pub(super) fn complain(&mut self, purpose: Purpose, why: &str) {
        let Purpose::Conn { peer, listener, .. } = purpose else { return };
        let listener = self.listening.name(listener).unwrap_or_default();
        if let Some(suppressed) = self.complaints.may_say(listener, (peer, why), clock::mono_ms()) {
            let why = &*security::abbreviate(why);
            tracing::warn!(%peer, listener, why, suppressed, "connection closed");
            if is_worth_recording(why) {
                self.node.report(HostFault::ConnectionRejected { listener, peer, why }, clock::now());
            }
        }
    }

    pub(super) fn close_endless_handshakes(&mut self, now_ms: i64) {
        let is_late = |encryption: &Encryption| match encryption {
            Encryption::Handshaking { session, until_ms, .. } => session.is_some() && *until_ms <= now_ms,
            _ => false,
        };
        let late = self.channels.iter().filter(|(_, channel)| is_late(&channel.encryption)).map(|(token, _)| token);
        for token in late.collect::<Vec<_>>() {
            self.tls_failed(
                token,
                "the TLS handshake timed out; the peer may have sent plain text and be waiting for a response",
            );
        }
    }
}

/// Returns the session to its channel, and resumes the peer's timeout.
fn give_back(channel: &mut Channel, session: Box<Session>) {
    if let Encryption::Handshaking { session: place, until_ms, .. } = &mut channel.encryption {
        *place = Some(session);
        *until_ms = until_ms.saturating_add(clock::mono_ms());
    }
}
