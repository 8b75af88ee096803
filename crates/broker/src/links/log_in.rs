//! SASL authentication of a link. A link logs in before its first request, and again before its session expires
//! (KIP-368).

use protocol::api::ApiKey;
use protocol::codec::{Decode, Message};
use protocol::error::ErrorCode;
use protocol::header::{decode_response_header, encode_request};
use protocol::messages::{
    SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest, SaslHandshakeResponse,
};
use protocol::time::Now;
use protocol::wire::{DecodeError, Reader};
use security::sasl;

use super::{Contact, Failure, Link, Links, State};
use crate::effect::{Effect, Frame, Job, LinkId, Owner, Work};

const HANDSHAKE_VERSION: i16 = SaslHandshakeRequest::SASL_AUTHENTICATE_SINCE;

/// A link re-authenticates after this share of its session's lifetime.
const RENEWAL_PERCENT: i64 = 85;

impl<P> Links<P> {
    /// Starts the SASL handshake once the peer's versions are known. On a listener without SASL it opens the link.
    pub(super) fn log_in(&mut self, id: LinkId, now: Now, effects: &mut Vec<Effect>) {
        let Some(link) = self.by_id.get_mut(&id) else { return };
        let Some(login) = self.logins.get(&link.peer.listener) else {
            return self.open(id, now, effects);
        };
        if login.is_nobody() {
            let why = "this node's JAAS entry for the listener has no username and password";
            return self.on_denied(id, Contact::NoCredentials, why, effects);
        }
        link.state = State::LoggingIn(None);
        link.renew_ms = i64::MAX;
        link.deadline_ms = now.mono_ms.saturating_add(self.connect_timeout_ms);
        let request = SaslHandshakeRequest { mechanism: login.mechanism.name().into() };
        self.say((ApiKey::SaslHandshake, HANDSHAKE_VERSION), id, &request, effects);
    }

    fn open(&mut self, id: LinkId, now: Now, effects: &mut Vec<Effect>) {
        let Some(link) = self.by_id.get_mut(&id) else { return };
        link.state = State::Up;
        self.contacts.push_back((link.peer.clone(), Contact::Made));
        self.drain(id, now, effects);
    }

    /// Re-authenticates the link if that is due and no request is in flight.
    pub(super) fn renew(&mut self, id: LinkId, now: Now, effects: &mut Vec<Effect>) {
        let is_due = |link: &super::Link<P>| {
            matches!(link.state, State::Up) && link.renew_ms <= now.mono_ms && link.in_flight.is_empty()
        };
        if self.by_id.get(&id).is_some_and(is_due) {
            self.log_in(id, now, effects);
        }
    }

    /// Handles the peer's response to the last message of the exchange. An error says why the login failed.
    pub(super) fn on_login_answer(
        &mut self,
        id: LinkId,
        frame: &[u8],
        now: Now,
        effects: &mut Vec<Effect>,
    ) -> Result<(), String> {
        let link = self.by_id.get_mut(&id).ok_or("the link is gone")?;
        let login = self.logins.get_mut(&link.peer.listener).ok_or("the listener has no credentials any more")?;
        let version = authenticate_version(link);
        let State::LoggingIn(client) = &mut link.state else { return Err("the link is not logging in".to_owned()) };
        let next = match client {
            None => {
                let response: SaslHandshakeResponse<'_> =
                    read(frame, ApiKey::SaslHandshake, HANDSHAKE_VERSION).map_err(|error| error.to_string())?;
                if response.error_code != 0 {
                    let (error, offered) = (ErrorCode::from_i16(response.error_code).name(), response.mechanisms);
                    return Err(format!("{} is refused ({error}); enabled: {offered:?}", login.mechanism.name()));
                }
                if login.mechanism.is_external() {
                    *client = Some(sasl::Client::Away);
                    let (listener, host) = (link.peer.listener.clone(), link.peer.host.clone());
                    effects.push(Owner::Link(id).run(Work::ContinueLogin { link: id, listener, host, message: None }));
                    return Ok(());
                }
                let (begun, first) = login.begin(&self.nonces.draw());
                *client = Some(begun);
                first
            }
            Some(client) => {
                let response: SaslAuthenticateResponse<'_> =
                    read(frame, ApiKey::SaslAuthenticate, version).map_err(|error| error.to_string())?;
                if response.error_code != 0 {
                    let error = ErrorCode::from_i16(response.error_code).name();
                    return Err(format!("{error}: {}", response.error_message.unwrap_or_default()));
                }
                if version >= SaslAuthenticateResponse::SESSION_LIFETIME_MS_SINCE && response.session_lifetime_ms > 0 {
                    let lasts_ms = response.session_lifetime_ms.saturating_mul(RENEWAL_PERCENT) / 100;
                    link.renew_ms = now.mono_ms.saturating_add(lasts_ms);
                }
                if let Some(work) = client.answering(login, &response.auth_bytes) {
                    effects.push(Owner::Link(id).run(Work::Job(Job::ProveScram(Box::new(work)))));
                    return Ok(());
                }
                if matches!(client, sasl::Client::Away) {
                    if !login.mechanism.is_external() {
                        return Err("the login expected no response".to_owned());
                    }
                    let (listener, host) = (link.peer.listener.clone(), link.peer.host.clone());
                    let message = Some(response.auth_bytes.to_vec());
                    effects.push(Owner::Link(id).run(Work::ContinueLogin { link: id, listener, host, message }));
                    return Ok(());
                }
                let Some(next) = client.step(login, &response.auth_bytes)? else {
                    self.open(id, now, effects);
                    return Ok(());
                };
                next
            }
        };
        self.go_on(id, next, effects);
        Ok(())
    }

