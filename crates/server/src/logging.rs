//! Formats log lines like Kafka's or as JSON, and filters them by level. `log_output` writes them.

use std::fmt::{self, Write};
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::path::Path;
use std::sync::OnceLock;

use broker::{LogLevel, PartLevel, REQUEST_LOGGER};
use protocol::api::ApiKey;
use protocol::header::decode_request_header;
use protocol::wire::Reader;
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::layer::{Layered, SubscriberExt};
use tracing_subscriber::registry::{LookupSpan, Registry};
use tracing_subscriber::reload;
use tracing_subscriber::util::SubscriberInitExt;

use crate::clock;
use crate::denial_limit::LineFilter;
use crate::log_output::{self, Output};
use crate::log4j;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    Text,
    Json,
}

static FILTER: OnceLock<reload::Handle<Targets, Registry>> = OnceLock::new();

/// `level` is a filter in the syntax of `ZWIRN_LOG`, for example `info` or `warn,raft=debug`. If neither is set,
/// Kafka's log4j settings apply, and are returned too.
pub fn initial_filter(level: Option<&str>) -> Result<(Targets, Option<log4j::LevelSettings>), String> {
    let text = level.map(str::to_owned).or_else(|| std::env::var("ZWIRN_LOG").ok()).filter(|text| !text.is_empty());
    let kafkas = if text.is_none() { log4j::wanted(&|name| std::env::var(name).ok()) } else { None };
    let text = text.or_else(|| kafkas.as_ref().map(log4j::filter)).unwrap_or_else(|| "info".to_owned());
    let filter: Targets = text.parse().map_err(|error| format!("log level {text}: {error}"))?;
    Ok((filter, kafkas))
}

/// With `audit`, the authorizer's lines go only to that file. Returns the levels for the node's loggers.
pub fn init(format: LogFormat, level: Option<&str>, audit: Option<&Path>) -> Result<Vec<PartLevel>, String> {
    let (filter, kafkas) = initial_filter(level)?;
    // As in Kafka's log4j2.yaml, a verbose root level does not turn on the request log.
    let quiet = Targets::new().with_target(REQUEST_LOGGER, Level::WARN).with_default(LevelFilter::OFF);
    let filter = quiet.with_targets(filter.iter()).with_default(filter.default_level().unwrap_or(LevelFilter::OFF));
    let levels = levels(&filter);
    let (filter, handle) = reload::Layer::new(filter);
    let notice = match format {
        LogFormat::Text => notice,
        LogFormat::Json => json_notice,
    };
    let output = log_output::to_stdout(notice).map_err(|error| format!("logging cannot start: {error}"))?;
    let mut layers = vec![
        layer(format, output).with_filter(LineFilter { takes_audit: audit.is_none(), takes_others: true }).boxed(),
    ];
    if let Some(path) = audit {
        let output = log_output::to_file(path, notice);
        let output = output.map_err(|error| format!("--audit-log {}: {error}", path.display()))?;
        layers.push(layer(format, output).with_filter(LineFilter { takes_audit: true, takes_others: false }).boxed());
    }
    let started = tracing_subscriber::registry().with(filter).with(layers).try_init();
    started.map_err(|error| format!("logging cannot start: {error}"))?;
    let _ = FILTER.set(handle);
    if let Some(remark) = kafkas.and_then(|kafkas| kafkas.remark) {
        tracing::info!("{remark}");
    }
    std::panic::set_hook(Box::new(|panic| {
        log_fatal(&panic.to_string());
        // The whole node stops, also in a build whose panics unwind.
        std::process::abort()
    }));
    Ok(levels)
}

/// The registry with the level filter applied.
type Filtered = Layered<reload::Layer<Targets, Registry>, Registry>;

fn layer(format: LogFormat, output: Output) -> Box<dyn Layer<Filtered> + Send + Sync> {
    // The subscriber prints its own errors to stderr, which would panic on a closed pipe.
    let lines = tracing_subscriber::fmt::layer().with_writer(output).log_internal_errors(false);
    match format {
        LogFormat::Text => lines.event_format(Line).boxed(),
        LogFormat::Json => lines.json().flatten_event(true).boxed(),
    }
}

const LEVELS: [(LogLevel, LevelFilter); 7] = [
    (LogLevel::Off, LevelFilter::OFF),
    (LogLevel::Fatal, LevelFilter::OFF),
    (LogLevel::Error, LevelFilter::ERROR),
    (LogLevel::Warn, LevelFilter::WARN),
    (LogLevel::Info, LevelFilter::INFO),
    (LogLevel::Debug, LevelFilter::DEBUG),
    (LogLevel::Trace, LevelFilter::TRACE),
];

fn levels(filter: &Targets) -> Vec<PartLevel> {
    let level = |filter: LevelFilter| LEVELS.iter().find(|(_, other)| *other == filter).map_or(LogLevel::Off, |l| l.0);
    let root = (String::new(), level(filter.default_level().unwrap_or(LevelFilter::OFF)));
    filter.iter().map(|(part, of)| (part.to_owned(), level(of))).chain([root]).collect()
}

