//! Authentication with delegation tokens. Deriving a token's SCRAM credential takes thousands of hash iterations, so a
//! worker does it once per token and mechanism while the login waits. The worker is also that of the TLS handshakes, so it gets
//! one derivation at a time.

use std::collections::BTreeMap;
use std::net::IpAddr;

use security::sasl::TokenUser;
use security::scram::{Credential, Hello, Mechanism};
use security::tokens::CredentialWork;

use super::{Context, Gateway, HeldRequest, LoginQueue, RequestFrame};
use crate::effect::{ConnId, Effect, Job, Owner, Work};
use crate::world::World;

type Key = (String, Mechanism);

#[derive(Default)]
pub(super) struct TokenLogins {
    known: BTreeMap<Key, Credential>,
    waiting: LoginQueue<(Box<CredentialWork>, HeldRequest)>,
    /// The login whose credential the worker derives.
    running: Option<HeldRequest>,
}

impl TokenLogins {
    pub fn on_closed(&mut self, peer: IpAddr, conn: ConnId) {
        self.waiting.remove(peer, conn);
    }

    fn start_next(&mut self, effects: &mut Vec<Effect>) {
        if self.running.is_none()
            && let Some((conn, (work, held))) = self.waiting.pop()
        {
            self.running = Some(held);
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
    /// Holds a login's first message if its token has no cached credential yet, and returns whether it did.
    pub fn hold_for_credential(
        &mut self,
        cx: &Context,
        (frame, body_at, message): (&[u8], usize, &[u8]),
        world: &World<'_>,
        effects: &mut Vec<Effect>,
    ) -> bool {
        let Some(conn) = cx.reply.to.conn() else { return false };
        let Some(mechanism) = self.begins_scram(conn) else { return false };
        let Ok(Hello { user: token, by_token: true, .. }) = Hello::read(message) else { return false };
        let Some(secret) = &world.config.token_secret else { return false };
        let key = (token, mechanism);
        let logins = &mut self.token_logins;
        if logins.known.contains_key(&key) || world.image.token_owner(&key.0, world.now.wall_ms).is_err() {
            return false;
        }
        let work = Box::new(secret.work_for(&key.0, mechanism, self.nonces.draw()));
        logins.waiting.push(cx.peer, conn, (work, HeldRequest::new(cx, RequestFrame { frame, body_at })));
        logins.start_next(effects);
        true
    }

    /// Caches a derived credential and returns the logins that waited for it.
    pub fn credential_made(
        &mut self,
        work: CredentialWork,
        credential: Credential,
        world: &World<'_>,
        effects: &mut Vec<Effect>,
    ) -> Vec<HeldRequest> {
        let TokenLogins { known, waiting, running } = &mut self.token_logins;
        // A token has at most two credentials, one per mechanism. Any excess belongs to removed tokens.
        if known.len() >= 2 * world.image.tokens.len() {
            known.retain(|(token, _), _| world.image.tokens.contains_key(token));
        }
        let others = waiting.extract(|(other, _)| other.token == work.token && other.mechanism == work.mechanism);
        let held = running.take().into_iter().chain(others.into_iter().map(|(_, held)| held)).collect();
        known.insert((work.token, work.mechanism), credential);
        self.token_logins.start_next(effects);
        held
    }
}
