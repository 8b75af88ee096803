//! Chooses the listener through which the console queries the cluster, and logs in as the visitor. ACLs then decide
//! what the visitor sees and may do.
//!
//! If the listener needs a login, the browser sends a user name and password with each request (HTTP Basic). A cookie
//! would go to every port of `localhost`, including other programs and other nodes' pages, while Basic credentials stay
//! with their origin. The console stores no credentials.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use chronicle::VISITOR_TAG;
use metadata::config::{Listener, NodeConfig, SecurityProtocol, TlsListener};
use protocol::error::ErrorCode;
use protocol::messages::DescribeClusterRequest;
use protocol::wire::UnknownTags;
use tools::client::security::User;
use tools::client::{Client, ClientError, Security, Settings, Target};

use crate::memory::SessionMemory;
use crate::request::Request;

const API_TIMEOUT: Duration = Duration::from_secs(8);
/// This is shorter, so that one stalled node leaves time to try another.
const NODE_TIMEOUT: Duration = Duration::from_secs(3);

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
    /// With an authorizer, a listener with passwords comes first, because a login identifies the visitor. An SSL
    /// listener is usable only if it does not require a client certificate.
    pub fn of(config: &NodeConfig) -> Option<ClusterAccess<'_>> {
        let takes_passwords = |listener: &Listener| {
            let sasl = config.sasl.listeners.get(&listener.name);
            sasl.is_some_and(|sasl| sasl.mechanisms.iter().any(|(mechanism, _)| !mechanism.is_external()))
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
        // The inter-broker listener is known to be reachable from a broker.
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

    /// With TLS this is the advertised name, which the certificate covers.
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

    /// Returns a client that has logged in as the visitor. The brokers see this node's address, so a visitor is refused if ACLs may
    /// allow less from the visitor's own.
    pub fn connect(
        &self,
        request: &Request,
        visitor: IpAddr,
        memory: &Arc<SessionMemory>,
    ) -> Result<Client, AccessError> {
        let mut client = self.log_in(request, memory)?;
        let is_here = [IpAddr::from(Ipv4Addr::LOCALHOST), Ipv6Addr::LOCALHOST.into()].contains(&visitor.to_canonical());
        if is_here || self.config.authorizer.is_none() {
            return Ok(client);
        }
        let unknown_tags = UnknownTags::one(VISITOR_TAG, visitor.to_string().as_bytes());
        let build = |_: i16| DescribeClusterRequest { unknown_tags: unknown_tags.clone(), ..Default::default() };
        let answer =
            client.call("describeCluster", Target::Any, build, |response| ErrorCode::from_i16(response.error_code));
        match answer
            .and_then(|answer| Ok(answer.get()?.unknown_tags.get(VISITOR_TAG) == Some(&[1])))
            .map_err(unavailable)?
        {
            true => Ok(client),
            false => Err(AccessError::Forbidden(
                "ACLs with a host restrict this user at your address, and the page cannot apply them; use the command-line tools",
            )),
        }
    }

    fn log_in(&self, request: &Request, memory: &Arc<SessionMemory>) -> Result<Client, AccessError> {
        // With the node's own certificate, every visitor would have the node's rights.
        let keys = |key: &str| {
            let is_own = key.starts_with("ssl.keystore.") || key == "ssl.key.password";
            self.keys.filter(|_| !is_own)?.get(key).map(str::to_owned)
        };
        let protocol = self.listener.security_protocol;
        let connect = |user: Option<&User<'_>>| {
            let security = Security::of_user(protocol, &keys, user).map_err(AccessError::Unavailable)?;
            let mut settings = Settings::new(&self.address(), "zwirn-page").map_err(unavailable)?;
            settings.api_timeout = API_TIMEOUT;
            settings.request_timeout = NODE_TIMEOUT;
            settings.connect_timeout = NODE_TIMEOUT;
            settings.security = security;
            settings.meter = Some(memory.clone());
            let mut client = Client::new(settings);
            if user.is_some() {
                client.log_in().map_err(|error| match error.code() {
                    Some(ErrorCode::SaslAuthenticationFailed) => AccessError::Unauthenticated(error.to_string()),
                    _ => unavailable(error),
                })?;
            }
            Ok(client)
        };
        if !self.needs_login() {
            return connect(None);
        }
        let (name, password) = request.credentials().ok_or_else(|| {
            AccessError::Unauthenticated(
                "this cluster requires a login with the name and password of one of its users".to_owned(),
            )
        })?;
        let sasl = self.config.sasl.listeners.get(&self.listener.name);
        let sasl = sasl.ok_or(AccessError::Forbidden("the listener has no SASL mechanism"))?;
        let mut ways: Vec<_> = sasl.mechanisms.iter().map(|(way, _)| *way).filter(|way| !way.is_external()).collect();
        // The configuration lists the PLAIN users. Any other user is a SCRAM user, most likely with SHA-512.
        let is_plain = sasl.users.contains_key(&name);
        ways.sort_by_key(|way| ((way.name() == "PLAIN") != is_plain, std::cmp::Reverse(way.name())));
        let mut refused = AccessError::Forbidden("the listener does not accept passwords");
        for mechanism in ways {
            match connect(Some(&User { name: &name, password: &password, mechanism })) {
                Err(why @ AccessError::Unauthenticated(_)) => refused = why,
                other => return other,
            }
        }
        Err(refused)
    }
}

fn unavailable(error: ClientError) -> AccessError {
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
    fn the_console_picks_a_listener_that_a_visitor_can_use() {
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
