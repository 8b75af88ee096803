//! `takeover` replaces Apache Kafka nodes in place. `check` predicts whether that will work, either for one node from
//! its properties and directories, or for a running cluster from its responses. It changes nothing. A server runs part
//! of the check by itself: see [`before_start`].

mod judge;
mod keys;
mod logins;
mod node;
mod plan;
mod running;
mod start;
#[cfg(test)]
mod tests;

pub use self::start::before_start;

use protocol::error::ErrorCode;

use crate::argparse::{Command, Parsed, Program, required, value};
use crate::bootstrap;
use crate::client::ClientError;
use crate::storage::check::{self, Report, Verdict};
use crate::terminal::Terminal;

pub(crate) const PROGRAM: Program = Program {
    name: "takeover",
    about: "Checks whether Apache Kafka nodes can be replaced in place, and in which order.",
    examples: &[
        "zwirn takeover check --bootstrap-server localhost:9092",
        "zwirn takeover check --config /etc/kafka/server.properties",
        "zwirn takeover rehearse --kafka-libs /opt/kafka/libs",
    ],
    options: &[],
    commands: &[
        Command {
            name: "check",
            about: "Check a running cluster or the files of a stopped node; exit with 0 if nothing would be lost.",
            options: &[
                bootstrap::SERVER,
                value("command-config", "", "Properties file for the client."),
                value("config", "-c", "A node's server.properties: checks its keys, certificates and directories."),
                value("accept", "", "The losses to accept: the names in brackets, separated by commas."),
            ],
            exclusive: &[],
        },
        // The `zwirn` binary implements this command, because it starts servers.
        Command {
            name: "rehearse",
            about: "Replace three nodes of Apache Kafka on this machine, and put them back, under load.",
            options: &[
                required("kafka-libs", "", "The directory with Apache Kafka's jars (libs of its distribution)."),
                value("dir", "", "A working directory, which is kept. The default is a temporary one."),
            ],
            exclusive: &[],
        },
    ],
};

pub fn main(args: &[String], terminal: &mut Terminal<'_>) -> u8 {
    let parsed = match PROGRAM.parse(args, terminal) {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };
    if parsed.command == "rehearse" {
        terminal.error("only the program zwirn can do that: zwirn takeover rehearse");
        return 1;
    }
    let result = match (parsed.get("bootstrap-server"), parsed.get("config")) {
        (_, None) => cluster(&parsed, terminal),
        (None, Some(path)) => node::check(path, &accepted(parsed.get("accept")), terminal),
        _ => return PROGRAM.refuse(args, "give either --bootstrap-server or --config", terminal),
    };
    result.unwrap_or_else(|message| {
        terminal.error(message);
        1
    })
}

fn accepted(names: Option<&str>) -> Vec<String> {
    let names = names.unwrap_or_default().split(',').map(str::trim);
    names.filter(|name| !name.is_empty()).map(str::to_owned).collect()
}

fn cluster(parsed: &Parsed, terminal: &mut Terminal<'_>) -> Result<u8, String> {
    let (servers, _) = bootstrap::addresses(parsed);
    let facts = running::ask(&mut bootstrap::connect(parsed)?).map_err(|error| match error {
        ClientError::Server { code: ErrorCode::ClusterAuthorizationFailed, .. } => {
            "this user may not see the whole cluster; log in as one of super.users by --command-config".to_owned()
        }
        error => error.exception(),
    })?;
    let mut report = Report::default();
    judge::judge(&facts, &mut report);
    report.accept(&accepted(parsed.get("accept")));
    check::print(&format!("cluster {}", facts.cluster.id), &report, terminal);
    let worst = report.worst();
    if worst != Verdict::Refused {
        let login = parsed.get("command-config").map(|path| format!(" --command-config {path}")).unwrap_or_default();
        plan::of_cluster(&facts, &format!("{servers}{login}"), terminal);
    }
    Ok(check::conclude(worst, terminal))
}
