//! Amazon S3 and compatible stores: the endpoint, the region, and the search for credentials in the order of AWS's SDKs.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use metadata::config::{AwsCredentials, S3Settings, parse_properties};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, AwsCredential};
use object_store::{Attribute, StaticCredentialProvider};
use ureq::http::Uri;

use crate::Environment;
use crate::cloud::CloudStore;
use crate::credentials::{Provider, Service, WatchedFile, read_file};
use crate::http::{self, Connector};
use crate::uploads::{Authorization, Uploads};

const SET_CREDENTIALS: &str = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or rsm.config.storage.aws.access.key.id and \
    rsm.config.storage.aws.secret.access.key, or give the machine a role";

pub fn open(settings: &S3Settings, environment: &Environment) -> Result<CloudStore, String> {
    let profile = Profile::find(environment)?;
    let region = settings.region.as_deref().or(environment.first(&["AWS_REGION", "AWS_DEFAULT_REGION"]));
    let region = region.or(profile.region.as_deref()).unwrap_or("us-east-1");
    if !region.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte)) {
        return Err(format!(
            "{region:?} is not the name of a region; correct rsm.config.storage.s3.region or AWS_REGION"
        ));
    }
    let call_timeout = settings.call_timeout_ms.map(Duration::from_millis);
    let attempt_timeout = settings.attempt_timeout_ms.map(Duration::from_millis).into_iter().chain(call_timeout).min();
    // A longer limit would overflow the clock's arithmetic.
    let attempt_timeout = attempt_timeout.map(|limit| limit.min(Duration::from_secs(86_400)));
    let connector = Connector::new(environment)?;
    let (endpoint, is_virtual_hosted) = endpoint(settings, environment, region)?;
    let bucket_url = if is_virtual_hosted { format!("{endpoint}/") } else { format!("{endpoint}/{}", settings.bucket) };
    let builder = AmazonS3Builder::new()
        .with_bucket_name(&settings.bucket)
        .with_region(region)
        // TLS protects the body, so its SHA-256 would only cost CPU time.
        .with_unsigned_payload(endpoint.starts_with("https:") && !settings.checks_checksums)
        .with_endpoint(endpoint)
        .with_virtual_hosted_style_request(is_virtual_hosted)
        .with_client_options(http::options())
        .with_retry(http::retries(call_timeout))
        .with_http_connector(connector.clone());
    let sources = Sources { environment, profile: &profile, builder: &builder };
    let credentials = sources.select(&settings.credentials)?;
    let mut connector = connector;
    (connector.checks_certificates, connector.attempt_timeout) = (settings.checks_certificates, attempt_timeout);
    let client = connector.client()?;
    let is_anonymous = settings.credentials == AwsCredentials::Anonymous;
    let authorization = match is_anonymous {
        true => Authorization::Anonymous,
        false => Authorization::Aws { credentials: Arc::clone(&credentials), region: region.to_owned() },
    };
    let store =
        builder.with_credentials(credentials).with_skip_signature(is_anonymous).with_http_connector(connector).build();
    let store = store.map_err(|error| format!("the settings of S3 are invalid: {error}"))?;
    let uploads = Uploads { store: Arc::new(store.clone()), client, bucket_url, authorization };
    let mut store = CloudStore::new(store, format!("s3://{}", settings.bucket), settings.part_bytes)?;
    (store.call_timeout, store.uploads) = (call_timeout, Some(uploads));
    // Some compatible stores reject the header, so the default class is not sent.
    if let Some(class) = settings.storage_class.clone().filter(|class| class != "STANDARD") {
        store.attributes.insert(Attribute::StorageClass, class.into());
    }
    Ok(store)
}

