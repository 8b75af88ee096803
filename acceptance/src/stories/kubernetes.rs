//! Simulates Kubernetes with plain processes, and the configuration, the readiness probe and the preStop hook of
//! `deploy/kubernetes`. Names resolve late, an update runs while clients write, and pods return with another address and their
//! volume on another machine.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use super::disks::{Namespace, http_get, no_user_namespaces};
use super::{Env, expect, wait_until};
use crate::cluster::CLUSTER_ID;
use crate::missing::require;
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
    /// The path of the readiness probe.
    probe: String,
    /// The script of the preStop hook.
    hook: String,
    clients: u16,
    http: u16,
}

pub fn story(env: &Env, notes: &mut Vec<String>) -> Result<(), String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let read = |name| std::fs::read_to_string(root.join("deploy/kubernetes").join(name)).map_err(|e| e.to_string());
    let manifest = read("combined.yaml")?;
    let (probe, hook) = rules_of(&manifest)?.pop().ok_or("combined.yaml has no StatefulSet")?;
    let is_alike = rules_of(&read("apart.yaml")?)?.iter().all(|rules| (&rules.0, &rules.1) == (&probe, &hook));
    expect(is_alike, || "apart.yaml has another probe or hook than combined.yaml".to_owned())?;
    if let Err(missing) = require(&["busybox"]) {
        env.skip_story(missing);
        return Ok(());
    }
    let mut properties =
        block_of(&manifest, "server.properties: |\n").ok_or("the manifest has no server.properties")?;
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
    let play = Play { env, dir, namespace, properties, probe, hook, clients: ports[0], http: ports[2] };
    let told = play.tell(notes);
    if told.is_ok() && std::env::var_os("ZWIRN_STORIES_KEEP").is_none() {
        let _ = std::fs::remove_dir_all(&play.dir);
    }
    told
}

/// Returns the indented text that follows the first `head`.
fn block_of(manifest: &str, head: &str) -> Option<String> {
    let (_, rest) = manifest.split_once(head)?;
    let indent = &rest[..rest.len() - rest.trim_start().len()];
    Some(rest.lines().map_while(|line| line.strip_prefix(indent)).map(|line| format!("{line}\n")).collect())
}

