//! Stands in for Kafka's shell scripts: `kafka-server-start.sh -daemon`, `kafka-server-stop.sh` and
//! `kafka-run-class.sh`.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

use rustix::process::Signal;
use tools::props::Props;

use crate::local;
use crate::platform::{self, ProcessInfo};
use crate::say::{complain, say};

/// Set for a process that must outlive the terminal that started it.
const OWN_SESSION: &str = "ZWIRN_OWN_SESSION";
/// `kafka-server-start.sh` names its output file after this.
const SERVER_NAME: &str = "kafkaServer";

/// Maps Kafka's classes to commands. Only the simple names count, because the packages have changed between releases.
const CLASSES: &[(&str, &str)] = &[
    ("Kafka", "server"),
    ("BrokerApiVersionsCommand", "broker-api-versions"),
    ("ClientMetricsCommand", "client-metrics"),
    ("ClusterTool", "cluster"),
    ("ConfigCommand", "configs"),
    ("ConsoleConsumer", "console-consumer"),
    ("ConsoleProducer", "console-producer"),
    ("ConsoleShareConsumer", "console-share-consumer"),
    ("ConsumerGroupCommand", "consumer-groups"),
    ("ConsumerPerformance", "consumer-perf-test"),
    ("DeleteRecordsCommand", "delete-records"),
    ("DumpLogSegments", "dump-log"),
    ("EndToEndLatency", "e2e-latency"),
    ("FeatureCommand", "features"),
    ("GetOffsetShell", "get-offsets"),
    ("GroupsCommand", "groups"),
    ("LeaderElectionCommand", "leader-election"),
    ("LogDirsCommand", "log-dirs"),
    ("MetadataQuorumCommand", "metadata-quorum"),
    ("MetadataShell", "metadata-shell"),
    ("ProducerPerformance", "producer-perf-test"),
    ("ReassignPartitionsCommand", "reassign-partitions"),
    ("ReplicaVerificationTool", "replica-verification"),
    ("ShareConsumerPerformance", "share-consumer-perf-test"),
    ("ShareGroupCommand", "share-groups"),
    ("StorageTool", "storage"),
    ("StreamsGroupCommand", "streams-groups"),
    ("StreamsResetter", "streams-application-reset"),
    ("TopicCommand", "topics"),
    ("TransactionsCommand", "transactions"),
    ("VerifiableConsumer", "verifiable-consumer"),
    ("VerifiableProducer", "verifiable-producer"),
    ("VerifiableShareConsumer", "verifiable-share-consumer"),
];

/// Runs `zwirn server` in the foreground or the background.
pub fn server(args: &[String], called: &str) -> ExitCode {
    let is_daemon = |arg: &String| arg == "-daemon" || arg == "--daemon";
    if !args.iter().any(is_daemon) {
        local::follow_parent();
        if std::env::var_os(OWN_SESSION).is_some() {
            // This fails harmlessly if the process already leads a session.
            let _ = rustix::process::setsid();
        }
        let console = std::sync::OnceLock::new();
        let handoffs = Box::new(move |handoff: server::Handoff| {
            let server::Handoff { stream, peer, is_encrypted, head, body_start, config, memory_bytes } = handoff;
            let console = console.get_or_init(|| console::Console::new(memory_bytes, crate::page_decoder::launch));
            let server::RequestHead { method, path, query, headers } = head;
            let connection = console::Connection { stream, peer, is_encrypted, body_start, config };
            console.serve(connection, console::RequestHead { method, path, query, headers });
        });
        return server::run(args, tools::before_start, handoffs);
    }
    let args: Vec<String> = args.iter().filter(|arg| !is_daemon(arg)).cloned().collect();
    background("server", &args, SERVER_NAME, called)
}

/// Checks a server's configuration first, so that errors appear in the terminal instead of only in the output file.
fn background(command: &str, args: &[String], name: &str, called: &str) -> ExitCode {
    let start = || -> Result<ExitCode, String> {
        let own = local::own_file()?;
        if command == "server" {
            let check = Command::new(&own).arg(command).args(args).arg("--check-start").stdout(Stdio::null()).status();
            if !check.map_err(|error| error.to_string())?.success() {
                return Ok(ExitCode::FAILURE);
            }
        }
        let dir = log_dir(called);
        let path = dir.join(format!("{name}.out"));
        let failed = |error: std::io::Error| format!("{}: {error}", path.display());
        fs::create_dir_all(&dir).map_err(failed)?;
        // DIFFERS: Apache Kafka's script truncates its output file, because Kafka logs to other files. Zwirn appends,
        // because this file is its log.
        let out = File::options().create(true).append(true).open(&path).map_err(failed)?;
        let err = out.try_clone().map_err(failed)?;
        let mut child = Command::new(own);
        child.arg(command).args(args).env(OWN_SESSION, "1").env_remove(local::DIE_WITH_PARENT);
        child.stdin(Stdio::null()).stdout(out).stderr(err).spawn().map_err(|error| error.to_string())?;
        Ok(ExitCode::SUCCESS)
    };
    start().unwrap_or_else(|why| {
        complain!("{why}");
        ExitCode::FAILURE
    })
}

