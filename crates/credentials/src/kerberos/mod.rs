//! GSSAPI: clients and nodes show each other tickets of a Kerberos KDC. MIT's library makes and reads them; it is looked for
//! when somebody asks for this mechanism, so that one binary runs with it and without.

mod entry;
mod library;
mod tickets;

use std::sync::Arc;

use security::kerberos::{CHOICE, OFFER, ShortNames, check_choice, check_offer};
use security::vouched::{Settings, Verdict};

use crate::Denial;

use entry::EXAMPLE;
use library::{Context, Credential, Failure, Name, Said};

pub use tickets::Tickets;

const RULES: &str = "sasl.kerberos.principal.to.local.rules";
const CONFIGURATION: &str = "java.security.krb5.conf";

/// What a listener knows clients by.
pub struct Keys {
    keys: Arc<Credential>,
    names: ShortNames,
    own_realm: String,
    /// For whom, and in which file.
    of: String,
}

impl Keys {
    pub fn new(settings: &Settings) -> Result<Keys, String> {
        prepare(settings)?;
        let names =
            ShortNames::parse(settings.key(RULES).unwrap_or("DEFAULT")).map_err(|why| format!("{RULES}: {why}"))?;
        let keytab = entry::keytab(settings)?.ok_or_else(|| {
            format!("there is no keytab to know clients by: write {EXAMPLE} or name another mechanism")
        })?;
        let of = format!("{} in {}", keytab.principal, keytab.path);
        let read = |failure: Failure| format!("no key of {of}: {}{}", failure.text, remedy(&failure));
        let keys =
            Name::principal(&keytab.principal).and_then(|name| Credential::keys(&name, &keytab.path)).map_err(read)?;
        // Whatever has no realm gets that of this system. There may be none: then DEFAULT is for nobody.
        let anybody = Name::principal("anybody").and_then(|name| name.text()).unwrap_or_default();
        let own_realm = anybody.split_once('@').map_or("", |(_, realm)| realm).to_owned();
        Ok(Keys { keys: Arc::new(keys), names, own_realm, of })
    }
}

/// There is a library, and nothing is said that it could not follow.
fn prepare(settings: &Settings) -> Result<(), String> {
    for name in ["java.security.krb5.realm", "java.security.krb5.kdc"] {
        if settings.system.contains_key(name) && !settings.system.contains_key(CONFIGURATION) {
            return Err(format!(
                "-D{name} in KAFKA_OPTS cannot be followed; write a krb5.conf and name it by -D{CONFIGURATION}"
            ));
        }
    }
    library::load()
}

/// MIT's numbers begin here, with those of RFC 4120.
const ERRORS: i32 = -1_765_328_384;
const UNKNOWN_SERVER: i32 = ERRORS + 7;
const NO_KDC: i32 = ERRORS + 156;
/// Of the numbers that its GSSAPI has for itself.
const NOT_IN_KEYTAB: i32 = 39_756_033;

/// The client is not valid yet, its ticket is not, or the same was said before: clocks that differ a little, and two messages
/// within one tick of them. Apache Kafka has clients try again after these.
fn is_passing(failure: &Failure) -> bool {
    matches!(failure.code.wrapping_sub(ERRORS), 21 | 33 | 34)
}

/// What an operator can do about it.
fn remedy(failure: &Failure) -> &'static str {
    if failure.code == NOT_IN_KEYTAB {
        return "; klist -k FILE shows whose keys are in it, and kadmin's ktadd adds one";
    }
    match failure.code.wrapping_sub(ERRORS) {
        6 => "; make the principal (kadmin: addprinc), or name another in the JAAS entry",
        7 => {
            "; make the principal of that host (kadmin: addprinc), or dial the name that it has; \
              its first part is sasl.kerberos.service.name"
        }
        24 | 31 | 44 => "; the keytab has another key than the KDC: write it anew (kadmin: ktadd)",
        35 => {
            "; the client wants to speak with another principal: compare its sasl.kerberos.service.name and the host that it \
               dials with the node's"
        }
        // Whoever knows that his ticket has ended does not show it.
        21 | 32 | 33 | 37 => "; set the clocks of both sides by the same time server",
        // The KDC cannot be reached, or nobody knows where it is.
        154 | 156 => "; see that the KDC runs, and that krb5.conf names it",
        213 => "; it is no keytab: write it anew (kadmin: ktadd)",
        135 | 136 | 224 => {
            "; krb5.conf is the file that KRB5_CONFIG names, or -Djava.security.krb5.conf in KAFKA_OPTS, or /etc/krb5.conf"
        }
        _ => "",
    }
}

