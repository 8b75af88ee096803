//! The server: one `broker::Node` with real sockets, disks, clocks and signals.
//!
//! [`run`] starts the node, and `reactor` has the event loop.

// The print macros panic on a closed pipe or a full disk.
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod address_queue;
mod alarm;
mod args;
mod available_memory;
mod channel;
mod channels;
mod client_sockets;
mod clock;
mod complaints;
mod connection_limits;
mod credential_providers;
mod denial_limit;
mod dial;
mod disk_threads;
mod endpoints;
mod frame;
mod handshakes;
mod host_name;
mod http;
mod http_head;
mod ip_family;
mod listening;
mod load_meter;
mod log4j;
mod log_output;
mod logging;
mod metrics;
mod name_cache;
mod node_lock;
mod output;
mod platform;
mod reactor;
mod reload;
mod reservations;
mod secured;
mod shared;
mod signals;
mod sockets;
mod start_check;
mod supervisor;
mod thread_pool;
mod watchdog;
mod workers;
mod writeback;

use std::io::{Read, Write};
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;

use broker::{MemoryBudget, Node};
use metadata::config::{NodeConfig, ProviderInputs, decode_node_properties, decode_text};

pub use crate::args::USAGE;
use crate::args::{Args, Command};
use crate::credential_providers::CredentialProviders;
use crate::endpoints::Endpoints;
use crate::http::Http;
pub use crate::http::{Handoff, HandoffSink};
pub use crate::http_head::RequestHead;
use crate::reactor::{Placement, Resources, Server};
use crate::secured::TlsContexts;
use crate::signals::Signals;
use crate::supervisor::Supervisor;

pub use metrics::reference as metrics_reference;

/// Inspects a configuration's directories before anything is written to them. Returns lines for the log, or the reason
/// why the node must not start.
pub type BeforeStart = fn(&NodeConfig) -> Result<Vec<String>, String>;

/// Runs `zwirn server` until it is stopped. `args` are the arguments after `server`.
pub fn run(args: &[String], before_start: BeforeStart, handoffs: HandoffSink) -> ExitCode {
    let args = match args::parse(args) {
        Ok(Command::Run(args)) => args,
        Ok(Command::Print(text)) => {
            say(&text);
            return ExitCode::SUCCESS;
        }
        Err(message) => return fail(&message),
    };
    match start(&args, before_start, handoffs) {
        Ok(Some(server)) => {
            let code = server.run();
            log_output::finish();
            code
        }
        Ok(None) => ExitCode::SUCCESS,
        Err(message) => fail(&message),
    }
}

fn fail(message: &str) -> ExitCode {
    log_output::finish();
    let _ = writeln!(std::io::stderr(), "zwirn server: {message}");
    ExitCode::FAILURE
}

/// Prints a line, and ignores a closed standard output.
fn say(line: &str) {
    let _ = writeln!(std::io::stdout(), "{line}");
}

