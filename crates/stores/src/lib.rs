//! The object stores of tiered storage: S3, Google Cloud Storage, Azure Blob Storage and a directory. This crate also holds the
//! key pairs that encrypt segments. It knows nothing about the contents of objects, which belong to the crate `remote`.
//!
//! Start at [`open`].

mod azure;
mod cloud;
mod credentials;
mod errors;
mod files;
mod gcs;
mod http;
mod keys;
mod platform;
mod s3;
mod throttle;
mod uploads;

use std::collections::BTreeMap;
use std::sync::Arc;

use metadata::config::{Backend, NodeConfig, RemoteStorage};
use remote::{Format, KeyRing, ObjectStore, SegmentStore};

pub use keys::KeyPairs;

/// Returns `None` unless the node is a broker with tiered storage. This makes no network request, and a store that is down is
/// no error. An unreadable key or credentials file is one.
pub fn open(config: &NodeConfig, cache_bytes: usize) -> Result<Option<SegmentStore>, String> {
    let Some(settings) = config.remote_storage() else { return Ok(None) };
    let format = format(&settings)?;
    Ok(Some(SegmentStore::new(connect(&settings, &Environment::of_process())?, format, cache_bytes)))
}

/// Returns the bare store, under the same conditions as [`open`]. Its keys include the prefix.
pub fn connect(settings: &RemoteStorage, environment: &Environment) -> Result<Arc<dyn ObjectStore>, String> {
    let store: Arc<dyn ObjectStore> = match &settings.backend {
        Backend::S3(s3) => Arc::new(s3::open(s3, environment)?),
        Backend::Gcs(gcs) => Arc::new(gcs::open(gcs, environment)?),
        Backend::Azure(azure) => Arc::new(azure::open(azure, environment)?),
        Backend::Files { root } => Arc::new(files::FileStore::open(root)),
    };
    Ok(match settings.upload_bytes_per_second {
        Some(rate) => Arc::new(throttle::Throttled::new(store, rate)),
        None => store,
    })
}

/// Returns the format of new objects, with the key pairs loaded.
pub fn format(settings: &RemoteStorage) -> Result<Format, String> {
    let keys = (!settings.key_pairs.is_empty()).then(|| KeyPairs::load(settings)).transpose()?;
    Ok(Format {
        key_prefix: settings.key_prefix.clone(),
        chunk_bytes: settings.chunk_bytes,
        compress: settings.compress,
        compress_by_heuristic: settings.compress_by_heuristic,
        keys: keys.map(|keys| Arc::new(keys) as Arc<dyn KeyRing>),
        encrypt: settings.active_key_pair.is_some(),
        custom_fields: settings.custom_fields.clone(),
    })
}

/// The environment variables from which the stores take credentials, regions, endpoints and the proxy.
#[derive(Clone, Default)]
pub struct Environment(pub BTreeMap<String, String>);

impl Environment {
    pub fn of_process() -> Environment {
        let text = |(name, value): (std::ffi::OsString, std::ffi::OsString)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        };
        Environment(std::env::vars_os().filter_map(text).collect())
    }

    /// An empty variable counts as unset.
    fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(|value| value.trim()).filter(|value| !value.is_empty())
    }

    fn first(&self, names: &[&str]) -> Option<&str> {
        names.iter().find_map(|name| self.get(name))
    }
}
