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

use std::fs;
use std::path::Path;
use std::time::Instant;

use crate::cluster::{Cluster, Node};
use crate::env::{Env, Side};
use crate::process::target_dir;
use crate::secured;
use crate::stages::Outcome;
use crate::tiered::{self, Store};
use crate::tools::SETTINGS;
use codec::Schema;
use conversation::Exchange;
use rules::Rules;
use script::{Nodes, Script};

const SCRIPTS: &str = "acceptance/conversations";

/// The number of times that Apache Kafka may run the scripts. Zwirn runs them once.
const KAFKA_RUNS_MAX: usize = 3;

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

/// Each of Zwirn's responses must match one that Kafka gave to the same request. After a difference only Kafka runs again,
/// which shows whether its own responses vary. The summary names the places where they did.
fn hold(root: &Path, names: &[&str], env: &Env) -> Result<String, String> {
    let work = Work::new(root, names)?;
    let (theirs, ours) = std::thread::scope(|scope| {
        let theirs = scope.spawn(|| work.talk_to_kafka(env, 1));
        let ours = work.talk_to(env, Side::Zwirn, "zwirn");
        (theirs.join(), ours)
    });
    let (theirs, ours) = (theirs.map_err(|_| "Kafka's conversation ended with a panic")??, ours?);
    let mut result = work.compare(&theirs, &ours);
    let mut varying = Vec::new();
    for run in 2..=KAFKA_RUNS_MAX {
        if result.faults.is_empty() {
            break;
        }
        result.faults.iter().for_each(|fault| println!("{}: {}", fault.place, fault.text));
        varying.extend(result.excuse_by(&work.compare(&work.talk_to_kafka(env, run)?, &ours)));
    }
    if !result.faults.is_empty() {
        let places: Vec<&str> = result.faults.iter().map(|fault| fault.place.as_str()).collect();
        return Err(format!("the answers differ at {}", places.join(", ")));
    }
    let Counts { requests, fields, deliberate } = result.counts;
    let summary = format!("{requests} requests, {fields} fields compared, {deliberate} differ on purpose");
    Ok(if varying.is_empty() {
        summary
    } else {
        format!("{summary}; Kafka's own answers vary at {}", varying.join(", "))
    })
}

/// Both implementations get the settings of Aiven's plugin.
fn start_tiered(env: &Env, side: Side, dir: &str) -> Result<Cluster, String> {
    let plugin = tiered::plugin_for(env, Side::Kafka)?;
    Cluster::serving(env, side, dir, 1, &|plan| {
        let store = Store::beside(&plan.log_dir).settings(plugin.as_deref());
        format!("{SETTINGS}{RETENTION}{store}{}{}", tiered::SHORT_INTERVALS, tiered::ONE_NODE)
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
    pub faults: Vec<Fault>,
}

/// An undeclared difference, or a declared one that does not occur.
pub struct Fault {
    /// The script and the line.
    pub place: String,
    pub text: String,
}

impl Compared {
    /// `other` compares the same run of Zwirn with another run of Kafka. This removes the faults at the places where that
    /// run matches, and returns those places.
    fn excuse_by(&mut self, other: &Compared) -> Vec<String> {
        let is_excused = |fault: &mut Fault| other.faults.iter().all(|again| again.place != fault.place);
        let mut places: Vec<String> = self.faults.extract_if(.., is_excused).map(|fault| fault.place).collect();
        places.dedup();
        places
    }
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

    fn compare(&self, theirs: &[Vec<Exchange>], ours: &[Vec<Exchange>]) -> Compared {
        let mut result = Compared::default();
        for (script, (theirs, ours)) in self.scripts.iter().zip(theirs.iter().zip(ours)) {
            compare::script(script, theirs, ours, &self.rules, &mut result);
        }
        result
    }

    /// A race in Kafka can end its conversation early, which says nothing about Zwirn.
    fn talk_to_kafka(&self, env: &Env, run: usize) -> Result<Vec<Vec<Exchange>>, String> {
        let name = format!("kafka-{run}");
        self.talk_to(env, Side::Kafka, &name).or_else(|why| {
            println!("    {why}; Apache Kafka starts over on a new node");
            self.talk_to(env, Side::Kafka, &name)
        })
    }

    /// Runs the scripts on new nodes, and saves the transcript under `name`.
    fn talk_to(&self, env: &Env, side: Side, name: &str) -> Result<Vec<Vec<Exchange>>, String> {
        let started = Instant::now();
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
                        Nodes::Tiered => start_tiered(env, side, &format!("conversations-{name}-tiered"))?,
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

#[cfg(test)]
mod tests {
    use super::*;

    fn compared(places: &[&str]) -> Compared {
        let faults = places.iter().map(|&place| Fault { place: place.to_owned(), text: String::new() }).collect();
        Compared { faults, ..Compared::default() }
    }

    #[test]
    fn a_difference_is_excused_only_where_another_run_of_kafka_matches_zwirn() {
        let mut first = compared(&["a.txt:1", "a.txt:2"]);
        assert_eq!(first.excuse_by(&compared(&["a.txt:2", "a.txt:3"])), ["a.txt:1"]);
        assert_eq!(first.faults.iter().map(|fault| &fault.place).collect::<Vec<_>>(), ["a.txt:2"]);
    }
}
