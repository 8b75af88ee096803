//! Google Cloud Storage, through its XML API.

use std::path::Path;
use std::sync::Arc;

use metadata::config::{GcsCredentials, GcsSettings};
use object_store::StaticCredentialProvider;
use object_store::gcp::{GcpCredential, GoogleCloudStorageBuilder};

use crate::Environment;
use crate::cloud::CloudStore;
use crate::credentials::{Provider, Service, WatchedFile, read_file};
use crate::http::{self, Connector};
use crate::uploads::{Authorization, Uploads};

const SUPPORTED: &str = "holds neither the key of a service account, nor a user's credentials, nor an access_token";

pub fn open(settings: &GcsSettings, environment: &Environment) -> Result<CloudStore, String> {
    let connector = Connector::new(environment)?;
    let endpoint = settings.endpoint.as_deref().unwrap_or("https://storage.googleapis.com");
    let builder = GoogleCloudStorageBuilder::new()
        .with_base_url(endpoint)
        .with_bucket_name(&settings.bucket)
        // Batches belong to the JSON API, which private endpoints may not serve.
        .with_disable_bulk_delete(true)
        .with_skip_signature(settings.credentials == GcsCredentials::Anonymous)
        .with_client_options(http::options())
        .with_retry(http::retries(None))
        .with_http_connector(connector.clone());
    let credentials = match &settings.credentials {
        GcsCredentials::Anonymous => Arc::new(StaticCredentialProvider::new(GcpCredential { bearer: String::new() })),
        GcsCredentials::Json(json) => match access_token(json.reveal()) {
            Ok(token) => Arc::new(StaticCredentialProvider::new(token)),
            Err(_) => service(builder.clone().with_service_account_key(json.reveal()))
                .ok_or("rsm.config.storage.gcs.credentials.json is not the key of a service account")?,
        },
        GcsCredentials::File(path) => from_file(&builder, path)?,
        GcsCredentials::Default => match environment.get("GOOGLE_APPLICATION_CREDENTIALS") {
            Some(path) => from_file(&builder, Path::new(path))?,
            // The builder reads gcloud's file if there is one, and otherwise asks the metadata server later.
            None => {
                service(builder.clone()).ok_or(format!("gcloud's application_default_credentials.json {SUPPORTED}"))?
            }
        },
    };
    let authorization = match settings.credentials {
        GcsCredentials::Anonymous => Authorization::Anonymous,
        _ => Authorization::Google(Arc::clone(&credentials)),
    };
    let store = builder.with_credentials(credentials).build();
    let store = store.map_err(|error| format!("the settings of Google Cloud Storage are invalid: {error}"))?;
    let bucket_url = format!("{endpoint}/{}", settings.bucket);
    let uploads = Uploads { store: Arc::new(store.clone()), client: connector.client()?, bucket_url, authorization };
    let mut store = CloudStore::new(store, format!("gs://{}", settings.bucket), settings.part_bytes)?;
    store.uploads = Some(uploads);
    Ok(store)
}

fn from_file(builder: &GoogleCloudStorageBuilder, path: &Path) -> Result<Provider<GcpCredential>, String> {
    if access_token(&read_file(path)?).is_ok() {
        return WatchedFile::open(path, Box::new(access_token));
    }
    let builder = builder.clone().with_application_credentials(path.to_string_lossy());
    service(builder).ok_or_else(|| format!("{} {SUPPORTED}", path.display()))
}

/// The builder's error is dropped, because a JSON parser's message may quote the key.
fn service(builder: GoogleCloudStorageBuilder) -> Option<Provider<GcpCredential>> {
    let provider = Arc::clone(builder.build().ok()?.credentials());
    let remedy = "set GOOGLE_APPLICATION_CREDENTIALS or rsm.config.storage.gcs.credentials.path to a valid key, \
                  or give the machine a service account";
    Some(Service::wrap(Some(provider), "Google's token service", remedy))
}

fn access_token(json: &str) -> Result<GcpCredential, String> {
    let json: serde_json::Value = serde_json::from_str(json).unwrap_or_default();
    let token = json.get("access_token").and_then(|token| token.as_str()).ok_or("has no access_token")?;
    Ok(GcpCredential { bearer: token.to_owned() })
}
