//! A tool's TLS and login, from `security.protocol`, `ssl.*` and `sasl.*` in its properties.

use std::collections::BTreeMap;
use std::fmt;

use metadata::config::SecurityProtocol;
use security::Secret;
use security::external::{KNOWN_CLASSES, Settings};
use security::jaas::{self, Entry};
use security::sasl::{Login, Mechanism, OFFERED};
use security::scram::Password;

use crate::props::Props;

const PROTOCOL: &str = "security.protocol";
const MECHANISM: &str = "sasl.mechanism";
/// This is the default of Apache Kafka's clients.
const DEFAULT_MECHANISM: &str = "GSSAPI";
const JAAS: &str = "sasl.jaas.config";
/// These keys name Java classes that would decide on trust or identity.
const CLASSES: [&str; 6] = [
    "sasl.client.callback.handler.class",
    "sasl.login.callback.handler.class",
    "sasl.login.class",
    "security.providers",
    "ssl.engine.factory.class",
    "ssl.provider",
];

/// The keys of librdkafka that people copy into a tool's file, and their counterparts.
const LIBRDKAFKA_KEYS: [(&str, &str); 3] =
    [("sasl.mechanisms", MECHANISM), ("sasl.username", JAAS), ("sasl.password", JAAS)];

/// The default has neither TLS nor a login.
#[derive(Clone, Default)]
pub struct Security {
    pub tls: Option<tls::Client>,
    pub login: Option<Login>,
    /// The credential provider of an external mechanism.
    pub external: Option<credentials::Client>,
}

impl fmt::Debug for Security {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Security").field("tls", &self.tls.is_some()).field("login", &self.login).finish()
    }
}

impl Security {
    pub fn new(props: &Props) -> Result<Security, String> {
        let protocol = props.get(PROTOCOL).unwrap_or("PLAINTEXT").trim().to_ascii_uppercase();
        let protocol = SecurityProtocol::from_name(&protocol)
            .ok_or_else(|| format!("{PROTOCOL}={protocol}: it is one of PLAINTEXT, SSL, SASL_PLAINTEXT, SASL_SSL"))?;
        if protocol == SecurityProtocol::Plaintext {
            return Ok(Security::default());
        }
        let is_foreign = |value: &str| !value.trim().is_empty() && !KNOWN_CLASSES.contains(&value.trim());
        if let Some(key) = CLASSES.iter().find(|key| props.get(key).is_some_and(is_foreign)) {
            return Err(format!("{key}: Java classes cannot be loaded; leave it out"));
        }
        let jvm = jvm_properties();
        let key = |key: &str| {
            if key.starts_with("javax.") { jvm.get(key).cloned() } else { props.get(key).map(str::to_owned) }
        };
        let tls = protocol.has_tls().then(|| tls::Client::load(&key)).transpose()?;
        let (login, external) = protocol
            .has_login()
            .then(|| login(props).map_err(|why| with_foreign_keys(why, props)))
            .transpose()?
            .unzip();
        Ok(Security { tls, login, external: external.flatten() })
    }
}

/// A user name and a password.
pub struct User<'a> {
    pub name: &'a str,
    pub password: &'a str,
    pub mechanism: Mechanism,
}

impl Security {
    /// `keys` supplies the `ssl.*` settings, which apply if the protocol has TLS.
    pub fn of_user(
        protocol: SecurityProtocol,
        keys: &dyn Fn(&str) -> Option<String>,
        user: Option<&User<'_>>,
    ) -> Result<Security, String> {
        let tls = protocol.has_tls().then(|| tls::Client::load(keys)).transpose()?;
        let login = user.map(|user| Login {
            mechanism: user.mechanism,
            user: user.name.to_owned(),
            password: Password::new(Secret::from(user.password)),
            by_token: false,
        });
        Ok(Security { tls, login, external: None })
    }
}

fn with_foreign_keys(why: String, props: &Props) -> String {
    let found = LIBRDKAFKA_KEYS.iter().filter(|(key, _)| props.get(key).is_some());
    found.fold(why, |why, (key, own)| format!("{why} {key} is a key of librdkafka; use {own}."))
}

