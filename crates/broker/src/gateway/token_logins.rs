//! Authentication with delegation tokens. Deriving a token's SCRAM credential takes thousands of hash iterations, so a
//! worker does it once per token and mechanism while the login waits. The worker is also that of the TLS handshakes, so it gets
//! one derivation at a time.

use std::collections::BTreeMap;
use std::net::IpAddr;

use security::sasl::TokenUser;
use security::scram::{Credential, Hello, Mechanism};
use security::tokens::CredentialWork;

use super::{Gateway, LoginQueue};
use crate::effect::{ConnId, Effect, Job, Owner, Work};
use crate::world::World;

type Key = (String, Mechanism);

#[derive(Default)]
pub(super) struct TokenLogins {
    known: BTreeMap<Key, Credential>,
    waiting: LoginQueue<Box<CredentialWork>>,
    /// The login whose credential the worker derives.
    running: Option<ConnId>,
}

impl TokenLogins {
    pub fn on_closed(&mut self, peer: IpAddr, conn: ConnId) {
        self.waiting.remove(peer, conn);
    }

    fn start_next(&mut self, effects: &mut Vec<Effect>) {
        if self.running.is_none()
            && let Some((conn, work)) = self.waiting.pop()
        {
            self.running = Some(conn);
            effects.push(Owner::Connection(conn).run(Work::Job(Job::DeriveCredential(work))));
        }
    }

    pub fn user(&self, mechanism: Mechanism, token: &str, world: &World<'_>) -> Result<TokenUser, &'static str> {
        if world.config.token_secret.is_none() {
            return Err("the client uses a delegation token, but delegation.token.secret.key is not set");
        }
        let (owner, _) = world.image.token_owner(token, world.now.wall_ms)?;
        let credential = self.known.get(&(token.to_owned(), mechanism)).cloned();
        let credential = credential.ok_or("delegation tokens need a client that sends SaslAuthenticate")?;
        Ok(TokenUser { owner: owner.to_owned(), credential })
    }
}

impl Gateway {
    /// Starts to derive the credential of the token in a login's first message, unless it is cached. Returns whether it did.
    pub fn derive_credential(
        &mut self,
        peer: IpAddr,
        conn: ConnId,
        message: &[u8],
        world: &World<'_>,
        effects: &mut Vec<Effect>,
    ) -> bool {
        let Some(mechanism) = self.begins_scram(conn) else { return false };
        let Ok(Hello { user: token, by_token: true, .. }) = Hello::read(message) else { return false };
        let Some(secret) = &world.config.token_secret else { return false };
        let key = (token, mechanism);
        let logins = &mut self.token_logins;
        if logins.known.contains_key(&key) || world.image.token_owner(&key.0, world.now.wall_ms).is_err() {
            return false;
        }
        let work = Box::new(secret.work_for(&key.0, mechanism, self.nonces.draw()));
        logins.waiting.push(peer, conn, work);
        logins.start_next(effects);
        true
    }

    pub fn awaits_credential(&self, peer: IpAddr, conn: ConnId) -> bool {
        self.token_logins.running == Some(conn) || self.token_logins.waiting.contains(peer, conn)
    }

    /// Caches a derived credential, which ends the wait of all logins with its token and mechanism.
    pub fn credential_made(
        &mut self,
        work: CredentialWork,
        credential: Credential,
        world: &World<'_>,
        effects: &mut Vec<Effect>,
    ) {
        let TokenLogins { known, waiting, running } = &mut self.token_logins;
        // A token has at most two credentials, one per mechanism. Any excess belongs to removed tokens.
        if known.len() >= 2 * world.image.tokens.len() {
            known.retain(|(token, _), _| world.image.tokens.contains_key(token));
        }
        waiting.retain(|other| other.token != work.token || other.mechanism != work.mechanism);
        *running = None;
        known.insert((work.token, work.mechanism), credential);
        self.token_logins.start_next(effects);
    }
}
