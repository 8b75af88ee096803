//! Outgoing connections, from the first attempt to a link that carries requests.

use std::io;
use std::net::SocketAddr;

use broker::LinkId;
use mio::{Interest, Token};
use protocol::time::Now;

use crate::channel::{Channel, Purpose};
use crate::clock;
use crate::dial::{DialStep, Target};
use crate::frame::Limit;
use crate::sockets;
use crate::workers::Job;

use super::Reactor;

impl Reactor {
    pub(super) fn connect(&mut self, link: LinkId, target: Target) {
        let now_ms = clock::mono_ms();
        let deadline_ms = now_ms.saturating_add(self.config.socket_connection_setup_timeout_ms);
        let next = self.dials.begin(link, target, now_ms, deadline_ms);
        for host in self.dials.take_lookups() {
            self.workers.submit(Job::Resolve { host });
        }
        self.dial(link, next);
    }

    pub(super) fn on_resolved(&mut self, host: &str, addresses: io::Result<Vec<SocketAddr>>) {
        let addresses = addresses.inspect_err(|error| tracing::debug!(host, %error, "the host name did not resolve"));
        for (link, next) in self.dials.resolved(host, addresses.unwrap_or_default(), clock::mono_ms()) {
            self.dial(link, next);
        }
    }

    pub(super) fn expire_dials(&mut self, now: Now) {
        for link in self.dials.expire(now.mono_ms) {
            self.dials.abandon(link, now.mono_ms);
            self.drop_link(link);
            self.node.link_down(link, false, now);
        }
        if let Err(error) = self.workers.want_resolvers(self.dials.slow_lookups(now.mono_ms)) {
            tracing::debug!(%error, "the node cannot start another resolver thread");
        }
    }

    pub(super) fn dial(&mut self, link: LinkId, next: DialStep) {
        match next {
            DialStep::Connecting(mut stream) => {
                let token = self.new_token();
                let both = Interest::READABLE | Interest::WRITABLE;
                if let Err(error) = self.poll.registry().register(&mut stream, token, both) {
                    let next = self.dials.failed(link, &error);
                    return self.dial(link, next);
                }
                let purpose = Purpose::Link { id: link, connected: false };
                // A fetch response has at least one batch, which can be as large as the request that brought it.
                let sizes = [self.config.socket_request_max_bytes, self.config.replica_fetch_response_max_bytes];
                let bytes = sizes.iter().map(|bytes| bytes.unsigned_abs() as usize).sum();
                let frame_max = Limit(bytes, "socket.request.max.bytes plus replica.fetch.response.max.bytes");
                self.channels.insert(token, Channel::new(stream, purpose, frame_max, clock::mono_ms()));
                self.node.shared().links.insert(link, token);
            }
            DialStep::Failed { refused } => {
                self.node.shared().links.remove(&link);
                self.touched = true;
                self.node.link_down(link, refused, clock::now());
            }
            DialStep::Nothing => {}
        }
    }

    pub(super) fn on_connected(&mut self, token: Token, link: LinkId) {
        let Some(channel) = self.channels.get_mut(token) else { return };
        // The socket works even if its options cannot be set.
        let _ = sockets::configure(&channel.stream, &self.config, self.node.follows_by(link));
        if !self.begin_tls(token, link) {
            self.on_link_up(token, link);
        }
    }

    pub(super) fn on_link_up(&mut self, token: Token, link: LinkId) {
        let Some(channel) = self.channels.get_mut(token) else { return };
        channel.purpose = Purpose::Link { id: link, connected: true };
        self.channels.is_dirty(token);
        self.dials.established(link);
        self.node.link_up(link, clock::now());
    }
}
