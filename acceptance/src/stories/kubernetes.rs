//! Simulates Kubernetes with plain processes and the configuration of `deploy/kubernetes`. Names resolve late, a
//! rolling update runs while clients write, and pods return with another address and their volume on another machine.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use super::disks::{Namespace, http_get, no_user_namespaces};
use super::{Env, expect, wait_until};
use crate::cluster::CLUSTER_ID;
use crate::ports::free_ports;
use crate::process::{Follower, Running, finish};

const READY_MAX: Duration = Duration::from_secs(60);
/// The manifest's grace period, shortened for the test.
const GRACE: Duration = Duration::from_secs(30);
const RECORDS: usize = 1_500;

struct Pod {
    index: usize,
    /// The number of machines that the pod has run on.
    moves: usize,
    child: Running,
}

struct Play<'a> {
    env: &'a Env,
    dir: PathBuf,
    namespace: Namespace,
    /// The manifest's configuration, with ports that are free on this machine.
    properties: String,
    clients: u16,
    http: u16,
}

pub fn story(env: &Env, notes: &mut Vec<String>) -> Result<(), String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let manifest = std::fs::read_to_string(root.join("deploy/kubernetes/combined.yaml")).map_err(|e| e.to_string())?;
    let mut properties = properties_of(&manifest).ok_or("the manifest has no server.properties")?;
    let dir = env.stories.join(format!("kubernetes-{}", std::process::id()));
    std::fs::create_dir_all(&dir).map_err(|e| format!("{}: {e}", dir.display()))?;
    let files = ["hosts", "nsswitch.conf"].map(|name| dir.join(name));
    for (file, text) in files.iter().zip(["127.0.0.1 localhost\n", "hosts: files\n"]) {
        std::fs::write(file, text).map_err(|e| e.to_string())?;
    }
    let Some(namespace) = Namespace::with_files(&files) else {
        env.skip_story(no_user_namespaces());
        return std::fs::remove_dir_all(&dir).map_err(|e| e.to_string());
    };
    let ports = free_ports(3)?;
    for (port, free) in [":9092", ":9093", ":9404"].iter().zip(&ports) {
        properties = properties.replace(port, &format!(":{free}"));
    }
    let play = Play { env, dir, namespace, properties, clients: ports[0], http: ports[2] };
    let told = play.tell(notes);
    if told.is_ok() && std::env::var_os("ZWIRN_STORIES_KEEP").is_none() {
        let _ = std::fs::remove_dir_all(&play.dir);
    }
    told
}

/// Returns the content of the first ConfigMap.
fn properties_of(manifest: &str) -> Option<String> {
    let (_, rest) = manifest.split_once("  server.properties: |\n")?;
    Some(rest.lines().map_while(|line| line.strip_prefix("    ")).map(|line| format!("{line}\n")).collect())
}

