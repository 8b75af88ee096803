//! Hands login steps that may block on an external service to the workers.

use std::net::{IpAddr, Ipv4Addr};

use broker::{ConnId, LinkId, LoginQueue, Output, WorkId};
use credentials::{ClientExchange, ServerExchange};
use metadata::config::NodeConfig;
use security::external::Verdict;
use security::sasl::Mechanism;

use super::context::Context;
use crate::clock;
use crate::complaints::Complaints;
use crate::credential_providers::{CredentialProviders, ServerStep};
use crate::workers::{Job, Workers};

/// The rate limit of warnings uses this in place of a listener's name.
const LOG_IN: &str = "(login)";
/// This keeps the workers busy until the loop's next turn.
const AT_WORK_MAX: usize = 8;

pub struct Logins {
    providers: CredentialProviders,
    /// The steps of clients' logins. Most wait here and not with the workers, so that a client that leaves costs nothing.
    waiting: LoginQueue<(WorkId, ServerStep)>,
    at_work: usize,
    complaints: Complaints,
}

impl Logins {
    pub fn new(providers: CredentialProviders) -> Logins {
        Logins { providers, waiting: LoginQueue::default(), at_work: 0, complaints: Complaints::default() }
    }

    pub fn follow_config(&mut self, config: &NodeConfig) {
        self.providers.follow(config);
    }

    pub fn on_closed(&mut self, peer: IpAddr, conn: ConnId) {
        self.providers.closed(conn);
        self.waiting.remove(peer, conn);
    }

    pub fn on_link_closed(&mut self, link: LinkId) {
        self.providers.link_closed(link);
    }

    fn submit_logins(&mut self, workers: &Workers) {
        while self.at_work < AT_WORK_MAX
            && let Some((conn, (id, work))) = self.waiting.pop()
        {
            self.at_work += 1;
            workers.submit(Job::VerifyLogin { id, conn, work });
        }
    }

    pub fn verify_login(
        &mut self,
        cx: &mut Context,
        workers: &Workers,
        id: WorkId,
        conn: ConnId,
        of: (String, Mechanism),
        message: Vec<u8>,
    ) {
        let Some(peer) = cx.node.peer_of(conn) else { return };
        match self.providers.server_step(conn, of, message) {
            Some(work) => {
                self.waiting.push(peer, conn, (id, work));
                self.submit_logins(workers);
            }
            None => {
                let why = "the listener's configuration changed during the login".to_owned();
                cx.node.done(id, Output::Verdict(Verdict::Refused { user: None, why, told: None }), clock::now());
            }
        }
    }

    pub fn on_login_verified(
        &mut self,
        cx: &mut Context,
        workers: &Workers,
        id: WorkId,
        conn: ConnId,
        exchange: Option<ServerExchange>,
        verdict: Verdict,
    ) {
        self.at_work -= 1;
        self.submit_logins(workers);
        if cx.node.peer_of(conn).is_some() {
            self.providers.login_verified(conn, exchange, &verdict);
        }
        cx.node.done(id, Output::Verdict(verdict), clock::now());
    }

    pub fn on_login_produced(
        &mut self,
        cx: &mut Context,
        id: WorkId,
        link: LinkId,
        exchange: Option<ClientExchange>,
        next: Result<Option<Vec<u8>>, String>,
    ) {
        let now = clock::now();
        // The external service may have outlasted the link. The failure is still worth logging.
        let token = cx.node.shared().links.get(&link).copied();
        let address = token.and_then(|token| cx.channels.get(token)?.stream.peer_addr().ok());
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
        cx.node.done(id, Output::LoginMessage(next), now);
    }

    pub fn produce_login(
        &mut self,
        cx: &mut Context,
        workers: &Workers,
        id: WorkId,
        link: LinkId,
        to: (&str, String),
        message: Option<Vec<u8>>,
    ) {
        match self.providers.client_step(link, to, message) {
            Some(work) => workers.submit(Job::ProduceLogin { id, link, work }),
            None => {
                cx.node.done(id, Output::LoginMessage(Err("the configuration has changed".to_owned())), clock::now())
            }
        }
    }
}
