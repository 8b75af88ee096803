//! Tests the Grafana dashboard and the alert rules of `deploy/` with a real Prometheus and a real cluster. Every query
//! must return data, no alert may fire on a healthy cluster, and each must fire for its fault.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;

use super::disks::{Namespace, create_on, produce};
use super::{Env, expect, wait_until};
use crate::cluster::Cluster;
use crate::missing::require;
use crate::ports::free_ports;
use crate::process::{Follower, finish};

const SEEN_MAX: Duration = Duration::from_secs(40);

struct Prometheus {
    _server: Follower,
    url: String,
    /// The port of the node whose disk is small.
    small_disk: u16,
}

impl Prometheus {
    /// Starts a Prometheus that scrapes these ports twice a second.
    fn start(dir: &Path, rules: &Path, ports: &[u16]) -> Result<Prometheus, String> {
        let targets: Vec<String> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        let config = serde_json::json!({
            "global": {"scrape_interval": "500ms", "scrape_timeout": "500ms", "evaluation_interval": "500ms"},
            "rule_files": [rules],
            "scrape_configs": [{"job_name": "kafka", "static_configs": [{"targets": targets}]}],
        });
        let path = dir.join("prometheus.yml");
        std::fs::write(&path, config.to_string()).map_err(|e| e.to_string())?;
        let address = format!("127.0.0.1:{}", free_ports(1)?[0]);
        let mut command = Command::new("prometheus");
        command.arg(format!("--config.file={}", path.display()));
        command.arg(format!("--storage.tsdb.path={}", dir.join("tsdb").display()));
        command.arg(format!("--web.listen-address={address}"));
        let server = Follower::start(command, &dir.join("prometheus.log"))?;
        Ok(Prometheus { _server: server, url: format!("http://{address}"), small_disk: ports[1] })
    }

    /// Returns one line per series.
    fn ask(&self, query: &str) -> Result<String, String> {
        let mut command = Command::new("promtool");
        command.args(["query", "instant", &self.url, query]);
        finish(command, "", Duration::from_secs(20))?.good().map(|said| said.stdout)
    }

    fn firing(&self) -> Result<BTreeSet<String>, String> {
        // This machine's own disk may be nearly full. Only node 2's disk is under the story's control.
        let own = format!("{{alertname=\"KafkaDiskFillsUp\",instance!=\"127.0.0.1:{}\"}}", self.small_disk);
        let said = self.ask(&format!("ALERTS{{alertstate=\"firing\"}} unless ALERTS{own}"))?;
        let name = |line: &str| Some(line.split_once("alertname=\"")?.1.split_once('"')?.0.to_owned());
        Ok(said.lines().filter_map(name).collect())
    }

    /// Waits until all these alerts fire. Others may fire too.
    fn wait_for(&self, what: &str, alerts: &[&str]) -> Result<(), String> {
        wait_until(SEEN_MAX, &format!("{what}: {}", alerts.join(", ")), || {
            let firing = self.firing()?;
            expect(alerts.iter().all(|name| firing.contains(*name)), || format!("{firing:?} fire"))
        })
        .map(drop)
    }
}

/// Returns the dashboard's queries with Grafana's variables replaced.
fn queries(board: &Value) -> Vec<String> {
    let panels = board["panels"].as_array().into_iter().flatten();
    let targets = panels.flat_map(|panel| panel["targets"].as_array().into_iter().flatten());
    let query =
        |target: &Value| Some(target["expr"].as_str()?.replace("$job", ".+").replace("$__rate_interval", "10s"));
    targets.filter_map(query).collect()
}

/// Removes the `for` clauses, so that alerts fire as soon as their condition holds.
fn impatient(rules: &str) -> String {
    let is_wait = |line: &&str| line.trim_start().starts_with("for:");
    rules.lines().filter(|line| !is_wait(line)).map(|line| format!("{line}\n")).collect()
}

