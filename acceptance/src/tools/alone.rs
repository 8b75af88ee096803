//! Runs both tools against one Apache Kafka broker.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use super::compare::{difference, masked, mixed, secrets, shape, silence};
use super::{class, ours, words};
use crate::cluster::Node;
use crate::conversations;
use crate::env::{Env, TOOL_MAX};
use crate::process::{Output, Running, finish};

pub struct Alone<'b> {
    env: &'b Env,
    /// The placeholders of command lines, and their values.
    words: Vec<(&'static str, String)>,
    /// The command lines that run before each side's next case.
    before: Vec<Vec<String>>,
    stdin: String,
    pub same: usize,
    /// The repository and the broker, for `request`.
    pub requests: Option<(&'b Path, &'b Node)>,
}

impl<'b> Alone<'b> {
    pub fn new(env: &'b Env, words: Vec<(&'static str, String)>) -> Self {
        Alone { env, words, before: vec![], stdin: String::new(), same: 0, requests: None }
    }

    pub fn line(&mut self, line: &str) -> Result<(), String> {
        let (verb, rest) = line.split_once(' ').unwrap_or((line, ""));
        let filled = |word: String| self.words.iter().fold(word, |word, (name, value)| word.replace(name, value));
        let words: Vec<String> = words(rest)?.into_iter().map(filled).collect();
        match verb {
            "stdin" => self.stdin = words.join(" ").replace("\\n", "\n").replace("\\t", "\t"),
            "wait" => std::thread::sleep(Duration::from_secs(rest.parse().map_err(|e| format!("{line}: {e}"))?)),
            "prepare" => {
                let said = self.ours(&words)?;
                self.stdin.clear();
                if said.code != Some(0) {
                    return Err(format!("{line}: {:?} {}{}", said.code, said.stdout, said.stderr));
                }
            }
            "cut" => {
                let (seconds, words) = words.split_first().ok_or("cut: how many seconds?")?;
                let seconds = seconds.parse().map_err(|e| format!("{line}: {e}"))?;
                let mut command = Command::new(&self.env.binary);
                command.args(words).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
                let _child = Running(command.spawn().map_err(|e| format!("{line}: {e}"))?);
                std::thread::sleep(Duration::from_secs(seconds));
            }
            "before" => self.before.push(words),
            "same" | "like" | "mixed" | "agree" | "secrets" => {
                for before in self.before.clone() {
                    self.ours(&before)?;
                }
                let theirs = self.theirs(&words)?;
                for before in std::mem::take(&mut self.before) {
                    self.ours(&before)?;
                }
                let ours = self.ours(&words)?;
                self.stdin.clear();
                let mask = match verb {
                    "like" => shape,
                    "mixed" => mixed,
                    "agree" => silence,
                    "secrets" => secrets,
                    _ => masked,
                };
                for (what, theirs, ours) in
                    [("stdout", &theirs.stdout, &ours.stdout), ("stderr", &theirs.stderr, &ours.stderr)]
                {
                    if let Some(difference) = difference(&mask(theirs), &mask(ours)) {
                        return Err(format!("{rest}\n{what}\n{difference}"));
                    }
                }
                if theirs.code != ours.code {
                    return Err(format!("{rest}\nexit {:?} and {:?}", theirs.code, ours.code));
                }
                self.same += 1;
            }
            _ => return Err(format!("{line}: what is {verb}?")),
        }
        Ok(())
    }

    fn theirs(&self, words: &[String]) -> Result<Output, String> {
        let (name, args) = words.split_first().ok_or("a command line is empty")?;
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        finish(self.env.kafka_command(&class(name)?, &args)?, &self.stdin, TOOL_MAX)
    }

    fn ours(&self, words: &[String]) -> Result<Output, String> {
        let Some((_, step)) = words.split_first().filter(|(name, _)| *name == "request") else {
            return ours(self.env, words, &self.stdin);
        };
        let (root, node) = self.requests.ok_or("a request needs a broker that this command has started")?;
        conversations::send(root, node, &step.join(" "))?;
        Ok(Output { command: words.join(" "), code: Some(0), stdout: String::new(), stderr: String::new() })
    }
}
