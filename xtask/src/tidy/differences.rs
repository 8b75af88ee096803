//! Collects the `// DIFFERS:` comments into a page of deliberate differences from Apache Kafka, grouped by topic.

use std::fmt::Write;
use std::fs;
use std::path::Path;

use super::Source;

const DOCUMENT: &str = "docs/differences.md";
const MARK: &str = "DIFFERS:";
const HEAD: &str = "# Where Zwirn differs from Apache Kafka\n\n\
                    These differences are deliberate. `cargo xtask tidy --write` generates this page from the `DIFFERS:` comments\n\
                    in the code, and each entry links to its source.\n";
/// The page's sections. A comment belongs to the first one that lists a part of its file's path, or else to the last.
#[rustfmt::skip]
const SECTIONS: &[(&str, &[&str])] = &[
    ("Tools and containers", &["crates/tools/", "crates/zwirn/"]),
    ("Security", &["crates/security/", "crates/credentials/", "crates/tls/", "login", "tokens", "scram", "acls", "sasl", "tls", "apis", "authoriz"]),
    ("Transactions", &["transaction", "markers", "stuck_producers"]),
    ("Groups", &["coordinator"]),
    ("Producing", &["produce", "_holds", "records/", "handover"]),
    ("Consuming", &["fetch.rs", "fetch_", "read.rs", "times", "gateway/request", "handlers/metadata"]),
    ("Replication and failover", &["crates/replication/", "crates/raft/", "peers/", "registration/", "broker/src/controller/", "links", "repair", "follower", "partition_change", "alter_partition", "reassign", "unclean", "completeness", "replica_reports", "brokers.rs", "sessions"]),
    ("Logs and disks", &["crates/storage/", "replicas/", "directories", "start.rs"]),
    ("Wire protocol", &["crates/protocol/"]),
    ("Configuration and operations", &[]),
];
/// The order in which the page shows the sections.
const PAGE_ORDER: [usize; SECTIONS.len()] = [4, 5, 3, 2, 6, 7, 1, 9, 0, 8];

pub fn check(root: &Path, sources: &[Source], write: bool, faults: &mut Vec<String>) -> Result<(), String> {
    renew(root, DOCUMENT, &document(sources), write, faults)
}

/// Writes a generated page, or reports that it is outdated.
pub fn renew(root: &Path, document: &str, text: &str, write: bool, faults: &mut Vec<String>) -> Result<(), String> {
    let path = root.join(document);
    if fs::read_to_string(&path).is_ok_and(|current| current == text) {
        return Ok(());
    }
    if !write {
        faults.push(format!("{document}: is not current; run `cargo xtask tidy --write`"));
        return Ok(());
    }
    let failed = |e| format!("{}: {e}", path.display());
    fs::create_dir_all(root.join("docs")).map_err(failed)?;
    fs::write(&path, text).map_err(failed)
}

fn document(sources: &[Source]) -> String {
    let mut sections = vec![String::new(); SECTIONS.len()];
    for source in sources.iter().filter(|s| s.is_rust() && s.path.starts_with("crates/") && !s.is_test()) {
        let (path, file) = (&source.path, source.path.rsplit('/').next().unwrap_or_default());
        let section = SECTIONS.iter().position(|(_, parts)| parts.iter().any(|part| path.contains(part)));
        for mut text in differences(&source.text) {
            let is_word = |word: &&str| word.chars().all(|c| c.is_ascii_lowercase()) && *word != "librdkafka";
            if text.split([' ', ',', '\'']).next().filter(|word| !word.is_empty()).filter(is_word).is_some() {
                text[..1].make_ascii_uppercase();
            }
            let _ = writeln!(sections[section.unwrap_or(SECTIONS.len() - 1)], "- {text} ([{file}](../{path}))");
        }
    }
    let section = |at: usize| format!("\n## {}\n\n{}", SECTIONS[at].0, sections[at]);
    HEAD.to_owned() + &PAGE_ORDER.map(section).concat()
}

/// Returns the rest of the comment's paragraph after each mark.
fn differences(text: &str) -> Vec<String> {
    let mut out: Vec<String> = Vec::new();
    let mut is_open = false;
    for line in text.lines() {
        let comment = line.trim_start().strip_prefix("//").map(|rest| rest.trim_start_matches(['/', '!']).trim());
        match comment {
            Some(comment) if comment.contains(MARK) => {
                let (_, rest) = comment.split_once(MARK).expect("it contains the mark");
                out.push(rest.trim().to_owned());
                is_open = true;
            }
            Some(comment) if is_open && !comment.is_empty() => {
                if let Some(last) = out.last_mut() {
                    last.push(' ');
                    last.push_str(comment);
                }
            }
            _ => is_open = false,
        }
    }
    out
}
