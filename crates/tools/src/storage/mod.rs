//! `kafka-storage`: formats a node's directories before its first start and reports their contents.

pub mod certificates;
pub(crate) mod check;
mod checkpoint;
pub(crate) mod features;
mod first_quorum;
mod format;
mod info;
mod remote;
pub(crate) mod remote_describe;
mod remote_verify;
pub(crate) mod restore;
mod scram;

use std::path::PathBuf;

use metadata::config::{ConfigError, NodeConfig, ProviderInputs, Warning};

use crate::argparse::{Command, Program, append, flag, required, value};
use crate::random::random_uuid;
use crate::terminal::Terminal;

pub(crate) use format::directories;
use format::{Formatting, format};

const CONFIG: crate::argparse::Option_ = required("config", "-c", "The node's server.properties.");
const REMOTE_COMMANDS: &str = "the command is remote check, describe or verify";

pub(crate) const PROGRAM: Program = Program {
    name: "storage",
    about: "Formats a node's directories before its first start, and inspects them.",
    examples: &[
        "zwirn storage random-uuid",
        "zwirn storage format -t M0_d6kXpTzqjJ1XHWxU1jA -c server-1.properties",
        "zwirn storage info -c server-1.properties",
        "zwirn storage certificates --directory certificates --node broker-1.example.com,10.0.0.1",
        "zwirn storage check /var/lib/kafka/data-1 /var/lib/kafka/data-2",
        "zwirn storage remote check -c server-1.properties",
        "zwirn storage remote describe --topic orders",
        "zwirn storage remote verify -c server-1.properties",
    ],
    options: &[],
    commands: &[
        Command {
            name: "info",
            about: "Show the directories with their cluster and node ids.",
            options: &[CONFIG],
            exclusive: &[],
        },
        Command {
            name: "check",
            about: "Check whether directories of Zwirn or Apache Kafka can be taken over as they are: check DIR…",
            options: &[value("config", "-c", "Take the directories from this server.properties.")],
            exclusive: &[],
        },
        Command {
            name: "remote",
            about: "remote check tries a broker's store with a test object, remote describe shows what is stored where, and \
                    remote verify finds missing and damaged segments.",
            options: &[CONFIG],
            exclusive: &[],
        },
        Command {
            name: "format",
            about: "Write the cluster's id and first metadata into the node's directories.",
            options: &[
                CONFIG,
                required("cluster-id", "-t", "The cluster's id, the same on all nodes (see random-uuid)."),
                append("add-scram", "-S", "An initial SCRAM credential: SCRAM-SHA-256=[name=alice,password=secret]."),
                flag("ignore-formatted", "-g", "Skip directories that are already formatted."),
                value("release-version", "-r", "The release to format for, e.g. 4.0 (default: 4.4-IV2)."),
                append("feature", "-f", "A feature's level, e.g. group.version=1; may be repeated."),
                flag("standalone", "-s", "Make this controller the only initial voter."),
                flag("no-initial-controllers", "-N", "Join a quorum that exists or is formatted elsewhere."),
                value(
                    "initial-controllers",
                    "-I",
                    "The initial voters: id@host:port:directory-id, separated by commas.",
                ),
            ],
            exclusive: &[&["standalone", "no-initial-controllers", "initial-controllers"]],
        },
        Command {
            name: "certificates",
            about: "Create a certificate authority, and a key and certificate for each node, as PEM.",
            options: &[
                append(
                    "node",
                    "-n",
                    "A node's host names and IP addresses, separated by commas. Repeat it for each node.",
                ),
                value(
                    "directory",
                    "-d",
                    "The output directory (default: the current one). An existing authority in it is reused.",
                ),
                value("days", "", "The validity of the nodes' certificates in days (default: 365)."),
            ],
            exclusive: &[],
        },
        Command {
            name: "restore",
            about: "Recreate a lost meta.properties in a directory that still has its data.",
            options: &[CONFIG, value("cluster-id", "-t", "The cluster id, if no other directory has it.")],
            exclusive: &[],
        },
        Command {
            name: "version-mapping",
            about: "Show the feature levels of a release.",
            options: &[value("release-version", "-r", "The release (default: 4.4-IV2).")],
            exclusive: &[],
        },
        Command {
            name: "feature-dependencies",
            about: "Show the dependencies of feature levels.",
            options: &[append("feature", "-f", "feature=level; may be repeated.")],
            exclusive: &[],
        },
        Command { name: "random-uuid", about: "Print a new random id.", options: &[], exclusive: &[] },
    ],
};

