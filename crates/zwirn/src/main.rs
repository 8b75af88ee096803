//! The binary: the broker, Kafka's tools, the demo and the development cluster.
//!
//! The first argument selects the command. If the binary is called through a link named after one of Kafka's scripts
//! (`kafka-topics.sh`, `kafka-server-start`), it acts as that script.

// The print macros panic on a closed pipe or a full disk, and `say!` and `complain!` do not.
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod allocator;
mod completions;
mod container;
mod demo;
mod dev;
mod help;
mod local;
mod man;
mod page_decoder;
mod platform;
mod rehearse;
mod say;
mod scripts;
mod security;
mod test_cluster;
mod toolbox;

use std::process::ExitCode;

use crate::say::{complain, say};
use tools::profile::Environment;
use tools::terminal::Terminal;

#[global_allocator]
static ALLOCATOR: allocator::Allocator = allocator::Allocator;

fn main() -> ExitCode {
    // This sets environment variables, so it must run before any other thread starts.
    if let Err(why) = tools::apply_jvm_options(&|name| std::env::var(name).ok()) {
        complain!("{why}");
    }
    let mut args = std::env::args_os().map(|arg| arg.to_string_lossy().into_owned());
    let called = args.next().unwrap_or_default();
    let name = called.rsplit('/').next().unwrap_or_default();
    let args: Vec<String> = args.collect();
    if let Some(code) = container::called(&called, &args) {
        return code;
    }
    if (name.starts_with("kafka-") || name == "cub")
        && let Some(code) = dispatch(name, &args, &called)
    {
        return code;
    }
    let args = tools::profile_after_command(args);
    let Some((command, rest)) = args.split_first() else {
        say!("{}", help::overview().trim_end());
        return ExitCode::from(1);
    };
    match dispatch(command, rest, &called) {
        Some(code) => code,
        None => {
            complain!("{}", help::unknown(command).trim_end());
            ExitCode::from(2)
        }
    }
}

/// Calls `work` with this process's variables and development cluster.
fn with_environment<T>(work: impl FnOnce(&Environment<'_>) -> T) -> T {
    work(&Environment { variable: &|name| std::env::var(name).ok(), dev_cluster: &dev::running_cluster })
}

/// `called` is the path by which the program was called, which may be a link.
fn dispatch(command: &str, args: &[String], called: &str) -> Option<ExitCode> {
    match command {
        "help" if !args.is_empty() => return Some(help::explain(args, |name, args| dispatch(name, args, called))),
        "help" | "--help" | "-h" => {
            say!("{}", help::overview().trim_end());
            return Some(ExitCode::SUCCESS);
        }
        "--version" | "-V" | "version" => {
            say!("zwirn {} (Apache Kafka {} protocol)", env!("CARGO_PKG_VERSION"), tools::KAFKA_VERSION);
            return Some(ExitCode::SUCCESS);
        }
        "server" | "kafka-server-start" | "kafka-server-start.sh" => {
            return Some(scripts::server(args, called));
        }
        page_decoder::COMMAND => return Some(page_decoder::run(args)),
        "container" => return Some(container::run(args, called)),
        "kafka-server-stop" | "kafka-server-stop.sh" => return Some(scripts::stop(args)),
        "kafka-run-class" | "kafka-run-class.sh" => {
            return Some(scripts::run_class(args, called, |command, rest| dispatch(command, rest, called)));
        }
        "metrics" => {
            say!("{}", server::metrics_reference().trim_end());
            return Some(ExitCode::SUCCESS);
        }
        "completions" => return Some(completions::run(args)),
        "man" => return Some(man::run(args)),
        "demo" => return Some(demo::run(args)),
        "test-cluster" => return Some(test_cluster::run(args)),
        "dev" => return Some(dev::run(args)),
        "takeover" if args.first().is_some_and(|word| word == "rehearse") => return Some(rehearse::run(&args[1..])),
        _ => {}
    }
    let tool = toolbox::find(command)?;
    // A tool's other threads print warnings, so standard error stays unlocked.
    let (mut out, mut err) = (std::io::stdout().lock(), std::io::stderr());
    let terminal = &mut Terminal { out: &mut out, err: &mut err };
    let code = match command == tool.name {
        true => with_environment(|environment| tool.run(args, environment, terminal)),
        false => tool.run_as_script(args, terminal),
    };
    Some(ExitCode::from(code))
}