/// Returns the endpoint, and whether its host name includes the bucket.
fn endpoint(settings: &S3Settings, environment: &Environment, region: &str) -> Result<(String, bool), String> {
    let bucket = &settings.bucket;
    let custom = settings.endpoint.as_deref().or(environment.first(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"]));
    let suffix = if region.starts_with("cn-") { ".cn" } else { "" };
    let url = custom.map_or_else(|| format!("https://s3.{region}.amazonaws.com{suffix}"), str::to_owned);
    let uri = url.parse::<Uri>().ok().filter(|uri| matches!(uri.scheme_str(), Some("http" | "https")));
    let uri =
        uri.ok_or("the endpoint of S3 is not a URL; correct rsm.config.storage.s3.endpoint.url or AWS_ENDPOINT_URL")?;
    let is_address = uri.host().unwrap_or_default().trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    let is_label = bucket.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-');
    // DIFFERS: the plugin puts the bucket into the host name of a custom endpoint by default. Few private stores have such names.
    let path_style = settings.path_style.unwrap_or(custom.is_some()) || is_address || !is_label;
    let url = url.trim_end_matches('/');
    Ok(if path_style { (url.to_owned(), false) } else { (url.replacen("://", &format!("://{bucket}."), 1), true) })
}

struct Sources<'a> {
    environment: &'a Environment,
    profile: &'a Profile,
    /// `object_store` exposes its clients for token services only through a store that it has built.
    builder: &'a AmazonS3Builder,
}

type Found = Result<Option<Provider<AwsCredential>>, String>;

impl Sources<'_> {
    fn select(&self, configured: &AwsCredentials) -> Result<Provider<AwsCredential>, String> {
        let (found, needs) = match configured {
            AwsCredentials::Static { key_id, secret_key, token } => {
                return Ok(fixed(key_id.reveal(), secret_key.reveal(), token.as_ref().map(|token| &**token.reveal())));
            }
            AwsCredentials::Anonymous => return Ok(fixed("", "", None)),
            AwsCredentials::File(path) => return WatchedFile::open(path, Box::new(parse_plugin_file)),
            AwsCredentials::Instance => return self.instance(),
            AwsCredentials::Chain => {
                for source in [Self::variables, Self::web_identity, Self::profile, Self::container] {
                    if let Some(provider) = source(self)? {
                        return Ok(provider);
                    }
                }
                return self.instance();
            }
            AwsCredentials::Environment => (self.variables()?, "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"),
            AwsCredentials::WebIdentity => (self.web_identity()?, "AWS_WEB_IDENTITY_TOKEN_FILE and AWS_ROLE_ARN"),
            AwsCredentials::Profile => (self.profile()?, "a profile with keys in ~/.aws/credentials"),
            AwsCredentials::Container => (self.container()?, "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI or _FULL_URI"),
        };
        found.ok_or_else(|| format!("the class in rsm.config.storage.aws.credentials.provider.class needs {needs}"))
    }

    fn variables(&self) -> Found {
        match ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"].map(|name| self.environment.get(name)) {
            [Some(id), Some(secret)] => Ok(Some(fixed(id, secret, self.environment.get("AWS_SESSION_TOKEN")))),
            [None, None] => Ok(None),
            _ => Err("only one of AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY is set; set both or neither".to_owned()),
        }
    }

    fn web_identity(&self) -> Found {
        let names = ["AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN", "AWS_ROLE_SESSION_NAME", "AWS_ENDPOINT_URL_STS"];
        let [Some(token_file), Some(_), ..] = names.map(|name| self.environment.get(name)) else { return Ok(None) };
        read_file(Path::new(token_file))?;
        let remedy = "check AWS_ROLE_ARN and the role's trust policy";
        Ok(Some(Service::wrap(Some(service(self.with_variables(&names))?), "AWS's token service", remedy)))
    }

    fn profile(&self) -> Found {
        let Profile { name, is_required, file_with_keys, .. } = self.profile;
        let Some((path, section)) = file_with_keys.clone() else {
            let why = format!(
                "AWS's profile {name} has no aws_access_key_id and aws_secret_access_key; \
                 Zwirn does not support profiles that assume a role, use SSO or run a program"
            );
            return if *is_required { Err(why) } else { Ok(None) };
        };
        let parse =
            move |text: &str| profile_keys(&ini_section(text, &section)).ok_or_else(|| "has no keys".to_owned());
        WatchedFile::open(&path, Box::new(parse)).map(Some)
    }

    fn container(&self) -> Found {
        let names = [
            "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
            "AWS_CONTAINER_CREDENTIALS_FULL_URI",
            "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
        ];
        match names.map(|name| self.environment.get(name)) {
            [None, None, _] => return Ok(None),
            [None, Some(_), None] => return Err(format!("{} also needs {}", names[1], names[2])),
            [None, Some(_), Some(token_file)] => drop(read_file(Path::new(token_file))?),
            [Some(_), ..] => {}
        }
        let provider = service(self.with_variables(&names))?;
        Ok(Some(Service::wrap(Some(provider), "the container's agent", "check the role of the task or the pod")))
    }

    fn instance(&self) -> Result<Provider<AwsCredential>, String> {
        let is_off =
            self.environment.get("AWS_EC2_METADATA_DISABLED").is_some_and(|off| off.eq_ignore_ascii_case("true"));
        let mut builder = self.builder.clone();
        if let Some(endpoint) = self.environment.get("AWS_EC2_METADATA_SERVICE_ENDPOINT") {
            builder = builder.with_metadata_endpoint(endpoint.trim_end_matches('/'));
        }
        let provider = (!is_off).then(|| service(builder)).transpose()?;
        Ok(Service::wrap(provider, "the instance metadata service", SET_CREDENTIALS))
    }

    fn with_variables(&self, names: &[&str]) -> AmazonS3Builder {
        names.iter().fold(self.builder.clone(), |builder, name| {
            match (name.to_ascii_lowercase().parse::<AmazonS3ConfigKey>(), self.environment.get(name)) {
                (Ok(key), Some(value)) => builder.with_config(key, value),
                _ => builder,
            }
        })
    }
}

fn service(builder: AmazonS3Builder) -> Result<Provider<AwsCredential>, String> {
    let store = builder.build().map_err(|error| format!("the settings of S3 are invalid: {error}"))?;
    Ok(Arc::clone(store.credentials()))
}

