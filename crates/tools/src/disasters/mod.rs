//! `zwirn metadata`: the commands of docs/disasters.md.

mod adopt;
mod backup;
mod recover;
mod resume;

use protocol::error::ErrorCode;
use protocol::messages::DescribeClusterRequest;
use protocol::wire::UnknownTags;

use crate::argparse::{Command, Option_, Program, append, flag, required, selector, value};
use crate::bootstrap;
use crate::client::{Client, ClientError, Target};
use crate::terminal::Terminal;

const CONTROLLER_CONFIG: Option_ =
    required("config", "-c", "The controller's configuration file. Its directory must be formatted.");
const CLIENT_CONFIG: Option_ =
    value("command-config", "", "Properties file for the client, which must be a super user.");
const EXECUTE: Option_ = flag("execute", "", "Carries out the plan. Without it, nothing changes.");

pub(crate) const PROGRAM: Program = Program {
    name: "metadata",
    about: "Saves a cluster's metadata, and brings it back after a disaster. See docs/disasters.md.",
    examples: &[
        "zwirn metadata backup --output cluster.backup",
        "zwirn metadata recover --config controller.properties --from copies/broker-1 --from copies/broker-2",
        "zwirn metadata restore --config controller.properties --backup cluster.backup",
        "zwirn metadata adopt --topic orders",
    ],
    options: &[],
    commands: &[
        Command {
            name: "backup",
            about: "Writes the metadata of a running cluster to one file, which only its owner can read.",
            options: &[
                bootstrap::SERVER,
                CLIENT_CONFIG,
                required("output", "", "The file to write. It must not exist."),
            ],
            exclusive: &[],
        },
        Command {
            name: "recover",
            about: "Prepares a stopped controller to start from the newest copy of the metadata that a node has.",
            options: &[
                CONTROLLER_CONFIG,
                append(
                    "from",
                    "",
                    "A node's metadata.log.dir, or a copy of its meta.properties and __cluster_metadata-0. May be repeated.",
                ),
                flag("hold", "", "Treats the copy like a backup: no partition has a leader until the resume command."),
                EXECUTE,
            ],
            exclusive: &[],
        },
        Command {
            name: "restore",
            about: "Prepares a stopped controller to start from a backup. Use it only if no node has a copy.",
            options: &[
                CONTROLLER_CONFIG,
                required("backup", "", "The file that the backup command has written."),
                EXECUTE,
            ],
            exclusive: &[],
        },
        Command {
            name: "adopt",
            about: "Lists the logs that brokers have renamed to -stray, or makes those of one topic its partitions again.",
            options: &[
                bootstrap::SERVER,
                CLIENT_CONFIG,
                selector("topic", "", "The topic whose logs are adopted."),
                selector("topic-id", "", "Chooses among several topics that had this name."),
                value("new-name", "", "Adopts the logs under another name, if a new topic has taken theirs."),
                value(
                    "partitions",
                    "",
                    "The number of partitions that the topic had, if the logs of the last ones are lost.",
                ),
                append(
                    "topic-config",
                    "",
                    "A setting of the topic as KEY=VALUE. May be repeated. By default no record expires.",
                ),
                EXECUTE,
            ],
            exclusive: &[],
        },
        Command {
            name: "resume",
            about: "Ends a restore, or a recovery with --hold. The partitions elect their leaders, and retention applies again.",
            options: &[bootstrap::SERVER, CLIENT_CONFIG, EXECUTE],
            exclusive: &[],
        },
    ],
};

pub fn main(args: &[String], terminal: &mut Terminal<'_>) -> u8 {
    let parsed = match PROGRAM.parse(args, terminal) {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };
    let result = match parsed.command {
        "recover" if !parsed.has("from") => return PROGRAM.refuse(args, "argument --from is required", terminal),
        "adopt" if parsed.has("execute") && !parsed.has("topic") => {
            return PROGRAM.refuse(args, "argument --topic is required with --execute", terminal);
        }
        "adopt" => adopt::run(&parsed, terminal),
        "resume" => resume::run(&parsed, terminal),
        "backup" => backup::run(&parsed, terminal),
        _ => recover::run(&parsed, terminal),
    };
    result.map_or_else(
        |message| {
            terminal.error(format_args!("metadata: error: {message}"));
            1
        },
        |()| 0,
    )
}

/// Sends an empty tagged field to a broker, and returns that field of its response.
fn ask(client: &mut Client, broker: i32, tag: u32) -> Result<Vec<u8>, ClientError> {
    let build = |_: i16| DescribeClusterRequest { unknown_tags: UnknownTags::one(tag, &[]), ..Default::default() };
    let answer = client.once(Target::Broker(broker), build)?;
    let response = answer.get()?;
    if response.error_code != 0 {
        return Err(ClientError::server(ErrorCode::from_i16(response.error_code), response.error_message.as_deref()));
    }
    let field = response.unknown_tags.get(tag).map(<[u8]>::to_vec);
    field.ok_or_else(|| ClientError::Unsupported("it runs Apache Kafka or an older Zwirn".to_owned()))
}

/// The ids of all registered brokers, fenced or not. Those without the client's listener come last, and a request to them fails.
fn registered_brokers(client: &mut Client) -> Result<Vec<i32>, String> {
    let cluster = client.describe_cluster(true).map_err(|error| error.to_string())?;
    Ok([client.learn(&cluster.nodes), cluster.unlisted.into_keys().collect()].concat())
}
