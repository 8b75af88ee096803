//! By which listener of its node the page asks the cluster, and as whom. ACLs say what that one sees and may do.
//!
//! Where a listener wants a log-in, the browser sends a name and a password with each request (HTTP Basic). A cookie would go to
//! every port of `localhost`, where other programs listen and the pages of other nodes are; what Basic sends stays with its
//! origin. Nothing is remembered here.

use std::sync::Arc;
use std::time::Duration;

use metadata::config::{Listener, NodeConfig, SecurityProtocol, TlsListener};
use protocol::error::ErrorCode;
use tools::client::security::User;
use tools::client::{Client, ClientError, Security, Settings};

use crate::request::Request;

const ANSWER_TIME: Duration = Duration::from_secs(8);
/// One node of several may stand still.
const NODE_TIME: Duration = Duration::from_secs(3);

#[derive(Debug, PartialEq, Eq)]
pub enum AccessError {
    /// The user name and password are missing or wrong.
    Unauthenticated(String),
    /// No credentials would help.
    Forbidden(&'static str),
    /// The cluster does not answer.
    Unavailable(String),
}

pub struct ClusterAccess<'a> {
    config: &'a NodeConfig,
    listener: &'a Listener,
    keys: Option<&'a Arc<TlsListener>>,
}

impl ClusterAccess<'_> {
    /// With an authorizer a log-in says more than an address, and goes first. Listeners that only know certificates are of use
    /// where they let in those who have none.
    pub fn of(config: &NodeConfig) -> Option<ClusterAccess<'_>> {
        let takes_passwords = |listener: &Listener| {
            let sasl = config.sasl.listeners.get(&listener.name);
            sasl.is_some_and(|sasl| sasl.mechanisms.iter().any(|(mechanism, _)| !mechanism.is_vouched()))
        };
        let rank = |listener: &Listener| match listener.security_protocol {
            SecurityProtocol::Plaintext => Some(1),
            SecurityProtocol::Ssl => {
                let asked = config.tls.get(&listener.name)?.get("ssl.client.auth");
                (asked != Some("required")).then_some(3)
            }
            _ => takes_passwords(listener).then_some(if config.authorizer.is_some() { 0 } else { 2 }),
        };
        let clients = config.listeners.iter().filter(|listener| !listener.kind_is_controller);
        // Brokers reach each other by theirs, so that this one does, too.
        let is_between = |listener: &Listener| listener.name == config.inter_broker_listener_name;
        let ranked = clients.filter_map(|listener| Some((rank(listener)?, !is_between(listener), listener)));
        let (.., listener) = ranked.min_by_key(|(rank, is_other, _)| (*rank, *is_other))?;
        Some(ClusterAccess { config, listener, keys: config.tls.get(&listener.name) })
    }

    pub fn needs_login(&self) -> bool {
        self.listener.security_protocol.has_login()
    }

    pub fn is_encrypted(&self) -> bool {
        self.listener.security_protocol.has_tls()
    }

    /// Where TLS is spoken, the name that the certificate is for.
    fn address(&self) -> String {
        let advertised = self.config.advertised_listeners.iter().find(|endpoint| endpoint.name == self.listener.name);
        let (host, port) = match advertised.filter(|_| self.is_encrypted()) {
            Some(endpoint) => (Some(endpoint.host.as_str()), endpoint.port),
            None => (self.listener.host.as_deref(), self.listener.port),
        };
        let host = host.filter(|host| !matches!(*host, "0.0.0.0" | "::" | "[::]")).unwrap_or("localhost");
        match host.contains(':') && !host.starts_with('[') {
            true => format!("[{host}]:{port}"),
            false => format!("{host}:{port}"),
        }
    }

    /// A client that has logged in as the visitor.
    pub fn connect(&self, request: &Request) -> Result<Client, AccessError> {
        // The node's own certificate would make of every visitor the node.
        let keys = |key: &str| {
            let is_own = key.starts_with("ssl.keystore.") || key == "ssl.key.password";
            self.keys.filter(|_| !is_own)?.get(key).map(str::to_owned)
        };
        let protocol = self.listener.security_protocol;
        let connect = |user: Option<&User<'_>>| {
            let security = Security::of_user(protocol, &keys, user).map_err(AccessError::Unavailable)?;
            let mut settings = Settings::new(&self.address(), "zwirn-page").map_err(silent)?;
            settings.api_timeout = ANSWER_TIME;
            settings.request_timeout = NODE_TIME;
            settings.connect_timeout = NODE_TIME;
            settings.security = security;
            let mut client = Client::new(settings);
            if user.is_some() {
                client.log_in().map_err(|error| match error.code() {
                    Some(ErrorCode::SaslAuthenticationFailed) => AccessError::Unauthenticated(error.to_string()),
                    _ => silent(error),
                })?;
            }
            Ok(client)
        };
        if !self.needs_login() {
            return connect(None);
        }
        let (name, password) = request.credentials().ok_or_else(|| {
            AccessError::Unauthenticated(
                "this cluster wants a log-in: the name and password of one of its users".to_owned(),
            )
        })?;
        let sasl = self.config.sasl.listeners.get(&self.listener.name);
        let sasl = sasl.ok_or(AccessError::Forbidden("the listener knows no way to log in"))?;
        let mut ways: Vec<_> = sasl.mechanisms.iter().map(|(way, _)| *way).filter(|way| !way.is_vouched()).collect();
        // The file lists those of PLAIN; all others are of SCRAM, where SHA-512 is the usual one.
        let is_plain = sasl.users.contains_key(&name);
        ways.sort_by_key(|way| ((way.name() == "PLAIN") != is_plain, std::cmp::Reverse(way.name())));
        let mut refused = AccessError::Forbidden("the listener takes no passwords");
        for mechanism in ways {
            match connect(Some(&User { name: &name, password: &password, mechanism })) {
                Err(why @ AccessError::Unauthenticated(_)) => refused = why,
                other => return other,
            }
        }
        Err(refused)
    }
}

