//! The repository's development commands: `cargo xtask <command>`.

mod bench;
mod ci;
mod codegen;
mod deny;
mod fuzz;
mod hot_paths;
mod lanes;
mod lint;
mod package;
mod platforms;
mod report;
mod tidy;

use std::path::PathBuf;
use std::process::ExitCode;

use acceptance::{
    clients, compaction, conversations, damage, dump_log, jars, kafka_tests, metric_names, oracle,
    random_conversations, stories, takeover, tools,
};

const USAGE: &str = "\
usage: cargo xtask <command>
  test [--long] [--only STAGE]... [--fail-on-skip [--allow-skip STAGE]...]
                          everything CI runs; --long adds the long stages, --only runs just these stages,
                          --fail-on-skip fails if a stage lacks a prerequisite
  lint                    linters and type checkers on new Python, TypeScript and JavaScript files
  tidy [--write]          layers, forbidden calls, lengths, differences; --write renews what is generated from the code
  codegen [--check]       the messages of crates/protocol from their schema
  jars [--version X]...   Apache Kafka's jars into target/kafka or target/kafka-X, for tests and comparisons
  oracle [--values N] [--seed S] [--only MESSAGE]
                          Kafka's own classes and our codec have to make the same of the same bytes
  compaction [--rounds N] [--seed N]
                          the same logs compacted by Kafka's cleaner and by ours
  conversations [NAME]... the same requests to Apache Kafka and to Zwirn, and the answers compared
  random-conversations [--seeds N] [--seed N] [--steps N] [--only KIND]...
                          the same for what groups' members and transactional producers ask for at random
  dump-log [DIR]          dump-log of Apache Kafka and of Zwirn on the recorded files, or those below DIR
  clients [--against zwirn|kafka] [--short] [NAME]...
                          real clients of many languages, while a broker is killed and comes back
  logins [NAME]...        real clients log in over TLS by every mechanism that they have, write and read
  tools [--broker HOST:PORT] [NAME]...
                          the command-line tools of Apache Kafka and of Zwirn, and what they say compared
  kafka-tests [--against zwirn|kafka] [--only CLASS[#METHOD]]...
                          Apache Kafka's own integration tests, with Zwirn's processes for its brokers
  metric-names NAMES RULES.yml [--exporter VERSION]
                          compares zwirn.metrics.names=NAMES with what the JMX exporter and these rules make of Apache Kafka
  package NAME            builds a container image or a package; without a name it lists them
  compose FILE...         starts the Kafka services of compose files with Zwirn's image, and has a client write and read
  deny                    licences and advisories, by cargo-deny
  fuzz [TARGET]... [--seconds N]
                          libFuzzer on what comes from sockets and disks; needs cargo-fuzz and a nightly toolchain
  hot-paths [--write]     instructions that a node needs for a request, compared with those of xtask/instructions.txt
  damage [--seed N] [--rounds N]
                          Zwirn and Apache Kafka start on copies of damaged logs; Zwirn must keep every intact record
  swap [--steps N] [--seed N]
                          nodes of Apache Kafka and of Zwirn take each other's places, at random, under a producer
  takeover [--versions X,…] [--minutes M] [--seed N] [--only ROUND] [--control]
                          a live cluster of Apache Kafka becomes one of Zwirn and goes back, node by node, under load
  bench [NAME]... [--quick] [--rounds N] [--seconds N] [--partitions N] [--write]
                          Apache Kafka, Zwirn, and the least program that does the same, under the same workloads: a page,
                          which --write puts into docs; --quick takes more than seven minutes
  bench produce [--seconds N] [--pairs N] [--only kafka|zwirn]
                          produce with RF=3 and acks=all: Apache Kafka against Zwirn
  bench groups|transactions [--seconds N] [--pairs N] [--groups N] [--only kafka|zwirn]
                          the coordinators: rebalances, idle groups, commits, transactions, fail-over
  bench failover [--kills N] [--kafka-kills N] [--partitions N,…] [--deeds LIST] [--clients LIST] [--only kafka|zwirn]
                          what a killed broker costs real clients that produce, commit offsets, or commit transactions
  bench secured [--seconds N] [--pairs N] [--only kafka|zwirn]
                          what TLS costs, and what others notice of a thousand clients that connect at once
  bench cores [--seconds N] [--only kafka|zwirn] [--write]
                          what one node gives with one processor, with two, and so on
  bench scale [--partitions N] [--connections N] [--groups N] [--only kafka|zwirn] [--write]
                          many of all three: what they need at rest, starts, a killed node, a rolling restart
  bench sustained [--minutes N] [--only kafka|zwirn] [--write]
                          the same load for half an hour, with retention, compaction, and a reader of old records";

fn main() -> ExitCode {
    let root = PathBuf::from(env!("CARGO_MANIFEST_DIR")).parent().expect("xtask is in the workspace").to_owned();
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let result = match args[..] {
        ["test", ref rest @ ..] => ci::run(&root, rest),
        [lanes::CHILD_COMMAND, name] => ci::run_as_child(&root, name),
        ["lint"] => ci::run(&root, &["--only", "lint", "--fail-on-skip"]),
        ["tidy"] => tidy::run(&root, false),
        ["tidy", "--write"] => tidy::run(&root, true),
        ["codegen"] => codegen::run(&root, false),
        ["codegen", "--check"] => codegen::run(&root, true),
        ["jars", ref rest @ ..] => jars::run(&root, rest),
        ["oracle", ref rest @ ..] => oracle::run(&root, rest),
        ["compaction", ref rest @ ..] => compaction::run(&root, rest),
        ["conversations", ref names @ ..] => conversations::run(&root, names),
        ["random-conversations", ref rest @ ..] => random_conversations::run(&root, rest),
        ["dump-log", ref rest @ ..] => dump_log::run(&root, rest),
        ["clients", ref rest @ ..] => clients::run(&root, rest),
        ["logins", ref names @ ..] => clients::logins::run(&root, names),
        ["tools", ref rest @ ..] => tools::run(&root, rest),
        ["kafka-tests", ref rest @ ..] => kafka_tests::run(&root, rest),
        ["metric-names", ref rest @ ..] => metric_names::run(&root, rest),
        ["package", ref rest @ ..] => package::run(&root, rest),
        ["compose", ref files @ ..] if !files.is_empty() => package::compose(&root, files),
        ["deny"] => ci::run(&root, &["--only", "deny", "--only", "advisories", "--fail-on-skip"]),
        ["hot-paths"] => hot_paths::run(&root, false),
        ["hot-paths", "--write"] => hot_paths::run(&root, true),
        ["fuzz", ref rest @ ..] => fuzz::run(&root, rest),
        ["damage", ref rest @ ..] => damage::run(&root, rest),
        ["swap", ref rest @ ..] => stories::swap(&root, rest),
        ["takeover", ref rest @ ..] => takeover::run(&root, rest),
        ["bench", ref rest @ ..] => bench::run(&root, rest),
        _ => Err(USAGE.to_owned()),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(message) => {
            eprintln!("{message}");
            ExitCode::FAILURE
        }
    }
}
