//! Nodes and clients log in with tokens from an OpenID server. The tokens expire after seconds and are renewed under
//! load.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::clients::Failure;
use crate::cluster::Cluster;
use crate::env::{Env, Side, expect};
use crate::openid::{MODULE, OpenId};
use crate::ports::free_ports;
use crate::process::{Output, finish};

const TOPIC: &str = "vouched";
const SOON: Duration = Duration::from_secs(30);
const HOLDS_SECONDS: u32 = 20;
/// This is longer than the lifetime of the server's tokens.
const LONGER: Duration = Duration::from_secs(25);

pub fn story(env: &Env, notes: &mut Vec<String>) -> Result<(), String> {
    let mut cluster = Cluster::prepare(env, "oauth", "")?;
    let openid = match OpenId::start(&cluster.dir, HOLDS_SECONDS) {
        Ok(openid) => openid,
        Err(Failure::Skipped(why)) => {
            env.skip_story(why);
            cluster.done();
            return Ok(());
        }
        Err(Failure::Failed(why)) => return Err(why),
    };
    let ports = free_ports(3)?;
    for id in 1..=3 {
        let path = cluster.node(id).properties.clone();
        let text = fs::read_to_string(&path).map_err(|e| e.to_string())?;
        let own = text.lines().find_map(|line| line.strip_prefix("listeners=")).ok_or("the node has no listeners")?;
        fs::write(&path, format!("{text}{}", openid.of_node(own, ports[id as usize - 1])))
            .map_err(|e| e.to_string())?;
        cluster.format(env, id, &[])?;
        let mut command = env.server(Side::Zwirn)?;
        command.env("KAFKA_OPTS", openid.allowed());
        cluster.start_command(id, command)?;
    }
    cluster.wait_for_brokers(3)?;
    cluster.create_topic(env, TOPIC, 1, &[])?;
    let servers = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect::<Vec<_>>().join(",");

    // The Java client produces for longer than its token and the nodes' tokens are valid.
    let mut java = env.kafka_command("org.apache.kafka.tools.ProducerPerformance", &[])?;
    let records = LONGER.as_secs().to_string();
    java.args(["--topic", TOPIC, "--num-records", &records, "--record-size", "10", "--throughput", "1"]);
    java.args(["--producer-props", &format!("bootstrap.servers={servers}"), "acks=all", "--producer.config"]);
    java.arg(openid.client("java", "client.id=alice", "client.secret=alice-secret", "kafka")?);
    java.env("JAVA_TOOL_OPTIONS", openid.allowed());
    finish(java, "", LONGER + SOON)?.good()?.has(&format!("{records} records sent"))?;
    cluster.wait_for_isr(TOPIC, 3, SOON)?;

    let ask = |config: &Path| -> Result<Output, String> {
        let mut tool = Command::new(&env.binary);
        tool.args(["get-offsets", "--bootstrap-server", &servers, "--topic", TOPIC, "--command-config"]).arg(config);
        tool.env("KAFKA_OPTS", openid.allowed());
        finish(tool, "", SOON)
    };
    let offsets = format!("{TOPIC}:0:{records}\n");
    ask(&openid.client("tool", "client.id=alice", "client.secret=alice-secret", "kafka")?)?.stdout_is(&offsets)?;
    ask(&openid.signer()?)?.stdout_is(&offsets)?;

    // One token is valid but meant for another audience, and the other is unsigned.
    for config in
        [openid.client("other", "client.id=alice", "client.secret=alice-secret", "other")?, openid.unsigned()?]
    {
        let refused = ask(&config)?;
        expect(refused.stderr.contains("invalid_token"), || refused.complaint("it should be refused"))?;
    }
    for why in ["the token is for [\"others\"]", "the token is signed by \"none\", which is not supported"] {
        cluster.wait_until_said(why)?;
    }
    let said = (1..=3).map(|id| cluster.output_of(id)).collect::<String>();
    expect(!said.contains("-secret"), || "a node's log has a secret".to_owned())?;
    notes.push("tokens of 20 s, by secret and by assertion; nodes, Java's client and our tools renew them".to_owned());
    cluster.done();
    Ok(())
}

/// The configurations of the server's nodes and clients.
impl OpenId {
    fn of_node(&self, listeners: &str, port: u16) -> String {
        let (url, jaas) = (&self.url, self.jaas());
        let mut text = format!(
            "listeners={listeners},LOGIN://127.0.0.1:{port}\ninter.broker.listener.name=LOGIN\n\
             listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:SASL_PLAINTEXT,LOGIN:SASL_PLAINTEXT\n\
             sasl.enabled.mechanisms=OAUTHBEARER\nsasl.mechanism.inter.broker.protocol=OAUTHBEARER\n\
             sasl.mechanism.controller.protocol=OAUTHBEARER\nsasl.oauthbearer.jwks.endpoint.url={url}/jwks\n\
             sasl.oauthbearer.expected.audience=kafka\nsasl.oauthbearer.expected.issuer={url}\n\
             sasl.oauthbearer.token.endpoint.url={url}/token\nsasl.oauthbearer.scope=kafka\n\
             sasl.oauthbearer.client.credentials.client.id=node\n\
             sasl.oauthbearer.client.credentials.client.secret=node-secret\n"
        );
        for listener in ["controller", "login"] {
            let prefix = format!("listener.name.{listener}.oauthbearer.sasl");
            text += &format!(
                "{prefix}.jaas.config={jaas}\n\
                 {prefix}.server.callback.handler.class={MODULE}.OAuthBearerValidatorCallbackHandler\n\
                 {prefix}.login.callback.handler.class={MODULE}.OAuthBearerLoginCallbackHandler\n"
            );
        }
        text
    }

    fn file(&self, name: &str, more: &str) -> Result<PathBuf, String> {
        let path = self.dir.join(format!("{name}.properties"));
        let text = format!("security.protocol=SASL_PLAINTEXT\nsasl.mechanism=OAUTHBEARER\n{more}");
        fs::write(&path, text).map_err(|e| e.to_string())?;
        Ok(path)
    }

    fn endpoint(&self, name: &str, scope: &str, more: &str) -> Result<PathBuf, String> {
        let (url, jaas) = (&self.url, self.jaas());
        let text = format!(
            "sasl.login.callback.handler.class={MODULE}.OAuthBearerLoginCallbackHandler\nsasl.jaas.config={jaas}\n\
             sasl.oauthbearer.token.endpoint.url={url}/token\nsasl.oauthbearer.scope={scope}\n{more}"
        );
        self.file(name, &text)
    }

    fn client(&self, name: &str, id: &str, secret: &str, scope: &str) -> Result<PathBuf, String> {
        let prefix = "sasl.oauthbearer.client.credentials";
        self.endpoint(name, scope, &format!("{prefix}.{id}\n{prefix}.{secret}\n"))
    }

    /// Returns the configuration of a client that has no secret and signs an assertion instead.
    fn signer(&self) -> Result<PathBuf, String> {
        let prefix = "sasl.oauthbearer.assertion";
        let text = format!(
            "{prefix}.claim.iss=signer\n{prefix}.claim.sub=signer\n{prefix}.claim.aud={}\n\
             {prefix}.claim.jti.include=true\n{prefix}.private.key.file={}\n",
            self.url,
            self.dir.join("signer.pem").display()
        );
        self.endpoint("signer", "kafka", &text)
    }

    fn unsigned(&self) -> Result<PathBuf, String> {
        let jaas = format!("{MODULE}.OAuthBearerLoginModule required unsecuredLoginStringClaim_sub=\"node\";");
        self.file("unsigned", &format!("sasl.jaas.config={jaas}\n"))
    }
}
