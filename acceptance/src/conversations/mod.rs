//! Holds the same conversations with Apache Kafka and with Zwirn and compares the responses field by field. They cover
//! every advertised API in every version, with valid and invalid requests. The scripts are in
//! `acceptance/conversations`, and `script.rs` describes their notation. `rules.txt` lists what may always differ;
//! deliberate differences are marked at their requests.

pub mod answer;
mod batch;
pub mod codec;
pub mod compare;
pub mod conversation;
pub mod document;
pub mod rules;
pub mod script;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::Instant;

use crate::cluster::{Cluster, Node};
use crate::env::{Env, Side};
use crate::process::target_dir;
use crate::secured;
use crate::stages::Outcome;
use crate::tools::SETTINGS;
use codec::Schema;
use conversation::Exchange;
use rules::Rules;
use script::{Nodes, Script};

const SCRIPTS: &str = "acceptance/conversations";

/// Retention must not delete old records, however long a run takes.
const RETENTION: &str = "log.retention.ms=-1\n";
/// Callers do not log in and differ only by address. The first may do everything until ACLs exist.
const LOCKED: &str = "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer\n\
                      allow.everyone.if.no.acl.found=true\n";

/// `cargo xtask conversations [NAME]...`: runs some or all scripts and prints every difference.
pub fn run(root: &Path, names: &[&str]) -> Result<(), String> {
    hold(root, names, &Env::new(root)?).map(|summary| println!("{summary}"))
}

/// Runs all scripts except the slow ones.
pub fn stage(root: &Path) -> Result<Outcome, String> {
    let env = Env::new(root)?;
    match &env.kafka {
        Ok(_) => hold(root, &["quick"], &env).map(Outcome::Note),
        Err(missing) => Ok(Outcome::Skipped(missing.clone())),
    }
}

/// Some answers depend on a broker's background work, which a busy machine delays. A difference therefore counts as a fault
/// only if a second run on new nodes has it too. The summary names the others.
fn hold(root: &Path, names: &[&str], env: &Env) -> Result<String, String> {
    let work = Work::new(root, names)?;
    let differing = || {
        let result = work.compare(env)?;
        result.faults.iter().for_each(|fault| println!("{fault}"));
        let places: BTreeSet<String> =
            result.faults.iter().filter_map(|fault| Some(fault.split_once(": ")?.0.to_owned())).collect();
        Ok::<_, String>((places, result.counts))
    };
    let (first, Counts { requests, fields, deliberate }) = differing()?;
    let second = if first.is_empty() { BTreeSet::new() } else { differing()?.0 };
    let faults: Vec<&str> = first.intersection(&second).map(String::as_str).collect();
    if !faults.is_empty() {
        return Err(format!("the answers differ at {}", faults.join(", ")));
    }
    let summary = format!("{requests} requests, {fields} fields compared, {deliberate} differ on purpose");
    let once: Vec<&str> = first.union(&second).map(String::as_str).collect();
    Ok(if once.is_empty() {
        summary
    } else {
        format!("{summary}; only one of two runs differed at {}", once.join(", "))
    })
}

fn read(path: &Path) -> Result<String, String> {
    fs::read_to_string(path).map_err(|e| format!("{}: {e}", path.display()))
}

pub fn schema(root: &Path) -> Result<Schema, String> {
    Ok(Schema::parse(&read(&root.join("crates/protocol/schema/rpc.txt"))?))
}

/// Runs one step of a conversation on a node and ignores the response.
pub fn send(root: &Path, node: &Node, step: &str) -> Result<(), String> {
    conversation::hold(&script::parse("request", step)?, &schema(root)?, &Rules::default(), node).1
}

/// Returns the rules for the fields that may differ between any two clusters.
pub fn rules_text(root: &Path) -> Result<String, String> {
    read(&root.join(SCRIPTS).join("rules.txt"))
}

/// Reads the rules and all scripts by name.
fn scripts(root: &Path) -> Result<(Vec<Script>, Rules), String> {
    let mut files: Vec<_> = fs::read_dir(root.join(SCRIPTS))
        .map_err(|e| format!("{SCRIPTS}: {e}"))?
        .filter_map(|entry| Some(entry.ok()?.path()))
        .filter(|path| path.extension().is_some_and(|e| e == "txt"))
        .collect();
    files.sort();
    let mut scripts = Vec::new();
    let mut rules = Rules::default();
    for file in files {
        let name = file.file_stem().map(|n| n.to_string_lossy().into_owned()).unwrap_or_default();
        match name.as_str() {
            "rules" => rules = Rules::parse(&read(&file)?)?,
            _ => scripts.push(script::parse(&name, &read(&file)?)?),
        }
    }
    Ok((scripts, rules))
}

