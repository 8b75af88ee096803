//! The security setup of a local cluster that requires logins: certificates, users, and the properties of nodes and
//! clients.

use std::fs;
use std::path::{Path, PathBuf};

use tools::files::write_private;
use tools::props::Props;
use tools::random::nonce;
use tools::storage::certificates::{AUTHORITY, make, settings};

const MODULES: &str = "org.apache.kafka.common.security";
const DAYS: u32 = 365;
/// This user is a super user.
pub const ADMIN: &str = "admin";
/// This user may do what ACLs allow.
pub const CLIENT: &str = "client";

/// This is not `Debug`, because it holds secrets.
#[derive(Clone, PartialEq, Eq)]
pub struct Passwords {
    admin: String,
    client: String,
    node: String,
    tokens: String,
}

impl Passwords {
    pub fn fresh() -> Passwords {
        Passwords { admin: nonce(), client: nonce(), node: nonce(), tokens: nonce() }
    }

    /// Formats the passwords as properties, which [`Passwords::read`] parses.
    pub fn lines(&self) -> String {
        let Passwords { admin, client, node, tokens } = self;
        format!("password.admin={admin}\npassword.client={client}\npassword.node={node}\npassword.tokens={tokens}\n")
    }

    pub fn read(props: &Props) -> Option<Passwords> {
        let get = |name: &str| props.get(&format!("password.{name}")).map(str::to_owned);
        Some(Passwords { admin: get("admin")?, client: get("client")?, node: get("node")?, tokens: get("tokens")? })
    }
}

#[derive(Clone)]
pub struct ClusterSecurity {
    dir: PathBuf,
    passwords: Passwords,
}

impl ClusterSecurity {
    /// `dir` is the absolute path of the cluster's directory.
    pub fn new(dir: &Path, passwords: Passwords) -> ClusterSecurity {
        ClusterSecurity { dir: dir.to_owned(), passwords }
    }

    fn certificates(&self) -> PathBuf {
        self.dir.join("certificates")
    }

    /// The path of the properties with which a user logs in.
    pub fn client_file(&self, user: &str) -> PathBuf {
        self.dir.join(format!("{user}.properties"))
    }

    pub fn client_text(&self, user: &str) -> String {
        let password = if user == ADMIN { &self.passwords.admin } else { &self.passwords.client };
        format!(
            "security.protocol=SASL_SSL\n\
             sasl.mechanism=SCRAM-SHA-512\n\
             sasl.jaas.config={MODULES}.scram.ScramLoginModule required username=\"{user}\" password=\"{password}\";\n\
             ssl.truststore.type=PEM\n\
             ssl.truststore.location={}\n",
            self.certificates().join(AUTHORITY).display()
        )
    }

    pub fn admin(&self) -> Props {
        Props::parse(&self.client_text(ADMIN))
    }

    /// The SCRAM users and their passwords.
    pub fn users(&self) -> Vec<(&str, &str)> {
        vec![(ADMIN, &self.passwords.admin), (CLIENT, &self.passwords.client)]
    }

    /// Creates a certificate authority, the certificates and the administrator's properties.
    pub fn prepare(&self) -> Result<(), String> {
        let hosts = ["localhost", "127.0.0.1", "::1"].map(str::to_owned);
        make(&self.certificates(), &hosts, DAYS)?;
        self.write(ADMIN)
    }

    pub fn write(&self, user: &str) -> Result<(), String> {
        let path = self.client_file(user);
        write_private(&path, self.client_text(user)).map_err(|error| format!("{}: {error}", path.display()))
    }

    /// Extra lines for each server.properties. Nodes log in to each other with PLAIN, because controllers have to log
    /// in before any metadata with SCRAM users exists.
    pub fn node_settings(&self) -> String {
        let Passwords { node, tokens, .. } = &self.passwords;
        let certificates = self.certificates();
        let plain = format!(
            "{MODULES}.plain.PlainLoginModule required username=\"node\" password=\"{node}\" user_node=\"{node}\";"
        );
        format!(
            "listener.security.protocol.map=SASL_SSL:SASL_SSL,CONTROLLER:SASL_SSL\n\
             security.inter.broker.protocol=SASL_SSL\n\
             sasl.enabled.mechanisms=SCRAM-SHA-512,PLAIN\n\
             listener.name.controller.sasl.enabled.mechanisms=PLAIN\n\
             sasl.mechanism.inter.broker.protocol=PLAIN\n\
             sasl.mechanism.controller.protocol=PLAIN\n\
             listener.name.sasl_ssl.scram-sha-512.sasl.jaas.config={MODULES}.scram.ScramLoginModule required;\n\
             listener.name.sasl_ssl.plain.sasl.jaas.config={plain}\n\
             listener.name.controller.plain.sasl.jaas.config={plain}\n\
             {}\n\
             authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer\n\
             super.users=User:node;User:{ADMIN}\n\
             delegation.token.secret.key={tokens}\n",
            settings(&certificates.join("localhost.pem"), &certificates.join(AUTHORITY))
        )
    }

    /// The client's file is written after its first ACLs, which the user may have changed since.
    pub fn has_client(&self) -> bool {
        fs::exists(self.client_file(CLIENT)).unwrap_or(false)
    }
}