/// Returns `None` for `--check`.
fn start(args: &Args, before_start: BeforeStart, handoffs: HandoffSink) -> Result<Option<Server>, String> {
    let bytes = std::fs::read(&args.file).map_err(|error| format!("{}: {error}", args.file))?;
    let text = decode_node_properties(&bytes, &|dir| Path::new(dir).exists());
    let outside =
        ProviderInputs { env: &|name| std::env::var(name).ok(), file: &|path| Ok(decode_text(&std::fs::read(path)?)) };
    let (mut config, warnings) = NodeConfig::from_text_and(&text, &args.file, &args.overrides, Some(&outside))
        .map_err(|errors| errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n  "))?;
    if !config.contradictions.is_empty() && (args.is_strict || is_first_start(&config)) {
        return Err(config.contradictions.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n  "));
    }
    if args.check {
        return check(args, &config, &warnings).map(|()| None);
    }
    let placement = Placement::from_env()?;
    let log_levels = logging::init(args.log_format, args.log_level.as_deref(), args.audit_log.as_deref())?;
    for warning in &warnings {
        tracing::warn!("{warning}");
    }
    // These log warnings, so logging has to start first.
    let (keys, providers) = (TlsContexts::open(&config)?, CredentialProviders::open(&config)?);
    TlsContexts::log_findings(&config);
    for line in before_start(&config)? {
        tracing::info!("{line}");
    }
    let files_max = platform::raise_file_limit();
    if files_max < 10_000 {
        tracing::warn!(files_max, "the limit of open files is low; raise it (ulimit -n) for production");
    }
    host_name::apply(&mut config);
    available_memory::apply(&mut config);
    let here = std::env::current_dir().map_err(|error| format!("no working directory: {error}"))?;
    config.set_work_dir(&here);
    let store = stores::open(&config, MemoryBudget::of(&config).buffer())?;
    let listeners = sockets::bind_listeners(&mut config)?;
    let env = |name: &str| std::env::var(name).ok();
    let mut endpoints = Endpoints::find(args.http_listen, &config.zwirn_http_listen, &env)?;
    let names = metrics::Names::new(&config.zwirn_metrics_names, endpoints.rules().as_deref());
    let http = Http::open(&endpoints.addresses, handoffs)?;
    for listener in &config.listeners {
        tracing::info!("listening on {}", listening::name_of(listener));
    }
    for address in http.local_addresses() {
        let scheme = if config.zwirn_http_tls_listener.is_empty() { "http" } else { "https" };
        tracing::info!("health, metrics and a page on {scheme}://{address}, with the names of {names}");
    }
    for remark in endpoints.remarks {
        tracing::info!("{remark}");
    }
    let config = Arc::new(config);
    let now = clock::now();
    let dirs: Vec<String> = config.log_dirs.iter().map(|dir| dir.display().to_string()).collect();
    let doing = format!("reads and checks the logs in {}", dirs.join(", "));
    let supervisor = Supervisor::new(std::env::var("NOTIFY_SOCKET").ok().as_deref(), doing);
    let disk = Arc::new(writeback::paced_disk(config.zwirn_writeback_bytes));
    let mut node = Node::start(config.clone(), disk, seed(), now).map_err(|error| error.to_string())?;
    store.into_iter().for_each(|store| node.set_remote_store(Arc::new(store)));
    node.set_secret(random().map_err(|error| format!("/dev/urandom: {error}"))?);
    node.set_log_levels(log_levels);
    node.set_http_addresses(http.local_addresses());
    let cannot_start = |error| format!("cannot start: {error}");
    reload::listen(&args.file, &text, &args.overrides).map_err(cannot_start)?;
    let (signals, started_ms) = (Signals::open().map_err(cannot_start)?, now.mono_ms);
    let resources = Resources { config, listeners, http, names, keys, providers, signals, supervisor, started_ms };
    Server::new(node, resources, placement).map(Some).map_err(cannot_start)
}

fn check(args: &Args, config: &NodeConfig, warnings: &[impl std::fmt::Display]) -> Result<(), String> {
    let warn = |warning: &dyn std::fmt::Display| say(&format!("warning: {warning}"));
    let secured = TlsContexts::open(config)?;
    CredentialProviders::open(config)?;
    warnings.iter().for_each(|warning| warn(warning));
    secured.check_for_operator(config)?.iter().for_each(|warning| warn(warning));
    let endpoints = Endpoints::find(args.http_listen, &config.zwirn_http_listen, &|name| std::env::var(name).ok());
    for result in [
        endpoints.and_then(|endpoints| start_check::check_ports(config, &endpoints)),
        stores::open(config, 0).map(drop),
        args.audit_log.as_deref().map_or(Ok(()), start_check::check_audit_log),
        logging::initial_filter(args.log_level.as_deref()).map(drop),
        Placement::from_env().map(drop),
    ] {
        match result {
            // `--check` may run on another machine, which resolves other names and lacks the directories.
            Err(why) if args.is_strict => warn(&why),
            result => result?,
        }
    }
    if !args.is_strict {
        let mut config = config.clone();
        config.set_work_dir(&std::env::current_dir().unwrap_or_default());
        start_check::check_directories(&config)?.iter().for_each(|warning| warn(warning));
    }
    say(&format!("{}: valid for node {}", args.file, config.node_id));
    Ok(())
}

/// Formatting writes no segment of the metadata log. The first start of Zwirn or of Apache Kafka does.
fn is_first_start(config: &NodeConfig) -> bool {
    let entries = std::fs::read_dir(config.metadata_log_dir.join("__cluster_metadata-0")).into_iter().flatten();
    !entries.flatten().any(|entry| entry.path().extension().is_some_and(|extension| extension == "log"))
}

/// Nodes need different seeds, or their election timeouts would collide.
fn seed() -> u64 {
    random().map_or_else(
        |_| clock::now().wall_ms as u64 ^ u64::from(std::process::id()).rotate_left(32),
        u64::from_le_bytes,
    )
}

fn random<const N: usize>() -> std::io::Result<[u8; N]> {
    let mut bytes = [0; N];
    std::fs::File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(bytes)
}