struct Work {
    dir: std::path::PathBuf,
    schema: Schema,
    rules: Rules,
    scripts: Vec<Script>,
}

#[derive(Default)]
pub struct Counts {
    pub requests: usize,
    pub fields: usize,
    pub deliberate: usize,
}

#[derive(Default)]
pub struct Compared {
    pub counts: Counts,
    pub faults: Vec<String>,
}

impl Work {
    fn new(root: &Path, names: &[&str]) -> Result<Work, String> {
        let schema = schema(root)?;
        let (mut scripts, rules) = scripts(root)?;
        match names {
            [] => {}
            ["quick"] => scripts.retain(|script| !script.is_slow),
            _ => scripts.retain(|script| names.contains(&script.name.as_str())),
        }
        scripts.sort_by_key(|script| (script.nodes, script.is_slow));
        let dir = target_dir(root).join("conversations");
        fs::create_dir_all(&dir).map_err(|e| format!("{}: {e}", dir.display()))?;
        Ok(Work { dir, schema, rules, scripts })
    }

    /// Runs the script on both nodes in parallel and saves both transcripts.
    fn compare(&self, env: &Env) -> Result<Compared, String> {
        let (theirs, ours) = std::thread::scope(|scope| {
            // A race in Kafka can end its conversation early, which says nothing about Zwirn. Zwirn gets no second try.
            let theirs = scope.spawn(|| {
                self.talk_to(env, Side::Kafka).or_else(|why| {
                    println!("    {why}; Apache Kafka starts over on a new node");
                    self.talk_to(env, Side::Kafka)
                })
            });
            let ours = scope.spawn(|| self.talk_to(env, Side::Zwirn));
            (theirs.join(), ours.join())
        });
        let failed = |_| "a conversation ended with a panic".to_owned();
        let (theirs, ours) = (theirs.map_err(failed)??, ours.map_err(failed)??);
        let mut result = Compared::default();
        for (script, (theirs, ours)) in self.scripts.iter().zip(theirs.iter().zip(&ours)) {
            compare::script(script, theirs, ours, &self.rules, &mut result);
        }
        Ok(result)
    }

    fn talk_to(&self, env: &Env, side: Side) -> Result<Vec<Vec<Exchange>>, String> {
        let started = Instant::now();
        let name = side.name();
        let mut cluster = None;
        let mut all = Vec::new();
        let mut transcript = String::new();
        let mut failed = Ok(());
        for script in &self.scripts {
            let cluster = match cluster.take() {
                // Groups that earlier scripts left behind would expire during a slow script, sooner on one node.
                Some((nodes, same)) if nodes == script.nodes && !script.is_slow => cluster.insert((nodes, same)),
                before => {
                    before.into_iter().for_each(|(_, cluster): (Nodes, Cluster)| cluster.done());
                    let serving = |more: &str, settings: &str| {
                        let dir = format!("conversations-{name}{more}");
                        Cluster::serving(env, side, &dir, 1, &|_| format!("{SETTINGS}{RETENTION}{settings}"))
                    };
                    let next = match script.nodes {
                        Nodes::Open => serving("", "")?,
                        Nodes::Locked => serving("-locked", LOCKED)?,
                        Nodes::Secured => {
                            let dir = format!("conversations-{name}-secured");
                            secured::start(env, side, &dir, &format!("{SETTINGS}{RETENTION}"))?
                        }
                    };
                    cluster.insert((script.nodes, next))
                }
            };
            let (said, end) = conversation::hold(script, &self.schema, &self.rules, cluster.1.node(1));
            said.iter().for_each(|s| transcript += &s.shown());
            all.push(said);
            if let Err(why) = end {
                failed = Err(format!("{name} in conversation {}: {why}", script.name));
                break;
            }
        }
        let path = self.dir.join(format!("{name}.txt"));
        fs::write(&path, transcript).map_err(|e| format!("{}: {e}", path.display()))?;
        println!("    {name}: {:.1} s; {}", started.elapsed().as_secs_f64(), path.display());
        failed?;
        cluster.into_iter().for_each(|(_, cluster)| cluster.done());
        Ok(all)
    }
}