fn login(props: &Props) -> Result<(Login, Option<credentials::Client>), String> {
    let name = props.get(MECHANISM).map_or(DEFAULT_MECHANISM, str::trim);
    let mechanism = Mechanism::of_name(name)
        .ok_or_else(|| format!("{MECHANISM}={name} is not offered by this client; set it to one of {OFFERED}"))?;
    let module = mechanism.login_module();
    let otherwise = match props.get(MECHANISM) {
        Some(_) => String::new(),
        None => format!(" (for another mechanism set {MECHANISM} to one of {OFFERED})"),
    };
    let entry = match props.get(JAAS) {
        Some(text) => one_of(jaas::parse_entries(text).map_err(|why| format!("{JAAS}: {why}"))?, mechanism)
            .ok_or_else(|| format!("{JAAS} needs one login module: for {name} it is {module}{otherwise}"))?,
        None => of_file(mechanism)?.ok_or_else(|| {
            let options = match mechanism {
                Mechanism::OAuthBearer => "",
                Mechanism::Gssapi => " useTicketCache=true",
                Mechanism::Plain | Mechanism::Scram(_) => " username=\"…\" password=\"…\"",
            };
            format!("{JAAS} is missing; for {name} it is {module} required{options};{otherwise}")
        })?,
    };
    if mechanism.is_external() {
        let keys = props.iter().filter(|(key, _)| key.starts_with("sasl."));
        let settings = Settings {
            keys: keys.map(|(key, value)| (key.to_owned(), Secret::from(value))).collect(),
            options: entry.options,
            system: jvm_properties(),
        };
        let client = credentials::Client::new(mechanism, &settings)?;
        return match client.why_unusable() {
            Some(why) => Err(format!("there is no token to log in with: {why}")),
            None => Ok((Login::external(mechanism), Some(client))),
        };
    }
    let option = |key: &str| {
        let value = entry.option(key).cloned();
        match value.ok_or_else(|| format!("{JAAS}: {module} needs {key}=\"…\""))? {
            value if has_typographic_quotes(value.reveal()) => {
                Err(format!("{JAAS}: the {key} stands between typographic quotes; use {key}=\"…\""))
            }
            value => Ok(value),
        }
    };
    let password: Secret = option("password")?;
    let by_token = entry.option("tokenauth").is_some_and(|value| value.reveal().eq_ignore_ascii_case("true"));
    let user = option("username")?.reveal().clone();
    Ok((Login { mechanism, user, password: Password::new(password), by_token }, None))
}

/// A properties file is read as ISO-8859-1, so the quotes of a UTF-8 file arrive as three characters each.
fn has_typographic_quotes(value: &str) -> bool {
    let bytes: Option<Vec<u8>> = value.chars().map(|c| u8::try_from(c).ok()).collect();
    let text = bytes.and_then(|bytes| String::from_utf8(bytes).ok()).unwrap_or_else(|| value.to_owned());
    let is_quote = |c: char| ('\u{2018}'..='\u{201e}').contains(&c);
    text.starts_with(is_quote) && text.ends_with(is_quote)
}

fn jvm_properties() -> BTreeMap<String, String> {
    security::jvm::system_properties(&|name| std::env::var(name).ok())
}

fn one_of(entries: Vec<Entry>, mechanism: Mechanism) -> Option<Entry> {
    entries.into_iter().find(|entry| entry.short_module() == mechanism.login_module())
}

/// The section `KafkaClient` of the file that `java.security.auth.login.config` names.
fn of_file(mechanism: Mechanism) -> Result<Option<Entry>, String> {
    let properties = jvm_properties();
    let Some(path) = jaas::file_of(&properties) else { return Ok(None) };
    let text = crate::files::read_text(path).map_err(|error| format!("{path}: {error}"))?;
    let mut sections = jaas::parse_file(&text).map_err(|why| format!("{path}: {why}"))?;
    Ok(sections.remove("KafkaClient").and_then(|entries| one_of(entries, mechanism)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mistakes_name_the_key_and_no_password() {
        let by = |mechanism: &str, options: &str| {
            let module = "org.apache.kafka.common.security.scram.ScramLoginModule";
            format!("security.protocol=SASL_PLAINTEXT\nsasl.mechanism={mechanism}\nsasl.jaas.config={module} {options}")
        };
        for (text, why) in [
            ("security.protocol=TLS", "PLAINTEXT, SSL, SASL_PLAINTEXT, SASL_SSL"),
            ("security.protocol=SASL_PLAINTEXT", "set sasl.mechanism to one of PLAIN"),
            ("security.protocol=SASL_PLAINTEXT\nsasl.mechanism=DIGEST-MD5", "DIGEST-MD5 is not offered"),
            ("security.protocol=SASL_PLAINTEXT\nsasl.mechanism=SCRAM-SHA-256", "sasl.jaas.config is missing"),
            (&*by("PLAIN", "required password=\"hunter2\";"), "for PLAIN it is PlainLoginModule"),
            (&*by("SCRAM-SHA-256", "required password=\"hunter2\""), "semicolon"),
            (&*by("SCRAM-SHA-256", "required password=\"hunter2\";"), "ScramLoginModule needs username"),
            (&*by("SCRAM-SHA-256", "required\n password=\"hunter2\";"), "backslash"),
            (&*by("SCRAM-SHA-256", "required username=\"a\" password=“hunter2”;"), "typographic quotes"),
            ("security.protocol=SASL_PLAINTEXT\nsasl.password=hunter2", "sasl.password is a key of librdkafka"),
            ("security.protocol=SSL\nssl.engine.factory.class=a.B", "ssl.engine.factory.class"),
            ("security.protocol=SSL\nssl.truststore.location=/nowhere", "ssl.truststore.location=/nowhere"),
        ] {
            let error = Security::new(&Props::parse(text)).expect_err(text);
            assert!(error.contains(why) && !error.contains("hunter2"), "{error}");
        }
    }
}