    /// Continues a login with the message that an external mechanism has produced.
    pub fn login_produced(
        &mut self,
        id: LinkId,
        next: Result<Option<Vec<u8>>, String>,
        now: Now,
        effects: &mut Vec<Effect>,
    ) {
        let state = self.by_id.get(&id).map(|link| &link.state);
        if !matches!(state, Some(State::LoggingIn(Some(sasl::Client::Away)))) {
            return;
        }
        match next {
            Err(why) => self.on_denied(id, Contact::NoCredentials, &why, effects),
            next => self.on_next(id, next, now, effects),
        }
    }

    fn on_next(&mut self, id: LinkId, next: Result<Option<Vec<u8>>, String>, now: Now, effects: &mut Vec<Effect>) {
        match next {
            Ok(Some(next)) => self.go_on(id, next, effects),
            Ok(None) => self.open(id, now, effects),
            Err(why) => self.on_denied(id, Contact::Denied, &why, effects),
        }
    }

    /// Continues a login with a computed SCRAM proof. Other links to the same listener reuse the derived keys.
    pub fn answered(&mut self, id: LinkId, answered: sasl::Answered, now: Now, effects: &mut Vec<Effect>) {
        let Some(link) = self.by_id.get_mut(&id) else { return };
        let State::LoggingIn(Some(client @ sasl::Client::Away)) = &mut link.state else { return };
        *client = answered.client;
        if let Some(login) = self.logins.get_mut(&link.peer.listener).filter(|login| login.is_same(&answered.login)) {
            *login = answered.login;
        }
        self.on_next(id, answered.next.map_err(str::to_owned), now, effects);
    }

    pub(super) fn on_denied(&mut self, id: LinkId, contact: Contact, why: &str, effects: &mut Vec<Effect>) {
        let Some(Link { peer, .. }) = self.by_id.get(&id) else { return };
        tracing::debug!(peer = peer.host, port = peer.port, listener = peer.listener, why, "login failed");
        self.contacts.push_back((peer.clone(), contact));
        self.drop_link(id, Failure::Disconnected, effects);
    }

    fn go_on(&mut self, id: LinkId, next: Vec<u8>, effects: &mut Vec<Effect>) {
        let Some(link) = self.by_id.get(&id) else { return };
        let version = authenticate_version(link);
        let request = SaslAuthenticateRequest { auth_bytes: next.into(), ..Default::default() };
        self.say((ApiKey::SaslAuthenticate, version), id, &request, effects);
    }

    fn say(&mut self, (key, version): (ApiKey, i16), id: LinkId, request: &impl Message, effects: &mut Vec<Effect>) {
        let bytes = encode_request(key, version, -1, self.by_id.get(&id).map(|link| &*link.client_id), request)
            .expect("names and passwords of a configuration fit their fields");
        effects.push(Effect::Send { link: id, frame: Frame { bytes, ..Frame::default() } });
    }
}

fn authenticate_version<P>(link: &Link<P>) -> i16 {
    let theirs = link.versions.get(&(ApiKey::SaslAuthenticate as i16)).map_or(0, |(_, max)| *max);
    theirs.min(*SaslAuthenticateRequest::VERSIONS.end())
}

fn read<'a, M: Decode<'a>>(frame: &'a [u8], key: ApiKey, version: i16) -> Result<M, DecodeError> {
    let mut reader = Reader::new(frame);
    decode_response_header(&mut reader, key, version)?;
    M::decode(&mut reader, version)
}
