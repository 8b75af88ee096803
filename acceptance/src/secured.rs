//! Settings for nodes of either implementation that require a login and enforce ACLs.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::cluster::Cluster;
use crate::env::{Env, Side, wait_until};
use crate::wire;

pub const PLAIN: &str = "org.apache.kafka.common.security.plain.PlainLoginModule required";

/// The listener for brokers and clients keeps the name PLAINTEXT, although it requires a login.
pub fn start(env: &Env, side: Side, name: &str, more: &str) -> Result<Cluster, String> {
    let mut cluster = format(env, side, name, more)?;
    cluster.start_as(env, side, 1)?;
    wait_until_listening(&cluster)?;
    Ok(cluster)
}

pub fn wait_until_listening(cluster: &Cluster) -> Result<(), String> {
    let port = cluster.node(1).port;
    wait_until(Duration::from_secs(60), "a node to listen", || wire::connect(port).map(drop)).map(drop)
}

/// Prepares one node without starting it.
pub fn format(env: &Env, side: Side, name: &str, more: &str) -> Result<Cluster, String> {
    let settings = format!(
        "{more}process.roles=broker,controller\n\
         listener.security.protocol.map=PLAINTEXT:SASL_PLAINTEXT,CONTROLLER:PLAINTEXT\n\
         inter.broker.listener.name=PLAINTEXT\nsasl.enabled.mechanisms=PLAIN,SCRAM-SHA-256\n\
         sasl.mechanism.inter.broker.protocol=PLAIN\n\
         listener.name.plaintext.plain.sasl.jaas.config={PLAIN} username=\"admin\" password=\"admin-secret\" \
         user_admin=\"admin-secret\" user_alice=\"alice-secret\" user_bob=\"bob-secret\";\n\
         listener.name.plaintext.scram-sha-256.sasl.jaas.config=\
         org.apache.kafka.common.security.scram.ScramLoginModule required;\n\
         authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer\n\
         super.users=User:admin;User:ANONYMOUS\ndelegation.token.secret.key=token-secret\n"
    );
    let cluster = Cluster::lay_out(env, name, 1, &|plan| {
        format!("{}{}{settings}", plan.static_voters(1), plan.combined_listeners())
    })?;
    cluster.format_as(env, side, 1, &[])?;
    Ok(cluster)
}

const MODULES: &str = "org.apache.kafka.common.security";
/// These options of `storage format` create the administrator.
pub const ADD_ADMIN: [&str; 2] = ["--add-scram", "SCRAM-SHA-512=[name=admin,password=a-secret]"];

/// Certificates for the nodes of a cluster that speaks TLS and logs in on every listener.
pub struct Certificates(PathBuf);

impl Certificates {
    /// The certificates are in the cluster's directory, next to the nodes' directories.
    pub fn beside(log_dir: &Path) -> Certificates {
        Certificates(log_dir.with_file_name("certificates"))
    }

    /// Has the binary under test create the certificates. Another call replaces those of the nodes.
    pub fn make(&self, env: &Env, nodes: usize) -> Result<(), String> {
        let nodes: Vec<String> = (1..=nodes).map(|id| format!("--node=node-{id},127.0.0.1")).collect();
        let directory = self.0.to_string_lossy();
        let mut args = vec!["storage", "certificates", "--directory", &directory];
        args.extend(nodes.iter().map(String::as_str));
        env.zwirn(&args)?.good().map(drop)
    }

    /// Creates a client certificate that the same CA signs.
    pub fn make_client(&self, env: &Env, name: &str) -> Result<PathBuf, String> {
        let directory = self.0.to_string_lossy();
        env.zwirn(&["storage", "certificates", "--directory", &directory, "--node", name])?.good()?;
        Ok(self.0.join(format!("{name}.pem")))
    }

    pub fn authority_file(&self) -> PathBuf {
        self.0.join("authority.pem")
    }

    /// Returns the CA certificate that clients and nodes trust.
    pub fn authority(&self) -> String {
        format!("ssl.truststore.type=PEM\nssl.truststore.location={}\n", self.authority_file().display())
    }

    /// Returns the settings for a node's key store and trust store.
    pub fn node_stores(&self, id: usize) -> String {
        let own = self.0.join(format!("node-{id}.pem"));
        format!("ssl.keystore.type=PEM\nssl.keystore.location={}\n{}", own.display(), self.authority())
    }

    /// Returns a node's settings apart from its listeners SASL_SSL and CONTROLLER. Nodes log in with PLAIN, and clients
    /// with SCRAM.
    pub fn node_settings(&self, id: usize) -> String {
        let plain =
            format!("{MODULES}.plain.PlainLoginModule required username=\"node\" password=\"n\" user_node=\"n\";");
        format!(
            "listener.security.protocol.map=SASL_SSL:SASL_SSL,CONTROLLER:SASL_SSL\n\
             inter.broker.listener.name=SASL_SSL\nsasl.enabled.mechanisms=SCRAM-SHA-512,PLAIN\n\
             listener.name.controller.sasl.enabled.mechanisms=PLAIN\n\
             sasl.mechanism.inter.broker.protocol=PLAIN\nsasl.mechanism.controller.protocol=PLAIN\n\
             listener.name.sasl_ssl.scram-sha-512.sasl.jaas.config={MODULES}.scram.ScramLoginModule required;\n\
             listener.name.sasl_ssl.plain.sasl.jaas.config={plain}\n\
             listener.name.controller.plain.sasl.jaas.config={plain}\n\
             {}authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer\n\
             super.users=User:node;User:admin\ndelegation.token.secret.key=token-secret\n",
            self.node_stores(id),
        )
    }

    /// The administrator's properties.
    pub fn client_settings(&self) -> String {
        format!(
            "security.protocol=SASL_SSL\nsasl.mechanism=SCRAM-SHA-512\n\
             sasl.jaas.config={MODULES}.scram.ScramLoginModule required username=\"admin\" password=\"a-secret\";\n{}",
            self.authority()
        )
    }
}
