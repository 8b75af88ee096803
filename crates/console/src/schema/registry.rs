//! Fetches schemas by id from the configured schema registry, and caches them. Every request goes to that registry: the
//! client follows no redirect and no URL in a schema.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use credentials::http::Http;
use metadata::config::NodeConfig;
use security::Secret;
use serde_json::Value;

use super::{Schema, avro, protobuf};

const TIMEOUT: Duration = Duration::from_secs(2);
/// One request of a visitor looks up at most this many ids, in at most this time. Binary records can resemble any id.
pub const LOOKUPS_MAX: usize = 64;
const LOOKUP_TIME_MAX: Duration = Duration::from_secs(5);
/// A schema with its references has at most this many documents and bytes.
const DOCUMENTS_MAX: usize = 64;
const SOURCE_BYTES_MAX: usize = 2 << 20;
/// The cache is emptied when its sources exceed this size. Each entry counts as at least [`ENTRY_BYTES`].
const CACHE_BYTES_MAX: usize = 8 << 20;
const ENTRY_BYTES: usize = 2 << 10;
/// A failed lookup is repeated after this long, and an unreachable registry is left alone for as long.
const RETRY_AFTER: Duration = Duration::from_secs(10);

pub struct Registry {
    url: String,
    authorization: Option<Secret>,
    /// An invalid configuration appears as the error of every lookup.
    http: Result<Http, String>,
    cache: Mutex<Cache>,
}

#[derive(Default)]
struct Cache {
    entries: BTreeMap<i32, (Instant, Result<Arc<Schema>, String>)>,
    bytes: usize,
    outage: Option<(Instant, String)>,
}

/// The lookups that one request has made, and their duration.
#[derive(Default)]
pub struct LookupBudget {
    count: usize,
    time: Duration,
}

/// A schema's text and that of its references, each after those that it needs.
struct Sources {
    texts: Vec<String>,
    bytes: usize,
    paths: BTreeSet<String>,
    deadline: Instant,
}

impl Registry {
    pub fn of(config: &NodeConfig) -> Option<Registry> {
        let url = Some(config.zwirn_console_schema_registry_url.trim_end_matches('/')).filter(|url| !url.is_empty())?;
        let trust_store = &config.zwirn_console_schema_registry_ssl_truststore_location;
        let ssl_key = |key: &str| match key {
            _ if trust_store.is_empty() => None,
            "ssl.truststore.location" => Some(trust_store.clone()),
            "ssl.truststore.type" => Some("PEM".to_owned()),
            _ => None,
        };
        let http = match url.starts_with("http://") || url.starts_with("https://") {
            true => Http::direct(url, TIMEOUT, &ssl_key),
            false => Err("zwirn.console.schema.registry.url must start with http:// or https://".to_owned()),
        };
        let user_info = config.zwirn_console_schema_registry_basic_auth_user_info.as_ref();
        let authorization = user_info.map(|info| Secret::new(format!("Basic {}", STANDARD.encode(info))));
        Some(Registry { url: url.to_owned(), authorization, http, cache: Mutex::default() })
    }

    fn cache(&self) -> MutexGuard<'_, Cache> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn schema(&self, id: i32, budget: &mut LookupBudget) -> Result<Arc<Schema>, String> {
        let cache = self.cache();
        match (cache.entries.get(&id), &cache.outage) {
            (Some((at, result)), _) if result.is_ok() || at.elapsed() < RETRY_AFTER => return result.clone(),
            (_, Some((at, why))) if at.elapsed() < RETRY_AFTER => return Err(why.clone()),
            _ if budget.count >= LOOKUPS_MAX || budget.time >= LOOKUP_TIME_MAX => {
                return Err(format!("schema {id} was not looked up, because the records name too many schemas"));
            }
            _ => drop(cache),
        }
        let began = Instant::now();
        let mut sources =
            Sources { texts: Vec::new(), bytes: 0, paths: BTreeSet::new(), deadline: began + LOOKUP_TIME_MAX };
        let result = self.load(id, &mut sources).map(Arc::new);
        budget.count += 1;
        budget.time += began.elapsed();
        let mut cache = self.cache();
        if cache.bytes > CACHE_BYTES_MAX {
            (cache.entries, cache.bytes) = Default::default();
        }
        cache.bytes += sources.bytes.max(ENTRY_BYTES);
        cache.entries.insert(id, (Instant::now(), result.clone()));
        result
    }

    fn load(&self, id: i32, sources: &mut Sources) -> Result<Schema, String> {
        let document = self.get(&format!("schemas/ids/{id}"), &format!("schema {id}"))?;
        let parsed = match document["schemaType"].as_str().unwrap_or("AVRO") {
            "JSON" => Ok(Schema::Json),
            "AVRO" => self.collect(&document, sources).map(|()| avro::Schema::parse(&sources.texts))?.map(Schema::Avro),
            "PROTOBUF" => self
                .collect(&document, sources)
                .map(|()| protobuf::Schema::parse(&sources.texts))?
                .map(Schema::Protobuf),
            _ => Err("it is not Avro, Protobuf or JSON Schema"),
        };
        parsed.map_err(|why| format!("schema {id} cannot be used: {why}"))
    }

    /// [`DOCUMENTS_MAX`] also bounds the recursion.
    fn collect(&self, document: &Value, sources: &mut Sources) -> Result<(), String> {
        let text = document["schema"].as_str().ok_or("the registry's response has no schema")?;
        sources.bytes += text.len();
        for reference in document["references"].as_array().into_iter().flatten() {
            let named = reference["subject"].as_str().zip(reference["version"].as_i64());
            let (subject, version) = named.ok_or("a schema's reference has no subject or version")?;
            let path = format!("subjects/{}/versions/{version}", escape(subject));
            if !sources.paths.insert(path.clone()) {
                continue;
            }
            let is_too_much = sources.paths.len() > DOCUMENTS_MAX || sources.bytes > SOURCE_BYTES_MAX;
            if is_too_much || Instant::now() >= sources.deadline {
                return Err("a schema's references are too many, too large or too slow".to_owned());
            }
            self.collect(&self.get(&path, "a referenced schema")?, sources)?;
        }
        sources.texts.push(text.to_owned());
        Ok(())
    }

    fn get(&self, path: &str, what: &str) -> Result<Value, String> {
        let answer = self.http.as_ref()?.get(&format!("{}/{path}", self.url), self.authorization.as_ref());
        let answer = answer.map_err(|why| {
            let why = format!("the schema registry cannot be read: {why}");
            self.cache().outage = Some((Instant::now(), why.clone()));
            why
        })?;
        match answer.status {
            200 => serde_json::from_str(answer.body.reveal())
                .map_err(|_| "the schema registry's response is not JSON".to_owned()),
            404 => Err(format!("the schema registry does not have {what}")),
            status => Err(format!("the schema registry answered the request for {what} with status {status}")),
        }
    }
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
