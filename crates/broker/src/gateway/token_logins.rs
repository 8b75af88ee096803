//! Authentication with delegation tokens. Deriving a token's SCRAM credential takes thousands of hash iterations, so a
//! worker does it once per token and mechanism while the login waits.

use std::collections::BTreeMap;

use security::sasl::TokenUser;
use security::scram::{Credential, Hello, Mechanism};
use security::tokens::CredentialWork;

use super::{Context, Gateway, HeldRequest};
use crate::effect::{Effect, Job, Owner, Work};
use crate::world::World;

type Key = (String, Mechanism);

#[derive(Default)]
pub(super) struct TokenLogins {
    known: BTreeMap<Key, Credential>,
    waiting: BTreeMap<Key, Vec<HeldRequest>>,
}

impl TokenLogins {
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
        let held = HeldRequest::new(cx, (frame, body_at));
        if let Some(waiting) = logins.waiting.get_mut(&key) {
            waiting.push(held);
            return true;
        }
        let work = Box::new(secret.work_for(&key.0, mechanism, self.nonces.draw()));
        effects.push(Owner::Connection(conn).run(Work::Job(Job::DeriveCredential(work))));
        logins.waiting.insert(key, vec![held]);
        true
    }

    /// Caches a derived credential and returns the logins that waited for it.
    pub fn credential_made(
        &mut self,
        work: CredentialWork,
        credential: Credential,
        world: &World<'_>,
    ) -> Vec<HeldRequest> {
        let TokenLogins { known, waiting } = &mut self.token_logins;
        // A token has at most two credentials, one per mechanism. Any excess belongs to removed tokens.
        if known.len() >= 2 * world.image.tokens.len() {
            known.retain(|(token, _), _| world.image.tokens.contains_key(token));
        }
        let key = (work.token, work.mechanism);
        let held = waiting.remove(&key).unwrap_or_default();
        known.insert(key, credential);
        held
    }
}
