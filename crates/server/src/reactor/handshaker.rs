//! Drives TLS handshakes. The loop reads and writes, and workers do the expensive parts, mainly signatures. Nothing
//! blocks: a session goes to a worker with the received bytes and returns with the reply.

use std::collections::VecDeque;
use std::io::{ErrorKind, Read};

use broker::{HostFault, LinkId};
use metadata::config::NodeConfig;
use mio::Token;
use protocol::time::Now;
use tls::Session;

use super::context::Context;
use crate::channel::{Channel, Encryption, Purpose};
use crate::clock;
use crate::handshakes::{Handshakes, Rank};
use crate::listening::ListenerSet;
use crate::secured::{ReloadedKeys, TlsContexts};
use crate::workers::{Job, Workers};

/// A client is disconnected once the node has waited this long in total for its handshake.
const PATIENCE_MS: i64 = 30_000;
/// The most that one step reads. Hellos and certificates are shorter.
const STEP_BYTES_MAX: usize = 16 * 1024;
/// The first byte of a TLS handshake record. A client that sends anything else is logged.
const HELLO: u8 = 22;

pub struct Handshaker {
    keys: TlsContexts,
    queue: Handshakes,
    outcomes: VecDeque<Outcome>,
}

/// An action that the handshaker asks of the other services.
pub enum Outcome {
    Run(Box<Job>),
    ClientDone { listener: Token, is_successful: bool },
    LinkUp(Token, LinkId),
    LinkFailed(Token, LinkId, String),
}

impl Handshaker {
    pub fn new(keys: TlsContexts) -> Handshaker {
        Handshaker { keys, queue: Handshakes::default(), outcomes: VecDeque::new() }
    }

    pub fn keys(&self) -> &TlsContexts {
        &self.keys
    }

    /// A starting node accepts no further connection before it has the dynamic keys, because its file may trust revoked authorities.
    pub fn follow_config(&mut self, config: &NodeConfig, workers: &Workers, is_starting: bool) {
        if is_starting {
            return self.keys.reload(config);
        }
        self.keys.keep(config, workers, clock::mono_ms(), true);
    }

    pub fn on_keys_reloaded(&mut self, found: Vec<ReloadedKeys>) {
        self.keys.found(found);
    }

    pub fn next_outcome(&mut self) -> Option<Outcome> {
        self.outcomes.pop_front()
    }

    /// Starts TLS on a newly connected link.
    pub fn begin(&mut self, cx: &mut Context, token: Token, listener: &str, host: &str) {
        let Some(channel) = cx.channels.get_mut(token) else { return };
        let client = self.keys.client(listener).ok_or_else(|| "no keys are loaded for the listener".to_owned());
        let session = client.and_then(|client| Session::client(client, host));
        match session {
            Ok(session) => {
                channel.encryption = Encryption::handshaking(None, i64::MAX);
                self.submit(Job::Handshake { token, session: Box::new(session), received: Vec::new() });
            }
            Err(why) => self.fail(cx, token, &why),
        }
    }

    /// Continues a handshake whose socket has become readable or writable.
    pub fn on_ready(&mut self, cx: &mut Context, listeners: &ListenerSet, token: Token) {
        if self.write_handshake(cx, token) {
            self.queue_handshake(cx, listeners, token);
        }
    }

    fn submit(&mut self, step: Job) {
        self.queue.sent();
        self.outcomes.push_back(Outcome::Run(Box::new(step)));
    }

    /// Queues a handshake that has received bytes. The client's timeout pauses meanwhile, and `until_ms` holds the
    /// remaining time.
    fn queue_handshake(&mut self, cx: &mut Context, listeners: &ListenerSet, token: Token) {
        let Some(channel) = cx.channels.get_mut(token) else { return };
        let Encryption::Handshaking { session, until_ms, input } = &mut channel.encryption else { return };
        // The session is queued or with a worker, and reading resumes when it returns.
        let Some(taken) = session.take() else { return };
        *until_ms = until_ms.saturating_sub(clock::mono_ms());
        let rank = match taken.has_answered() {
            _ if !input.is_prompt() => Rank::Other,
            true => Rank::Answered,
            false if is_of_cluster(channel.purpose, listeners, cx.node.config()) => Rank::OfCluster,
            false => Rank::Other,
        };
        // This node's own connections share one turn.
        let peer = if let Purpose::Conn { peer, .. } = channel.purpose { peer } else { [0; 4].into() };
        self.queue.wait(token, taken, peer, rank);
        self.read_queued(cx);
    }

    fn read_queued(&mut self, cx: &mut Context) {
        while let Some((token, session)) = self.queue.next() {
            self.read_handshake(cx, token, session);
        }
    }

