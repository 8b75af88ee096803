//! The command line, with subcommands or with the flags of KIP-1279.

use crate::argparse::{Command, Kind, Option_, Program, append, flag, selector, value};
use crate::bootstrap;

const fn command(name: &'static str, about: &'static str, options: &'static [Option_]) -> Command {
    Command { name, about, options, exclusive: &[] }
}

const FROM: Option_ = selector("from", "", "The source's brokers, as host:port separated by commas.");
const FILE: Option_ = value("mirror-config", "", "Properties file with the login for the source, and other settings.");
const INCLUDE: Option_ = selector("topics", "", "The topics to copy, as regular expressions separated by commas.");
const EXCLUDE: Option_ = selector("exclude", "", "The topics to leave out.");
const GROUPS: Option_ = selector("groups", "", "The groups whose offsets are copied. The default is all.");
const ACLS: Option_ = selector("acls", "", "The resource names whose ACLs are copied. Without a value it selects all.");
const TOPICS: Option_ =
    selector("topics", "", "Limits the command to the topics that match these regular expressions.");
const TIMEOUT: Option_ = value("timeout", "", "The seconds to wait. The default is 60, and 120 for a failback.");
const JSON: Option_ = flag("json", "", "Prints one JSON object per mirror.");
const FAILED: Option_ = flag("failed", "", "Shows only what has a problem.");

pub(crate) const PROGRAM: Program = Program {
    name: "mirror",
    about: "Keeps copies of another cluster's topics with the same offsets. --bootstrap-server is the cluster with the copies.",
    examples: &[
        "zwirn mirror create dr --from old:9092 --topics 'orders.*'",
        "zwirn mirror describe dr",
        "zwirn mirror switchover dr",
        "zwirn mirror --describe --mirror dr",
    ],
    options: &[
        bootstrap::SERVER,
        value("command-config", "", "Properties file for the client. The other cluster never gets this login."),
        selector("mirror", "", "The mirror's name; the option name may be omitted."),
    ],
    commands: &[
        command("create", "Starts a mirror.", &[FROM, FILE, INCLUDE, EXCLUDE, GROUPS, ACLS]),
        command("list", "Shows the mirrors.", &[JSON, FAILED]),
        command("describe", "Shows each partition's state and lag.", &[TOPICS, JSON, FAILED]),
        command(
            "alter",
            "Changes the given settings. A file with security.protocol replaces the whole login.",
            &[FROM, FILE, INCLUDE, EXCLUDE, GROUPS, ACLS, append("delete-config", "", "Removes this setting.")],
        ),
        command("start", "Adds topics to the selection.", &[Option_ { required: true, ..INCLUDE }, EXCLUDE]),
        command("pause", "Stops the copying. The topics stay read-only.", &[TOPICS]),
        command("resume", "Continues the copying.", &[TOPICS]),
        Command {
            name: "switchover",
            about: "Waits until everything is copied, makes the topics writable, and turns a Zwirn source into the mirror.",
            options: &[
                TOPICS,
                TIMEOUT,
                value("source-config", "", "Properties file with this command's login for the source."),
                selector("reverse-from", "", "The address at which the source's brokers reach this cluster."),
                value("reverse-config", "", "Properties file with their login, and other settings of their mirror."),
                flag("no-reverse", "", "Leaves the source's topics read-only without a mirror."),
                flag("cancel", "", "Lets the source accept writes again after an interrupted switchover."),
            ],
            exclusive: &[&["no-reverse", "reverse-from"], &["no-reverse", "reverse-config"]],
        },
        command("failover", "Makes the topics writable without the source. Its flag is --stop.", &[TOPICS, TIMEOUT]),
        command(
            "failback",
            "Runs against the old source, and makes it follow the cluster that has taken over.",
            &[FROM, FILE, TOPICS, TIMEOUT],
        ),
        command("recover", "Lets failed partitions go on.", &[TOPICS, TIMEOUT]),
        command("unfence", "Runs against a source, and ends a switchover whose destination is lost.", &[TOPICS]),
        command("delete", "Forgets a mirror that has no read-only topic. The topics stay.", &[]),
    ],
};

/// Puts the subcommand first, whether it is a word or a flag, and gives the mirror's name its option.
pub(super) fn normalize(args: &[String]) -> Vec<String> {
    let options = || PROGRAM.options.iter().chain(PROGRAM.commands.iter().flat_map(|command| command.options));
    let (mut action, mut rest, mut args) = (None, Vec::new(), args.iter().peekable());
    while let Some(arg) = args.next() {
        let long = if arg == "--stop" { Some("failover") } else { arg.strip_prefix("--") };
        let is_word = !arg.starts_with('-');
        if action.is_none() && (is_word || PROGRAM.commands.iter().any(|command| long == Some(command.name))) {
            action = Some(long.unwrap_or(arg).to_owned());
        } else if is_word {
            rest.push(format!("--mirror={arg}"));
        } else {
            let takes_value = options().any(|option| option.kind != Kind::Flag && long == Some(option.long));
            let value = args.next_if(|next| takes_value && !next.starts_with('-')).map(String::as_str);
            let value = value.or((long == Some(ACLS.long)).then_some(".*"));
            rest.push(value.map_or(arg.clone(), |value| format!("{arg}={value}")));
        }
    }
    action.into_iter().chain(rest).collect()
}
