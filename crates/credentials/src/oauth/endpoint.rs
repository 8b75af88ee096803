//! Requests tokens from an OAuth server: with client credentials (a secret or an assertion), or with a signed assertion
//! alone (RFC 7523).

use std::thread;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use security::Secret;
use security::external::Settings;
use security::url::redact;
use serde_json::Value;

use super::assertion::{self, Assertion};
use crate::http::{Answer, Http};

pub const URL: &str = "sasl.oauthbearer.token.endpoint.url";
const CLIENT_ID: &str = "sasl.oauthbearer.client.credentials.client.id";
const CLIENT_SECRET: &str = "sasl.oauthbearer.client.credentials.client.secret";
/// A retry does not help after these status codes.
const FINAL: [u16; 18] = [400, 401, 402, 403, 404, 405, 406, 407, 409, 410, 411, 412, 413, 414, 415, 501, 505, 302];
const REASON_CHARS_MAX: usize = 300;

pub struct Endpoint {
    http: Http,
    url: String,
    grant: Grant,
    /// As it is sent.
    scope: Option<String>,
    backoff: Duration,
    backoff_max: Duration,
}

enum Grant {
    /// `Basic …`
    Secret(Secret),
    Assertion {
        client: Option<String>,
        assertion: Assertion,
    },
    /// The assertion is the grant itself.
    Bearer(Assertion),
}

impl Endpoint {
    pub fn new(settings: &Settings, url: &str, is_bearer: bool) -> Result<Endpoint, String> {
        // The JAAS options are the older way to set these keys.
        let either = |key: &str, option: &str| settings.key(key).or_else(|| settings.option(option)).map(str::to_owned);
        let client = either(CLIENT_ID, "clientId");
        let has_assertion = [assertion::FILE, assertion::ISSUER].iter().any(|key| settings.key(key).is_some());
        let urlencodes =
            settings.key("sasl.oauthbearer.header.urlencode").is_some_and(|v| v.eq_ignore_ascii_case("true"));
        let grant = match () {
            () if is_bearer => Grant::Bearer(Assertion::new(settings)?),
            () if has_assertion => Grant::Assertion { client, assertion: Assertion::new(settings)? },
            () => {
                let secret =
                    either(CLIENT_SECRET, "clientSecret").ok_or_else(|| format!("{CLIENT_SECRET} is missing"))?;
                let client = client.ok_or_else(|| format!("{CLIENT_ID} is missing"))?;
                let pair = match urlencodes {
                    true => format!("{}:{}", encode(&client), encode(&secret)),
                    false => format!("{client}:{secret}"),
                };
                Grant::Secret(Secret::new(format!("Basic {}", BASE64.encode(pair))))
            }
        };
        // With a client secret Kafka sends the scope as it is, so existing configurations may have encoded it themselves.
        let is_raw = matches!(grant, Grant::Secret(_)) && !urlencodes;
        let scope = either("sasl.oauthbearer.scope", "scope").map(|scope| if is_raw { scope } else { encode(&scope) });
        let ms = |key, default: u64| settings.number(key, default).map(Duration::from_millis);
        Ok(Endpoint {
            http: Http::new(settings, url)?,
            url: url.to_owned(),
            grant,
            scope,
            backoff: ms("sasl.login.retry.backoff.ms", 100)?.max(Duration::from_millis(1)),
            backoff_max: ms("sasl.login.retry.backoff.max.ms", 10_000)?,
        })
    }

    /// Retries transient failures for up to `sasl.login.retry.backoff.max.ms`.
    pub fn token(&self) -> Result<Secret, String> {
        let until = Instant::now() + self.backoff_max;
        let mut wait = self.backoff;
        loop {
            let why = match self.ask()? {
                Ok(token) => return Ok(token),
                Err(why) => why,
            };
            if Instant::now() + wait > until {
                return Err(format!("{}: {why}", redact(&self.url)));
            }
            tracing::debug!(url = redact(&self.url), why, "the token request failed and will be retried");
            thread::sleep(wait);
            wait *= 2;
        }
    }

    /// The inner error is transient, and the outer one is final.
    fn ask(&self) -> Result<Result<Secret, String>, String> {
        let mut form = vec![("grant_type", "client_credentials".to_owned())];
        let mut authorization = None;
        match &self.grant {
            Grant::Secret(basic) => authorization = Some(basic),
            Grant::Assertion { client, assertion } => {
                form.push((
                    "client_assertion_type",
                    "urn:ietf:params:oauth:client-assertion-type:jwt-bearer".to_owned(),
                ));
                form.push(("client_assertion", assertion.make()?));
                form.extend(client.clone().map(|client| ("client_id", client)));
            }
            Grant::Bearer(assertion) => {
                form[0].1 = "urn:ietf:params:oauth:grant-type:jwt-bearer".to_owned();
                form.push(("assertion", assertion.make()?));
            }
        }
        let mut form: Vec<String> = form.iter().map(|(name, value)| format!("{name}={}", encode(value))).collect();
        form.extend(self.scope.iter().map(|scope| format!("scope={scope}")));
        let answer = match self.http.post(&self.url, authorization, &Secret::new(form.join("&"))) {
            Ok(answer) => answer,
            Err(why) => return Ok(Err(why)),
        };
        match answer.status {
            200 | 201 if answer.body.reveal().is_empty() => Ok(Err("the response is empty".to_owned())),
            200 | 201 => token_of(&answer).map(Ok).map_err(|why| format!("{}: {why}", redact(&self.url))),
            status => {
                let why = format!("the response has status {status}{}", reason(&answer));
                if FINAL.contains(&status) { Err(format!("{}: {why}", redact(&self.url))) } else { Ok(Err(why)) }
            }
        }
    }
}

fn token_of(answer: &Answer) -> Result<Secret, String> {
    let json: Value = serde_json::from_str(answer.body.reveal()).map_err(|_| "the response is not JSON".to_owned())?;
    let token = ["access_token", "id_token"].iter().find_map(|name| json.get(name)?.as_str().map(str::trim));
    let token = token.filter(|token| !token.is_empty()).ok_or("the response has no access_token")?;
    Ok(token.into())
}

/// Extracts the error fields of RFC 6749. The rest of the response may be unfit for a log.
fn reason(answer: &Answer) -> String {
    let json: Value = serde_json::from_str(answer.body.reveal()).unwrap_or_default();
    let texts =
        ["error", "error_description", "errorCode", "errorSummary"].iter().filter_map(|name| json.get(name)?.as_str());
    let texts: String = texts.map(|text| format!(", {text}")).collect();
    texts.chars().take(REASON_CHARS_MAX).collect()
}

/// Encodes a value for `application/x-www-form-urlencoded`.
pub fn encode(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            b' ' => out.push('+'),
            byte if byte.is_ascii_alphanumeric() || b"-_.*".contains(&byte) => out.push(byte.into()),
            byte => out.push_str(&format!("%{byte:02X}")),
        }
    }
    out
}
