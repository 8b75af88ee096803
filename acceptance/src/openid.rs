//! Runs an OpenID server from npm. Nodes and clients log in with its tokens.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::clients::{Failure, install};
use crate::env::{expect, wait_until};
use crate::missing::require;
use crate::ports::free_ports;
use crate::process::{Follower, output, target_dir};

pub const MODULE: &str = "org.apache.kafka.common.security.oauthbearer";
/// The directory with the test certificates, including the server's.
const STORES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../crates/tls/tests/data");

pub struct OpenId {
    _server: Follower,
    pub url: String,
    /// The directory that holds the key of the client `signer`.
    pub dir: PathBuf,
}

impl OpenId {
    /// The server's tokens are valid for `seconds`.
    pub fn start(dir: &Path, seconds: u32) -> Result<OpenId, Failure> {
        require(&["keytool", "openssl"])?;
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the workspace");
        let source = root.join("acceptance/clients/openid");
        let installed = install::node(&source, &target_dir(root).join("clients/openid"))?;
        let (store, key) = (dir.join("openid.p12"), dir.join("signer.pem"));
        let mut keytool = Command::new("keytool");
        keytool.args(["-importkeystore", "-noprompt", "-srckeystore", &format!("{STORES}/node.jks")]);
        keytool.args(["-srcstorepass", "changeit", "-deststoretype", "PKCS12", "-deststorepass", "changeit"]);
        keytool.arg("-destkeystore").arg(&store);
        output(keytool)?;
        let mut openssl = Command::new("openssl");
        openssl.args(["genpkey", "-algorithm", "RSA", "-pkeyopt", "rsa_keygen_bits:2048", "-out"]);
        openssl.arg(&key);
        output(openssl)?;
        let port = free_ports(1)?[0];
        let mut node = Command::new(installed.program);
        node.arg(source.join("server.js")).envs(installed.envs);
        node.args([format!("port={port}"), format!("pfx={}", store.display()), "passphrase=changeit".to_owned()]);
        node.args([format!("key={}", key.display()), format!("seconds={seconds}")]);
        let server = Follower::start(node, &dir.join("openid.log"))?;
        wait_until(Duration::from_secs(30), "the OpenID server to say where it is", || {
            expect(server.count() > 0, || "it says nothing".to_owned())
        })?;
        Ok(OpenId { _server: server, url: format!("https://127.0.0.1:{port}"), dir: dir.to_owned() })
    }

    /// Returns the path of the CA certificate that signed the server's.
    pub fn authority() -> String {
        format!("{STORES}/ca.pem")
    }

    /// Returns the JVM options that allow the server's URLs and the key file.
    pub fn allowed(&self) -> String {
        let (url, key) = (&self.url, self.dir.join("signer.pem"));
        let allowed = "org.apache.kafka.sasl.oauthbearer.allowed";
        format!("-D{allowed}.urls={url}/jwks,{url}/token -D{allowed}.files={}", key.display())
    }

    pub fn jaas(&self) -> String {
        format!(
            "{MODULE}.OAuthBearerLoginModule required ssl.truststore.type=\"PEM\" ssl.truststore.location=\"{}\";",
            OpenId::authority()
        )
    }

    /// Returns a token for `alice`. With the scope `other`, its audience is not the nodes.
    pub fn token(&self, scope: &str) -> Result<String, String> {
        let script = "const [url, scope] = process.argv.slice(1); \
            const body = new URLSearchParams({ grant_type: 'client_credentials', scope }); \
            const headers = { authorization: `Basic ${btoa('alice:alice-secret')}` }; \
            fetch(`${url}/token`, { method: 'POST', headers, body }).then((answer) => answer.json()) \
            .then(({ access_token }) => process.stdout.write(access_token));";
        let mut node = Command::new("node");
        node.env("NODE_EXTRA_CA_CERTS", OpenId::authority()).args(["-e", script, &self.url, scope]);
        output(node)
    }
}
