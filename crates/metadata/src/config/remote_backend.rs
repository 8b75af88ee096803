//! The store of tiered storage and its credentials, from `zwirn.remote.storage` and the plugin's keys below `storage.`.

use std::fmt;
use std::path::PathBuf;

use security::Secret;

use super::remote::{INVALID_PREFIX, LOCATION, PluginKeys, is_valid_prefix, setting};

const BACKEND_CLASS: &str = "storage.backend.class";
const CLASS_PACKAGE: &str = "io.aiven.kafka.tieredstorage.storage.";

/// The URL scheme, the plugin's class and the plugin's key for the bucket.
const BACKENDS: [(&str, &str, &str); 4] = [
    ("s3", "s3.S3Storage", "storage.s3.bucket.name"),
    ("gs", "gcs.GcsStorage", "storage.gcs.bucket.name"),
    ("az", "azure.AzureBlobStorage", "storage.azure.container.name"),
    ("file", "filesystem.FileSystemStorage", "storage.root"),
];

/// DIFFERS: the plugin's parts have 25 MiB. Each running upload holds a part in memory.
const PART_BYTES: u32 = 8 << 20;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Backend {
    S3(S3Settings),
    Gcs(GcsSettings),
    Azure(AzureSettings),
    Files { root: PathBuf },
}

