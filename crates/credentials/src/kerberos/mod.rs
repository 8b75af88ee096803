//! GSSAPI: clients and nodes authenticate with Kerberos tickets. MIT's library creates and reads them. It is loaded
//! only when the mechanism is configured, so the same binary also runs without it.

mod entry;
mod library;
mod tickets;

use std::sync::Arc;

use security::external::{Settings, Verdict};
use security::kerberos::{CHOICE, OFFER, ShortNames, check_choice, check_offer};

use crate::LoginError;

use entry::EXAMPLE;
use library::{Context, Credential, Failure, Name, StepOutput};

pub use tickets::Tickets;

const RULES: &str = "sasl.kerberos.principal.to.local.rules";
const CONFIGURATION: &str = "java.security.krb5.conf";

/// The keys with which a listener authenticates clients.
pub struct Keys {
    keys: Arc<Credential>,
    names: ShortNames,
    own_realm: String,
    /// The principal and its keytab, for error messages.
    of: String,
}

impl Keys {
    pub fn new(settings: &Settings) -> Result<Keys, String> {
        prepare(settings)?;
        let names =
            ShortNames::parse(settings.key(RULES).unwrap_or("DEFAULT")).map_err(|why| format!("{RULES}: {why}"))?;
        let keytab = entry::keytab(settings)?
            .ok_or_else(|| format!("a listener needs a keytab: write {EXAMPLE} or name another mechanism"))?;
        let of = format!("{} in {}", keytab.principal, keytab.path);
        let read = |failure: Failure| format!("no key of {of}: {}{}", failure.text, remedy(&failure));
        let keys =
            Name::principal(&keytab.principal).and_then(|name| Credential::keys(&name, &keytab.path)).map_err(read)?;
        // A name without a realm gets the default realm. If there is none, the rule DEFAULT matches no client.
        let anybody = Name::principal("anybody").and_then(|name| name.text()).unwrap_or_default();
        let own_realm = anybody.split_once('@').map_or("", |(_, realm)| realm).to_owned();
        Ok(Keys { keys: Arc::new(keys), names, own_realm, of })
    }
}

/// Loads the library, and rejects JVM properties that it cannot follow.
fn prepare(settings: &Settings) -> Result<(), String> {
    for name in ["java.security.krb5.realm", "java.security.krb5.kdc"] {
        if settings.system.contains_key(name) && !settings.system.contains_key(CONFIGURATION) {
            return Err(format!("-D{name} is not supported; write a krb5.conf and name it with -D{CONFIGURATION}"));
        }
    }
    library::load()
}

/// MIT's error codes start here, with those of RFC 4120.
const ERRORS: i32 = -1_765_328_384;
const UNKNOWN_SERVER: i32 = ERRORS + 7;
const NO_KDC: i32 = ERRORS + 156;
/// This is one of the codes of MIT's GSSAPI layer.
const NOT_IN_KEYTAB: i32 = 39_756_033;

/// Small clock differences cause these errors: a client or ticket that is not valid yet, and a false replay when two
/// messages share a timestamp. Apache Kafka's clients retry after them.
fn is_transient(failure: &Failure) -> bool {
    matches!(failure.code.wrapping_sub(ERRORS), 21 | 33 | 34)
}

/// Returns advice to append to the error message.
fn remedy(failure: &Failure) -> &'static str {
    if failure.code == NOT_IN_KEYTAB {
        return "; klist -k FILE shows whose keys are in it, and kadmin's ktadd adds one";
    }
    match failure.code.wrapping_sub(ERRORS) {
        6 => "; create the principal (kadmin: addprinc), or name another in the JAAS entry",
        7 => {
            "; create the principal of that host (kadmin: addprinc), or connect to the host that the principal names; \
              its first part is sasl.kerberos.service.name"
        }
        24 | 31 | 44 => "; the keytab's key differs from the KDC's: export it again (kadmin: ktadd)",
        35 => {
            "; the client expects another principal: compare its sasl.kerberos.service.name and the host that it \
               connects to with the node's"
        }
        // A client does not send a ticket that it considers expired, so these point to the clocks.
        21 | 32 | 33 | 37 => "; synchronize the clocks of both sides",
        // The KDC is unreachable or not configured.
        154 | 156 => "; check that the KDC runs, and that krb5.conf names it",
        213 => "; the file is not a keytab: export it again (kadmin: ktadd)",
        135 | 136 | 224 => {
            "; krb5.conf is the file that KRB5_CONFIG names, or -Djava.security.krb5.conf in KAFKA_OPTS, or /etc/krb5.conf"
        }
        _ => "",
    }
}

/// The server's side of one login.
pub struct ServerExchange {
    keys: Arc<Keys>,
    stage: Stage,
}

enum Stage {
    /// The security context is not established yet.
    Greeting(Option<Context>),
    /// The context is established, and the server's offer of security layers is next.
    Known(Context),
    /// The server has sent its offer.
    Offered(Context),
    Over,
}