    /// Reads the received bytes and hands them to a worker once they complete a record.
    fn read_handshake(&mut self, cx: &mut Context, token: Token, session: Box<Session>) {
        let Some(channel) = cx.channels.get_mut(token) else { return };
        let is_conn = matches!(channel.purpose, Purpose::Conn { .. });
        let mut received = vec![0; STEP_BYTES_MAX];
        match channel.stream.read(&mut received) {
            // A port probe is not worth a log line.
            Ok(0) if is_conn => cx.on_closed(token, None),
            Ok(0) => {
                self.fail(cx, token, "the peer closed the connection during the handshake; it may expect plain text")
            }
            // The client closed while it was queued, so a reply would be wasted.
            Ok(_) if is_conn && channel.hung_up && !session.has_answered() && received[0] == HELLO => {
                cx.on_closed(token, None);
            }
            Ok(n) => {
                cx.metrics.bytes_in += n as u64;
                let Encryption::Handshaking { input, .. } = &mut channel.encryption else { return };
                match input.add(&received[..n]) {
                    Ok(Some(received)) => {
                        self.submit(Job::Handshake { token, session, received });
                    }
                    Ok(None) => {
                        give_back(channel, session);
                        cx.channels.is_readable(token);
                    }
                    Err(why) => self.fail(cx, token, &why),
                }
            }
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                channel.readable = false;
                let has_output = session.has_output();
                give_back(channel, session);
                if error.kind() == ErrorKind::Interrupted {
                    cx.channels.is_readable(token);
                }
                // The socket may have become writable while the session was queued.
                if has_output {
                    cx.channels.is_dirty(token);
                }
            }
            Err(error) => self.fail(cx, token, &error.to_string()),
        }
    }

    /// A worker has taken the handshake one step further.
    pub fn on_step(&mut self, cx: &mut Context, token: Token, session: Box<Session>, result: Result<(), String>) {
        self.queue.came_back();
        self.take_step(cx, token, session, result);
        self.read_queued(cx);
    }

    fn take_step(&mut self, cx: &mut Context, token: Token, mut session: Box<Session>, result: Result<(), String>) {
        let Some(channel) = cx.channels.get_mut(token) else { return };
        let flushed = session.flush(&mut channel.stream);
        if let Err(why) = result {
            return self.fail(cx, token, &why);
        }
        match flushed {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => channel.write_blocked = true,
            Err(error) => return self.fail(cx, token, &error.to_string()),
        }
        if session.is_handshaking() {
            give_back(channel, session);
            // Bytes that arrived in the meantime are still unread.
            return cx.channels.is_readable(token);
        }
        cx.metrics.handshakes += 1;
        let (purpose, peer) = (channel.purpose, session.peer());
        channel.encryption = Encryption::Session(session);
        cx.channels.is_readable(token);
        match purpose {
            Purpose::Conn { id, listener, .. } => {
                self.outcomes.push_back(Outcome::ClientDone { listener, is_successful: true });
                if let Some(subject) = peer {
                    cx.node.identified(id, &subject);
                    cx.needs_turn = true;
                }
                // The first read can be long already, so it needs the client's lane.
                if let Some(channel) = cx.channels.get_mut(token) {
                    channel.client = cx.node.rights_of(id).client;
                }
            }
            Purpose::Link { id, .. } => self.outcomes.push_back(Outcome::LinkUp(token, id)),
        }
    }

    /// Sends the rest of a handshake step. Returns whether the handshake is still in progress.
    fn write_handshake(&mut self, cx: &mut Context, token: Token) -> bool {
        let Some(channel) = cx.channels.get_mut(token) else { return false };
        let Encryption::Handshaking { session, .. } = &mut channel.encryption else { return false };
        match session.as_mut().map_or(Ok(()), |session| session.flush(&mut channel.stream)) {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => channel.write_blocked = true,
            Err(error) => {
                self.fail(cx, token, &error.to_string());
                return false;
            }
        }
        true
    }

    fn fail(&mut self, cx: &mut Context, token: Token, why: &str) {
        cx.metrics.handshakes_failed += 1;
        match cx.channels.get(token).map(|channel| channel.purpose) {
            Some(Purpose::Conn { listener, .. }) => {
                self.outcomes.push_back(Outcome::ClientDone { listener, is_successful: false });
                cx.on_closed(token, Some(why.to_owned()));
            }
            Some(Purpose::Link { id, .. }) => self.outcomes.push_back(Outcome::LinkFailed(token, id, why.to_owned())),
            None => {}
        }
    }

    pub fn housekeeping(&mut self, cx: &mut Context, config: &NodeConfig, workers: &Workers, now: Now) {
        self.expire(cx, now.mono_ms);
        self.keys.keep(config, workers, now.mono_ms, false);
        self.keys.warn_of_expiries(now.wall_ms);
        for (listener, expiry) in self.keys.expiries().filter(|(_, expiry)| expiry.has_passed(now.wall_ms)) {
            let (subject, not_after_ms) = (expiry.subject.as_str(), expiry.not_after.saturating_mul(1_000));
            cx.node.report(HostFault::CertificateExpired { listener, subject, not_after_ms }, now);
        }
    }

    fn expire(&mut self, cx: &mut Context, now_ms: i64) {
        let is_late = |encryption: &Encryption| match encryption {
            Encryption::Handshaking { session, until_ms, .. } => session.is_some() && *until_ms <= now_ms,
            _ => false,
        };
        let late = cx.channels.iter().filter(|(_, channel)| is_late(&channel.encryption)).map(|(token, _)| token);
        for token in late.collect::<Vec<_>>() {
            self.fail(
                cx,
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

/// A connection to a TLS listener starts with a handshake.
pub fn encryption_of(listener: &str, config: &NodeConfig, keys: &TlsContexts) -> Result<Encryption, String> {
    if !config.tls.contains_key(listener) {
        return Ok(Encryption::None);
    }
    let server = keys.server(listener).ok_or("the listener's keys are not loaded")?;
    Ok(Encryption::handshaking(Some(Session::server(server)?), clock::mono_ms() + PATIENCE_MS))
}

/// Judges by the listener, which clients may share.
fn is_of_cluster(purpose: Purpose, listeners: &ListenerSet, config: &NodeConfig) -> bool {
    let Purpose::Conn { listener, .. } = purpose else { return true };
    listeners.name(listener).is_some_and(|name| {
        name == config.inter_broker_listener_name || config.controller_listener_names.iter().any(|other| other == name)
    })
}
