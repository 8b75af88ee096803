//! Keeps an OAuth server's keys up to date. A file is read again when it changes. A URL is polled by its own thread,
//! and logins do not wait for it once there are keys.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, Weak};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use security::external::Settings;
use security::url::redact;

use super::files;
use super::keys::KeySet;
use crate::http::Http;

pub const URL: &str = "sasl.oauthbearer.jwks.endpoint.url";
/// Logins after a start wait this long for the first keys.
const FIRST_WAIT: Duration = Duration::from_secs(5);
/// An unknown key id triggers at most one fetch in this time, while it is among this many latest ones.
const MISSING: Duration = Duration::from_secs(60);
const MISSING_MAX: usize = 16;
const MISSING_CHARS_MAX: usize = 1000;
/// Any client can send unknown key ids, so the fetches that they trigger are this far apart.
const TRIGGER_INTERVAL: Duration = Duration::from_secs(1);

pub enum Jwks {
    File { path: PathBuf, read: Mutex<Option<(SystemTime, u64, Arc<KeySet>)>> },
    Url(Arc<Fetched>),
}

pub struct Fetched {
    state: Mutex<State>,
    changed: Condvar,
    started: Instant,
}

#[derive(Default)]
struct State {
    keys: Option<Arc<KeySet>>,
    /// Why the last fetch failed.
    why: Option<String>,
    /// Unknown key ids, each with the time at which it may trigger another fetch.
    missing: BTreeMap<String, Instant>,
    /// A login needs newer keys.
    is_wanted: bool,
    is_over: bool,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Jwks {
    pub fn new(settings: &Settings, url: &str) -> Result<Jwks, String> {
        if let Some(path) = files::path_of(url) {
            let text = files::read(&path).map_err(|why| format!("{URL}={url}: {why}"))?;
            KeySet::read(&text).map_err(|why| format!("{URL}={url} {why}"))?;
            return Ok(Jwks::File { path, read: Mutex::default() });
        }
        if !["http://", "https://"].iter().any(|scheme| url.starts_with(scheme)) {
            return Err(format!("{URL}={} must start with https:, http: or file:", redact(url)));
        }
        let ms = |key, default: u64| settings.number(key, default).map(Duration::from_millis);
        let fetcher = Fetcher {
            http: Http::new(settings, url)?,
            url: url.to_owned(),
            refresh: ms("sasl.oauthbearer.jwks.endpoint.refresh.ms", 3_600_000)?.max(Duration::from_millis(1)),
            backoff: ms("sasl.oauthbearer.jwks.endpoint.retry.backoff.ms", 100)?,
            backoff_max: ms("sasl.oauthbearer.jwks.endpoint.retry.backoff.max.ms", 10_000)?,
        };
        let fetched = Arc::new(Fetched { state: Mutex::default(), changed: Condvar::new(), started: Instant::now() });
        let theirs = Arc::downgrade(&fetched);
        let spawned = thread::Builder::new().name("jwks".to_owned()).spawn(move || fetcher.run(&theirs));
        spawned.map_err(|error| format!("cannot start a thread: {error}"))?;
        Ok(Jwks::Url(fetched))
    }

    pub fn keys(&self) -> Result<Arc<KeySet>, String> {
        match self {
            Jwks::File { path, read } => {
                let mut read = lock(read);
                let now = files::changed(path);
                if let Some((changed, len, keys)) = &*read
                    && now.is_none_or(|now| now == (*changed, *len))
                {
                    return Ok(keys.clone());
                }
                let text = files::read(path)?;
                let keys = KeySet::read(&text).map(Arc::new).map_err(|why| format!("{} {why}", path.display()))?;
                *read = now.map(|(changed, len)| (changed, len, keys.clone()));
                Ok(keys)
            }
            Jwks::Url(fetched) => {
                // The OAuth server or its proxy may start together with the node, so an early failure is not final.
                let grace = FIRST_WAIT.saturating_sub(fetched.started.elapsed());
                let waited =
                    fetched.changed.wait_timeout_while(lock(&fetched.state), grace, |state| state.keys.is_none());
                let (state, _) = waited.unwrap_or_else(PoisonError::into_inner);
                let is_pending = |state: &mut State| state.keys.is_none() && state.why.is_none();
                let rest = (2 * FIRST_WAIT).saturating_sub(fetched.started.elapsed());
                let waited = fetched.changed.wait_timeout_while(state, rest, is_pending);
                let (state, _) = waited.unwrap_or_else(PoisonError::into_inner);
                let why = || state.why.clone().unwrap_or_else(|| format!("{URL} has not answered yet"));
                state.keys.clone().ok_or_else(why)
            }
        }
    }

    /// Reports an unknown key id. The server may have rotated its keys.
    pub fn miss(&self, id: &str) {
        let Jwks::Url(fetched) = self else { return };
        let mut state = lock(&fetched.state);
        let now = Instant::now();
        state.missing.retain(|_, until| *until > now);
        if id.len() > MISSING_CHARS_MAX || state.missing.contains_key(id) {
            return;
        }
        if state.missing.len() >= MISSING_MAX {
            let oldest = state.missing.values().min().copied();
            state.missing.retain(|_, until| Some(*until) != oldest);
        }
        state.missing.insert(id.to_owned(), now + MISSING);
        state.is_wanted = true;
        fetched.changed.notify_all();
    }
}

impl Drop for Jwks {
    fn drop(&mut self) {
        if let Jwks::Url(fetched) = self {
            lock(&fetched.state).is_over = true;
            fetched.changed.notify_all();
        }
    }
}

struct Fetcher {
    http: Http,
    url: String,
    refresh: Duration,
    backoff: Duration,
    backoff_max: Duration,
}

impl Fetcher {
    fn run(&self, fetched: &Weak<Fetched>) {
        let (mut wait, mut next_trigger) = (self.backoff, Instant::now());
        while let Some(fetched) = fetched.upgrade() {
            if lock(&fetched.state).is_wanted {
                thread::sleep(next_trigger.saturating_duration_since(Instant::now()));
                next_trigger = Instant::now() + TRIGGER_INTERVAL;
            }
            // A key id that arrives during the fetch may be newer than its response.
            lock(&fetched.state).is_wanted = false;
            let keys = self.fetch();
            let mut state = lock(&fetched.state);
            let rest = match keys {
                Ok(keys) => {
                    tracing::debug!(url = redact(&self.url), "fetched the OAuth server's keys");
                    (state.keys, state.why) = (Some(Arc::new(keys)), None);
                    wait = self.backoff;
                    self.refresh
                }
                Err(why) => {
                    let why = format!("{}: {why}", redact(&self.url));
                    if state.why.as_ref() != Some(&why) {
                        let meanwhile = match state.keys {
                            Some(_) => "the previous keys stay in use",
                            None => "OAUTHBEARER logins fail until they arrive",
                        };
                        tracing::warn!(why, "cannot fetch the OAuth server's keys; {meanwhile}");
                    }
                    state.why = Some(why);
                    let rest = wait.max(Duration::from_millis(10));
                    wait = (wait * 2).min(self.backoff_max);
                    rest
                }
            };
            fetched.changed.notify_all();
            let waits = |state: &mut State| !state.is_wanted && !state.is_over;
            let (state, _) =
                fetched.changed.wait_timeout_while(state, rest, waits).unwrap_or_else(PoisonError::into_inner);
            if state.is_over {
                return;
            }
        }
    }

