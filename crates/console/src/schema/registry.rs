//! Fetches schemas by id from the configured schema registry, and caches their texts. Every request goes to that registry: the
//! client follows no redirect and no URL in a schema.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use credentials::http::Http;
use metadata::config::NodeConfig;
use security::Secret;
use security::url::split_user_info;

use super::SchemaId;
use crate::memory::{Account, Lease};

const TIMEOUT: Duration = Duration::from_secs(2);
/// A [`LookupBudget`] covers this many ids and this time. Binary records can resemble any id.
pub const LOOKUPS_MAX: usize = 64;
const LOOKUP_TIME_MAX: Duration = Duration::from_secs(5);
/// A schema with its references has at most this many documents and bytes.
const DOCUMENTS_MAX: usize = 64;
const SOURCE_BYTES_MAX: usize = 2 << 20;
/// The cache is emptied when it exceeds this share of the memory budget. Each entry counts [`ENTRY_BYTES`] besides its texts.
const CACHE_SHARE: usize = 16;
const ENTRY_BYTES: usize = 2 << 10;
/// A response of up to 1 MiB needs this much while it arrives.
const RESPONSE_BYTES: usize = 5 << 19;
/// A failed lookup is repeated after this long, and an unreachable registry is left alone for as long.
const RETRY_AFTER: Duration = Duration::from_secs(10);

pub struct Registry {
    /// This has no credentials, so no error can show them.
    url: String,
    authorization: Option<Secret>,
    /// An invalid configuration appears as the error of every lookup.
    http: Result<Http, String>,
    cache: Mutex<Cache>,
}

#[derive(Default)]
struct Cache {
    entries: BTreeMap<SchemaId, (Instant, Result<Arc<Source>, LookupError>, Lease)>,
    bytes: usize,
    outage: Option<(Instant, String)>,
}

/// The lookups that one request has made, and their duration.
#[derive(Default)]
pub struct LookupBudget {
    count: usize,
    time: Duration,
}

impl LookupBudget {
    pub fn exhaust(&mut self) {
        self.count = LOOKUPS_MAX;
    }
}

#[derive(Clone)]
pub enum LookupError {
    /// The registry does not have the id.
    Missing,
    /// The request has used up its [`LookupBudget`].
    OverBudget,
    Failed(String),
}

impl From<String> for LookupError {
    fn from(why: String) -> LookupError {
        LookupError::Failed(why)
    }
}

impl LookupError {
    pub fn describe(&self, id: SchemaId) -> String {
        match self {
            LookupError::Missing => format!("the schema registry does not have schema {id}"),
            LookupError::OverBudget => {
                format!(
                    "schema {id} was not looked up, because the records name too many schemas or take too long to decode"
                )
            }
            LookupError::Failed(why) => why.clone(),
        }
    }
}

/// A schema's text and that of its references, each after those that it needs.
pub struct Source {
    pub id: SchemaId,
    pub kind: String,
    pub texts: Vec<String>,
    lease: Lease,
}

/// The fields of a registry's response.
pub struct Document {
    pub kind: String,
    pub text: Option<String>,
    /// The subject and the version of each reference.
    pub references: Vec<(String, String)>,
    pub lease: Lease,
}

/// The state of one schema's lookup.
struct Lookup<'a> {
    account: &'a Arc<Account>,
    parse: &'a mut dyn FnMut(&str) -> Result<Document, String>,
    bytes: usize,
    paths: BTreeSet<String>,
    deadline: Instant,
}

impl Registry {
    pub fn of(config: &NodeConfig) -> Option<Registry> {
        let (url, trust_store) =
            (&config.zwirn_console_schema_registry_url, &config.zwirn_console_schema_registry_ssl_truststore_location);
        let ssl_key = |key: &str| match key {
            _ if trust_store.is_empty() => None,
            "ssl.truststore.location" => Some(trust_store.clone()),
            "ssl.truststore.type" => Some("PEM".to_owned()),
            _ => None,
        };
        Registry::new(url, config.zwirn_console_schema_registry_basic_auth_user_info.clone(), &ssl_key)
    }

    /// Returns `None` for an empty URL. `user_info` is `USER:PASSWORD`, and `ssl_key` reads a client's `ssl.*` keys.
    pub fn new(url: &str, user_info: Option<String>, ssl_key: &dyn Fn(&str) -> Option<String>) -> Option<Registry> {
        let url = Some(url.trim_end_matches('/')).filter(|url| !url.is_empty())?;
        let (url, url_user_info) = match split_user_info(url) {
            Some((scheme, info, rest)) => (format!("{scheme}{rest}"), Some(basic_user_info(info))),
            None => (url.to_owned(), None),
        };
        let http = match url.starts_with("http://") || url.starts_with("https://") {
            true => Http::direct(&url, TIMEOUT, ssl_key),
            false => Err("the schema registry's URL must start with http:// or https://".to_owned()),
        };
        let user_info = user_info.or(url_user_info);
        let authorization = user_info.map(|info| Secret::new(format!("Basic {}", STANDARD.encode(info))));
        Some(Registry { url, authorization, http, cache: Mutex::default() })
    }