pub fn main(args: &[String], terminal: &mut Terminal<'_>) -> u8 {
    if args.starts_with(&["remote".into(), "describe".into()]) {
        return remote_describe::main(&args[2..], terminal);
    }
    if args == ["remote"] {
        return PROGRAM.refuse(args, REMOTE_COMMANDS, terminal);
    }
    if args.starts_with(&["remote".into(), "verify".into()]) {
        return remote_verify::main(&args[2..], terminal);
    }
    // `check` accepts directories as positional arguments. Everything else takes options.
    let is_check = args.first().is_some_and(|command| command == "check");
    if is_check && args.len() > 1 && args.iter().all(|arg| !arg.starts_with('-')) {
        let dirs: Vec<PathBuf> = args.iter().skip(1).map(PathBuf::from).collect();
        return check::run(&dirs, None, terminal);
    }
    // The parser knows only commands of one word.
    let is_remote_check = args.starts_with(&["remote".into(), "check".into()]);
    let words = if is_remote_check { [&args[..1], &args[2..]].concat() } else { args.to_vec() };
    let parsed = match PROGRAM.parse(&words, terminal) {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };
    let config = match parsed.get("config").map(load).transpose() {
        Ok(config) => config,
        Err(message) => {
            terminal.error(message);
            return 1;
        }
    };
    let result = match (parsed.command, &config) {
        ("info", Some(config)) => return info::run(config, terminal),
        ("check", Some(config)) => return check::run(&format::directories(config), Some(config), terminal),
        ("check", None) => return PROGRAM.refuse(args, "name directories, or give --config", terminal),
        ("remote", Some(config)) if is_remote_check => {
            return remote::check(parsed.get("config").unwrap_or_default(), config, terminal);
        }
        ("remote", _) => return PROGRAM.refuse(args, REMOTE_COMMANDS, terminal),
        ("format", Some(config)) => {
            Formatting::of(&parsed, config).and_then(|formatting| format(&formatting, terminal))
        }
        ("restore", Some(config)) => restore::run(config, parsed.get("cluster-id"), terminal),
        ("certificates", _) if !parsed.has("node") => {
            return PROGRAM.refuse(args, "argument --node/-n is required", terminal);
        }
        ("certificates", _) => certificates::run(&parsed, terminal),
        ("version-mapping", _) => features::version_mapping(parsed.get("release-version"), terminal),
        ("feature-dependencies", _) if !parsed.has("feature") => {
            return PROGRAM.refuse(args, "argument --feature/-f is required", terminal);
        }
        ("feature-dependencies", _) => features::dependencies(parsed.all("feature"), terminal),
        _ => {
            terminal.line(random_uuid());
            Ok(())
        }
    };
    match result {
        Ok(()) => 0,
        Err(message) => {
            terminal.error(message);
            1
        }
    }
}

/// Silently formats the unformatted directories of the node that `properties` configures. `users` get SCRAM-SHA-512
/// credentials in the bootstrap metadata.
pub fn format_new(properties: &str, origin: &str, cluster_id: &str, users: &[(&str, &str)]) -> Result<(), String> {
    let mut formatting = Formatting::new(&parse(properties, origin)?, cluster_id);
    let user = |(name, password): &(&str, &str)| scram::user("SCRAM-SHA-512", name, password);
    formatting.scram = users.iter().map(user).collect::<Result<_, _>>()?;
    formatting.ignore_formatted = true;
    format(&formatting, &mut Terminal { out: &mut Vec::new(), err: &mut Vec::new() })
}

