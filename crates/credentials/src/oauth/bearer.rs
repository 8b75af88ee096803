//! The client's token: its source, and when it is refreshed.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use ring::rand::{SecureRandom, SystemRandom};
use security::Secret;
use security::bearer::{Message, check};
use security::external::Settings;
use serde_json::{Map, Value, json};

use super::endpoint::{self, Endpoint};
use super::token::Token;
use super::validator::now_ms;
use super::{ALLOWED_URLS, check_allowed, check_classes, files};

/// After a failed refresh, the client waits this long while the old token is still valid.
const REST_MS: i64 = 10_000;

pub struct Bearer {
    source: Source,
    extensions: BTreeMap<String, String>,
    refresh: Refresh,
    /// One thread fetches a token while the others wait for the lock.
    held: Mutex<Option<CachedToken>>,
}

enum Source {
    /// Unsigned tokens, for tests.
    Unsecured {
        claims: Map<String, Value>,
        lasts_s: f64,
    },
    File(PathBuf),
    Endpoint(Endpoint),
    /// No source is configured. The text gives the remedy.
    Nowhere(String),
}

struct CachedToken {
    token: Secret,
    refresh_ms: i64,
    ends_ms: i64,
}

/// `sasl.login.refresh.*`
struct Refresh {
    window: f64,
    jitter: f64,
    least_ms: i64,
    buffer_ms: i64,
}

impl Bearer {
    pub fn new(settings: &Settings) -> Result<Bearer, String> {
        check_classes(settings)?;
        let retriever = settings.key("sasl.oauthbearer.jwt.retriever.class").unwrap_or_default();
        let source = match settings.key(endpoint::URL) {
            Some(url) => {
                check_allowed(settings, ALLOWED_URLS, endpoint::URL, url)?;
                match files::path_of(url) {
                    Some(path) => Source::File(path),
                    None => {
                        Source::Endpoint(Endpoint::new(settings, url, retriever.ends_with(".JwtBearerJwtRetriever"))?)
                    }
                }
            }
            None => unsecured(settings)?,
        };
        let prefix = if matches!(source, Source::Unsecured { .. }) { "unsecuredLoginExtension_" } else { "extension_" };
        let named =
            settings.options.iter().filter_map(|(name, value)| Some((name.strip_prefix(prefix)?, value.reveal())));
        let extensions: BTreeMap<String, String> =
            named.map(|(name, value)| (name.to_owned(), value.clone())).collect();
        for (name, value) in &extensions {
            let checked = if name == "auth" { Err("an extension cannot be called auth") } else { check(name, value) };
            checked.map_err(|why| format!("{prefix}{name}: {why}"))?;
        }
        Ok(Bearer { source, extensions, refresh: Refresh::new(settings)?, held: Mutex::new(None) })
    }

    /// Explains why no token source is configured.
    pub fn why_unusable(&self) -> Option<&str> {
        if let Source::Nowhere(why) = &self.source { Some(why) } else { None }
    }

    pub fn message(&self) -> Result<Message, String> {
        let (token, acts_as) = (self.token()?, String::new());
        Ok(Message { token, acts_as, extensions: self.extensions.clone() })
    }

    fn token(&self) -> Result<Secret, String> {
        let mut held = self.held.lock().unwrap_or_else(PoisonError::into_inner);
        let now_ms = now_ms();
        if let Some(held) = held.as_ref().filter(|held| now_ms < held.refresh_ms) {
            return Ok(held.token.clone());
        }
        match self.fetch() {
            Ok(new) => Ok(held.insert(new).token.clone()),
            Err(why) => match held.as_mut().filter(|held| now_ms < held.ends_ms) {
                Some(held) => {
                    tracing::warn!(why, "cannot refresh the token; the old one is still valid");
                    held.refresh_ms = now_ms + REST_MS;
                    Ok(held.token.clone())
                }
                None => Err(format!("there is no token to log in with: {why}")),
            },
        }
    }

    fn fetch(&self) -> Result<CachedToken, String> {
        let token = match &self.source {
            Source::Unsecured { claims, lasts_s } => Secret::new(unsigned(claims, *lasts_s)),
            Source::File(path) => Secret::new(files::read(path)?.trim().to_owned()),
            Source::Endpoint(endpoint) => endpoint.token()?,
            Source::Nowhere(why) => return Err(why.clone()),
        };
        let now_ms = now_ms();
        let read = Token::read(token.reveal()).map_err(|why| format!("the token is not a JWT: {why}"))?;
        let ends_ms = read.time_ms("exp")?.ok_or("the token has no expiry (exp)")?;
        let begins_ms = read.time_ms("iat")?.unwrap_or(now_ms);
        let refresh_ms = match self.source {
            // The file is read for every login, because another program refreshes it.
            Source::File(_) => now_ms,
            _ => self.refresh.due_ms(begins_ms, ends_ms, now_ms),
        };
        Ok(CachedToken { token, refresh_ms, ends_ms })
    }
}

