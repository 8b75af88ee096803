//! The programs that the suite runs: the binary under test, and Apache Kafka if the machine has a JDK.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::jars::Kafka;
use crate::jvm::Jvm;
use crate::missing::Missing;
use crate::process::{Output, cargo, dev_program, finish, target_dir};
use crate::stages::Skip;

/// The implementation that a process belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    Zwirn,
    Kafka,
}

impl Side {
    pub fn name(self) -> &'static str {
        match self {
            Side::Zwirn => "zwirn",
            Side::Kafka => "kafka",
        }
    }

    pub fn other(self) -> Side {
        match self {
            Side::Zwirn => Side::Kafka,
            Side::Kafka => Side::Zwirn,
        }
    }
}

/// The names and values of environment variables.
pub type Variables = &'static [(&'static str, &'static str)];

/// With these, Zwirn keeps moving its connections among three threads, whatever the load.
pub const FORCED_THREADS: Variables = &[("ZWIRN_FORCE_THREADS", "3")];

pub struct Env {
    /// The binary under test.
    pub binary: PathBuf,
    pub kafka: Result<Kafka, Missing>,
    /// Clusters have their directories here.
    pub stories: PathBuf,
    /// The nodes of a [`crate::cluster::Cluster`] get these environment variables.
    pub node_variables: Variables,
    /// The JVM that runs Kafka's tools. It starts when the first tool is needed.
    jvm: Mutex<Option<Jvm>>,
    skips: Mutex<Vec<Skip>>,
}

/// An admin client gives up after a minute.
pub const TOOL_MAX: Duration = Duration::from_secs(90);

impl Env {
    pub fn new(root: &Path) -> Result<Env, String> {
        Env::of_profile(root, "release")
    }

    /// Uses the binary of this Cargo profile.
    pub fn of_profile(root: &Path, profile: &str) -> Result<Env, String> {
        Ok(Env::with_binary(root, binary_of(root, profile)?))
    }

    pub fn with_binary(root: &Path, binary: PathBuf) -> Env {
        let stories = target_dir(root).join("stories");
        Env {
            binary,
            kafka: Kafka::get(root),
            stories,
            node_variables: &[],
            jvm: Mutex::new(None),
            skips: Mutex::default(),
        }
    }

    /// Records that a part of the story did not run. The story's notes must not mention that part.
    pub fn skip(&self, part: &str, missing: Missing) {
        self.skips.lock().unwrap_or_else(PoisonError::into_inner).push(Skip::new(part, missing));
    }

    /// Records that the story checked nothing.
    pub fn skip_story(&self, missing: Missing) {
        self.skip("", missing);
    }

    /// Returns whether a prerequisite is present, and records `part` as skipped if it is not.
    pub fn can_run<T>(&self, part: &str, prerequisite: &Result<T, Missing>) -> bool {
        prerequisite.as_ref().inspect_err(|missing| self.skip(part, (*missing).clone())).is_ok()
    }

    pub fn take_skips(&self) -> Vec<Skip> {
        std::mem::take(&mut self.skips.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns the command that starts a node. The caller adds the path of the properties file.
    pub fn server(&self, side: Side) -> Result<Command, String> {
        match side {
            Side::Zwirn => {
                let mut command = Command::new(&self.binary);
                command.arg("server");
                Ok(command)
            }
            Side::Kafka => self.kafka.as_ref().map(Kafka::server).map_err(String::from),
        }
    }

    pub fn zwirn(&self, args: &[&str]) -> Result<Output, String> {
        self.zwirn_with_input(args, "")
    }

    /// Runs Zwirn with a command line that is split at whitespace, so it must not contain paths.
    pub fn line(&self, line: &str) -> Result<Output, String> {
        self.zwirn(&line.split_whitespace().collect::<Vec<_>>())
    }

    pub fn zwirn_with_input(&self, args: &[&str], input: &str) -> Result<Output, String> {
        let mut command = Command::new(&self.binary);
        command.args(args);
        finish(command, input, Duration::from_secs(60))
    }

    /// Runs the Apache Kafka tool with this main class.
    pub fn kafka(&self, class: &str, args: &[&str], input: &str) -> Result<Output, String> {
        let kafka = self.kafka.as_ref().map_err(String::from)?;
        let mut place = self.jvm.lock().unwrap_or_else(PoisonError::into_inner);
        let mut jvm = match place.take() {
            Some(jvm) => jvm,
            None => Jvm::start(kafka)?,
        };
        let output = jvm.run(&[&[class][..], args].concat(), input, TOOL_MAX)?;
        *place = Some(jvm);
        Ok(output)
    }

    /// As [`Env::line`], with a tool of Apache Kafka.
    pub fn kafka_line(&self, class: &str, line: &str) -> Result<Output, String> {
        self.kafka(&format!("org.apache.kafka.tools.{class}"), &line.split_whitespace().collect::<Vec<_>>(), "")
    }

    /// Returns a command that runs a tool in its own JVM, so that the caller can follow and kill it.
    pub fn kafka_command(&self, class: &str, args: &[&str]) -> Result<Command, String> {
        let mut command = self.kafka.as_ref().map_err(String::from)?.tool(class);
        command.args(args);
        Ok(command)
    }
}

/// Builds both release binaries. Either one alone selects other features of its dependencies, and the broker would be compiled a
/// second time. This `zwirn` therefore contains the planted faults, although nothing in it switches them on.
pub fn build_release(root: &Path) -> Result<(), String> {
    cargo(root, &["build", "--quiet", "--release", "-p", "zwirn", "-p", "simulator"])
}

pub fn release_binary(root: &Path) -> Result<PathBuf, String> {
    binary_of(root, "release")
}

/// Builds the binary, unless `ZWIRN_BINARY` names another that understands the same commands.
fn binary_of(root: &Path, profile: &str) -> Result<PathBuf, String> {
    let binary = match std::env::var_os("ZWIRN_BINARY") {
        Some(binary) => PathBuf::from(binary),
        None if profile == "dev" => dev_program(root, "zwirn")?,
        None => {
            match profile {
                "release" => build_release(root)?,
                _ => cargo(root, &["build", "--quiet", "--profile", profile, "-p", "zwirn"])?,
            }
            target_dir(root).join(profile).join("zwirn")
        }
    };
    binary.canonicalize().map_err(|e| format!("{}: {e}", binary.display()))
}

/// Polls until `ask` succeeds. After the limit, its last error becomes the failure.
pub fn wait_until(
    limit: Duration,
    what: &str,
    mut ask: impl FnMut() -> Result<(), String>,
) -> Result<Duration, String> {
    let started = Instant::now();
    loop {
        match ask() {
            Ok(()) => return Ok(started.elapsed()),
            Err(why) if started.elapsed() > limit => {
                return Err(format!("{what}: not within {:.0} s: {why}", limit.as_secs_f64()));
            }
            Err(_) => std::thread::sleep(Duration::from_millis(20)),
        }
    }
}

/// Fails with the message if the condition is false.
pub fn expect(holds: bool, what: impl FnOnce() -> String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(what()) }
}