/// Replaces the log levels.
pub fn set_levels(parts: &[PartLevel]) {
    let filter = |level: LogLevel| LEVELS.iter().find(|(other, _)| *other == level).map_or(LevelFilter::OFF, |l| l.1);
    let root = parts.iter().rfind(|(part, _)| part.is_empty()).map_or(LevelFilter::OFF, |(_, level)| filter(*level));
    let named = parts.iter().filter(|(part, _)| !part.is_empty()).map(|(part, level)| (part.as_str(), filter(*level)));
    let targets = Targets::new().with_targets(named).with_default(root);
    if let Some(Err(error)) = FILTER.get().map(|handle| handle.reload(targets)) {
        tracing::error!(%error, "log levels cannot be changed");
    }
}

/// Logs an incoming request, for `kafka.request.logger=DEBUG`.
pub fn log_request(peer: IpAddr, frame: &[u8]) {
    if !tracing::enabled!(target: REQUEST_LOGGER, Level::DEBUG) {
        return;
    }
    let Ok(header) = decode_request_header(&mut Reader::new(frame)) else { return };
    let api = ApiKey::try_from(header.request_api_key).map_or("unknown", ApiKey::name);
    let (version, correlation_id) = (header.request_api_version, header.correlation_id);
    let client = header.client_id.as_deref().unwrap_or_default();
    tracing::debug!(target: REQUEST_LOGGER, %peer, client, api, version, correlation_id, bytes = frame.len(), "request");
}

/// Exits at once: the node must answer nothing more, and the exit must not look like a clean shutdown.
pub fn end(why: &str) -> ! {
    log_fatal(why);
    std::process::exit(1)
}

/// Writes the reason for the exit to the log and to standard error. A stalled reader cannot block the exit.
pub fn log_fatal(why: &str) {
    let is_full = why.contains("os error 28");
    let hint = if is_full { ". The disk is full: free some space, or give the node a larger disk" } else { "" };
    tracing::error!("{why}{hint}");
    let text = format!("zwirn server: {why}{hint}\n");
    let (done, written) = std::sync::mpsc::channel();
    let write = move || {
        let _ = io::stderr().write_all(text.as_bytes());
        let _ = done.send(());
    };
    if std::thread::Builder::new().spawn(write).is_ok() {
        let _ = written.recv_timeout(log_output::EXIT_FLUSH_TIMEOUT);
    }
    log_output::finish();
}

fn lost_lines(lost: u64, why: &str) -> String {
    format!("{lost} lines of this log are missing here because it could not be written: {why}")
}

fn notice(lost: u64, why: &str) -> String {
    let time = clock::timestamp(clock::now().wall_ms);
    format!("[{time}] WARN {} ({})\n", lost_lines(lost, why), module_path!())
}

fn json_notice(lost: u64, why: &str) -> String {
    let message = lost_lines(lost, why).replace('\\', "\\\\").replace('"', "\\\"");
    let time = clock::timestamp(clock::now().wall_ms).replace(' ', "T").replace(',', ".");
    format!(r#"{{"timestamp":"{time}Z","level":"WARN","message":"{message}","target":"{}"}}"#, module_path!()) + "\n"
}

/// `[2026-01-31 12:00:00,123] INFO message field=value (target)`
struct Line;

impl<S, N> FormatEvent<S, N> for Line
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(&self, _: &FmtContext<'_, S, N>, mut out: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let metadata = event.metadata();
        let mut fields = Fields::default();
        event.record(&mut fields);
        let time = clock::timestamp(clock::now().wall_ms);
        write!(out, "[{time}] {} ", metadata.level())?;
        // The text contains names chosen by users, and their line breaks must not start a new log line.
        for c in fields.message.chars().chain(fields.rest.chars()) {
            match c {
                c if broker::is_unsafe_in_terminal(c) && c != '\t' => write!(out, "{}", c.escape_default())?,
                c => out.write_char(c)?,
            }
        }
        writeln!(out, " ({})", metadata.target())
    }
}

#[derive(Default)]
struct Fields {
    message: String,
    rest: String,
}

impl Visit for Fields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        // Writing to a string does not fail.
        let _ = match field.name() {
            "message" => write!(self.message, "{value:?}"),
            name => write!(self.rest, " {name}={value:?}"),
        };
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        let _ = match field.name() {
            "message" => write!(self.message, "{value}"),
            name => write!(self.rest, " {name}={value}"),
        };
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn a_client_id_cannot_start_a_line_or_reverse_one() {
        let path = std::env::temp_dir().join(format!("zwirn-log-line-{}", std::process::id()));
        let file = Arc::new(std::fs::File::create(&path).expect("is created"));
        let subscriber = tracing_subscriber::fmt().with_writer(file).event_format(Line).finish();
        tracing::subscriber::with_default(subscriber, || tracing::warn!(client = "a\nb\u{202e}c", "refused"));
        let text = std::fs::read_to_string(&path).expect("is read");
        std::fs::remove_file(&path).expect("is removed");
        assert!(text.ends_with("] WARN refused client=a\\nb\\u{202e}c (server::logging::tests)\n"), "{text}");
    }
}