fn silent(error: ClientError) -> AccessError {
    AccessError::Unavailable(error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn access(listeners: &str, more: &str) -> Option<(String, String)> {
        let text = format!(
            "process.roles=broker\nnode.id=1\ncontroller.quorum.voters=2@h:9093\nlog.dirs=/d\n\
             listeners={listeners}\ncontroller.listener.names=CONTROLLER\nsasl.enabled.mechanisms=SCRAM-SHA-512\n\
             ssl.keystore.location=/a\n{more}"
        );
        let (config, _) = NodeConfig::from_text(&text, "f", &[]).expect("valid");
        let access = ClusterAccess::of(&config)?;
        Some((access.listener.name.clone(), access.address()))
    }

    #[test]
    fn the_page_goes_in_where_its_visitor_can() {
        let is = |name: &str, address: &str| Some((name.to_owned(), address.to_owned()));
        assert_eq!(access("PLAINTEXT://:9092", ""), is("PLAINTEXT", "localhost:9092"));
        let both = "PLAINTEXT://127.0.0.1:9092,SASL_SSL://0.0.0.0:9094";
        let named = "advertised.listeners=PLAINTEXT://127.0.0.1:9092,SASL_SSL://a.example:9094\n";
        assert_eq!(access(both, named), is("PLAINTEXT", "127.0.0.1:9092"));
        let locked = format!("{named}authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer\n");
        assert_eq!(access(both, &locked), is("SASL_SSL", "a.example:9094"));
        let by_certificate = "security.inter.broker.protocol=SSL\nssl.client.auth=required\n";
        assert_eq!(access("SSL://localhost:9092", by_certificate), None);
        assert_eq!(access("SSL://localhost:9092", "security.inter.broker.protocol=SSL\n"), is("SSL", "localhost:9092"));
    }
}
