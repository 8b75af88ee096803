//! Outgoing connections, from the first attempt to a link that carries requests.

use std::io;
use std::net::SocketAddr;

use broker::LinkId;
use mio::Token;
use mio::event::Event;
use protocol::records::DECOMPRESSED_BYTES_MAX;
use protocol::time::Now;

use super::context::Context;
use super::handshaker::Handshaker;
use crate::channel::{Channel, Encryption, Purpose, connect_result};
use crate::complaints::Complaints;
use crate::dial::{DialStep, Dials, Target};
use crate::frame::Limit;
use crate::workers::{Job, Workers};
use crate::{clock, sockets};

#[derive(Default)]
pub struct Dialer {
    dials: Dials,
    complaints: Complaints,
}

impl Dialer {
    pub fn connect(&mut self, cx: &mut Context, workers: &Workers, link: LinkId, target: Target) {
        let now_ms = clock::mono_ms();
        let deadline_ms = now_ms.saturating_add(cx.node.config().socket_connection_setup_timeout_ms);
        let next = self.dials.begin(link, target, now_ms, deadline_ms);
        for host in self.dials.take_lookups() {
            workers.submit(Job::Resolve { host });
        }
        self.dial(cx, link, next);
    }

    /// Ends a link, or the attempt to open it.
    pub fn disconnect(&mut self, cx: &mut Context, link: LinkId, now_ms: i64) {
        self.dials.abandon(link, now_ms);
        cx.drop_link(link);
    }

    pub fn on_resolved(&mut self, cx: &mut Context, host: &str, addresses: io::Result<Vec<SocketAddr>>) {
        let addresses = addresses.inspect_err(|error| tracing::debug!(host, %error, "the host name did not resolve"));
        for (link, next) in self.dials.resolved(host, addresses.unwrap_or_default(), clock::mono_ms()) {
            self.dial(cx, link, next);
        }
    }

    pub fn housekeeping(&mut self, cx: &mut Context, now: Now) {
        if let Some(error) = self.dials.socket_error.take() {
            cx.report_if_out_of_descriptors(&error, "connect to other nodes");
        }
        for link in self.dials.expire(now.mono_ms) {
            self.disconnect(cx, link, now.mono_ms);
            cx.node.link_down(link, false, now);
        }
    }

    fn dial(&mut self, cx: &mut Context, link: LinkId, next: DialStep) {
        match next {
            DialStep::Connecting(mut stream) => {
                let token = cx.node.shared().new_token();
                if let Err(error) = cx.register(&mut stream, token) {
                    let next = self.dials.failed(link, &error);
                    return self.dial(cx, link, next);
                }
                let purpose = Purpose::Link { id: link, connected: false };
                // A fetch response has at least one batch, which can be as large as the request that brought it. A lower limit for
                // requests bounds neither the batches that a leader decompresses or builds, nor those of a mirror's source.
                let config = cx.node.config();
                let sizes = [
                    config.socket_request_max_bytes.max(DECOMPRESSED_BYTES_MAX as i32),
                    config.replica_fetch_response_max_bytes,
                ];
                let bytes: usize = sizes.iter().map(|bytes| bytes.unsigned_abs() as usize).sum();
                let frame_max =
                    Limit(bytes, "socket.request.max.bytes, at least 100 MiB, plus replica.fetch.response.max.bytes");
                cx.channels.insert(token, Channel::new(stream, purpose, frame_max, clock::mono_ms()));
                cx.node.shared().links.insert(link, token);
            }
            DialStep::Failed { refused } => {
                cx.node.shared().links.remove(&link);
                cx.needs_turn = true;
                cx.node.link_down(link, refused, clock::now());
            }
            DialStep::Nothing => {}
        }
    }

    /// Handles the result of a connection attempt. `Channels::wait` handles the events of established connections.
    pub fn on_event(&mut self, cx: &mut Context, handshaker: &mut Handshaker, event: &Event) {
        let token = event.token();
        let Some(channel) = cx.channels.get(token) else { return };
        let (Purpose::Link { id, connected: false }, Encryption::None) = (channel.purpose, &channel.encryption) else {
            return;
        };
        match connect_result(&channel.stream) {
            None => {}
            Some(Ok(())) => {
                let config = cx.node.config();
                // The socket works even if its options cannot be set.
                let _ = sockets::configure(&channel.stream, config, cx.node.link_purpose(id));
                let has_tls =
                    |listener: &str| config.protocols.get(listener).is_some_and(|protocol| protocol.has_tls());
                match self.dials.target(id) {
                    Some((listener, host)) if has_tls(listener) => handshaker.begin(cx, token, listener, host),
                    _ => self.on_link_up(cx, token, id),
                }
                cx.channels.on_event(event);
            }
            Some(Err(error)) => self.try_next_address(cx, token, id, &error),
        }
    }

    pub fn on_handshake_failed(&mut self, cx: &mut Context, token: Token, link: LinkId, why: &str) {
        let Some(channel) = cx.channels.get(token) else { return };
        if let (Ok(address), Some((listener, host))) = (channel.stream.peer_addr(), self.dials.target(link))
            && let Some(suppressed) = self.complaints.may_say(listener, (address.ip(), why), clock::mono_ms())
        {
            tracing::warn!(listener, host, %address, why, suppressed, "no TLS connection to another node");
        }
        self.try_next_address(cx, token, link, &io::Error::other("no TLS"));
    }

    /// The failed socket has carried no frame and has never left this thread, so nothing else knows of it.
    fn try_next_address(&mut self, cx: &mut Context, token: Token, link: LinkId, error: &io::Error) {
        cx.channels.remove(token);
        let next = self.dials.failed(link, error);
        self.dial(cx, link, next);
    }

    pub fn on_link_up(&mut self, cx: &mut Context, token: Token, link: LinkId) {
        let Some(channel) = cx.channels.get_mut(token) else { return };
        channel.purpose = Purpose::Link { id: link, connected: true };
        cx.channels.is_dirty(token);
        self.dials.established(link);
        cx.node.link_up(link, clock::now());
    }
}