/// Formats the unformatted directories with extra `format` options and SCRAM `users`, keyed by mechanism.
pub(crate) fn format_first(
    config: &NodeConfig,
    cluster_id: &str,
    options: &[String],
    users: &[(String, (String, String))],
    terminal: &mut Terminal<'_>,
) -> Result<(), String> {
    let mut args = vec!["format".to_owned(), "--config=".to_owned(), format!("--cluster-id={cluster_id}")];
    args.push("--ignore-formatted".to_owned());
    args.extend(options.iter().cloned());
    let mut complaint = Vec::new();
    let mut quiet = Terminal { out: &mut Vec::new(), err: &mut complaint };
    let is_open = config.roles.controller && config.controller_quorum_voters.is_empty();
    let parsed = PROGRAM.parse(&args, &mut quiet).ok();
    let decided = ["standalone", "no-initial-controllers", "initial-controllers"];
    let parsed = match parsed {
        Some(parsed) if is_open && !decided.iter().any(|option| parsed.has(option)) => {
            args.push(first_quorum::format_option(config)?.to_owned());
            PROGRAM.parse(&args, &mut quiet).ok()
        }
        parsed => parsed,
    };
    let parsed = parsed.ok_or_else(|| String::from_utf8_lossy(&complaint).trim().to_owned())?;
    let mut formatting = Formatting::of(&parsed, config)?;
    for (mechanism, (name, password)) in users {
        formatting.scram.push(scram::user(mechanism, name, password)?);
    }
    format(&formatting, terminal)
}

fn load(path: &str) -> Result<NodeConfig, String> {
    let text = crate::files::read_node_properties(path).map_err(|error| match error.kind() {
        std::io::ErrorKind::NotFound => {
            format!("Exception in thread \"main\" java.nio.file.NoSuchFileException: {path}")
        }
        _ => format!("{path}: {error}"),
    })?;
    parse(&text, path)
}

/// Parses a node's configuration and resolves its references to environment variables and files.
pub(crate) fn read(text: &str, origin: &str) -> Result<(NodeConfig, Vec<Warning>), Vec<ConfigError>> {
    let outside = ProviderInputs { env: &|name| std::env::var(name).ok(), file: &|path| crate::files::read_text(path) };
    NodeConfig::from_text_and(text, origin, &[], Some(&outside))
}

pub(crate) fn parse(text: &str, origin: &str) -> Result<NodeConfig, String> {
    let (config, _) =
        read(text, origin).map_err(|errors| errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"))?;
    Ok(config)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(args: &[&str]) -> (u8, String, String) {
        let args: Vec<String> = args.iter().map(|s| (*s).to_owned()).collect();
        let (mut out, mut err) = (Vec::new(), Vec::new());
        let code = main(&args, &mut Terminal { out: &mut out, err: &mut err });
        (code, String::from_utf8(out).unwrap(), String::from_utf8(err).unwrap())
    }

    #[test]
    fn recorded_answers() {
        let golden = include_str!("../../tests/golden/storage-version-mapping.txt");
        let (code, out, _) = run(&["version-mapping", "-r", "4.3-IV0"]);
        assert!(code == 0 && golden.contains(&out), "{out}");
        let golden = include_str!("../../tests/golden/storage-feature-dependencies.txt");
        let (code, out, _) = run(&["feature-dependencies", "-f", "group.version=1"]);
        assert!(code == 0 && golden.contains(&out), "{out}");
        let golden = include_str!("../../tests/golden/storage-format-missing-config.txt");
        let (code, _, err) = run(&["format", "-t", "Z29sZGVuLWthZmthLTQzMQ", "-c", "nope.properties"]);
        assert!(code == 1 && golden.contains(&err), "{err}");
        assert_eq!(run(&["format", "-c", "x"]).0, 1);
        assert_eq!(run(&["random-uuid"]).1.len(), 23);
    }
}
