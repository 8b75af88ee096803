//! `cargo xtask metric-names`: checks a value of `zwirn.metrics.names` against a rule file of Prometheus' JMX exporter.
//!
//! Apache Kafka runs with the real exporter and that file. Each family that the exporter makes of an MBean in
//! docs/metrics.md must be on Zwirn's page too, with the same type and at least the same labels.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::time::Duration;

use crate::clients::install;
use crate::cluster::Cluster;
use crate::env::{Env, Side, expect, wait_until};
use crate::ports::free_ports;
use crate::process::target_dir;
use crate::stories::http_get;

const USAGE: &str = "usage: cargo xtask metric-names strimzi|confluent|jmx-exporter RULES.yml [--exporter VERSION]";
const EXPORTER_VERSION: &str = "1.0.1";

#[derive(Debug, Default)]
struct Family {
    /// The exporter names the MBean and its attribute here.
    help: String,
    kind: String,
    labels: BTreeSet<String>,
}

pub fn run(root: &Path, args: &[&str]) -> Result<(), String> {
    let (names, rules, version) = match *args {
        [names, rules] => (names, rules, EXPORTER_VERSION),
        [names, rules, "--exporter", version] => (names, rules, version),
        _ => return Err(USAGE.to_owned()),
    };
    let rules = fs::read_to_string(rules).map_err(|error| format!("{rules}: {error}"))?;
    let reference = fs::read_to_string(root.join("docs/metrics.md")).map_err(|e| format!("docs/metrics.md: {e}"))?;
    let env = Env::new(root)?;
    let place = target_dir(root).join("jmx-exporter").join(version.replace('.', "-"));
    install::jars(&place, &[&format!("io.prometheus.jmx:jmx_prometheus_javaagent:{version}")])?;
    let rules_file = place.join("rules.yml");
    // With a start delay the exporter has no metrics for minutes.
    let rules: Vec<&str> = rules.lines().filter(|line| !line.starts_with("startDelaySeconds")).collect();
    fs::write(&rules_file, rules.join("\n")).map_err(|error| format!("{}: {error}", rules_file.display()))?;

    let address = format!("127.0.0.1:{}", free_ports(1)?[0]);
    let ours =
        scrape(&env, Side::Zwirn, &address, &format!("zwirn.http.listen={address}\nzwirn.metrics.names={names}"))?;
    let jar = place.join(format!("libs/jmx_prometheus_javaagent-{version}.jar"));
    let theirs = scrape(
        &env,
        Side::Kafka,
        &address,
        &format!("-javaagent:{}={address}:{}", jar.display(), rules_file.display()),
    )?;

    // docs/metrics.md lists the names that contain a network thread's number as absent.
    let theirs = theirs.iter().filter(|(name, _)| !name.contains("_networkprocessor_"));
    let compared: Vec<_> = theirs.filter(|(_, family)| is_offered(&family.help, &reference)).collect();
    let faults: Vec<String> =
        compared.iter().filter_map(|(name, family)| fault(name, family, ours.get(*name))).collect();
    expect(!compared.is_empty(), || "the rules match none of the MBeans that Zwirn has".to_owned())?;
    println!("{} families compared, {} differ", compared.len(), faults.len());
    expect(faults.is_empty(), || faults.join("\n"))
}

/// Starts one node, gives it some traffic, and returns its families. `options` are Zwirn's settings, or the JVM's options.
fn scrape(env: &Env, side: Side, address: &str, options: &str) -> Result<BTreeMap<String, Family>, String> {
    let settings = if side == Side::Zwirn { options } else { "" };
    let mut cluster = Cluster::lay_out(env, "metric-names", 1, &|plan| {
        let node = format!("process.roles=broker,controller\n{}{}", plan.static_voters(1), plan.combined_listeners());
        format!(
            "{node}group.initial.rebalance.delay.ms=0\noffsets.topic.num.partitions=1\nlog.flush.interval.messages=1\n{settings}"
        )
    })?;
    cluster.format(env, 1, &[])?;
    let mut server = env.server(side)?;
    if side == Side::Kafka {
        server.env("JAVA_TOOL_OPTIONS", options);
    }
    cluster.start_command(1, server)?;
    cluster.wait_for_brokers(1)?;
    let topic = format!("--bootstrap-server {} --topic orders", cluster.bootstrap());
    env.line(&format!("topics {topic} --create"))?.good()?;
    let produce = format!("console-producer {topic}");
    env.zwirn_with_input(&produce.split(' ').collect::<Vec<_>>(), "one\n")?.good()?;
    env.line(&format!("console-consumer {topic} --group readers --from-beginning --max-messages 1"))?.good()?;
    // A rate needs two samples, a second apart.
    std::thread::sleep(Duration::from_secs(3));
    let mut page = String::new();
    wait_until(Duration::from_secs(120), "the metrics", || http_get(address, "/metrics").map(|text| page = text))?;
    cluster.done();
    Ok(families(&page))
}

fn families(page: &str) -> BTreeMap<String, Family> {
    let mut families: BTreeMap<String, Family> = BTreeMap::new();
    for line in page.lines() {
        match line.splitn(4, ' ').collect::<Vec<_>>()[..] {
            ["#", "HELP", name, help] => help.clone_into(&mut families.entry(name.to_owned()).or_default().help),
            ["#", "TYPE", name, kind] => kind.clone_into(&mut families.entry(name.to_owned()).or_default().kind),
            _ => {
                let Some((name, labels)) = line.split_once('{') else { continue };
                let names = labels.split("\",").filter_map(|label| Some(label.split_once('=')?.0.to_owned()));
                families.entry(name.to_owned()).or_default().labels.extend(names);
            }
        }
    }
    families
}

/// Whether docs/metrics.md has the MBean that ends `help`, as in `kafka.log:name=Size,type=Log,attribute=Value`.
fn is_offered(help: &str, reference: &str) -> bool {
    let property = |key: &str| Some(help.rsplit_once(key)?.1.split(',').next()?.trim());
    let (Some(kind), Some(name), Some(attribute)) = (property(",type="), property(":name="), property(",attribute="))
    else {
        return false;
    };
    // One of Kafka's sensors is an attribute of a bean without a name.
    let is_listed = reference.contains(&format!("| {kind} {} |", if name == "null" { attribute } else { name }));
    let is_rate = attribute.ends_with("Rate") && name != "RequestHandlerAvgIdlePercent";
    is_listed && !is_rate
}

fn fault(name: &str, theirs: &Family, ours: Option<&Family>) -> Option<String> {
    let Some(ours) = ours else { return Some(format!("{name} is missing")) };
    if ours.kind != theirs.kind {
        return Some(format!("{name} is {}, and the exporter says {}", ours.kind, theirs.kind));
    }
    let lacking: Vec<&String> = theirs.labels.difference(&ours.labels).collect();
    (!lacking.is_empty()).then(|| format!("{name} lacks the labels {lacking:?}"))
}