    fn fetch(&self) -> Result<KeySet, String> {
        let answer = self.http.get(&self.url, None)?;
        match answer.status {
            200 => KeySet::read(answer.body.reveal()).map_err(|why| format!("the response {why}")),
            status => Err(format!("the response has status {status}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_new_key_id_triggers_a_fetch_after_many_others_and_during_another_fetch() {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let jwks = Jwks::new(&Settings::default(), &format!("http://{}/keys", server.local_addr().unwrap())).unwrap();
        server.set_nonblocking(true).unwrap();
        for ids in [0..MISSING_MAX, MISSING_MAX..MISSING_MAX + 1, 0..0] {
            let pause = |_: &u32| thread::sleep(Duration::from_millis(10));
            let (mut request, _) = (0..3_000).inspect(pause).find_map(|_| server.accept().ok()).expect("a fetch");
            request.set_nonblocking(false).unwrap();
            BufReader::new(&request).lines().map(Result::unwrap).find(String::is_empty);
            ids.for_each(|id| jwks.miss(&id.to_string()));
            let body = r#"{"keys":[{"kty":"OKP","crv":"Ed25519","kid":"a","x":"11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"}]}"#;
            write!(request, "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}", body.len())
                .unwrap();
            assert!(jwks.keys().is_ok());
        }
    }
}
