//! The client's tickets. They come from a ticket cache that another program maintains, or from the KDC with the keys of
//! a keytab, and are then renewed before they expire.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use ring::rand::{SecureRandom, SystemRandom};
use security::external::Settings;

use super::entry::{self, Cache, EXAMPLE, KeyTab};
use super::library::{Context, Credential, Failure, Name, StepOutput};
use super::{NO_KDC, UNKNOWN_SERVER, prepare};

/// New tickets go to another memory cache, so that logins in progress keep theirs. A cache is reused after this many
/// renewals, when its tickets have long expired.
const PLACES: u64 = 4;
/// After a failed renewal, the client waits this long while the old tickets are still valid.
const REST: Duration = Duration::from_secs(10);

pub struct Tickets {
    service: String,
    cache: Option<Cache>,
    keytab: Option<KeyTab>,
    renewal: Renewal,
    /// One thread asks the KDC while the others wait for the lock.
    held: Mutex<Option<CachedTickets>>,
    /// This number is unique in the process.
    id: u64,
    /// The client has had a ticket at least once.
    has_begun: AtomicBool,
}

struct CachedTickets {
    credential: Arc<Credential>,
    place: u64,
    renew: Instant,
    ends: Instant,
}

/// `sasl.kerberos.ticket.renew.*`
struct Renewal {
    window: f64,
    jitter: f64,
    least: Duration,
}

impl Tickets {
    pub fn new(settings: &Settings) -> Result<Tickets, String> {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        prepare(settings)?;
        let (cache, keytab) = (entry::cache(settings), entry::keytab(settings)?);
        if cache.is_none() && keytab.is_none() {
            return Err(format!(
                "Zwirn cannot prompt for a password; write {EXAMPLE} or useTicketCache=true after kinit"
            ));
        }
        let least_ms = settings.number("sasl.kerberos.min.time.before.relogin", 60_000)?;
        Ok(Tickets {
            service: entry::service(settings)?,
            cache,
            keytab,
            renewal: Renewal {
                window: settings.number("sasl.kerberos.ticket.renew.window.factor", 0.8)?,
                jitter: settings.number("sasl.kerberos.ticket.renew.jitter", 0.05)?,
                least: Duration::from_millis(least_ms),
            },
            held: Mutex::new(None),
            id: NEXT_ID.fetch_add(1, Ordering::Relaxed),
            has_begun: AtomicBool::new(false),
        })
    }

    /// Creates the first message for the service on `host`.
    pub fn greet(&self, host: &str) -> Result<(Context, StepOutput), Failure> {
        let credential = self.credential()?;
        self.has_begun.store(true, Ordering::Relaxed);
        let greet = |server: Result<Name, Failure>| {
            let mut context = Context::client(credential.clone(), server?)?;
            context.step(&[]).map(|said| (context, said))
        };
        greet(Name::service(&self.service, host)).or_else(|failure| match failure.code {
            // Java does not canonicalize the host, so the principal may contain the name as it is.
            UNKNOWN_SERVER => greet(Name::principal(&format!("{}/{host}@", self.service))).map_err(|_| failure),
            _ => Err(failure),
        })
    }

    /// Whether a retry may succeed. A client that had a ticket may only have lost its KDC for a while, or be waiting
    /// for another program to renew the cache.
    pub fn may_come_back(&self, failure: &Failure) -> bool {
        self.has_begun.load(Ordering::Relaxed) && matches!(failure.code, 0 | NO_KDC)
    }

    /// Describes the client's identity for error messages.
    pub fn owner(&self) -> String {
        match (&self.keytab, &self.cache) {
            (Some(KeyTab { principal, path }), _) => format!("{principal} from {path}"),
            (None, Some(Cache { path: Some(path), .. })) => format!("the principal of {path}"),
            _ => "the principal of the ticket cache".to_owned(),
        }
    }

    fn credential(&self) -> Result<Arc<Credential>, Failure> {
        let of_cache = self.cache.as_ref().map(from_cache);
        let keytab = match (of_cache, &self.keytab) {
            (Some(Ok(credential)), _) => return Ok(Arc::new(credential)),
            (_, Some(keytab)) => keytab,
            (failed, None) => {
                let why = failed.and_then(Result::err).map(|failure| failure.text).unwrap_or_default();
                return Err(Failure::from(format!("there is no ticket to log in with; call kinit: {why}")));
            }
        };
        let mut held = self.held.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        if let Some(held) = held.as_ref().filter(|held| now < held.renew) {
            return Ok(held.credential.clone());
        }
        let place = held.as_ref().map_or(0, |held| held.place + 1);
        match self.fetch(keytab, place, now) {
            Ok(new) => Ok(held.insert(new).credential.clone()),
            Err(failure) => match held.as_mut().filter(|held| now < held.ends) {
                Some(held) => {
                    tracing::warn!(why = failure.text, "cannot renew the Kerberos ticket; the old one is still valid");
                    held.renew = now + REST;
                    Ok(held.credential.clone())
                }
                None => Err(failure),
            },
        }
    }

    fn fetch(&self, keytab: &KeyTab, place: u64, now: Instant) -> Result<CachedTickets, Failure> {
        let principal = Name::principal(&keytab.principal)?;
        // This call reports what is wrong with the keytab. A request for tickets would only report that there are none.
        Credential::keys(&principal, &keytab.path)?;
        let cache = format!("MEMORY:zwirn-{}-{}", self.id, place % PLACES);
        let (_, lasts_s) =
            Credential::tickets(Some(&principal), &[("client_keytab", &keytab.path), ("ccache", &cache)])?;
        // This credential has no keytab, so the library cannot contact the KDC in the middle of a login.
        let (credential, _) = Credential::tickets(Some(&principal), &[("ccache", &cache)])?;
        let lasts = Duration::from_secs(lasts_s.into());
        Ok(CachedTickets {
            credential: Arc::new(credential),
            place,
            renew: now + self.renewal.after(lasts),
            ends: now + lasts,
        })
    }
}

fn from_cache(cache: &Cache) -> Result<Credential, Failure> {
    let principal = cache.principal.as_deref().map(Name::principal).transpose()?;
    let store: Vec<(&str, &str)> = cache.path.iter().map(|path| ("ccache", path.as_str())).collect();
    let (credential, lasts_s) = Credential::tickets(principal.as_ref(), &store)?;
    match lasts_s {
        0 => Err(Failure::from("the ticket has expired".to_owned())),
        _ => Ok(credential),
    }
}

impl Renewal {
    /// Adds jitter, and keeps the minimum time between logins.
    fn after(&self, lasts: Duration) -> Duration {
        let mut random = [0; 1];
        let _ = SystemRandom::new().fill(&mut random);
        let share = (self.window + self.jitter * f64::from(random[0]) / 255.0).clamp(0.0, 1.0);
        lasts.mul_f64(share).max(self.least).min(lasts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tickets_are_renewed_in_time() {
        let renewal = Renewal { window: 0.8, jitter: 0.0, least: Duration::from_secs(60) };
        for (lasts_s, after_s) in [(1000, 800), (70, 60), (30, 30)] {
            assert_eq!(renewal.after(Duration::from_secs(lasts_s)), Duration::from_secs(after_s));
        }
        assert_eq!(Renewal { window: f64::MAX, ..renewal }.after(REST), REST);
    }
}