impl Refresh {
    fn new(settings: &Settings) -> Result<Refresh, String> {
        let number = |key, default: f64| settings.number(key, default);
        Ok(Refresh {
            window: number("sasl.login.refresh.window.factor", 0.8)?,
            jitter: number("sasl.login.refresh.window.jitter", 0.05)?,
            least_ms: (number("sasl.login.refresh.min.period.seconds", 60.0)? * 1000.0) as i64,
            buffer_ms: (number("sasl.login.refresh.buffer.seconds", 300.0)? * 1000.0) as i64,
        })
    }

    /// Adds jitter, and keeps the minimum period and the buffer before expiry. A token that is too short for both uses
    /// only the window factor.
    fn due_ms(&self, begins_ms: i64, ends_ms: i64, now_ms: i64) -> i64 {
        let mut random = [0; 1];
        let _ = SystemRandom::new().fill(&mut random);
        let share = self.window + self.jitter * f64::from(random[0]) / 255.0;
        let due_ms = begins_ms + ((ends_ms - begins_ms) as f64 * share) as i64;
        let (first_ms, last_ms) = (now_ms + self.least_ms, ends_ms - self.buffer_ms);
        if first_ms > last_ms { due_ms } else { due_ms.clamp(first_ms, last_ms) }
    }
}

const PREFIX: &str = "unsecuredLogin";

fn unsecured(settings: &Settings) -> Result<Source, String> {
    let option = |name: &str| settings.option(&format!("{PREFIX}{name}"));
    let mut claims = Map::new();
    for (name, value) in &settings.options {
        let Some((kind, claim)) = name.strip_prefix(PREFIX).and_then(|rest| rest.split_once("Claim_")) else {
            continue;
        };
        if claim == "iat" || claim == "exp" {
            return Err(format!("{name}: this claim is set automatically"));
        }
        let value = value.reveal();
        let value: Value = match kind {
            "String" => value.as_str().into(),
            "Number" => value.trim().parse::<f64>().map_err(|_| format!("{name} is not a number"))?.into(),
            // The first character is the delimiter.
            "List" => match value.chars().next() {
                Some(divider) => value[divider.len_utf8()..].split(divider).collect::<Vec<&str>>().into(),
                None => Value::Array(Vec::new()),
            },
            _ => continue,
        };
        claims.insert(claim.to_owned(), value);
    }
    let principal = option("PrincipalClaimName").unwrap_or("sub");
    if claims.get(principal).and_then(Value::as_str).is_none_or(|name| name.trim().is_empty()) {
        return Ok(Source::Nowhere(format!(
            "set {} to the token endpoint of the OAuth server, or, for tests, the option {PREFIX}StringClaim_{principal}",
            endpoint::URL
        )));
    }
    let lasts_s = option("LifetimeSeconds").map_or(Ok(3600.0), str::parse);
    Ok(Source::Unsecured { claims, lasts_s: lasts_s.map_err(|_| format!("{PREFIX}LifetimeSeconds is not a number"))? })
}

fn unsigned(claims: &Map<String, Value>, lasts_s: f64) -> String {
    let mut claims = claims.clone();
    let now_s = now_ms() as f64 / 1000.0;
    claims.insert("iat".to_owned(), now_s.into());
    claims.insert("exp".to_owned(), (now_s + lasts_s).into());
    format!("{}.{}.", BASE64.encode(r#"{"alg":"none"}"#), BASE64.encode(json!(claims).to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_renewed_in_time() {
        let refresh = Refresh { window: 0.8, jitter: 0.0, least_ms: 60_000, buffer_ms: 300_000 };
        let hour_ms = 3_600_000;
        assert_eq!(refresh.due_ms(0, hour_ms, 0), 2_880_000);
        assert_eq!(refresh.due_ms(0, 1_200_000, 0), 900_000, "before the last five minutes");
        assert_eq!(refresh.due_ms(0, hour_ms, 2_900_000), 2_960_000, "not every second");
        assert_eq!(refresh.due_ms(0, 100_000, 0), 80_000, "too short for either");
    }
}
