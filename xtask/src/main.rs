//! The repository's development commands: `cargo xtask <command>`.

mod bench;
mod ci;
mod codegen;
mod deny;
mod fuzz;
mod hot_paths;
mod lanes;
mod lint;
mod optimize;
mod package;
mod platforms;
mod report;
mod request_work;
mod stores;
mod tidy;
mod turns;
mod unit_tests;

use std::path::PathBuf;
use std::process::ExitCode;

use acceptance::{
    certificates, chaos, clients, compaction, conversations, damage, dump_log, jars, kafka_tests, metric_names, oracle,
    random_conversations, stories, takeover, tools,
};

const USAGE: &str = "\
usage: cargo xtask <command>
  help                    prints this list, and the stages of `test`
  test [--quick [--due]] [--long] [--only STAGE]... [--release] [--fail-on-skip [--allow-skip STAGE]...]
                          runs all stages but the long ones, in parallel
      --quick             only those that need just Rust and a C compiler, on the debug build
      --due               also the others; a slow one runs if its inputs have changed, and otherwise in turn
      --long              also the long ones
      --only STAGE        only these; a story uses the debug build
      --release           all stories use the release build
      --fail-on-skip      a stage that lacks a program fails
  lint                    linters and type checkers on new Python, TypeScript and JavaScript files
  tidy [--write]          checks layers, forbidden calls, lengths and differences; --write updates generated pages
  codegen [--check]       generates the messages of crates/protocol from their schema
  jars [--version X]...   downloads Apache Kafka's jars into target/kafka-X, for tests and comparisons
  oracle [--values N] [--seed S] [--only MESSAGE]
                          checks that Kafka's classes and Zwirn's codec decode the same bytes alike
  certificates [--seed N] checks that Java and Zwirn accept the same generated certificate chains
  compaction [--rounds N] [--seed N]
                          compacts the same logs with Kafka's cleaner and with Zwirn's, and compares the results
  conversations [NAME]... sends the same requests to Apache Kafka and to Zwirn, and compares the responses
  random-conversations [--seeds N] [--seed N] [--steps N] [--only KIND]...
                          does the same with random requests of group members and transactional producers
  dump-log [DIR]          compares Apache Kafka's and Zwirn's dump-log on the recorded files, or those below DIR
  clients [--against zwirn|kafka] [--short] [NAME]...
                          runs real clients in many languages while a broker is killed and restarted
  logins [NAME]...        real clients log in over TLS with every mechanism that they support, then produce and consume
  tools [--broker HOST:PORT] [NAME]...
                          compares the output of Apache Kafka's and Zwirn's command-line tools
  kafka-tests [--against zwirn|kafka] [--only CLASS[#METHOD]]...
                          runs Apache Kafka's own integration tests with Zwirn processes as the brokers
  metric-names NAMES RULES.yml [--exporter VERSION]
                          compares zwirn.metrics.names=NAMES with the JMX exporter's output for Kafka and these rules
  optimize                builds the binary with profile-guided optimization, and prints its path
  package NAME            builds a container image or a package; without a name it lists them
  compose FILE...         starts the Kafka services of compose files with Zwirn's image, and has a client write and read
  deny                    checks licences and advisories with cargo-deny
  fuzz [TARGET]... [--seconds N]
                          runs libFuzzer on network and disk input; needs cargo-fuzz and a nightly toolchain
  hot-paths [--write]     counts a node's instructions per request, and compares them with xtask/instructions.txt
  request-work [TEXT]     counts the instructions of the most expensive requests, and prints those that TEXT selects
  damage [--seed N] [--rounds N]
                          Zwirn and Apache Kafka start on copies of damaged logs; Zwirn must keep every intact record
  chaos [--minutes M] [--seed N] [--against zwirn|kafka] [--faults NAME,…] [--without NAME,…] [--history DIR]
        [--self-test]     combines process, network, disk and clock faults, and checks records and transactions; needs root
  chaos --soak MINUTES    keeps one cluster under those faults, and fails unless its threads, memory and files level off
  swap [--steps N] [--seed N]
                          swaps nodes between Apache Kafka and Zwirn at random while a producer writes
  record-release NAME     stores directories that the binary has written, on which the story releases starts later binaries
  takeover [--versions X,…] [--minutes M] [--seed N] [--only ROUND] [--control]
                          migrates a live Apache Kafka cluster to Zwirn and back, node by node, under load
  bench [NAME]... [--quick] [--rounds N] [--seconds N] [--partitions N]
                          runs the same workloads against Apache Kafka, Zwirn and a minimal baseline program;
                          --quick takes more than seven minutes
  bench all [--from SUBJECT]
                          measures every table of docs/benchmarks.md, in an estimated four hours; needs root
  bench … --write         puts the results into docs/benchmarks.md instead of target/bench
  bench page              fills the tables of docs/benchmarks.md from docs/benchmarks.json
  bench produce [--seconds N] [--pairs N] [--only kafka|zwirn]
                          compares Apache Kafka and Zwirn on produce requests with RF=3 and acks=all
  bench groups|transactions [--seconds N] [--pairs N] [--groups N] [--only kafka|zwirn]
                          measures the coordinators: rebalances, idle groups, commits, transactions, failover
  bench failover [--kills N] [--kafka-kills N] [--partitions N,…] [--deeds LIST] [--clients LIST] [--only kafka|zwirn]
                          measures how long a killed broker stalls real clients' writes, commits and transactions
  bench gray [FAULT]... [--rounds N] [--only kafka|zwirn]
                          measures the cost of frozen and cut-off brokers, slow disks and flipped bits; needs root
  bench client-timeouts [--rounds N] [--only kafka|zwirn]
                          measures how long real clients wait for a frozen or vanished leader; needs root
  bench secured [--seconds N] [--pairs N] [--only kafka|zwirn]
                          measures the cost of TLS, and how a thousand simultaneous connects affect other clients
  bench acls [--pairs N] [--only kafka|zwirn]
                          measures Metadata and Produce requests with 100,000 ACLs and 5,000 topics
  bench neighbours [--elements N] [--rounds N] [--only kafka|zwirn]
                          measures a producer's wait while another client sends each API's most expensive requests
  bench tls [--seconds N] [--rounds N]
                          compares Zwirn's CPU over TLS with that of plain text plus AES
  bench cores [--seconds N] [--rounds N] [--only kafka|zwirn]
                          measures one node's throughput with one CPU, with two, and so on
  bench threads [--seconds N] [--rounds N]
                          compares nodes whose threads use all CPUs with independent nodes on one CPU each
  bench queues [--seconds N] [--backlog MB] [--warm-up SECONDS] [--only kafka|zwirn]
                          share consumers: throughput, CPU, and redelivery after a consumer dies
  bench streams [--session SECONDS] [--warm-up SECONDS] [--only kafka|zwirn]
                          the time until a Kafka Streams application works again after a member or a broker dies
  bench scale [--partitions N] [--connections N] [--groups N] [--only kafka|zwirn]
                          measures idle cost, starts, a killed node and a rolling restart at that scale
  bench capacity [--producer-ids N] [--groups N] [--offsets N] [--transactional-ids N] [--partitions N]
        [--connections N] [--only kafka|zwirn]
                          counts how much of each a node holds in 512 MiB, up to these ceilings
  bench search [--megabytes N] [--people N] [--seconds N] [--rounds N]
                          measures a producer's latency while ten people search 10 GB on the web page
  bench mirror [--rate MB] [--backlog MB] [--seconds N] [--warm-up SECONDS] [--only kafka|zwirn]
                          measures a mirror beside MirrorMaker 2, and the pause of a switchover
  bench tiered [--megabytes N] [--seconds N] [--warm-up SECONDS] [--only kafka|zwirn]
                          measures copying to a file store, reading from it, and a producer's latency meanwhile
  bench sustained [--minutes N] [--flush] [--only kafka|zwirn]
                          runs a constant load for 15 minutes, with retention, compaction and a reader of old records

other commands:
  cargo test              all tests of the product's crates, with the slow groups that `test --quick` leaves out
  cargo run --release -p simulator
                          lists the simulator's suites: seeds, damaged files, crash points, quorum faults and mirrors
  .ci/run [--all]         installs what the stages need, and runs `test --quick --due`, or `test`
  .ci/nightly long|seeds|kafka-tests
                          runs the long stages, a thousand fresh seeds, or all classes of Apache Kafka's tests";

fn main() -> ExitCode {
    let root = PathBuf::from(env!("CARGO_MANIFEST_DIR")).parent().expect("xtask is in the workspace").to_owned();
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let result = match args[..] {
        ["test", ref rest @ ..] => ci::run(&root, rest),
        [lanes::CHILD_COMMAND, name, ref rest @ ..] => ci::run_as_child(&root, name, rest),
        ["help" | "--help" | "-h"] => {
            println!("{USAGE}\n\n{}", ci::help());
            Ok(())
        }
        ["lint"] => ci::run(&root, &["--only", "lint", "--fail-on-skip"]),
        ["tidy"] => tidy::run(&root, false),
        ["tidy", "--write"] => tidy::run(&root, true),
        ["codegen"] => codegen::run(&root, false),
        ["codegen", "--check"] => codegen::run(&root, true),
        ["jars", ref rest @ ..] => jars::run(&root, rest),
        ["oracle", ref rest @ ..] => oracle::run(&root, rest),
        ["certificates", ref rest @ ..] => certificates::run(&root, rest),
        ["compaction", ref rest @ ..] => compaction::run(&root, rest),
        ["conversations", ref names @ ..] => conversations::run(&root, names),
        ["random-conversations", ref rest @ ..] => random_conversations::run(&root, rest),
        ["dump-log", ref rest @ ..] => dump_log::run(&root, rest),
        ["clients", ref rest @ ..] => clients::run(&root, rest),
        ["logins", ref names @ ..] => clients::logins::run(&root, names),
        ["tools", ref rest @ ..] => tools::run(&root, rest),
        ["kafka-tests", ref rest @ ..] => kafka_tests::run(&root, rest),
        ["metric-names", ref rest @ ..] => metric_names::run(&root, rest),
        ["optimize"] => optimize::build(&root).map(|binary| println!("{}", binary.display())),
        ["package", ref rest @ ..] => package::run(&root, rest),
        ["compose", ref files @ ..] if !files.is_empty() => package::compose(&root, files),
        ["deny"] => ci::run(&root, &["--only", "deny", "--only", "advisories", "--fail-on-skip"]),
        ["request-work"] => request_work::run(&root, ""),
        ["request-work", only] => request_work::run(&root, only),
        ["hot-paths"] => hot_paths::run(&root, false),
        ["hot-paths", "--write"] => hot_paths::run(&root, true),
        ["fuzz", ref rest @ ..] => fuzz::run(&root, rest),
        ["damage", ref rest @ ..] => damage::run(&root, rest),
        ["chaos", ref rest @ ..] => chaos::run(&root, rest),
        ["swap", ref rest @ ..] => stories::swap(&root, rest),
        ["record-release", name] => stories::record_release(&root, name),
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
