//! `zwirn takeover rehearse`: starts three Apache Kafka nodes from the user's jars, replaces each with Zwirn and
//! switches back, while a producer writes and a group reads. It prints each step and a summary.

mod group;
mod java;
mod steps;

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use crate::say::{complain, say};
use steps::Rehearsal;

const HELP: &str = "\
zwirn takeover rehearse --kafka-libs DIR [--dir WORK]

Starts three nodes of Apache Kafka on this machine, replaces each of them by Zwirn on the same directories and puts
Apache Kafka back, while an idempotent producer writes and a consumer group reads. It then checks every record.
It touches no existing cluster, and needs a minute or two and a gigabyte of memory.

  --kafka-libs DIR   the directory with Apache Kafka's jars: libs of its distribution
  --dir WORK         a new or empty working directory, which is kept at the end (default: a temporary one)

Java comes from JAVA_HOME or the PATH. Ctrl-C stops everything and cleans up.
";

struct Args {
    libs: PathBuf,
    dir: Option<PathBuf>,
}

pub fn run(args: &[String]) -> ExitCode {
    if args.iter().any(|arg| arg == "--help" || arg == "-h") {
        say!("{}", HELP.trim_end());
        return ExitCode::SUCCESS;
    }
    if args.first().is_some_and(|arg| arg == java::BECOME) {
        complain!("zwirn takeover rehearse: {}", java::become_program(&args[1..]));
        return ExitCode::FAILURE;
    }
    let args = match parse(args) {
        Ok(args) => args,
        Err(message) => {
            complain!("zwirn takeover rehearse: {message}\n\n{}", HELP.trim_end());
            return ExitCode::from(2);
        }
    };
    match begin(&args).and_then(|mut rehearsal| run_steps(&mut rehearsal, args.dir.is_some())) {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            complain!("zwirn takeover rehearse: {why}");
            ExitCode::FAILURE
        }
    }
}

fn parse(args: &[String]) -> Result<Args, String> {
    let (mut libs, mut dir) = (None, None);
    let mut args = args.iter();
    while let Some(arg) = args.next() {
        let (name, attached) = match arg.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (arg.as_str(), None),
        };
        let place = match name {
            "--kafka-libs" => &mut libs,
            "--dir" => &mut dir,
            _ => return Err(format!("unknown argument {arg}")),
        };
        let value = attached.or_else(|| args.next().cloned()).ok_or_else(|| format!("{name} needs a value"))?;
        *place = Some(PathBuf::from(value));
    }
    Ok(Args { libs: libs.ok_or("--kafka-libs is missing")?, dir })
}

fn begin(args: &Args) -> Result<Rehearsal, String> {
    let stop = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM, SIGHUP] {
        // A second signal ends this process at once, and the nodes then stop too.
        let caught = signal_hook::flag::register_conditional_default(signal, stop.clone())
            .and_then(|_| signal_hook::flag::register(signal, stop.clone()));
        caught.map_err(|error| format!("signals cannot be caught: {error}"))?;
    }
    let temporary = || std::env::temp_dir().join(format!("zwirn-rehearsal-{}", std::process::id()));
    let dir = args.dir.clone().unwrap_or_else(temporary);
    let dir = std::path::absolute(&dir).map_err(|error| format!("{}: {error}", dir.display()))?;
    if std::fs::read_dir(&dir).is_ok_and(|mut entries| entries.next().is_some()) {
        return Err(format!("{} is not empty", dir.display()));
    }
    std::fs::create_dir_all(&dir).map_err(|error| format!("{}: {error}", dir.display()))?;
    Rehearsal::new(&args.libs, dir, stop)
}

/// Runs the rehearsal and stops all nodes, whether or not it succeeds.
fn run_steps(rehearsal: &mut Rehearsal, keep: bool) -> Result<(), String> {
    let result = rehearsal.run_steps();
    let stopped = rehearsal.cluster.stop_all(Duration::from_secs(30));
    let dir = rehearsal.cluster.dir.clone();
    match result.and(stopped) {
        Ok(()) if keep => {
            say!("\nData and logs are kept in {}", dir.display());
            Ok(())
        }
        Ok(()) => {
            std::fs::remove_dir_all(&dir).map_err(|error| format!("{} cannot be removed: {error}", dir.display()))
        }
        Err(why) => Err(format!("{why}\nAll nodes are stopped; their data and logs are kept in {}", dir.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line() {
        let parsed = |text: &str| parse(&text.split_whitespace().map(str::to_owned).collect::<Vec<_>>());
        let args = parsed("--kafka-libs=/opt/kafka/libs --dir work").unwrap();
        assert_eq!((args.libs, args.dir), (PathBuf::from("/opt/kafka/libs"), Some(PathBuf::from("work"))));
        assert!(parsed("--dir work").is_err() && parsed("--kafka-libs").is_err() && parsed("--libs x").is_err());
    }
}