pub fn story(env: &Env, notes: &mut Vec<String>) -> Result<(), String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    if let Err(missing) = require(&["prometheus", "promtool"]) {
        env.skip_story(missing);
        return Ok(());
    }
    let deploy = root.join("deploy");
    let read = |name: &str| std::fs::read_to_string(deploy.join(name)).map_err(|e| format!("deploy/{name}: {e}"));
    let board: Value = serde_json::from_str(&read("grafana/zwirn.json")?).map_err(|e| format!("the board: {e}"))?;
    let mut tests = Command::new("promtool");
    tests.args(["test", "rules"]).arg(deploy.join("prometheus/alerts_test.yml"));
    finish(tests, "", Duration::from_secs(30))?.good()?;
    let http = free_ports(3)?;
    let mut cluster = Cluster::prepare_as(env, "monitoring", &|plan| {
        let (voters, listeners) = (plan.static_voters(3), plan.combined_listeners());
        format!(
            "process.roles=broker,controller\n{voters}{listeners}zwirn.http.listen=127.0.0.1:{}\n\
             log.segment.bytes=1048576\nlog.retention.ms=-1\noffsets.topic.num.partitions=3\n",
            http[plan.id - 1]
        )
    })?;
    let rules = cluster.dir.join("alerts.yml");
    std::fs::write(&rules, impatient(&read("prometheus/alerts.yml")?)).map_err(|e| e.to_string())?;
    let small = cluster.node(2).log_dir.clone();
    std::fs::create_dir_all(&small).map_err(|e| e.to_string())?;
    let disk = Namespace::with_disk(&small, 96);
    for id in 1..=3 {
        match disk.as_ref().filter(|_| id == 2) {
            Some(disk) => {
                disk.format(env, &cluster, id)?;
                disk.start(env, &mut cluster, id, &[])?;
            }
            None => {
                cluster.format(env, id, &[])?;
                cluster.start_node(id)?;
            }
        }
    }
    cluster.wait_for_brokers(3)?;
    let prometheus = Prometheus::start(&cluster.dir, &rules, &http)?;
    let count = all_is_well(env, &cluster, &prometheus, &queries(&board))?;
    notes.push(format!("{count} dashboard queries return data, and no alert fires"));
    let fired = faults(env, &mut cluster, &prometheus, disk.is_some())?;
    notes.push(format!("{fired} alerts fired, each for its fault"));
    cluster.done();
    Ok(())
}

fn all_is_well(env: &Env, cluster: &Cluster, prometheus: &Prometheus, queries: &[String]) -> Result<usize, String> {
    create_on(env, cluster, "orders", "1:3")?;
    let servers = cluster.bootstrap();
    let write = ["console-producer", "--bootstrap-server", &servers, "--topic", "orders"];
    let read = format!(
        "console-consumer --bootstrap-server {servers} --topic orders --group shop --from-beginning --max-messages 1"
    );
    let mut open: Vec<&String> = queries.iter().collect();
    expect(!open.is_empty(), || "the board asks nothing".to_owned())?;
    wait_until(SEEN_MAX, "an answer to every query of the board", || {
        // Rates need traffic.
        env.zwirn_with_input(&write, "one\n")?.good()?;
        env.line(&read)?.good()?;
        let mut failed = None;
        open.retain(|query| match prometheus.ask(query) {
            Ok(answer) => answer.trim().is_empty() || answer.contains("=> NaN"),
            Err(why) => {
                failed = Some(why);
                true
            }
        });
        expect(open.is_empty(), || format!("{open:?} {}", failed.unwrap_or_default()))
    })?;
    let firing = prometheus.firing()?;
    expect(firing.is_empty(), || format!("{firing:?} fire though all is well"))?;
    Ok(queries.len())
}

/// Returns the number of alerts that have fired.
fn faults(env: &Env, cluster: &mut Cluster, prometheus: &Prometheus, has_small_disk: bool) -> Result<usize, String> {
    let mut all = Vec::new();
    let mut fires = |what: &str, alerts: &[&'static str]| {
        all.extend_from_slice(alerts);
        prometheus.wait_for(what, alerts)
    };
    let servers = cluster.bootstrap();
    let write = ["console-producer", "--bootstrap-server", &servers, "--topic", "orders"];
    env.zwirn_with_input(&write, &"more\n".repeat(2_000))?.good()?;
    fires("a group that does not read on", &["KafkaGroupFallsBehind"])?;
    if has_small_disk {
        create_on(env, cluster, "hog", "2")?;
        let fill = |_: &i32| produce(cluster, 2, "hog", 500_000).unwrap_or(-1) == 0;
        let taken = (0..400).take_while(fill).count();
        expect(taken < 400, || "the small disk took everything".to_owned())?;
        fires("a full disk", &["KafkaDiskFull", "KafkaDiskFillsUp"])?;
    }
    create_on(env, cluster, "alone", "3")?;
    let strict = format!(
        "configs --bootstrap-server {servers} --alter --entity-type topics --entity-name orders --add-config min.insync.replicas=2"
    );
    env.line(&strict)?.good()?;
    cluster.kill(3)?;
    let lost = [
        "KafkaNodeDown",
        "KafkaBrokerFenced",
        "KafkaPartitionsOffline",
        "KafkaPartitionsUnderMinIsr",
        "KafkaPartitionsUnderReplicated",
    ];
    fires("a killed broker", &lost)?;
    cluster.kill(1)?;
    fires("no majority of controllers", &["KafkaNoController"])?;
    Ok(all.len())
}
