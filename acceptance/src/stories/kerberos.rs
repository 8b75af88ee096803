//! Kerberos logins with the story's own KDC. One of three Zwirn nodes is killed under load and restarts as Apache
//! Kafka. The story covers Java and C clients, and logins that must fail.

use std::fs;
use std::io::{ErrorKind, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::cluster::Cluster;
use crate::conversations::conversation::read_frame;
use crate::env::{Env, Side, expect, wait_until};
use crate::kdc::Kdc;
use crate::missing::{Missing, require};
use crate::ports::free_ports;
use crate::process::{Follower, Output, finish};
use crate::wire::connect;

const TOPIC: &str = "guarded";
const RECORDS: u32 = 12_000;
const SOON: Duration = Duration::from_secs(40);
const MODULE: &str = "com.sun.security.auth.module.Krb5LoginModule";
const BROKER: &str = "kafka/localhost";

struct Realm {
    kdc: Kdc,
    dir: PathBuf,
    servers: Vec<String>,
    /// A client's keytab.
    alice: PathBuf,
}

pub fn story(env: &Env, notes: &mut Vec<String>) -> Result<(), String> {
    if let Some(missing) = Kdc::missing() {
        env.skip_story(missing);
        return Ok(());
    }
    let mut cluster = Cluster::prepare(env, "kerberos", "")?;
    let kdc = Kdc::start(&cluster.dir)?;
    let (broker, alice) = (kdc.keytab(BROKER)?, kdc.keytab("alice")?);
    let ports = free_ports(3)?;
    let servers = ports.iter().map(|port| format!("localhost:{port}")).collect();
    let mut realm = Realm { kdc, dir: cluster.dir.clone(), servers, alice };
    let jaas = realm.file_of_node(&broker)?;
    for id in 1..=3 {
        let path = cluster.node(id).properties.clone();
        let text = fs::read_to_string(&path).map_err(|e| e.to_string())?;
        let own = text.lines().find_map(|line| line.strip_prefix("listeners=")).ok_or("the node has no listeners")?;
        let more = of_node(&cluster, own, ports[id as usize - 1]);
        fs::write(&path, format!("{text}{more}")).map_err(|e| e.to_string())?;
        cluster.format(env, id, &[])?;
        realm.start(env, &mut cluster, id, Side::Zwirn, &jaas)?;
    }
    cluster.wait_for_brokers(3)?;
    cluster.create_topic(env, TOPIC, 1, &["--config", "min.insync.replicas=2"])?;

    let killed = realm.write_while_one_is_killed(env, &mut cluster)?;
    realm.start(env, &mut cluster, killed, Side::Kafka, &jaas)?;
    let with_kcat = realm.ask_by_kcat(env)?;
    let offsets = format!("{TOPIC}:0:{RECORDS}\n");
    realm.ask(env, &realm.of_keytab("alice", &realm.alice)?)?.stdout_is(&offsets)?;
    let cache = realm.kdc.cache("alice", &realm.alice, "1h")?;
    realm.ask(env, &realm.of_cache(&cache)?)?.stdout_is(&offsets)?;
    cluster.wait_for_isr(TOPIC, 3, SOON)?;
    // The killed node now runs Kafka, which words its messages differently.
    realm.servers.remove(killed as usize - 1);
    realm.said_twice(env, &cluster)?;
    realm.strangers_stay_out(env, &cluster)?;
    realm.without_the_library(env, &cluster)?;
    notes.push(format!("node {killed} killed, and back as Apache Kafka; keytabs, a ticket cache{with_kcat}"));
    cluster.done();
    Ok(())
}

fn of_node(cluster: &Cluster, listeners: &str, port: u16) -> String {
    let voters = (1..=3).map(|id| format!("{id}@localhost:{}", cluster.node(id).controller_port)).collect::<Vec<_>>();
    let listeners = listeners.replace("CONTROLLER://127.0.0.1", "CONTROLLER://localhost");
    format!(
        "listeners={listeners},LOGIN://localhost:{port}\ninter.broker.listener.name=LOGIN\n\
         controller.quorum.voters={}\n\
         listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:SASL_PLAINTEXT,LOGIN:SASL_PLAINTEXT\n\
         sasl.enabled.mechanisms=GSSAPI\nsasl.mechanism.inter.broker.protocol=GSSAPI\n\
         sasl.mechanism.controller.protocol=GSSAPI\nsasl.kerberos.service.name=kafka\n\
         sasl.kerberos.principal.to.local.rules=RULE:[2:$1](kafka)s/kafka/node/,RULE:[1:$1]/L\n\
         authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer\n\
         super.users=User:node;User:alice;User:ANONYMOUS\n",
        voters.join(",")
    )
}

impl Realm {
    /// The options of Java that name it.
    fn options(&self) -> String {
        format!("-Djava.security.krb5.conf={}", self.kdc.config().display())
    }

    fn file_of_node(&self, keytab: &Path) -> Result<PathBuf, String> {
        let path = self.dir.join("jaas.conf");
        let entry = format!("{MODULE} required useKeyTab=true storeKey=true keyTab=\"{}\"", keytab.display());
        let text = format!("KafkaServer {{\n  {entry}\n  principal=\"{BROKER}@ZWIRN.TEST\";\n}};\n");
        fs::write(&path, text).map(|()| path).map_err(|e| e.to_string())
    }

    fn start(&self, env: &Env, cluster: &mut Cluster, id: i32, side: Side, jaas: &Path) -> Result<(), String> {
        let mut command = env.server(side)?;
        let variable = if side == Side::Zwirn { "KAFKA_OPTS" } else { "JAVA_TOOL_OPTIONS" };
        command.env(variable, format!("{} -Djava.security.auth.login.config={}", self.options(), jaas.display()));
        cluster.start_command(id, command)
    }

    fn client(&self, name: &str, entry: &str) -> Result<PathBuf, String> {
        let path = self.dir.join(format!("{name}.properties"));
        let text = format!(
            "security.protocol=SASL_PLAINTEXT\nsasl.mechanism=GSSAPI\nsasl.kerberos.service.name=kafka\n\
             sasl.jaas.config={MODULE} required {entry};\n"
        );
        fs::write(&path, text).map(|()| path).map_err(|e| e.to_string())
    }

    fn of_keytab(&self, principal: &str, keytab: &Path) -> Result<PathBuf, String> {
        let entry = format!("useKeyTab=true keyTab=\"{}\" principal=\"{principal}\"", keytab.display());
        self.client(&principal.replace('/', "-"), &entry)
    }

    fn of_cache(&self, cache: &Path) -> Result<PathBuf, String> {
        self.client("cache", &format!("useTicketCache=true ticketCache=\"{}\"", cache.display()))
    }

    /// Runs one of our tools.
    fn ask(&self, env: &Env, config: &Path) -> Result<Output, String> {
        self.ask_at(env, &self.servers.join(","), config)
    }

    fn ask_at(&self, env: &Env, servers: &str, config: &Path) -> Result<Output, String> {
        let mut tool = Command::new(&env.binary);
        tool.args(["get-offsets", "--bootstrap-server", servers, "--topic", TOPIC, "--command-config"]);
        tool.arg(config).env("KAFKA_OPTS", self.options());
        finish(tool, "", SOON)
    }

    /// Produces with the Java client, and returns the node that was killed meanwhile.
    fn write_while_one_is_killed(&self, env: &Env, cluster: &mut Cluster) -> Result<i32, String> {
        let (records, servers) = (RECORDS.to_string(), format!("bootstrap.servers={}", self.servers.join(",")));
        let mut java = env.kafka_command("org.apache.kafka.tools.ProducerPerformance", &[])?;
        java.args(["--topic", TOPIC, "--num-records", &records, "--record-size", "10", "--throughput", "2000"]);
        java.args(["--producer-props", &servers, "acks=all", "--producer.config"]);
        java.arg(self.of_keytab("alice", &self.alice)?).env("JAVA_TOOL_OPTIONS", self.options());
        let producer = Follower::start(java, &self.dir.join("producer.err"))?;
        let ask = |cluster: &Cluster| {
            env.line(&format!("get-offsets --bootstrap-server {} --topic {TOPIC}", cluster.bootstrap()))?.good()
        };
        wait_until(SOON, "the first thousand records", || {
            let said = ask(cluster)?.stdout;
            let count = said.trim().rsplit(':').next().and_then(|count| count.parse::<u32>().ok());
            expect(count.is_some_and(|count| count > 1_000), || said)
        })?;
        let killed = cluster.leader(TOPIC)?;
        cluster.kill(killed)?;
        let said = producer.finish(SOON)?.into_iter().map(|(_, line)| line).collect::<Vec<_>>().join("\n");
        expect(said.contains(&format!("{records} records sent")), || format!("the producer said: {said}"))?;
        Ok(killed)
    }

    /// Returns the addition to the story's note. librdkafka logs in through the GSSAPI module of Cyrus SASL.
    fn ask_by_kcat(&self, env: &Env) -> Result<&'static str, String> {
        let module = format!("/usr/lib/{}-linux-gnu/sasl2/libgssapiv2.so", std::env::consts::ARCH);
        if require(&["kcat"]).is_err() || !Path::new(&module).exists() {
            let missing = Missing::new("kcat or the GSSAPI module of Cyrus SASL is not installed");
            env.skip("librdkafka", missing.in_packages("kcat libsasl2-modules-gssapi-mit"));
            return Ok("");
        }
        let mut kcat = Command::new("kcat");
        kcat.args(["-b", &self.servers.join(","), "-C", "-t", TOPIC, "-o", "beginning", "-e", "-q", "-f", "%o\n"]);
        let keytab = format!("sasl.kerberos.keytab={}", self.alice.display());
        for option in [
            "security.protocol=SASL_PLAINTEXT",
            "sasl.mechanism=GSSAPI",
            "sasl.kerberos.service.name=kafka",
            "sasl.kerberos.principal=alice",
            &keytab,
        ] {
            kcat.args(["-X", option]);
        }
        kcat.env("KRB5_CONFIG", self.kdc.config()).env("KRB5CCNAME", self.dir.join("kcat.cache"));
        let read = finish(kcat, "", SOON)?.good()?;
        let count = read.stdout.lines().count();
        expect(count == RECORDS as usize, || read.complaint(&format!("{count} records came")))?;
        Ok(", kcat")
    }

    /// A repeated authenticator can be a coincidence. The node closes the connection without an error
    /// response, so that clients retry.
    fn said_twice(&self, env: &Env, cluster: &Cluster) -> Result<(), String> {
        let address = &self.servers[0];
        let port = address.rsplit(':').next().and_then(|port| port.parse().ok()).ok_or("an address has a port")?;
        let between = TcpListener::bind("127.0.0.1:0").map_err(|e| e.to_string())?;
        let own = between.local_addr().map_err(|e| e.to_string())?.port();
        let listen = move || {
            let (mut client, mut node) = (between.accept().map_err(|e| e.to_string())?.0, connect(port)?);
            // ApiVersions, the mechanism, and the ticket.
            let pass = |_| {
                let question = read_frame(&mut client)?;
                write_frame(&mut client, &exchange(&mut node, &question)?)?;
                Ok(question)
            };
            let said: std::io::Result<Vec<Vec<u8>>> = (0..3).map(pass).collect();
            said.map_err(|e| format!("between a client and its node: {e}"))
        };
        let config = self.of_keytab("alice", &self.alice)?;
        let said = std::thread::scope(|scope| {
            let heard = scope.spawn(listen);
            self.ask_at(env, &format!("localhost:{own},{address}"), &config)?.good()?;
            heard.join().expect("it does not panic")
        })?;
        let mut node = connect(port)?;
        let answers: Vec<_> = said.iter().map(|question| exchange(&mut node, question).map_err(|e| e.kind())).collect();
        let is_silent = matches!(&answers[..], [Ok(_), Ok(_), Err(ErrorKind::UnexpectedEof)]);
        expect(is_silent, || format!("the node should close without an answer: {answers:?}"))?;
        cluster.wait_until_said("it may try again")
    }

    /// Checks that clients and operators learn why a login fails.
    fn strangers_stay_out(&self, env: &Env, cluster: &Cluster) -> Result<(), String> {
        let refused = |config: &Path, why: &str| {
            let said = self.ask(env, config)?;
            expect(said.code != Some(0) && said.stderr.contains(why), || {
                said.complaint(&format!("it should say {why:?}"))
            })
        };
        refused(&self.of_keytab("nobody", &self.alice)?, "No key table entry found for nobody")?;
        let ended = self.kdc.cache("alice", &self.alice, "1s")?;
        std::thread::sleep(Duration::from_secs(2));
        refused(&self.of_cache(&ended)?, "call kinit")?;
        let invalid = "invalid credentials with SASL mechanism GSSAPI";
        let guest = self.kdc.keytab("guest/localhost")?;
        refused(&self.of_keytab("guest/localhost", &guest)?, invalid)?;
        self.kdc.change_keys(BROKER)?;
        refused(&self.of_keytab("alice", &self.alice)?, invalid)?;
        cluster.wait_until_said("no rule of sasl.kerberos.principal.to.local.rules matches the principal")?;
        cluster.wait_until_said("export it again (kadmin: ktadd)")
    }

    /// A file with the library's name that is not a library comes first in the search path.
    fn without_the_library(&self, env: &Env, cluster: &Cluster) -> Result<(), String> {
        let dir = self.dir.join("no-library");
        fs::create_dir_all(&dir).map_err(|e| e.to_string())?;
        fs::write(dir.join("libgssapi_krb5.so.2"), "none").map_err(|e| e.to_string())?;
        let properties = cluster.node(1).properties.to_string_lossy();
        for words in [&["server", "--check"][..], &["takeover", "check", "--config"]] {
            let mut check = Command::new(&env.binary);
            check.args(words).arg(&*properties).env("LD_LIBRARY_PATH", &dir);
            check.env(
                "KAFKA_OPTS",
                format!("-Djava.security.auth.login.config={}", self.dir.join("jaas.conf").display()),
            );
            let said = finish(check, "", SOON)?;
            let names_it =
                [&said.stdout, &said.stderr].iter().any(|text| text.contains("apt-get install libgssapi-krb5-2"));
            expect(said.code == Some(1) && names_it, || said.complaint("it should name the package"))?;
        }
        Ok(())
    }
}

fn write_frame(stream: &mut TcpStream, frame: &[u8]) -> std::io::Result<()> {
    stream.write_all(&[&(frame.len() as i32).to_be_bytes(), frame].concat())
}

fn exchange(stream: &mut TcpStream, question: &[u8]) -> std::io::Result<Vec<u8>> {
    write_frame(stream, question)?;
    read_frame(stream)
}