/// `$LOG_DIR`, or `logs` beside the folder of the script.
fn log_dir(called: &str) -> PathBuf {
    if let Some(dir) = std::env::var_os("LOG_DIR").filter(|dir| !dir.is_empty()) {
        return dir.into();
    }
    let named = Path::new(called);
    let in_path = || {
        let dirs: Vec<PathBuf> = std::env::var_os("PATH").map(|path| std::env::split_paths(&path).collect())?;
        dirs.into_iter().find(|dir| dir.join(named).is_file())
    };
    let dir = named.parent().filter(|dir| !dir.as_os_str().is_empty()).map(Path::to_owned).or_else(in_path);
    dir.unwrap_or_else(|| ".".into()).join("../logs")
}

/// Stands in for `kafka-run-class.sh`. `run` executes the command that replaces the class.
pub fn run_class(args: &[String], called: &str, run: impl FnOnce(&str, &[String]) -> Option<ExitCode>) -> ExitCode {
    let (mut is_daemon, mut name) = (false, SERVER_NAME);
    let mut rest = args;
    let class = loop {
        match rest {
            [option, more @ ..] if option == "-daemon" => (is_daemon, rest) = (true, more),
            [option, more @ ..] if option == "-loggc" => rest = more,
            [option, value, more @ ..] if option == "-name" => (name, rest) = (value, more),
            [class, more @ ..] => {
                rest = more;
                break class;
            }
            [] => {
                say!("USAGE: {called} [-daemon] [-name servicename] [-loggc] classname [opts]");
                return ExitCode::FAILURE;
            }
        }
    };
    let last = class.rsplit('.').next().unwrap_or_default();
    let command = CLASSES.iter().find(|(known, _)| *known == last);
    // A tool behaves as Kafka's only under the name of its script.
    match command.map(|(_, command)| tools::find(command).map_or(*command, |tool| tool.script)) {
        Some(command) if is_daemon => background(command, rest, name, called),
        Some(command) => run(command, rest).unwrap_or(ExitCode::FAILURE),
        None => {
            complain!("Error: Could not find or load main class {class}");
            complain!("Caused by: java.lang.ClassNotFoundException: {class}");
            ExitCode::FAILURE
        }
    }
}

const STOP_HELP: &str = "\
kafka-server-stop.sh [--process-role=ROLES] [--node-id=ID]

Shuts down the nodes on this machine cleanly: all of them, or those that the options select.
";

/// Stands in for `kafka-server-stop.sh`. Like Kafka's script, it does not wait for the nodes to exit.
pub fn stop(args: &[String]) -> ExitCode {
    let (mut roles, mut node) = (None, None);
    let mut rest = args.iter();
    while let Some(arg) = rest.next() {
        let (option, value) =
            arg.split_once('=').map_or((arg.as_str(), None), |(option, v)| (option, Some(v.to_owned())));
        let place = match option {
            "--process-role" => &mut roles,
            "--node-id" => &mut node,
            _ => {
                complain!("{}", STOP_HELP.trim_end());
                return ExitCode::FAILURE;
            }
        };
        *place = value.or_else(|| rest.next().cloned());
    }
    let signal = match std::env::var("SIGNAL").unwrap_or_default().trim_start_matches("SIG") {
        "" | "TERM" | "15" => Signal::TERM,
        "INT" | "2" => Signal::INT,
        "HUP" | "1" => Signal::HUP,
        "QUIT" | "3" => Signal::QUIT,
        "KILL" | "9" => Signal::KILL,
        other => {
            complain!("SIGNAL={other}: the signal must be TERM, INT, HUP, QUIT or KILL");
            return ExitCode::FAILURE;
        }
    };
    let is_meant = |server: &NodeProcess| {
        node.as_ref().map_or_else(
            || roles.as_ref().is_none_or(|roles| server.setting("process.roles").as_ref() == Some(roles)),
            |node| server.setting("node.id").as_ref() == Some(node),
        )
    };
    let servers: Vec<NodeProcess> = match running() {
        Ok(all) => all.into_iter().filter(is_meant).collect(),
        Err(why) => {
            complain!("{why}");
            return ExitCode::FAILURE;
        }
    };
    if servers.is_empty() {
        say!("No kafka server to stop");
        return ExitCode::FAILURE;
    }
    let mut code = ExitCode::SUCCESS;
    for server in servers {
        if let Err(error) = local::send(server.pid, signal) {
            complain!("process {}: {error}", server.pid);
            code = ExitCode::FAILURE;
        }
    }
    code
}

