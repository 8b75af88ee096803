//! The command line of `zwirn server`.

use std::net::SocketAddr;
use std::path::PathBuf;

use crate::logging::LogFormat;

pub const USAGE: &str = "\
Runs a broker, a controller or both, as the configuration file says.

Usage: zwirn server [-daemon] FILE [--override KEY=VALUE]...
         [--http-listen HOST:PORT] [--log-format text|json] [--log-level LEVEL]
         [--audit-log FILE] [--check | --check-start]

  FILE                    server.properties, as Apache Kafka 4.4 reads it
  -daemon                 runs in the background and logs to $LOG_DIR/kafkaServer.out
  --override KEY=VALUE    overrides one key of the file; may be repeated
  --http-listen ADDRESS   serves /healthz, /readyz, /can-stop, /metrics and a page, for example on 127.0.0.1:9404
  --log-format FORMAT     text (default) or json
  --log-level LEVEL       error, warn, info (default), debug or trace; ZWIRN_LOG sets it too
  --audit-log FILE        writes the authorizer's decisions to FILE (kafka.authorizer.logger)
  --check                 checks the configuration and exits
  --check-start           also checks the directories, and only warns of contradictory settings if the node has run before
  --version               prints the version and exits";

#[derive(Debug)]
pub struct Args {
    pub file: String,
    pub overrides: Vec<(String, String)>,
    pub http_listen: Option<SocketAddr>,
    pub log_format: LogFormat,
    pub log_level: Option<String>,
    pub audit_log: Option<PathBuf>,
    pub check: bool,
    /// Contradictory settings are refused even if the node has run before.
    pub is_strict: bool,
}

pub enum Command {
    Run(Args),
    /// The caller prints this text and exits.
    Print(String),
}

pub fn parse(args: &[String]) -> Result<Command, String> {
    let mut file = None;
    let mut parsed = Args {
        file: String::new(),
        overrides: Vec::new(),
        http_listen: None,
        log_format: LogFormat::Text,
        log_level: None,
        audit_log: None,
        check: false,
        is_strict: false,
    };
    let mut rest = args.iter();
    while let Some(arg) = rest.next() {
        let (name, inline) = match arg.split_once('=') {
            Some((name, value)) if name.starts_with("--") => (name, Some(value.to_owned())),
            _ => (arg.as_str(), None),
        };
        let mut value = || {
            inline.clone().or_else(|| rest.next().cloned()).ok_or_else(|| format!("{name} needs a value; see --help"))
        };
        match name {
            "--help" | "-h" => return Ok(Command::Print(USAGE.to_owned())),
            "--version" => return Ok(Command::Print(env!("CARGO_PKG_VERSION").to_owned())),
            "--check" => (parsed.check, parsed.is_strict) = (true, true),
            "--check-start" => parsed.check = true,
            "--override" => {
                let value = value()?;
                let (key, value) =
                    value.split_once('=').ok_or_else(|| format!("--override {value} is not KEY=VALUE"))?;
                parsed.overrides.push((key.trim().to_owned(), value.to_owned()));
            }
            "--http-listen" => {
                let value = value()?;
                let address =
                    value.strip_prefix("localhost:").map_or(value.clone(), |port| format!("127.0.0.1:{port}"));
                let address = address.parse().map_err(|_| {
                    format!("--http-listen {value} is not an IP address and a port, for example 127.0.0.1:9404")
                })?;
                parsed.http_listen = Some(address);
            }
            "--log-format" => {
                parsed.log_format = match value()?.as_str() {
                    "text" => LogFormat::Text,
                    "json" => LogFormat::Json,
                    other => return Err(format!("--log-format {other} is neither text nor json")),
                }
            }
            "--audit-log" => parsed.audit_log = Some(value()?.into()),
            "--log-level" => parsed.log_level = Some(value()?),
            _ if name.starts_with('-') => return Err(format!("{arg} is not an option of zwirn server; see --help")),
            _ if file.is_none() => file = Some(arg.clone()),
            _ => return Err(format!("{arg}: only one configuration file can be given; see --help")),
        }
    }
    parsed.file = file.ok_or_else(|| format!("a configuration file is missing\n\n{USAGE}"))?;
    Ok(Command::Run(parsed))
}
