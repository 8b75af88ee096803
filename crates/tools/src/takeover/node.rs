//! Checks one node: the keys in its properties, and the content of its directories.

use std::path::PathBuf;

use metadata::config::{NodeConfig, TlsListener};

use super::{accepted, keys, plan, start};
use crate::props::Props;
use crate::storage::check::{self, CheckInput, Cluster, NodeSettings, Report, Verdict};
use crate::storage::directories;
use crate::terminal::{Terminal, wall_ms};

/// This key lists the losses that the operator accepts.
pub const ACCEPT: &str = "zwirn.takeover.accept";

pub fn check(path: &str, more: &[String], terminal: &mut Terminal<'_>) -> Result<u8, String> {
    let text = crate::files::read_node_properties(path).map_err(|error| format!("{path}: {error}"))?;
    let props = Props::parse(&text);
    let mut report = Report::default();
    let read = crate::storage::read(&text, path);
    let cluster = read.as_ref().ok().map(|(config, _)| Cluster::read(&config.metadata_log_dir, false));
    let findings = match (&read, &cluster) {
        (Ok((config, _)), Some(cluster)) => start::judge_keys(config, cluster),
        _ => keys::judge(&props.iter().collect()),
    };
    let is_judged = |key: &String| findings.iter().any(|finding| finding.key == *key);
    let config = match read {
        Ok((config, warnings)) => {
            report.ok("keys", "a node starts with them");
            let dynamic = cluster.as_ref().map(|cluster| start::dynamic_keys(&config, cluster)).unwrap_or_default();
            certificates(&config, &config.with_dynamic(dynamic), &mut report);
            log_ins(&config, &mut report);
            for warning in warnings.iter().filter(|warning| !is_judged(&warning.0.key)) {
                report.note(warning.0.key.clone(), warning.to_string());
            }
            Some(config)
        }
        Err(errors) => {
            for error in errors.iter().filter(|error| !is_judged(&error.key)) {
                report.refuse(error.key.clone(), error.to_string());
            }
            None
        }
    };
    for finding in findings {
        let key = finding.key.clone();
        finding.tell(key, &mut report);
    }
    let mut accepted = accepted(props.get(ACCEPT));
    accepted.extend_from_slice(more);
    report.accept(&accepted);
    check::print(path, &report, terminal);
    // The directories are checked even if the keys are refused.
    let dirs = config.as_ref().map_or_else(|| directories_of(&props), directories);
    let node_id = config.as_ref().map(|config| config.node_id);
    let node_id = node_id.or_else(|| props.get("node.id").or_else(|| props.get("broker.id"))?.trim().parse().ok());
    let settings = config.as_ref().map_or(NodeSettings::Invalid, NodeSettings::Valid);
    let input = CheckInput { dirs: &dirs, node_id, accepted: &accepted, settings };
    let worst = report.worst().max(check::look(&input, terminal));
    if worst != Verdict::Refused {
        plan::of_node(path, terminal);
    }
    Ok(check::conclude(worst, terminal))
}

/// The node starts with the stores of its `file`, and then switches to those of the `effective` configuration.
fn certificates(file: &NodeConfig, effective: &NodeConfig, report: &mut Report) {
    for (name, keys) in &file.tls {
        check_tls(file, name, keys, format!("TLS of {name}"), report);
    }
    for (name, keys) in effective.tls.iter().filter(|(name, keys)| file.tls.get(*name) != Some(keys)) {
        check_tls(effective, name, keys, format!("TLS of {name} with its dynamic keys"), report);
    }
}

fn check_tls(config: &NodeConfig, name: &str, keys: &TlsListener, what: String, report: &mut Report) {
    let look_up = |key: &str| keys.get(key).map(str::to_owned);
    let is_own = config.listeners.iter().any(|listener| listener.name == name);
    let peers = config.tls_peers(name).map(|(host, are_certain)| tls::Peers { host, are_certain });
    let findings = match tls::check_listener(&look_up, is_own, peers) {
        Ok(findings) => findings,
        Err(why) => return report.refuse(what, why),
    };
    let before = report.lines.len();
    for finding in findings {
        report.add(&what, if finding.is_fatal { Verdict::Refused } else { Verdict::Note }, finding.message);
    }
    let expiries = tls::Server::load(&look_up).map(|server| server.expiries).unwrap_or_default();
    for expiry in expiries.iter().filter(|expiry| expiry.has_passed(wall_ms())) {
        report.note(&what, format!("the certificate has expired: {}", expiry.subject));
    }
    if report.lines.len() == before {
        report.ok(what, "its keys and certificates can be used");
    }
}

/// Checks what the external mechanisms need at the start: an OAuth server's keys, or a keytab.
fn log_ins(config: &NodeConfig, report: &mut Report) {
    let listeners = config.sasl.listeners.iter();
    for (name, (mechanism, settings)) in
        listeners.flat_map(|(name, listener)| listener.external.iter().map(move |external| (name, external)))
    {
        let what = format!("{} at {name}", mechanism.name());
        match credentials::Server::new(*mechanism, settings) {
            Ok(server) => match server.why_unusable() {
                Some(why) => report.note(what, format!("no client can log in at the moment: {why}")),
                None => report.ok(what, "clients can log in"),
            },
            Err(why) => report.refuse(what, why),
        }
    }
    for (name, settings) in &config.sasl.external {
        let Some(login) = config.sasl.logins.get(name) else { continue };
        let what = format!("login to {name}");
        match credentials::Client::new(login.mechanism, settings) {
            Err(why) => report.refuse(what, why),
            Ok(client) => match client.why_unusable() {
                Some(why) if config.controller_listener_names.contains(name) => report.refuse(what, why),
                Some(why) => report.note(what, why),
                None => {}
            },
        }
    }
}

/// Reads the directories from a file whose other keys may be invalid.
fn directories_of(props: &Props) -> Vec<PathBuf> {
    let logs = props.get("log.dirs").or_else(|| props.get("log.dir")).unwrap_or("/tmp/kafka-logs").split(',');
    let all = logs.chain(props.get("metadata.log.dir")).map(str::trim).filter(|dir| !dir.is_empty());
    let mut all: Vec<PathBuf> = all.map(PathBuf::from).collect();
    all.sort();
    all.dedup();
    all
}
