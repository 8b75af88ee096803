//! A tool's TLS and login, from `security.protocol`, `ssl.*` and `sasl.*` in its properties.

use std::collections::BTreeMap;
use std::fmt;

use metadata::config::{SecurityProtocol, client_login, client_protocol};
use security::Secret;
use security::jaas::{self, Entry};
use security::sasl::{Login, Mechanism};
use security::scram::Password;

use crate::props::Props;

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
        let protocol = client_protocol(props.values())?;
        let jvm = jvm_properties();
        let key = |key: &str| {
            if key.starts_with("javax.") { jvm.get(key).cloned() } else { props.get(key).map(str::to_owned) }
        };
        let tls = protocol.has_tls().then(|| tls::Client::load(&key)).transpose()?;
        let (login, external) = protocol.has_login().then(|| login(props)).transpose()?.unzip();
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

fn login(props: &Props) -> Result<(Login, Option<credentials::Client>), String> {
    let (login, settings) = client_login(props.values(), &jvm_properties(), &of_file)?;
    let client = settings.map(|settings| credentials::Client::new(login.mechanism, &settings)).transpose()?;
    match client.as_ref().and_then(credentials::Client::why_unusable) {
        Some(why) => Err(format!("there is no token to log in with: {why}")),
        None => Ok((login, client)),
    }
}

fn jvm_properties() -> BTreeMap<String, String> {
    security::jvm::system_properties(&|name| std::env::var(name).ok())
}

/// The section `KafkaClient` of the file that `java.security.auth.login.config` names.
fn of_file() -> Result<Vec<Entry>, String> {
    let properties = jvm_properties();
    let Some(path) = jaas::file_of(&properties) else { return Ok(Vec::new()) };
    let text = crate::files::read_text(path).map_err(|error| format!("{path}: {error}"))?;
    let mut sections = jaas::parse_file(&text).map_err(|why| format!("{path}: {why}"))?;
    Ok(sections.remove("KafkaClient").unwrap_or_default())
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
