//! Azure Blob Storage, with block blobs.

use std::path::Path;
use std::sync::Arc;

use metadata::config::{AzureCredentials, AzureSettings};
use object_store::azure::{AzureAuthorizer, AzureConfigKey, AzureCredential, MicrosoftAzureBuilder};
use object_store::client::{HttpClient, HttpRequest, HttpRequestBody};
use remote::{ErrorKind, StoreError};
use ureq::http::Method;

use crate::cloud::CloudStore;
use crate::credentials::{Provider, Service, read_file};
use crate::http::{self, Connector};
use crate::{Environment, errors};

/// The variables that select a service principal, a workload identity or a managed identity.
const IDENTITY: [(&str, AzureConfigKey); 6] = [
    ("AZURE_CLIENT_ID", AzureConfigKey::ClientId),
    ("AZURE_CLIENT_SECRET", AzureConfigKey::ClientSecret),
    ("AZURE_TENANT_ID", AzureConfigKey::AuthorityId),
    ("AZURE_AUTHORITY_HOST", AzureConfigKey::AuthorityHost),
    ("AZURE_FEDERATED_TOKEN_FILE", AzureConfigKey::FederatedTokenFile),
    ("IDENTITY_ENDPOINT", AzureConfigKey::MsiEndpoint),
];

#[derive(Default)]
struct Account<'a> {
    name: Option<&'a str>,
    endpoint: Option<String>,
    key: Option<&'a str>,
    sas_token: Option<&'a str>,
}

pub fn open(settings: &AzureSettings, environment: &Environment) -> Result<CloudStore, String> {
    let account = match &settings.credentials {
        AzureCredentials::ConnectionString(text) => parse_connection_string(text.reveal()),
        AzureCredentials::Key(key) => Account { key: Some(key.reveal()), ..Account::default() },
        AzureCredentials::SasToken(token) => Account { sas_token: Some(token.reveal()), ..Account::default() },
        AzureCredentials::Default => match environment.get("AZURE_STORAGE_CONNECTION_STRING") {
            Some(text) => parse_connection_string(text),
            None => Account {
                key: environment.first(&["AZURE_STORAGE_KEY", "AZURE_STORAGE_ACCOUNT_KEY"]),
                sas_token: environment.get("AZURE_STORAGE_SAS_TOKEN"),
                ..Account::default()
            },
        },
    };
    let endpoint = account.endpoint.or(settings.endpoint.clone());
    let name = account.name.or(settings.account.as_deref());
    let name = name.or(environment.first(&["AZURE_STORAGE_ACCOUNT", "AZURE_STORAGE_ACCOUNT_NAME"]));
    // Only the default endpoint and the signatures of an account key contain the name.
    let name = name.or((endpoint.is_some() && account.key.is_none()).then_some("unnamed"));
    let name = name.ok_or(
        "Azure's storage account is not named; set rsm.config.storage.azure.account.name or AZURE_STORAGE_ACCOUNT",
    )?;
    let endpoint = endpoint.unwrap_or_else(|| format!("https://{name}.blob.core.windows.net"));
    let connector = Connector::new(environment)?;
    let builder = MicrosoftAzureBuilder::new()
        .with_account(name)
        .with_endpoint(endpoint.clone())
        .with_container_name(&settings.container)
        .with_client_options(http::options())
        .with_retry(http::retries(None))
        .with_http_connector(connector.clone());
    let builder = match (account.key, account.sas_token) {
        (Some(key), _) => builder.with_access_key(key),
        (None, Some(token)) => builder.with_config(AzureConfigKey::SasKey, token),
        (None, None) if settings.credentials != AzureCredentials::Default => {
            return Err("Azure's connection string needs an AccountKey or a SharedAccessSignature".to_owned());
        }
        (None, None) => with_identity(builder, environment)?,
    };
    let store = builder.build().map_err(invalid)?;
    let deleter = BlobDeleter {
        client: connector.client()?,
        container_url: format!("{}/{}", endpoint.trim_end_matches('/'), settings.container),
        account: name.to_owned(),
        credentials: Arc::clone(store.credentials()),
    };
    let mut store = CloudStore::new(store, format!("az://{}", settings.container), settings.part_bytes)?;
    store.blob_deleter = Some(deleter);
    Ok(store)
}

/// Deletes one blob per request, as the plugin does. `object_store` always sends batches, which Azurite fails with a SAS token.
pub struct BlobDeleter {
    client: HttpClient,
    container_url: String,
    account: String,
    credentials: Provider<AzureCredential>,
}

impl BlobDeleter {
    /// A missing blob is no error.
    pub async fn delete(&self, key: &str) -> Result<(), StoreError> {
        let credential = self.credentials.get_credential().await.map_err(|error| errors::classify(&error))?;
        let path: Vec<String> = key.split('/').map(http::encode).collect();
        let invalid = || StoreError::new(ErrorKind::Unavailable, errors::INVALID_REQUEST);
        let mut request = HttpRequest::new(HttpRequestBody::empty());
        *request.method_mut() = Method::DELETE;
        *request.uri_mut() = format!("{}/{}", self.container_url, path.join("/")).parse().map_err(|_| invalid())?;
        AzureAuthorizer::new(&credential, &self.account).try_authorize(&mut request).map_err(|_| invalid())?;
        let (status, body) = http::send(&self.client, request).await?;
        match errors::of_response(status.as_u16(), &body) {
            error if !status.is_success() && error.kind != ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}

/// The builder's own message may quote the key.
fn invalid(_: object_store::Error) -> String {
    "Azure's account name, endpoint, account key or SAS token is malformed; copy it again from the portal".to_owned()
}

fn with_identity(
    mut builder: MicrosoftAzureBuilder,
    environment: &Environment,
) -> Result<MicrosoftAzureBuilder, String> {
    if let Some(path) = environment.get("AZURE_FEDERATED_TOKEN_FILE") {
        read_file(Path::new(path))?;
    }
    for (variable, key) in IDENTITY {
        if let Some(value) = environment.get(variable) {
            builder = builder.with_config(key, value);
        }
    }
    let provider = Arc::clone(builder.clone().build().map_err(invalid)?.credentials());
    let remedy =
        "set rsm.config.storage.azure.account.key or AZURE_STORAGE_KEY, or give the machine a managed identity";
    Ok(builder.with_credentials(Service::wrap(Some(provider), "Azure's token service", remedy)))
}

fn parse_connection_string(text: &str) -> Account<'_> {
    let get = |wanted: &str| {
        let mut fields = text.split(';').filter_map(|field| field.split_once('='));
        fields.find(|(name, _)| name.trim().eq_ignore_ascii_case(wanted)).map(|(_, value)| value.trim())
    };
    let name = get("AccountName");
    let (scheme, suffix) = (get("DefaultEndpointsProtocol"), get("EndpointSuffix"));
    let standard =
        |name| format!("{}://{name}.blob.{}", scheme.unwrap_or("https"), suffix.unwrap_or("core.windows.net"));
    let endpoint = get("BlobEndpoint").map(str::to_owned).or(name.map(standard));
    Account { name, endpoint, key: get("AccountKey"), sas_token: get("SharedAccessSignature") }
}
