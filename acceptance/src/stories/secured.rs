//! Runs three controllers and three brokers with TLS and SASL on every listener, and certificates that Zwirn created. A
//! broker is killed and every certificate is replaced while a client writes.

use std::time::Duration;

use super::cluster::{Cluster, Plan};
use super::producer::{Client, Producer};
use super::{Env, expect, wait_until};
use crate::secured::{ADD_ADMIN, Certificates};

const TOPIC: &str = "secured";
const CONTROLLERS: usize = 3;
const NODES: usize = 6;
const SOON: Duration = Duration::from_secs(40);

fn node(plan: &Plan) -> String {
    let is_controller = plan.id <= CONTROLLERS;
    let (role, listener, port) = match is_controller {
        true => ("controller", "CONTROLLER", plan.controller_port(plan.id)),
        false => ("broker", "SASL_SSL", plan.client_port()),
    };
    format!(
        "process.roles={role}\nlisteners={listener}://127.0.0.1:{port}\n{}{}",
        plan.static_voters(CONTROLLERS),
        Certificates::beside(&plan.log_dir).node_settings(plan.id)
    )
}

pub fn story(env: &Env, notes: &mut Vec<String>) -> Result<(), String> {
    let mut cluster = Cluster::lay_out(env, "secured", NODES, &node)?;
    let certificates = Certificates::beside(&cluster.node(1).log_dir);
    certificates.make(env, NODES)?;
    for id in 1..=NODES as i32 {
        cluster.format(env, id, &ADD_ADMIN)?;
        cluster.start_node(id)?;
    }
    let client = Client::new(&cluster, TOPIC, 1, &certificates.client_settings())?;
    let config = client.config.to_string_lossy().into_owned();
    let topics = |servers: &str, words: &str| {
        let line = format!("topics --bootstrap-server {servers} --command-config {config} --topic {TOPIC} {words}");
        env.line(&line)?.good()
    };
    let servers = cluster.bootstrap();
    wait_until(SOON, "a topic with three replicas", || {
        topics(&servers, "--create --partitions 1 --replication-factor 3 --config min.insync.replicas=2").map(drop)
    })?;
    // The output has `… Leader: 4 …` and an ISR of three.
    let leader = |cluster: &Cluster, is_whole: bool| -> Result<i32, String> {
        let said = topics(&cluster.bootstrap(), "--describe")?.stdout;
        let word = |name: &str| said.split(name).nth(1).and_then(|rest| rest.split_whitespace().next());
        let isr = word("Isr: ").unwrap_or_default().split(',').count();
        expect(!is_whole || isr == 3, || format!("the ISR is not whole: {said}"))?;
        word("Leader: ").and_then(|id| id.parse().ok()).ok_or_else(|| format!("no leader: {said}"))
    };

    let producer = Producer::start(env, client, 20)?;
    let killed = leader(&cluster, false)?;
    cluster.kill(killed)?;
    let took = wait_until(SOON, "another leader", || {
        let now = leader(&cluster, false)?;
        expect(now != killed, || format!("node {killed} still leads"))
    })?;
    certificates.make(env, NODES)?;
    cluster.start_node(killed)?;
    let running = (1..=NODES as i32).filter(|id| *id != killed);
    wait_until(SOON, "every node to take up its new certificate", || {
        let late = running.clone().find(|id| !cluster.output_of(*id).contains("keys and certificates are loaded anew"));
        expect(late.is_none(), || format!("node {late:?} has not"))
    })?;
    wait_until(SOON, "a whole ISR", || leader(&cluster, true).map(drop))?;
    let written = producer.finish()?.check(env)?;
    notes.push(format!("node {killed} killed, another leads after {} ms, certificates replaced", took.as_millis()));
    notes.push(written);
    cluster.done();
    Ok(())
}