/// A node's process, and its arguments after `server`.
struct NodeProcess {
    pid: u32,
    args: Vec<String>,
}

impl NodeProcess {
    /// Looks a key up in the node's overrides and then in its configuration file.
    fn setting(&self, key: &str) -> Option<String> {
        let overridden = self.args.iter().filter_map(|arg| arg.trim_start_matches("--override=").split_once('='));
        if let Some((_, value)) = overridden.rev().find(|(name, _)| *name == key) {
            return Some(value.to_owned());
        }
        let file = self.args.iter().find(|arg| !arg.starts_with('-') && !arg.contains('='))?;
        let path = if file.starts_with('/') { file.into() } else { platform::working_dir(self.pid)?.join(file) };
        Props::load(path.to_str()?).ok()?.get(key).map(|value| value.trim().to_owned())
    }
}

/// Lists the nodes on this machine that run any version of this program.
fn running() -> Result<Vec<NodeProcess>, String> {
    let own = local::own_file()?;
    let processes = platform::processes().map_err(|error| format!("cannot list processes: {error}"))?;
    Ok(processes.iter().filter_map(|process| as_node(process, own.file_name()?)).collect())
}

fn as_node(process: &ProcessInfo, own_name: &OsStr) -> Option<NodeProcess> {
    // Apache Kafka's scripts of these names show up as a shell or as `java`.
    let name = process.program.to_string_lossy();
    let is_link = ["kafka-server-start", "kafka-run-class"].contains(&name.trim_end_matches(".sh"));
    let is_ours = process.program == own_name || (is_link && !process.is_program_exact);
    let args = server_args(&process.command_line).filter(|_| is_ours)?;
    Some(NodeProcess { pid: process.pid, args: args.to_vec() })
}

/// Returns the server's arguments if the command line starts a node.
fn server_args(words: &[String]) -> Option<&[String]> {
    let is_start = |word: &str| word.trim_end_matches(".sh") == "kafka-server-start";
    let (called, args) = words.split_first()?;
    if is_start(called.rsplit('/').next().unwrap_or_default()) {
        return Some(args);
    }
    match args {
        [command, rest @ ..] if command == "server" || is_start(command) => Some(rest),
        _ => args.iter().position(|word| word == "kafka.Kafka").map(|at| &args[at + 1..]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_class_has_a_command() {
        for (class, command) in &CLASSES[1..] {
            assert!(tools::find(command).is_some(), "{class}");
        }
    }

    #[test]
    fn servers_of_other_programs_are_left_alone() {
        let is_node = |program: &str, is_program_exact, line: &str| {
            let command_line = line.split(' ').map(str::to_owned).collect();
            let process = ProcessInfo { pid: 1, program: program.into(), is_program_exact, command_line };
            as_node(&process, OsStr::new("zwirn")).is_some()
        };
        for is_exact in [true, false] {
            assert!(is_node("zwirn", is_exact, "zwirn server a"));
            assert!(!is_node("minio", is_exact, "minio server a"));
            assert!(!is_node("java", is_exact, "java kafka.Kafka a"));
            assert_eq!(is_node("kafka-server-start.sh", is_exact, "kafka-server-start.sh a"), !is_exact);
        }
    }

    #[test]
    fn nodes_among_other_processes() {
        let args = |line: &str| {
            let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
            server_args(&words).map(|args| args.join(" "))
        };
        assert_eq!(args("/opt/bin/zwirn server a.properties").as_deref(), Some("a.properties"));
        assert_eq!(args("/opt/bin/kafka-server-start.sh a.properties").as_deref(), Some("a.properties"));
        assert_eq!(args("bin/kafka-run-class.sh -loggc kafka.Kafka a.properties").as_deref(), Some("a.properties"));
        assert_eq!(args("zwirn topics --list"), None);
        assert_eq!(args("zwirn"), None);
    }
}