    fn cache(&self) -> MutexGuard<'_, Cache> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// `parse` reads the JSON of a response.
    pub fn source(
        &self,
        id: SchemaId,
        budget: &mut LookupBudget,
        account: &Arc<Account>,
        parse: &mut dyn FnMut(&str) -> Result<Document, String>,
    ) -> Result<Arc<Source>, LookupError> {
        let cache = self.cache();
        match (cache.entries.get(&id), &cache.outage) {
            (Some((at, result, _)), _) if result.is_ok() || at.elapsed() < RETRY_AFTER => return result.clone(),
            (_, Some((at, why))) if at.elapsed() < RETRY_AFTER => return Err(why.clone().into()),
            _ if budget.count >= LOOKUPS_MAX || budget.time >= LOOKUP_TIME_MAX => return Err(LookupError::OverBudget),
            _ => drop(cache),
        }
        // These leases come first, so that one request's shortage is not cached for others.
        let lease = |bytes| account.lease(bytes).map_err(|shortage| shortage.0);
        let (mut entry, _response) = (lease(ENTRY_BYTES)?, lease(RESPONSE_BYTES)?);
        let began = Instant::now();
        let mut lookup = Lookup { account, parse, bytes: 0, paths: BTreeSet::new(), deadline: began + LOOKUP_TIME_MAX };
        let result = self.load(id, &mut lookup).map(Arc::new);
        budget.count += 1;
        budget.time += began.elapsed();
        account.check().map_err(|shortage| shortage.0)?;
        let mut cache = self.cache();
        cache.bytes += ENTRY_BYTES + lookup.bytes;
        if cache.bytes > account.limit() / CACHE_SHARE {
            (cache.entries, cache.bytes) = (BTreeMap::new(), ENTRY_BYTES + lookup.bytes);
        }
        entry.detach();
        cache.entries.insert(id, (Instant::now(), result.clone(), entry));
        result
    }

    fn load(&self, id: SchemaId, lookup: &mut Lookup<'_>) -> Result<Source, LookupError> {
        let path = format!("schemas/{}/{id}", if let SchemaId::Guid(_) = id { "guids" } else { "ids" });
        let document = self.get(&path, &format!("schema {id}"), lookup)?.ok_or(LookupError::Missing)?;
        let mut source = Source { id, kind: String::new(), texts: Vec::new(), lease: lookup.account.empty_lease() };
        source.kind.extend(document.kind.chars().take(16));
        if matches!(source.kind.as_str(), "AVRO" | "PROTOBUF") {
            self.collect(document, &mut source, lookup)?;
        }
        source.lease.detach();
        Ok(source)
    }

    /// [`DOCUMENTS_MAX`] also bounds the recursion.
    fn collect(&self, mut document: Document, source: &mut Source, lookup: &mut Lookup<'_>) -> Result<(), String> {
        let text = document.text.take().ok_or("the registry's response has no schema")?;
        lookup.bytes += text.len();
        for (subject, version) in &document.references {
            // Old records may refer to a subject that has been soft-deleted since.
            let path = format!("subjects/{}/versions/{}?deleted=true", escape(subject), escape(version));
            if !lookup.paths.insert(path.clone()) {
                continue;
            }
            lookup.bytes += path.len();
            let is_too_much = lookup.paths.len() > DOCUMENTS_MAX || lookup.bytes > SOURCE_BYTES_MAX;
            if is_too_much || Instant::now() >= lookup.deadline {
                return Err("a schema's references are too many, too large or too slow".to_owned());
            }
            let referenced = self.get(&path, "a referenced schema", lookup)?;
            self.collect(referenced.ok_or("the schema registry does not have a referenced schema")?, source, lookup)?;
        }
        drop(document.lease);
        source.lease.grow(text.len()).map_err(|shortage| shortage.0)?;
        source.texts.push(text);
        Ok(())
    }

    /// Only a registry that does not respond counts as unreachable, so that one bad schema does not hide the others.
    fn get(&self, path: &str, what: &str, lookup: &mut Lookup<'_>) -> Result<Option<Document>, String> {
        let answer = self.http.as_ref()?.try_get(&format!("{}/{path}", self.url), self.authorization.as_ref());
        let answer = answer.map_err(|why| {
            let why = format!("the schema registry cannot be read: {why}");
            self.cache().outage = Some((Instant::now(), why.clone()));
            why
        })?;
        let answer =
            answer.map_err(|why| format!("the schema registry's response for {what} cannot be read: {why}"))?;
        match answer.status {
            200 => (lookup.parse)(answer.body.reveal()).map(Some),
            404 => Ok(None),
            status => Err(format!("the schema registry answered the request for {what} with status {status}")),
        }
    }
}

/// Returns `USER:PASSWORD` for the credentials of a URL. Text that is not valid percent-encoding counts as it is.
fn basic_user_info(info: &str) -> String {
    let decoded = crate::request::decode(info).unwrap_or_else(|| info.to_owned());
    if info.contains(':') { decoded } else { decoded + ":" }
}

/// Percent-encodes a subject, so that it stays one segment of the path.
fn escape(subject: &str) -> String {
    let is_dots = subject.bytes().all(|byte| byte == b'.');
    let escape = |byte: u8| match byte.is_ascii_alphanumeric() || b"-_.".contains(&byte) && !is_dots {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    subject.bytes().map(escape).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_credentials_of_the_url_move_into_the_header() {
        for (info, sent) in [("ann:p%40ss", "ann:p@ss"), ("ann:a/b@c%", "ann:a/b@c%"), ("token", "token:")] {
            let text = format!(
                "process.roles=broker\nnode.id=1\ncontroller.quorum.voters=2@h:9093\nlog.dirs=/d\n\
                 controller.listener.names=CONTROLLER\nzwirn.console.schema.registry.url=http://{info}@127.0.0.1:1/v6/\n"
            );
            let registry = Registry::of(&NodeConfig::from_text(&text, "f", &[]).unwrap().0).unwrap();
            assert_eq!(registry.url, "http://127.0.0.1:1/v6");
            assert_eq!(*registry.authorization.unwrap().reveal(), format!("Basic {}", STANDARD.encode(sent)));
        }
    }
}