fn credential(key_id: &str, secret_key: &str, token: Option<&str>) -> AwsCredential {
    AwsCredential { key_id: key_id.to_owned(), secret_key: secret_key.to_owned(), token: token.map(str::to_owned) }
}

fn fixed(key_id: &str, secret_key: &str, token: Option<&str>) -> Provider<AwsCredential> {
    Arc::new(StaticCredentialProvider::new(credential(key_id, secret_key, token)))
}

/// Parses the file of `aws.credentials.file`, whose keys may have the prefix that they have in server.properties.
fn parse_plugin_file(text: &str) -> Result<AwsCredential, String> {
    let properties = parse_properties(text);
    let exact =
        |key: &str| properties.iter().rfind(|property| property.key == key).map(|property| property.value.trim());
    let get = |key: &str| exact(&format!("rsm.config.storage.{key}")).or(exact(key)).filter(|value| !value.is_empty());
    match (get("aws.access.key.id"), get("aws.secret.access.key")) {
        (Some(key_id), Some(secret_key)) => Ok(credential(key_id, secret_key, get("aws.session.token"))),
        _ => Err("must set aws.access.key.id and aws.secret.access.key".to_owned()),
    }
}

/// The selected profile of AWS's shared files.
struct Profile {
    name: String,
    /// The operator has named the profile, or it describes an identity. Other credentials would then be the wrong ones.
    is_required: bool,
    region: Option<String>,
    /// The file and its section.
    file_with_keys: Option<(PathBuf, String)>,
}

impl Profile {
    fn find(environment: &Environment) -> Result<Profile, String> {
        let named = environment.get("AWS_PROFILE");
        let name = named.unwrap_or("default").to_owned();
        let in_config = if name == "default" { name.clone() } else { format!("profile {name}") };
        let files =
            [("AWS_SHARED_CREDENTIALS_FILE", "credentials", name.clone()), ("AWS_CONFIG_FILE", "config", in_config)];
        let mut profile = Profile { name, is_required: named.is_some(), region: None, file_with_keys: None };
        for (variable, file, section) in files {
            let default =
                || Some(Path::new(environment.get("HOME")?).join(".aws").join(file)).filter(|path| path.is_file());
            let Some(path) = environment.get(variable).map(PathBuf::from).or_else(default) else { continue };
            let text = read_file(&path)?;
            let values = ini_section(&text, &section);
            profile.region = profile.region.or(values.get("region").map(|region| (*region).to_owned()));
            let identities = ["role_arn", "sso_session", "sso_start_url", "credential_process"];
            profile.is_required |= identities.iter().any(|key| values.contains_key(key));
            if profile.file_with_keys.is_none() && profile_keys(&values).is_some() {
                profile.file_with_keys = Some((path, section));
            }
        }
        Ok(profile)
    }
}

fn profile_keys(values: &BTreeMap<&str, &str>) -> Option<AwsCredential> {
    let token = values.get("aws_session_token").copied();
    Some(credential(values.get("aws_access_key_id")?, values.get("aws_secret_access_key")?, token))
}

fn ini_section<'a>(text: &'a str, section: &str) -> BTreeMap<&'a str, &'a str> {
    let mut values = BTreeMap::new();
    let mut is_inside = false;
    for line in text.lines().map(str::trim).filter(|line| !line.starts_with(['#', ';'])) {
        if let Some(header) = line.strip_prefix('[') {
            is_inside = header.split(']').next().is_some_and(|name| name.trim() == section);
        } else if let Some((key, value)) = line.split_once('=').filter(|_| is_inside) {
            // A comment may follow a value, and no value that is read here contains a space.
            values.extend(value.split_whitespace().next().map(|value| (key.trim(), value)));
        }
    }
    values
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bucket_is_part_of_the_host_name_only_where_that_can_work() {
        for (bucket, custom, path_style, expected) in [
            ("b", None, None, "https://b.s3.eu-west-1.amazonaws.com"),
            ("a.b", None, None, "https://s3.eu-west-1.amazonaws.com"),
            ("b", None, Some(true), "https://s3.eu-west-1.amazonaws.com"),
            ("b", Some("http://store:9000"), None, "http://store:9000"),
            ("b", Some("http://store:9000"), Some(false), "http://b.store:9000"),
            ("b", Some("http://[::1]:9000"), Some(false), "http://[::1]:9000"),
        ] {
            let settings = S3Settings {
                bucket: bucket.to_owned(),
                region: None,
                endpoint: custom.map(str::to_owned),
                path_style,
                storage_class: None,
                part_bytes: 0,
                call_timeout_ms: None,
                attempt_timeout_ms: None,
                checks_checksums: false,
                checks_certificates: true,
                credentials: AwsCredentials::Anonymous,
            };
            let found = endpoint(&settings, &Environment::default(), "eu-west-1");
            assert_eq!(found, Ok((expected.to_owned(), expected.contains("://b."))));
        }
    }
}
