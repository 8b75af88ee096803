//! Runs Kafka's tools against Apache Kafka and Zwirn's tools against Zwirn, as a user of either would.

use std::time::Duration;

use super::compare::{difference, masked, mixed, shape, silence};
use super::{SETTINGS, class, ours, words};
use crate::cluster::{Cluster, Plan};
use crate::env::{Env, Side};

const STOP_MAX: Duration = Duration::from_secs(60);

pub struct Pair<'p> {
    env: &'p Env,
    kafka: SideCluster,
    zwirn: SideCluster,
    stdin: String,
    /// The reason why the next case differs.
    differs: Option<String>,
    pub same: usize,
}

/// One of the two clusters.
struct SideCluster {
    side: Side,
    cluster: Cluster,
}

impl<'p> Pair<'p> {
    pub fn start(env: &'p Env, nodes: usize) -> Result<Self, String> {
        let (zwirn, kafka) =
            (SideCluster::start(env, Side::Zwirn, nodes)?, SideCluster::start(env, Side::Kafka, nodes)?);
        Ok(Pair { env, kafka, zwirn, stdin: String::new(), differs: None, same: 0 })
    }

    pub fn done(self) {
        self.kafka.cluster.done();
        self.zwirn.cluster.done();
    }

    pub fn line(&mut self, line: &str) -> Result<(), String> {
        let (verb, rest) = line.split_once(' ').unwrap_or((line, ""));
        match verb {
            "stdin" => self.stdin = words(rest)?.join(" ").replace("\\n", "\n").replace("\\t", "\t"),
            "wait" => std::thread::sleep(Duration::from_secs(rest.parse().map_err(|e| format!("{line}: {e}"))?)),
            "differs" => self.differs = Some(words(rest)?.join(" ")),
            "file" => {
                let (name, text) = rest.split_once(' ').ok_or_else(|| format!("{line}: which text?"))?;
                for side in [&self.kafka, &self.zwirn] {
                    let text = side.filled(text).replace("\\n", "\n");
                    std::fs::write(side.cluster.dir.join("files").join(name), text)
                        .map_err(|e| format!("{name}: {e}"))?;
                }
            }
            "stop" | "start" => {
                let id = rest.parse().map_err(|e| format!("{line}: {e}"))?;
                for side in [&mut self.kafka, &mut self.zwirn] {
                    match verb {
                        "stop" => side.cluster.stop(id, STOP_MAX).map(drop)?,
                        _ => side.start_again(self.env, id)?,
                    }
                }
            }
            "prepare" => {
                let words = words(rest)?;
                for side in [&self.kafka, &self.zwirn] {
                    let said = ours(self.env, &side.words(&words), &self.stdin)?;
                    if said.code != Some(0) {
                        let whose = side.side.name();
                        return Err(format!("{line}: with {whose}: {:?} {}{}", said.code, said.stdout, said.stderr));
                    }
                }
                self.stdin.clear();
            }
            "both" => self.compare(masked, rest)?,
            "alike" => self.compare(shape, rest)?,
            "mixed" => self.compare(mixed, rest)?,
            "agree" => self.compare(silence, rest)?,
            _ => return Err(format!("{line}: what is {verb}?")),
        }
        Ok(())
    }

    fn compare(&mut self, mask: fn(&str) -> String, rest: &str) -> Result<(), String> {
        let words = words(rest)?;
        let is_help = words.len() == 1 || words.iter().any(|word| word == "--help");
        let theirs = self.kafka.words(&words);
        let (name, args) = theirs.split_first().ok_or("a command line is empty")?;
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        let theirs = self.env.kafka(&class(name)?, &args, &self.stdin).map_err(|why| format!("{rest}\n{why}"))?;
        let ours = ours(self.env, &self.zwirn.words(&words), &self.stdin)?;
        self.stdin.clear();
        let mask = |text: &str, side: &SideCluster| mask(&side.masked(text));
        let found = [("stdout", &theirs.stdout, &ours.stdout), ("stderr", &theirs.stderr, &ours.stderr)]
            .into_iter()
            .find_map(|(what, theirs, ours)| {
                // Zwirn's help has its own wording, but must appear where Kafka's does.
                if is_help && theirs.is_empty() == ours.is_empty() {
                    return None;
                }
                let difference = difference(&mask(theirs, &self.kafka), &mask(ours, &self.zwirn))?;
                Some(format!("{rest}\n{what}\n{difference}"))
            })
            .or_else(|| {
                (theirs.code != ours.code).then(|| format!("{rest}\nexit {:?} and {:?}", theirs.code, ours.code))
            });
        match (found, self.differs.take()) {
            (Some(found), None) => return Err(found),
            (None, Some(reason)) => return Err(format!("{rest}\nis the same, though it should differ: {reason}")),
            _ => self.same += 1,
        }
        Ok(())
    }
}

impl SideCluster {
    fn start(env: &Env, side: Side, nodes: usize) -> Result<SideCluster, String> {
        // Each node has two directories.
        let settings = |plan: &Plan| format!("{SETTINGS}log.dirs={0},{0}b\n", plan.log_dir.display());
        let cluster = Cluster::serving(env, side, &format!("tools-{}", side.name()), nodes, &settings)?;
        let files = cluster.dir.join("files");
        std::fs::create_dir_all(&files).map_err(|e| format!("{}: {e}", files.display()))?;
        Ok(SideCluster { side, cluster })
    }

    fn start_again(&mut self, env: &Env, id: i32) -> Result<(), String> {
        self.cluster.start_as(env, self.side, id)?;
        self.cluster.wait_for_brokers(self.cluster.nodes.len()).map(drop)
    }

    fn words(&self, words: &[String]) -> Vec<String> {
        words.iter().map(|word| self.filled(word)).collect()
    }

    fn filled(&self, text: &str) -> String {
        let dir = self.cluster.dir.display().to_string();
        let addresses = |ports: &dyn Fn(&crate::cluster::Node) -> u16| {
            let all: Vec<String> = self.cluster.nodes.iter().map(|node| format!("127.0.0.1:{}", ports(node))).collect();
            all.join(",")
        };
        text.replace("$B1", &format!("127.0.0.1:{}", self.cluster.node(1).port))
            .replace("$B", &addresses(&|node| node.port))
            .replace("$C", &addresses(&|node| node.controller_port))
            .replace("$T", &format!("{dir}/files"))
            .replace("$D", &dir)
    }

    /// Removes the values that are specific to this cluster.
    fn masked(&self, text: &str) -> String {
        let mut text = text.replace(&self.cluster.dir.display().to_string(), "DIR");
        for node in &self.cluster.nodes {
            for (what, port) in [("broker", node.port), ("controller", node.controller_port)] {
                text = text.replace(&port.to_string(), &format!("({what} {})", node.id));
            }
        }
        text
    }
}