impl ServerExchange {
    pub(crate) fn new(keys: Arc<Keys>) -> ServerExchange {
        ServerExchange { keys, stage: Stage::Greeting(None) }
    }

    pub(crate) fn step(&mut self, message: &[u8]) -> Verdict {
        let refused = |why| Verdict::Refused { user: None, why, told: None };
        match std::mem::replace(&mut self.stage, Stage::Over) {
            Stage::Greeting(context) => self.greet(context, message).unwrap_or_else(|failure| {
                let why = format!("{}{} (the node is {})", failure.text, remedy(&failure), self.keys.of);
                if is_transient(&failure) { Verdict::Later { why } } else { refused(why) }
            }),
            Stage::Known(context) => self.offer(context).unwrap_or_else(|failure| refused(failure.text)),
            Stage::Offered(context) => {
                self.authenticate(context, message).unwrap_or_else(|failure| refused(failure.text))
            }
            Stage::Over => refused("the peer sent a message after the login ended".to_owned()),
        }
    }

    fn greet(&mut self, context: Option<Context>, message: &[u8]) -> Result<Verdict, Failure> {
        // Kerberos needs one message from each side, so a longer exchange is rejected.
        let is_first = context.is_none();
        let mut context = context.map_or_else(|| Context::server(self.keys.keys.clone()), Ok)?;
        let StepOutput { token, is_complete } = context.step(message)?;
        match is_complete {
            true if token.is_empty() => return self.offer(context),
            true => self.stage = Stage::Known(context),
            false if is_first => self.stage = Stage::Greeting(Some(context)),
            false => return Err(Failure::from("the Kerberos exchange has too many messages".to_owned())),
        }
        Ok(Verdict::Ask(token))
    }

    fn offer(&mut self, mut context: Context) -> Result<Verdict, Failure> {
        let offer = context.wrap(&OFFER)?;
        self.stage = Stage::Offered(context);
        Ok(Verdict::Ask(offer))
    }

    fn authenticate(&self, mut context: Context, message: &[u8]) -> Result<Verdict, Failure> {
        let principal = context.peer()?;
        let choice = context.unwrap(message)?;
        let user = check_choice(&choice).and_then(|()| self.keys.names.apply(&principal, &self.keys.own_realm));
        Ok(match user {
            Ok(user) => Verdict::Success { user, answer: Vec::new(), ends_ms: None },
            Err(why) => Verdict::Refused { user: Some(principal), why: why.to_owned(), told: None },
        })
    }
}

/// The client's side of one login.
pub struct ClientExchange {
    tickets: Arc<Tickets>,
    host: String,
    stage: Stage,
}

impl ClientExchange {
    pub(crate) fn new(tickets: Arc<Tickets>, host: &str) -> ClientExchange {
        ClientExchange { tickets, host: host.to_owned(), stage: Stage::Greeting(None) }
    }

    pub(crate) fn step(&mut self, message: Option<&[u8]>) -> Result<Option<Vec<u8>>, LoginError> {
        let Some(message) = message else {
            let (context, said) = self.tickets.greet(&self.host).map_err(|failure| {
                let error = self.complaint(&failure);
                LoginError { is_transient: error.is_transient || self.tickets.may_come_back(&failure), ..error }
            })?;
            return Ok(Some(self.said(context, said)));
        };
        match std::mem::replace(&mut self.stage, Stage::Over) {
            Stage::Greeting(Some(mut context)) => {
                let said = context.step(message).map_err(|failure| self.complaint(&failure))?;
                Ok(Some(self.said(context, said)))
            }
            Stage::Known(mut context) => {
                let offer = context.unwrap(message).map_err(|failure| failure.text)?;
                check_offer(&offer)?;
                context.wrap(&CHOICE).map(Some).map_err(|failure| failure.text.into())
            }
            Stage::Over if message.is_empty() => Ok(None),
            _ => Err("the peer sent a message after the login ended".to_owned().into()),
        }
    }

    fn said(&mut self, context: Context, StepOutput { token, is_complete }: StepOutput) -> Vec<u8> {
        self.stage = if is_complete { Stage::Known(context) } else { Stage::Greeting(Some(context)) };
        token
    }

    fn complaint(&self, failure: &Failure) -> LoginError {
        LoginError {
            why: format!("{}{} (at {}, as {})", failure.text, remedy(failure), self.host, self.tickets.owner()),
            is_transient: is_transient(failure),
        }
    }
}

/// Points the library at the file that `java.security.krb5.conf` names. It must be called before any thread is started.
pub fn apply_jvm_options(env: &dyn Fn(&str) -> Option<String>) -> Result<(), String> {
    let properties = security::jvm::system_properties(env);
    match properties.get(CONFIGURATION) {
        Some(path) => library::use_configuration(path).map_err(|why| format!("{CONFIGURATION}={path}: {why}")),
        None => Ok(()),
    }
}
