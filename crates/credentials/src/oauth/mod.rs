//! OAUTHBEARER: clients present a token that an OAuth server has signed.

mod assertion;
mod bearer;
mod endpoint;
mod files;
mod jwks;
mod keys;
mod token;
mod validator;

use std::sync::Arc;

use security::bearer::{INVALID_TOKEN, Message, SEPARATOR};
use security::external::{Settings, Verdict};

pub use bearer::Bearer;
pub use keys::KeySet;
pub use token::Token;
pub use validator::Validator;

/// These system properties list the URLs and files that keys and tokens may come from.
const ALLOWED_URLS: &str = "org.apache.kafka.sasl.oauthbearer.allowed.urls";
const ALLOWED_FILES: &str = "org.apache.kafka.sasl.oauthbearer.allowed.files";

/// The right to change a configuration must not include making this process fetch any URL or read any file.
fn check_allowed(settings: &Settings, property: &str, key: &str, value: &str) -> Result<(), String> {
    let allowed = settings.system.get(property).map_or("", String::as_str);
    match allowed.split(',').any(|one| one.trim() == value) {
        true => Ok(()),
        false => Err(format!("{key}={value} is not allowed; add -D{property}={value} to KAFKA_OPTS")),
    }
}

/// Accepts only Kafka's own classes, whose behaviour this crate implements.
fn check_class(settings: &Settings, key: &str, known: &[&str]) -> Result<(), String> {
    let package = "org.apache.kafka.common.security.oauthbearer.";
    let is_known = |class: &str| class.strip_prefix(package).is_some_and(|name| known.contains(&name));
    match settings.key(key).filter(|class| !is_known(class)) {
        Some(class) => Err(format!("{key}={class}: Java classes cannot be loaded; leave it out")),
        None => Ok(()),
    }
}

fn check_classes(settings: &Settings) -> Result<(), String> {
    let retrievers =
        ["DefaultJwtRetriever", "ClientCredentialsJwtRetriever", "FileJwtRetriever", "JwtBearerJwtRetriever"];
    check_class(settings, "sasl.oauthbearer.jwt.retriever.class", &retrievers)?;
    let validators = ["DefaultJwtValidator", "BrokerJwtValidator", "ClientJwtValidator"];
    check_class(settings, "sasl.oauthbearer.jwt.validator.class", &validators)
}

/// The server's side of one login.
pub struct ServerExchange {
    validator: Arc<Validator>,
    /// A rejection takes two steps, because the client must first acknowledge the reason.
    refused: Option<Verdict>,
}

impl ServerExchange {
    pub(crate) fn new(validator: Arc<Validator>) -> ServerExchange {
        ServerExchange { validator, refused: None }
    }

    pub(crate) fn step(&mut self, message: &[u8]) -> Verdict {
        if let Some(refused) = self.refused.take() {
            return refused;
        }
        let refused =
            |user, why: String, told: Option<&str>| Verdict::Refused { user, why, told: told.map(str::to_owned) };
        let message = match Message::read(message) {
            Ok(message) => message,
            Err(why) => return refused(None, why.to_owned(), None),
        };
        match self.validator.validate(message.token.reveal()) {
            Ok((user, ends_ms)) if message.acts_as.is_empty() || message.acts_as == user => {
                Verdict::Success { user, answer: Vec::new(), ends_ms: Some(ends_ms) }
            }
            Ok((user, _)) => {
                let told = "Authentication failed: Client requested an authorization id that is different from the \
                            token's principal name";
                refused(Some(user), "the client asks to act as another user".to_owned(), Some(told))
            }
            Err((user, (why, told))) => {
                self.refused = Some(refused(user, why, Some(told)));
                Verdict::Ask(told.as_bytes().to_vec())
            }
        }
    }
}

/// The client's side of one login.
pub struct ClientExchange {
    bearer: Arc<Bearer>,
}

impl ClientExchange {
    pub(crate) fn new(bearer: Arc<Bearer>) -> ClientExchange {
        ClientExchange { bearer }
    }

    pub(crate) fn step(&mut self, message: Option<&[u8]>) -> Result<Option<Vec<u8>>, String> {
        match message {
            None => self.bearer.message().map(|message| Some(message.write())),
            Some([]) => Ok(None),
            // The server has sent the reason for a rejection. It repeats it as an error after this acknowledgement.
            Some(_) => Ok(Some(SEPARATOR.to_string().into_bytes())),
        }
    }
}

type Refused = (String, &'static str);

fn invalid(why: impl Into<String>) -> Refused {
    (why.into(), INVALID_TOKEN)
}
