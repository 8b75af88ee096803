//! Hands login steps that may block on an external service to the workers.

use std::net::{IpAddr, Ipv4Addr};

use broker::{ConnId, LinkId, LoginQueue, Output, WorkId};
use credentials::{ClientExchange, ServerExchange};
use mio::Token;
use security::external::Verdict;
use security::sasl::Mechanism;

use crate::clock;
use crate::credential_providers::ServerStep;
use crate::shared::FIRST;
use crate::workers::Job;

use super::Reactor;

/// Rate-limits these warnings separately from those of listeners.
const LOG_IN: &str = "(login)";
/// This keeps the workers busy until the loop's next turn.
const AT_WORK_MAX: usize = 8;

/// The steps of clients' logins. Most wait here and not with the workers, so that a client that leaves costs nothing.
#[derive(Default)]
pub(super) struct Logins {
    waiting: LoginQueue<(WorkId, ServerStep)>,
    at_work: usize,
}

impl Logins {
    pub fn on_closed(&mut self, peer: IpAddr, conn: ConnId) {
        self.waiting.remove(peer, conn);
    }
}

impl Reactor {
    fn submit_logins(&mut self) {
        while self.logins.at_work < AT_WORK_MAX
            && let Some((conn, (id, work))) = self.logins.waiting.pop()
        {
            self.logins.at_work += 1;
            self.workers.submit(Job::VerifyLogin { id, conn, work });
        }
    }

    pub(super) fn verify_login(&mut self, id: WorkId, conn: ConnId, of: (String, Mechanism), message: Vec<u8>) {
        let Some(peer) = self.node.peer_of(conn) else { return };
        match self.providers.server_step(conn, of, message) {
            Some(work) => {
                self.logins.waiting.push(peer, conn, (id, work));
                self.submit_logins();
            }
            None => {
                let why = "the listener's configuration changed during the login".to_owned();
                self.node.done(id, Output::Verdict(Verdict::Refused { user: None, why, told: None }), clock::now());
            }
        }
    }

    pub(super) fn on_login_verified(
        &mut self,
        id: WorkId,
        conn: ConnId,
        exchange: Option<ServerExchange>,
        verdict: Verdict,
    ) {
        self.logins.at_work -= 1;
        self.submit_logins();
        let token = Token(conn.0 as usize);
        if self.channels.get(token).is_some() || self.node.shared_ref().owner(token) != FIRST {
            self.providers.login_verified(conn, exchange, &verdict);
        }
        self.node.done(id, Output::Verdict(verdict), clock::now());
    }

    pub(super) fn on_login_produced(
        &mut self,
        id: WorkId,
        link: LinkId,
        exchange: Option<ClientExchange>,
        next: Result<Option<Vec<u8>>, String>,
    ) {
        let now = clock::now();
        // The external service may have outlasted the link. The failure is still worth logging.
        let token = self.node.shared_ref().links.get(&link).copied();
        let address = token.and_then(|token| self.channels.get(token)?.stream.peer_addr().ok());
        let ip = address.map_or(Ipv4Addr::UNSPECIFIED.into(), |address| address.ip());
        if let Err(why) = &next
            && let Some(suppressed) = self.complaints.may_say(LOG_IN, (ip, why), now.mono_ms)
        {
            let address = address.map(tracing::field::display);
            tracing::warn!(address, why, suppressed, "this node cannot log in to another");
        }
        if token.is_some() {
            self.providers.login_produced(link, exchange, &next);
        }
        self.node.done(id, Output::LoginMessage(next), now);
    }

    pub(super) fn produce_login(&mut self, id: WorkId, link: LinkId, to: (&str, String), message: Option<Vec<u8>>) {
        match self.providers.client_step(link, to, message) {
            Some(work) => self.workers.submit(Job::ProduceLogin { id, link, work }),
            None => {
                self.node.done(id, Output::LoginMessage(Err("the configuration has changed".to_owned())), clock::now())
            }
        }
    }
}