/// One client's log-in.
pub struct ServerExchange {
    keys: Arc<Keys>,
    stage: Stage,
}

enum Stage {
    /// Neither side, or only one, knows the other.
    Greeting(Option<Context>),
    /// Both do, and the server is to say what it offers.
    Known(Context),
    /// That has been said.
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
                if is_passing(&failure) { Verdict::Later { why } } else { refused(why) }
            }),
            Stage::Known(context) => self.offer(context).unwrap_or_else(|failure| refused(failure.text)),
            Stage::Offered(context) => self.let_in(context, message).unwrap_or_else(|failure| refused(failure.text)),
            Stage::Over => refused("it goes on after the end".to_owned()),
        }
    }

    fn greet(&mut self, context: Option<Context>, message: &[u8]) -> Result<Verdict, Failure> {
        // Kerberos needs one message of each side; who wants more gets no further.
        let is_first = context.is_none();
        let mut context = context.map_or_else(|| Context::server(self.keys.keys.clone()), Ok)?;
        let Said { token, is_complete } = context.step(message)?;
        match is_complete {
            true if token.is_empty() => return self.offer(context),
            true => self.stage = Stage::Known(context),
            false if is_first => self.stage = Stage::Greeting(Some(context)),
            false => return Err(Failure::from("it does not come to an end".to_owned())),
        }
        Ok(Verdict::Ask(token))
    }

    fn offer(&mut self, mut context: Context) -> Result<Verdict, Failure> {
        let offer = context.wrap(&OFFER)?;
        self.stage = Stage::Offered(context);
        Ok(Verdict::Ask(offer))
    }

    fn let_in(&self, mut context: Context, message: &[u8]) -> Result<Verdict, Failure> {
        let principal = context.peer()?;
        let choice = context.unwrap(message)?;
        let user = check_choice(&choice).and_then(|()| self.keys.names.apply(&principal, &self.keys.own_realm));
        Ok(match user {
            Ok(user) => Verdict::Welcome { user, answer: Vec::new(), ends_ms: None },
            Err(why) => Verdict::Refused { user: Some(principal), why: why.to_owned(), told: None },
        })
    }
}

/// One log-in of our own.
pub struct ClientExchange {
    tickets: Arc<Tickets>,
    host: String,
    stage: Stage,
}

impl ClientExchange {
    pub(crate) fn new(tickets: Arc<Tickets>, host: &str) -> ClientExchange {
        ClientExchange { tickets, host: host.to_owned(), stage: Stage::Greeting(None) }
    }

    pub(crate) fn step(&mut self, message: Option<&[u8]>) -> Result<Option<Vec<u8>>, Denial> {
        let Some(message) = message else {
            let (context, said) = self.tickets.greet(&self.host).map_err(|failure| {
                let denial = self.complaint(&failure);
                Denial { is_passing: denial.is_passing || self.tickets.may_come_back(&failure), ..denial }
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
            _ => Err("it goes on after the end".to_owned().into()),
        }
    }

    fn said(&mut self, context: Context, Said { token, is_complete }: Said) -> Vec<u8> {
        self.stage = if is_complete { Stage::Known(context) } else { Stage::Greeting(Some(context)) };
        token
    }

    fn complaint(&self, failure: &Failure) -> Denial {
        Denial {
            why: format!("{}{} (at {}, as {})", failure.text, remedy(failure), self.host, self.tickets.owner()),
            is_passing: is_passing(failure),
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
