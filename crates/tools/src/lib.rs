//! Native versions of Apache Kafka's command-line tools, with the flags, output, error lines and exit codes of 4.3.1.
//! Each tool is one module, and [`find`] looks a tool up by any of its names.

// The print macros panic on a closed pipe or a full disk.
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod acls;
mod api_versions;
mod argparse;
mod can_stop;
pub mod client;
mod client_metrics;
mod cluster;
mod config;
mod configs;
mod console_consumer;
mod console_producer;
mod consumer_groups;
mod consumer_perf;
pub mod container;
mod cub;
mod dates;
mod delegation_tokens;
mod delete_records;
pub mod dump_log;
mod e2e_latency;
mod features;
pub mod files;
mod get_offsets;
mod groups;
mod java;
mod jopt;
mod leader_election;
mod links;
mod log_dirs;
mod metadata_shell;
mod producer_perf;
pub mod props;
mod quarantine;
mod quorum;
mod quorum_voters;
pub mod random;
mod reassign;
mod replica_verification;
pub mod storage;
mod stored_records;
mod takeover;
pub mod terminal;
mod topics;
mod transactions;
mod verifiable_consumer;
mod verifiable_producer;
pub mod why;

pub use credentials::kerberos::apply_jvm_options;
pub use jopt::KAFKA_VERSION;
use metadata::config::NodeConfig;
use terminal::Terminal;

/// Prepares a server's directories before it opens them. Returns log lines, or the reason why it must not start.
pub fn before_start(config: &NodeConfig) -> Result<Vec<String>, String> {
    let taken_over = takeover::before_start(config)?;
    Ok(storage::restore::at_start(config).into_iter().chain(taken_over).collect())
}

pub struct Tool {
    /// The subcommand name.
    pub name: &'static str,
    /// The name of Kafka's script without `.sh`, or empty if there is none.
    pub script: &'static str,
    pub about: &'static str,
    pub main: fn(&[String], &mut Terminal<'_>) -> u8,
}

const fn tool(
    name: &'static str,
    script: &'static str,
    about: &'static str,
    main: fn(&[String], &mut Terminal<'_>) -> u8,
) -> Tool {
    Tool { name, script, about, main }
}

pub const TOOLS: &[Tool] = &[
    tool("topics", "kafka-topics", "create, list, describe, alter and delete topics", topics::main),
    tool("storage", "kafka-storage", "format, inspect and check a node's directories", storage::main),
    tool("console-producer", "kafka-console-producer", "send lines as records", console_producer::main),
    tool("console-consumer", "kafka-console-consumer", "print records", console_consumer::main),
    tool(
        "consumer-groups",
        "kafka-consumer-groups",
        "show consumer groups and their lag, and reset offsets",
        consumer_groups::main,
    ),
    tool("groups", "kafka-groups", "list groups of every type", groups::main),
    tool("get-offsets", "kafka-get-offsets", "show offsets of partitions", get_offsets::main),
    tool("metadata-quorum", "kafka-metadata-quorum", "show and change the controller quorum", quorum::main),
    tool("cluster", "kafka-cluster", "show the cluster's id and nodes", cluster::main),
    tool(
        "broker-api-versions",
        "kafka-broker-api-versions",
        "show the API versions that brokers support",
        api_versions::main,
    ),
    tool(
        "producer-perf-test",
        "kafka-producer-perf-test",
        "measure producer throughput and latency",
        producer_perf::main,
    ),
    tool("consumer-perf-test", "kafka-consumer-perf-test", "measure consumer throughput", consumer_perf::main),
    tool("e2e-latency", "kafka-e2e-latency", "measure end-to-end latency", e2e_latency::main),
    tool(
        "verifiable-producer",
        "kafka-verifiable-producer",
        "produce numbered records and report each result",
        verifiable_producer::main,
    ),
    tool(
        "verifiable-consumer",
        "kafka-verifiable-consumer",
        "consume records and report them as JSON",
        verifiable_consumer::main,
    ),
    tool("dump-log", "kafka-dump-log", "show the files of a partition", dump_log::main),
    tool("configs", "kafka-configs", "show and change configurations", configs::main),
    tool("acls", "kafka-acls", "list, add and remove ACLs", acls::main),
    tool(
        "delegation-tokens",
        "kafka-delegation-tokens",
        "create, renew, expire and describe delegation tokens",
        delegation_tokens::main,
    ),
    tool("features", "kafka-features", "show and change feature levels", features::main),
    tool("log-dirs", "kafka-log-dirs", "show the replicas in brokers' log directories", log_dirs::main),
    tool("delete-records", "kafka-delete-records", "delete the oldest records of partitions", delete_records::main),
    tool(
        "leader-election",
        "kafka-leader-election",
        "trigger preferred or unclean leader elections",
        leader_election::main,
    ),
    tool(
        "transactions",
        "kafka-transactions",
        "show transactions, and find and abort hanging ones",
        transactions::main,
    ),
    tool("client-metrics", "kafka-client-metrics", "manage subscriptions to client metrics", client_metrics::main),
    tool(
        "reassign-partitions",
        "kafka-reassign-partitions",
        "move partitions to other brokers and directories",
        reassign::main,
    ),
    tool("metadata-shell", "kafka-metadata-shell", "browse a metadata log like a file system", metadata_shell::main),
    tool(
        "replica-verification",
        "kafka-replica-verification",
        "compare the replicas of partitions",
        replica_verification::main,
    ),
    tool("why", "", "explain what happened to a topic, a broker or a group", why::main),
    tool("quarantine", "", "list, show, export, replay or purge records that replicas dropped", quarantine::main),
    tool("can-stop", "", "check whether a node can be restarted now", can_stop::main),
    tool("config", "", "explain configuration keys and their effective values", config::main),
    tool("takeover", "", "check whether Apache Kafka nodes can be replaced in place", takeover::main),
    tool("cub", "", "wait until a cluster has its brokers, as scripts for Confluent's images do", cub::main),
    tool("links", "", "create links with the names of Kafka's scripts", links::main),
];

/// By sub-command (`topics`) or by the name of Kafka's script (`kafka-topics`, `kafka-topics.sh`).
pub fn find(name: &str) -> Option<&'static Tool> {
    let bare = name.strip_suffix(".sh").unwrap_or(name);
    TOOLS.iter().find(|tool| tool.name == bare || (!tool.script.is_empty() && tool.script == bare))
}