impl Play<'_> {
    fn tell(&self, notes: &mut Vec<String>) -> Result<(), String> {
        let mut pods = (0..3).map(|index| self.start(index, 0)).collect::<Result<Vec<_>, _>>()?;
        // The name server does not know the pods yet.
        std::thread::sleep(Duration::from_secs(2));
        for pod in &mut pods {
            let ended = pod.child.0.try_wait().map_err(|e| e.to_string())?;
            expect(ended.is_none(), || format!("{} gave up because names do not resolve yet", pod.name()))?;
        }
        self.publish(&pods)?;
        for pod in &pods {
            self.wait_ready(pod)?;
        }
        notes.push("three pods found each other once their names resolved".to_owned());
        let servers = format!("{}:{}", pods[0].host(), self.clients);
        self.tool(&["topics", "--bootstrap-server", &servers, "--create", "--topic", "orders"])?;
        let mut writer = self.namespace.command(&self.env.binary.to_string_lossy());
        writer.args(["verifiable-producer", "--bootstrap-server", &servers, "--topic", "orders", "--acks", "-1"]);
        writer.args(["--throughput", "100", "--max-messages", &RECORDS.to_string()]);
        // By default this tool does not retry, like Kafka's. Real clients retry when a leader moves.
        let settings = self.dir.join("writer.properties");
        std::fs::write(&settings, "retries=1000\n").map_err(|e| e.to_string())?;
        writer.arg("--command-config").arg(&settings);
        let writer = Follower::start(writer, &self.dir.join("writer.log"))?;
        for at in (0..3).rev() {
            self.replace(&mut pods, at)?;
        }
        let said = writer.finish(READY_MAX)?;
        let count = |what: &str| said.iter().filter(|(_, line)| line.contains(what)).count();
        let (sent, failed) = (count("producer_send_success"), count("producer_send_error"));
        let why = said.iter().find(|(_, line)| line.contains("producer_send_error")).map(|(_, line)| line);
        expect(sent == RECORDS && failed == 0, || {
            format!("{sent} of {RECORDS} were written, {failed} refused: {why:?}")
        })?;
        let max = RECORDS.to_string();
        let read = ["console-consumer", "--bootstrap-server", &servers, "--topic", "orders", "--from-beginning"];
        let read = self.tool(&[&read[..], &["--max-messages", &max, "--timeout-ms", "30000"]].concat())?;
        expect(read.lines().count() == RECORDS, || format!("{} of {RECORDS} are there", read.lines().count()))?;
        notes.push(format!(
            "every pod replaced, each elsewhere, while {RECORDS} records were written: none refused or lost"
        ));
        Ok(())
    }

    /// Performs a rolling update. Each pod gets its grace period, a new machine and a new address, and the next follows
    /// only when the readiness probe passes.
    fn replace(&self, pods: &mut [Pod], at: usize) -> Result<(), String> {
        let pid = pods[at].child.0.id().to_string();
        let sent = Command::new("kill").args(["-TERM", &pid]).status();
        expect(sent.is_ok_and(|status| status.success()), || "no signal".to_owned())?;
        wait_until(GRACE, &format!("{} to stop", pods[at].name()), || {
            let ended = pods[at].child.0.try_wait().map_err(|e| e.to_string())?;
            expect(ended.is_some_and(|status| status.success()), || format!("{ended:?}"))
        })?;
        let (index, moves) = (pods[at].index, pods[at].moves);
        let (from, to) = (self.volume(index, moves), self.volume(index, moves + 1));
        // The copy has the same bytes but new files, as on another machine.
        let copied = Command::new("cp").arg("-r").arg(&from).arg(&to).status();
        expect(copied.is_ok_and(|status| status.success()), || format!("{} cannot be copied", from.display()))?;
        std::fs::remove_dir_all(&from).map_err(|e| e.to_string())?;
        pods[at] = self.start(index, moves + 1)?;
        self.publish(pods)?;
        self.wait_ready(&pods[at])?;
        // The next pod may stop only now. Clients would hide a violation by retrying.
        let itself = format!("{}:{}", pods[at].host(), self.clients);
        let late = ["topics", "--bootstrap-server", &itself, "--describe", "--under-replicated-partitions"];
        let late = self.tool(&late)?;
        expect(late.trim().is_empty(), || format!("{} is ready, but not in sync: {late}", pods[at].name()))
    }

    fn volume(&self, index: usize, moves: usize) -> PathBuf {
        self.dir.join(format!("volume-{index}-{moves}"))
    }

    /// Formats the volume if it is new, as the manifest's first container does, and starts the node.
    fn start(&self, index: usize, moves: usize) -> Result<Pod, String> {
        let address = address(index, moves);
        let config = self.dir.join(format!("server-{index}.properties"));
        // Each pod has its own loopback address. The last value of a key wins.
        let port = |name: &str| {
            let line = self.properties.lines().find(|line| line.starts_with("listeners=")).unwrap_or_default();
            let rest = line.split_once(&format!("{name}://:")).map(|(_, rest)| rest.to_owned()).unwrap_or_default();
            rest.split(',').next().unwrap_or_default().to_owned()
        };
        let text = format!(
            "{}\nlisteners=CLIENTS://{address}:{},CONTROLLER://{address}:{}\nzwirn.http.listen={address}:{}\nlog.dirs={}\n",
            self.properties,
            port("CLIENTS"),
            port("CONTROLLER"),
            self.http,
            self.volume(index, moves).display(),
        );
        std::fs::write(&config, text).map_err(|e| e.to_string())?;
        let binary = self.env.binary.to_string_lossy();
        let command = |args: &[&str]| {
            let mut command = self.namespace.command(&binary);
            command.args(args).arg(&config);
            command.envs([("NODE_ID", index.to_string()), ("POD", format!("kafka-{index}"))]).env("NAMESPACE", "shop");
            command
        };
        finish(command(&["storage", "format", "--ignore-formatted", "-t", CLUSTER_ID, "-c"]), "", READY_MAX)?.good()?;
        let log =
            std::fs::File::create(self.dir.join(format!("node-{index}-{moves}.log"))).map_err(|e| e.to_string())?;
        let child = command(&["server"]).stdin(Stdio::null()).stdout(log).stderr(Stdio::null()).spawn();
        Ok(Pod { index, moves, child: Running(child.map_err(|e| e.to_string())?) })
    }

    /// Writes the names of all pods with their current addresses.
    fn publish(&self, pods: &[Pod]) -> Result<(), String> {
        let mut hosts = "127.0.0.1 localhost\n".to_owned();
        for pod in pods {
            hosts += &format!("{} {} {}.kafka-nodes\n", address(pod.index, pod.moves), pod.host(), pod.name());
        }
        std::fs::write(self.dir.join("hosts"), hosts).map_err(|e| e.to_string())
    }

    fn wait_ready(&self, pod: &Pod) -> Result<(), String> {
        let probed = format!("{}:{}", address(pod.index, pod.moves), self.http);
        wait_until(READY_MAX, &format!("{} to be ready", pod.name()), || {
            let said = http_get(&probed, "/readyz/in-sync")?;
            expect(said.contains(" 200 "), || said)
        })
        .map(drop)
    }

    fn tool(&self, args: &[&str]) -> Result<String, String> {
        let mut command = self.namespace.command(&self.env.binary.to_string_lossy());
        command.args(args);
        finish(command, "", READY_MAX)?.good().map(|said| said.stdout)
    }
}

impl Pod {
    fn name(&self) -> String {
        format!("kafka-{}", self.index)
    }

    fn host(&self) -> String {
        format!("{}.kafka-nodes.shop.svc", self.name())
    }
}

/// A pod has a different address on every machine.
fn address(index: usize, moves: usize) -> String {
    format!("127.0.{}.{}", 1 + moves, 1 + index)
}