/// Returns the probe and the hook of each StatefulSet.
fn rules_of(manifest: &str) -> Result<Vec<(String, String)>, String> {
    let rules = |set: &str| {
        // The story starts all pods at once, and stops them only by eviction.
        for line in ["podManagementPolicy: Parallel", "updateStrategy: {type: OnDelete}"] {
            expect(set.contains(line), || format!("a StatefulSet lacks `{line}`"))?;
        }
        let probe = block_of(set, "readinessProbe:\n").ok_or("a StatefulSet has no readiness probe")?;
        let path = probe.split_once("path: ").and_then(|(_, rest)| rest.split(',').next()).unwrap_or_default();
        let hook = block_of(set, "preStop:\n").and_then(|hook| block_of(&hook, "- |\n"));
        Ok((path.to_owned(), hook.ok_or("a StatefulSet has no preStop hook")?))
    };
    manifest.split("\n---\n").filter(|object| object.contains("kind: StatefulSet")).map(rules).collect()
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
        self.move_replicas(&pods, &servers)?;
        notes.push("all stayed ready while each got a new replica".to_owned());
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
            let hook = self.start_hook(&pods[at])?;
            self.replace(&mut pods, at, hook)?;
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
        self.delete_second_pod(&mut pods)?;
        notes.push("a deleted pod served until the one that was down had caught up".to_owned());
        Ok(())
    }

    /// Every broker gets a new replica, which it cannot copy while the story looks.
    fn move_replicas(&self, pods: &[Pod], servers: &str) -> Result<(), String> {
        let tool =
            |line: &str| self.tool(&format!("{line} --bootstrap-server {servers}").split(' ').collect::<Vec<_>>());
        tool("topics --create --topic moved --replica-assignment 0,1,2")?;
        tool("producer-perf-test --topic moved --num-records 300 --record-size 100000 --throughput -1")?;
        let moves =
            [0, 1, 2].map(|at| format!(r#"{{"topic":"moved","partition":{at},"replicas":[{}]}}"#, (at + 1) % 3));
        let plan = self.dir.join("plan.json");
        std::fs::write(&plan, format!(r#"{{"version":1,"partitions":[{}]}}"#, moves.join(",")))
            .map_err(|e| e.to_string())?;
        let execute = ["reassign-partitions", "--bootstrap-server", servers, "--execute", "--throttle", "1000"];
        self.tool(&[&execute[..], &["--reassignment-json-file", &plan.to_string_lossy()]].concat())?;
        for pod in pods {
            let describe = ["topics", "--bootstrap-server", &format!("{}:{}", pod.host(), self.clients), "--describe"];
            let check_moves = || {
                let said = self.tool(&describe)?;
                expect(said.matches("Adding Replicas").count() == 3, || said)
            };
            wait_until(READY_MAX, "three moves", check_moves)?;
            [&self.probe, "/readyz/in-sync"].into_iter().try_for_each(|path| self.ask(pod, path))?;
            check_moves()?;
        }
        // A partition with one replica would hold its pod.
        tool("topics --delete --topic moved").map(drop)
    }

    /// Pod 2 is deleted while pod 0 is down, which the disruption budget does not prevent. Its hook has to wait.
    fn delete_second_pod(&self, pods: &mut [Pod]) -> Result<(), String> {
        pods[0].child.0.kill().and_then(|()| pods[0].child.0.wait()).map_err(|e| e.to_string())?;
        let mut hook = self.start_hook(&pods[2])?;
        // Each question waits for the other voters, so the hook has had an answer by the last one.
        for _ in 0..3 {
            let said = self.ask(&pods[2], "/can-stop");
            expect(said.is_err_and(|said| said.contains(" 503 ")), || "kafka-2 may stop without kafka-0".to_owned())?;
        }
        expect(matches!(hook.0.try_wait(), Ok(None)), || "the hook has ended while kafka-0 is down".to_owned())?;
        pods[0] = self.start(0, pods[0].moves)?;
        self.replace(pods, 2, hook)
    }

    /// The hook gets the programs of busybox, as in the image. Debian's build crashes on some options of GNU's wget.
    fn start_hook(&self, pod: &Pod) -> Result<Running, String> {
        let hook = self.hook.replace("127.0.0.1:9404", &self.http_address(pod));
        let mut command = Command::new("sh");
        let script = format!(r#"mkdir -p "$0" && busybox --install -s "$0" && PATH="$0" && {{ {hook} }}"#);
        command.arg("-c").arg(script).arg(self.dir.join("busybox")).env_remove("http_proxy");
        command.stdin(Stdio::null()).stderr(Stdio::null()).spawn().map(Running).map_err(|e| e.to_string())
    }

    /// Stops a pod once its hook has ended, and starts it on a new machine with a new address. The disruption budget allows the
    /// next eviction as soon as the pod is ready, even if its replicas are still behind.
    fn replace(&self, pods: &mut [Pod], at: usize, mut hook: Running) -> Result<(), String> {
        wait_until(READY_MAX, &format!("the hook of {}", pods[at].name()), || {
            expect(matches!(hook.0.try_wait(), Ok(Some(_))), || "it waits".to_owned())
        })?;
        // Clients would hide a violation by retrying.
        let itself = format!("{}:{}", pods[at].host(), self.clients);
        let described = self.tool(&["topics", "--bootstrap-server", &itself, "--describe", "--topic", "orders"])?;
        let isr =
            described.split_once("Isr: ").and_then(|(_, rest)| rest.split_whitespace().next()).unwrap_or_default();
        let others = isr.split(',').filter(|id| *id != at.to_string()).count();
        expect(others == 2, || format!("{} gets SIGTERM although it is needed: {described}", pods[at].name()))?;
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
        self.wait_ready(&pods[at])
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
            hosts += &format!("{} {} {}.kafka-nodes\n", pod.address(), pod.host(), pod.name());
        }
        std::fs::write(self.dir.join("hosts"), hosts).map_err(|e| e.to_string())
    }

    fn wait_ready(&self, pod: &Pod) -> Result<(), String> {
        wait_until(READY_MAX, &format!("{} to be ready", pod.name()), || self.ask(pod, &self.probe)).map(drop)
    }

    /// Any status but 200 is an error.
    fn ask(&self, pod: &Pod, path: &str) -> Result<(), String> {
        let said = http_get(&self.http_address(pod), path)?;
        expect(said.contains(" 200 "), || format!("{path} of {} says {said}", pod.name()))
    }

    fn http_address(&self, pod: &Pod) -> String {
        format!("{}:{}", pod.address(), self.http)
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

    fn address(&self) -> String {
        address(self.index, self.moves)
    }

    fn host(&self) -> String {
        format!("{}.kafka-nodes.shop.svc", self.name())
    }
}

/// A pod has a different address on every machine.
fn address(index: usize, moves: usize) -> String {
    format!("127.0.{}.{}", 1 + moves, 1 + index)
}