impl fmt::Display for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Backend::S3(s3) => write!(f, "s3://{}", s3.bucket),
            Backend::Gcs(gcs) => write!(f, "gs://{}", gcs.bucket),
            Backend::Azure(azure) => write!(f, "az://{}", azure.container),
            Backend::Files { root } => write!(f, "file:{}", root.display()),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct S3Settings {
    pub bucket: String,
    pub region: Option<String>,
    pub endpoint: Option<String>,
    pub path_style: Option<bool>,
    pub storage_class: Option<String>,
    pub part_bytes: u32,
    /// The time limit of a request with all its retries.
    pub call_timeout_ms: Option<u64>,
    pub attempt_timeout_ms: Option<u64>,
    /// Whether the store gets the SHA-256 of each upload even if TLS protects it.
    pub checks_checksums: bool,
    pub checks_certificates: bool,
    pub credentials: AwsCredentials,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AwsCredentials {
    Static {
        key_id: Secret,
        secret_key: Secret,
        token: Option<Secret>,
    },
    /// A properties file with the plugin's three keys, which may change while the node runs.
    File(PathBuf),
    /// The first of the next five sources that is configured.
    Chain,
    Environment,
    WebIdentity,
    Profile,
    Container,
    Instance,
    Anonymous,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GcsSettings {
    pub bucket: String,
    pub endpoint: Option<String>,
    pub part_bytes: u32,
    pub credentials: GcsCredentials,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GcsCredentials {
    /// Google's application default credentials.
    Default,
    Json(Secret),
    File(PathBuf),
    Anonymous,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AzureSettings {
    pub container: String,
    pub account: Option<String>,
    pub endpoint: Option<String>,
    pub part_bytes: u32,
    pub credentials: AzureCredentials,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AzureCredentials {
    /// The environment's credentials, or else the machine's managed identity.
    Default,
    ConnectionString(Secret),
    Key(Secret),
    SasToken(Secret),
}

/// Returns the store, and the prefix that `zwirn.remote.storage` names.
pub(super) fn read(keys: &mut PluginKeys<'_, '_>) -> Option<(Backend, String)> {
    let url = setting(keys.config, LOCATION);
    let (scheme, bucket, prefix) = match url {
        Some(url) => {
            for key in BACKENDS.map(|(.., key)| key).into_iter().chain([BACKEND_CLASS]) {
                if keys.text(key).is_some() {
                    keys.error(key, &format!("{LOCATION} already names the store; remove one of the two"));
                }
            }
            split_url(url).map_err(|why| keys.problems.error(LOCATION, why)).ok()?
        }
        None => plugin_bucket(keys).map(|(scheme, bucket)| (scheme, bucket, String::new()))?,
    };
    if keys.text("storage.proxy.host").is_some() {
        let why =
            "Zwirn does not support SOCKS proxies; remove the proxy's keys, and name an HTTP proxy in HTTPS_PROXY";
        keys.error("storage.proxy.host", why);
    }
    let backend = match scheme {
        "s3" => Backend::S3(s3(keys, bucket)),
        "gs" => Backend::Gcs(gcs(keys, bucket)),
        "az" => Backend::Azure(azure(keys, bucket)),
        _ => Backend::Files { root: keys.config.work_dir.join(bucket) },
    };
    Some((backend, prefix))
}

/// Returns the scheme, the bucket or directory, and the prefix, which is empty or ends with a slash.
fn split_url(url: &str) -> Result<(&str, &str, String), &'static str> {
    const FORMS: &str = "must be s3://bucket/prefix, gs://bucket/prefix, az://container/prefix or file:/directory";
    if let Some(path) = url.strip_prefix("file:") {
        let path = path.strip_prefix("//").unwrap_or(path);
        return if path.starts_with('/') { Ok(("file", path, String::new())) } else { Err(FORMS) };
    }
    let (scheme, rest) =
        url.split_once("://").filter(|(scheme, _)| ["s3", "gs", "az"].contains(scheme)).ok_or(FORMS)?;
    if rest.contains(['@', '?']) {
        return Err("may not contain credentials or parameters; set them in the environment or with rsm.config. keys");
    }
    let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
    if !is_bucket_name(bucket) {
        return Err(INVALID_BUCKET);
    }
    let prefix = if prefix.is_empty() || prefix.ends_with('/') { prefix.to_owned() } else { format!("{prefix}/") };
    if is_valid_prefix(&prefix) { Ok((scheme, bucket, prefix)) } else { Err(INVALID_PREFIX) }
}

const INVALID_BUCKET: &str = "the name of a bucket consists of letters, digits, dots, hyphens and underscores; \
    the address of a server belongs in the store's endpoint.url key";

fn is_bucket_name(name: &str) -> bool {
    name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
}

fn plugin_bucket<'a>(keys: &mut PluginKeys<'a, '_>) -> Option<(&'static str, &'a str)> {
    let Some(class) = keys.text(BACKEND_CLASS) else {
        keys.error(BACKEND_CLASS, &format!("is missing; name the plugin's class for the store, or set {LOCATION}"));
        return None;
    };
    let known = BACKENDS.iter().find(|(_, name, _)| class.strip_prefix(CLASS_PACKAGE) == Some(name));
    let Some((scheme, _, key)) = known else {
        let names = BACKENDS.map(|(_, name, _)| name).join(", ");
        let why = format!("Zwirn cannot load Java classes; it has these of {CLASS_PACKAGE} built in: {names}");
        keys.error(BACKEND_CLASS, &why);
        return None;
    };
    match keys.text(key) {
        Some(bucket) if *scheme == "file" || is_bucket_name(bucket) => return Some((scheme, bucket)),
        Some(_) => keys.error(key, INVALID_BUCKET),
        None => keys.error(key, "is missing; name the place in which the segments are stored"),
    }
    None
}

fn endpoint(keys: &mut PluginKeys<'_, '_>, key: &str) -> Option<String> {
    let url = keys.text(key)?;
    if !url.starts_with("http://") && !url.starts_with("https://") {
        keys.error(key, "must start with http:// or https://");
    } else if url.contains(['@', '?']) {
        keys.error(key, "may not contain credentials or parameters; credentials have keys of their own");
    }
    Some(url.trim_end_matches('/').to_owned())
}

/// Returns the only source of credentials that is set.
fn only_one<T>(keys: &mut PluginKeys<'_, '_>, sources: [(&str, Option<T>); 3]) -> Option<T> {
    let mut set = sources.into_iter().filter_map(|(key, source)| Some((key, source?)));
    let (first, source) = set.next()?;
    if let Some((second, _)) = set.next() {
        keys.error(second, &format!("{} already sets the credentials; remove one of the two", keys.name(first)));
    }
    Some(source)
}

fn s3(keys: &mut PluginKeys<'_, '_>, bucket: &str) -> S3Settings {
    let storage_class = keys.text("storage.s3.storage.class");
    if storage_class.is_some_and(|class| !class.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b'_')) {
        keys.error("storage.s3.storage.class", "must be a storage class of S3, such as STANDARD_IA");
    }
    S3Settings {
        bucket: bucket.to_owned(),
        region: keys.text("storage.s3.region").map(str::to_owned),
        endpoint: endpoint(keys, "storage.s3.endpoint.url"),
        path_style: keys.flag("storage.s3.path.style.access.enabled"),
        storage_class: storage_class.map(str::to_owned),
        part_bytes: keys.number("storage.s3.multipart.upload.part.size", 5 << 20..=1 << 31).unwrap_or(PART_BYTES),
        call_timeout_ms: keys.number("storage.s3.api.call.timeout", 1..=i64::MAX.unsigned_abs()),
        attempt_timeout_ms: keys.number("storage.s3.api.call.attempt.timeout", 1..=i64::MAX.unsigned_abs()),
        checks_checksums: keys.flag("storage.aws.checksum.check.enabled").unwrap_or(false),
        checks_certificates: keys.flag("storage.aws.certificate.check.enabled").unwrap_or(true),
        credentials: aws_credentials(keys),
    }
}

fn aws_credentials(keys: &mut PluginKeys<'_, '_>) -> AwsCredentials {
    const KEY_ID: &str = "storage.aws.access.key.id";
    const SECRET_KEY: &str = "storage.aws.secret.access.key";
    const FILE: &str = "storage.aws.credentials.file";
    const CLASS: &str = "storage.aws.credentials.provider.class";
    let fixed = match (keys.secret(KEY_ID), keys.secret(SECRET_KEY)) {
        (Some(key_id), Some(secret_key)) => {
            Some(AwsCredentials::Static { key_id, secret_key, token: keys.secret("storage.aws.session.token") })
        }
        (None, None) => None,
        (key_id, _) => {
            let missing = if key_id.is_some() { SECRET_KEY } else { KEY_ID };
            keys.error(missing, "is missing; static credentials need the key's id and its secret");
            None
        }
    };
    let class = keys.text(CLASS).map(|class| match class.strip_prefix("software.amazon.awssdk.auth.credentials.") {
        Some("DefaultCredentialsProvider") => AwsCredentials::Chain,
        Some("EnvironmentVariableCredentialsProvider") => AwsCredentials::Environment,
        Some("WebIdentityTokenFileCredentialsProvider") => AwsCredentials::WebIdentity,
        Some("ProfileCredentialsProvider") => AwsCredentials::Profile,
        Some("ContainerCredentialsProvider") => AwsCredentials::Container,
        Some("InstanceProfileCredentialsProvider") => AwsCredentials::Instance,
        Some("AnonymousCredentialsProvider") => AwsCredentials::Anonymous,
        _ => {
            let file = keys.name(FILE);
            keys.error(CLASS, &format!("Zwirn cannot load Java classes; have the credentials written to {file}"));
            AwsCredentials::Chain
        }
    });
    let file = keys.path(FILE).map(AwsCredentials::File);
    only_one(keys, [(KEY_ID, fixed), (FILE, file), (CLASS, class)]).unwrap_or(AwsCredentials::Chain)
}

fn gcs(keys: &mut PluginKeys<'_, '_>, bucket: &str) -> GcsSettings {
    const DEFAULT: &str = "storage.gcs.credentials.default";
    const JSON: &str = "storage.gcs.credentials.json";
    const PATH: &str = "storage.gcs.credentials.path";
    let uses_default = keys.flag(DEFAULT);
    let sources = [
        (JSON, keys.secret(JSON).map(GcsCredentials::Json)),
        (PATH, keys.path(PATH).map(GcsCredentials::File)),
        (DEFAULT, (uses_default == Some(true)).then_some(GcsCredentials::Default)),
    ];
    let fallback = if uses_default == Some(false) { GcsCredentials::Anonymous } else { GcsCredentials::Default };
    let part_bytes = keys.number("storage.gcs.resumable.upload.chunk.size", 256 << 10..=1 << 31);
    GcsSettings {
        bucket: bucket.to_owned(),
        endpoint: endpoint(keys, "storage.gcs.endpoint.url"),
        // DIFFERS: the plugin uses resumable uploads. The parts of a multipart upload have at least 5 MiB.
        part_bytes: part_bytes.unwrap_or(PART_BYTES).max(5 << 20),
        credentials: only_one(keys, sources).unwrap_or(fallback),
    }
}

fn azure(keys: &mut PluginKeys<'_, '_>, container: &str) -> AzureSettings {
    const CONNECTION: &str = "storage.azure.connection.string";
    const KEY: &str = "storage.azure.account.key";
    const SAS: &str = "storage.azure.sas.token";
    // The plugin prefers them in this order.
    let credentials = (keys.secret(CONNECTION).map(AzureCredentials::ConnectionString))
        .or_else(|| keys.secret(KEY).map(AzureCredentials::Key))
        .or_else(|| keys.secret(SAS).map(AzureCredentials::SasToken));
    AzureSettings {
        container: container.to_owned(),
        account: keys.text("storage.azure.account.name").map(str::to_owned),
        endpoint: endpoint(keys, "storage.azure.endpoint.url"),
        part_bytes: keys.number("storage.azure.upload.block.size", 102_400..=1 << 31).unwrap_or(PART_BYTES),
        credentials: credentials.unwrap_or(AzureCredentials::Default),
    }
}
