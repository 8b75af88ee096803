//! The list of commands, the text of `zwirn help`, and the message for an unknown command.

use std::fmt::Write;
use std::process::ExitCode;

use tools::syntax::{Syntax, Table};

use crate::say::{complain, say};
use crate::toolbox;

pub const SUMMARY: &str = "an Apache Kafka broker and controller, and Kafka's tools, in one program";

/// The commands that this crate implements, each with its summary and its help text.
const OWN: &[(&str, &str, &str)] = &[
    ("demo", "start three brokers, kill the leader, and show that no record is lost", crate::demo::HELP),
    ("dev", "run a cluster for development in the foreground, on port 9092", crate::dev::HELP),
    ("server", "run a node: zwirn server server.properties [--override key=value]", server::USAGE),
    ("container", "run the node that a container's variables describe (KAFKA_…, CLUSTER_ID)", crate::container::HELP),
    ("test-cluster", "run a cluster for a test, until standard input closes", crate::test_cluster::USAGE),
    ("metrics", "list Kafka's metrics, their Prometheus names and their sources", "Prints the list as Markdown."),
    ("completions", "print a completion script for bash, zsh or fish", crate::completions::HELP),
    ("man", "print or install man pages", crate::man::HELP),
    ("version", "print the version", "Prints the version of Zwirn and that of the Kafka protocol."),
    ("help", "list the commands", "Lists the commands. `zwirn help COMMAND` explains one."),
];

pub struct Command {
    pub name: &'static str,
    /// The name of Kafka's script without `.sh`, or empty if there is none.
    script: &'static str,
    pub about: &'static str,
    pub syntax: Syntax,
}

impl Command {
    /// Returns the name of Kafka's script without and with `.sh`.
    pub fn scripts(&self) -> impl Iterator<Item = String> {
        ["", ".sh"].into_iter().filter(|_| !self.script.is_empty()).map(|suffix| format!("{}{suffix}", self.script))
    }
}

pub fn commands() -> Vec<Command> {
    let own = OWN.iter().map(|(name, about, help)| (*name, "", *about, Table::Text(help)));
    let tools = toolbox::all().map(|tool| (tool.name, tool.script, tool.about, tool.table));
    let command =
        |(name, script, about, table): (_, _, _, Table)| Command { name, script, about, syntax: table.syntax(name) };
    own.chain(tools).map(command).collect()
}

pub fn overview() -> String {
    let mut out = format!(
        "zwirn: {SUMMARY}.\n\nUsage: zwirn <command> [arguments]      zwirn help <command> explains a command\n\n"
    );
    let (own, kafkas): (Vec<Command>, Vec<Command>) = commands().into_iter().partition(|c| c.script.is_empty());
    let list = |out: &mut String, commands: &[Command]| {
        for command in commands {
            let _ = writeln!(out, "  {:<27}{}", command.name, command.about);
        }
    };
    list(&mut out, &own);
    out.push_str("\nKafka's tools (same flags and results as Apache Kafka's; kafka-<name> works as well):\n");
    list(&mut out, &kafkas);
    out
}

/// `zwirn help COMMAND [SUBCOMMAND]`. `run` executes a command.
pub fn explain(args: &[String], run: impl FnOnce(&str, &[String]) -> Option<ExitCode>) -> ExitCode {
    let name = args[0].as_str();
    if let Some((.., help)) = OWN.iter().find(|(own, ..)| *own == name || (*own == "help" && name.starts_with('-'))) {
        say!("{}", help.trim_end());
        return ExitCode::SUCCESS;
    }
    let args = [&args[1..], &["--help".to_owned()]].concat();
    toolbox::find(name).and_then(|tool| run(tool.name, &args)).unwrap_or_else(|| {
        complain!("{}", unknown(name).trim_end());
        ExitCode::from(2)
    })
}

/// The message for an unknown command, which suggests the most similar one.
pub fn unknown(command: &str) -> String {
    let names = OWN.iter().map(|(name, ..)| *name).chain(toolbox::all().map(|tool| tool.name));
    let nearest = names.map(|name| (distance(command, name), name)).min();
    let mut out = format!("zwirn: there is no command '{command}'");
    if let Some((1..=2, name)) = nearest {
        let _ = write!(out, "; did you mean '{name}'?");
    }
    out.push_str("\nzwirn help lists all commands.\n");
    out
}

/// The Levenshtein distance.
fn distance(a: &str, b: &str) -> usize {
    let b: Vec<char> = b.chars().collect();
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (i, x) in a.chars().enumerate() {
        let mut diagonal = i;
        row[0] = i + 1;
        for (j, y) in b.iter().enumerate() {
            let replaced = diagonal + usize::from(x != *y);
            diagonal = row[j + 1];
            row[j + 1] = replaced.min(row[j] + 1).min(diagonal + 1);
        }
    }
    row[b.len()]
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_overview_lists_the_commands_that_start_a_cluster() {
        for command in ["demo", "dev", "server", "test-cluster"] {
            assert!(super::overview().contains(&format!("\n  {command} ")), "{command}");
        }
    }

    #[test]
    fn the_nearest_command() {
        assert!(super::unknown("topic").contains("did you mean 'topics'"));
        assert!(!super::unknown("xyzzy").contains("did you mean"));
    }
}
