//! `zwirn dev`: runs a development cluster in the foreground, and controls it from a second terminal.

mod cluster_dir;
mod control;
mod status;
mod supervisor;

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::ExitCode;

use tools::profile::Endpoint;

use crate::say::{complain, say};
use crate::security::{CLIENT, ClusterSecurity};
use cluster_dir::ClusterDir;

pub const HELP: &str = "\
zwirn dev [--secure] [--tiered] [--brokers 3] [--port 9092] [--dir .zwirn | --ephemeral]

Runs a cluster in the foreground until Ctrl-C. Clients connect to ports 9092, 9192, 9292, …; the data stays in
./.zwirn for the next time. In the same directory, zwirn's commands find the cluster without an address, and these
control it:

  zwirn dev status       show the nodes, and whether all partitions are in sync
  zwirn dev kill N       crash node N with kill -9
  zwirn dev pause N      freeze node N; its connections stay open
  zwirn dev resume N     continue a paused node
  zwirn dev restart N    stop node N if it runs, start it, and wait until it serves
  zwirn dev stop         stop the cluster
  zwirn dev purge        stop the cluster and remove its data

  --secure        require logins: create certificates, users and ACLs, and print a client's properties
  --tiered        enable tiered storage, with a folder in the data directory as the store
  --brokers N     the number of nodes, 1 to 9 (default 3)
  --port P        the first node's port (default 9092); each further node adds 100. A node's controller
                  listens on the next port, and its page on the one after that
  --dir DIR       the data directory (default ./.zwirn)
  --ephemeral     keep the data in a temporary directory, and remove it at the end
";

const BROKERS_MAX: i32 = 9;
const DEFAULT_PORT: u16 = 9092;
pub const PORT_STEP: u16 = 100;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    Run,
    Status,
    Kill(i32),
    Pause(i32),
    Resume(i32),
    Restart(i32),
    Stop,
    Purge,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Args {
    action: Action,
    /// The default is the size of the directory's cluster, or three for a new one.
    brokers: Option<i32>,
    port: Option<u16>,
    dir: Option<PathBuf>,
    ephemeral: bool,
    secure: bool,
    tiered: bool,
}

pub fn run(args: &[String]) -> ExitCode {
    if args.iter().any(|arg| arg == "--help" || arg == "-h") {
        say!("{}", HELP.trim_end());
        return ExitCode::SUCCESS;
    }
    let args = match parse(args) {
        Ok(args) => args,
        Err(message) => {
            complain!("zwirn dev: {message}\n\n{}", HELP.trim_end());
            return ExitCode::from(2);
        }
    };
    let place = ClusterDir::of(args.dir.clone(), args.ephemeral);
    let result = check_port(&args).and_then(|()| match args.action {
        Action::Run => supervisor::run(&args, place),
        Action::Status => status::show(&place.existing()),
        Action::Kill(id) => control::ask(&place.existing(), &format!("kill {id}")),
        Action::Pause(id) => control::ask(&place.existing(), &format!("pause {id}")),
        Action::Resume(id) => control::ask(&place.existing(), &format!("resume {id}")),
        Action::Restart(id) => restart(&place.existing(), id),
        Action::Stop => control::ask(&place.existing(), "stop"),
        Action::Purge => place.existing().purge(),
    });
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(message) => {
            complain!("zwirn dev: {message}");
            ExitCode::FAILURE
        }
    }
}

/// The directory selects the cluster. A command with another cluster's port was probably not meant for it.
fn check_port(args: &Args) -> Result<(), String> {
    let Some(port) = args.port.filter(|_| args.action != Action::Run) else { return Ok(()) };
    let place = ClusterDir::of(args.dir.clone(), args.ephemeral).existing();
    match place.known() {
        Ok(Some(known)) if known.port != port => Err(format!(
            "the cluster in {} has port {}, not {port}; --dir selects another cluster",
            place.dir.display(),
            known.port
        )),
        _ => Ok(()),
    }
}

/// This process waits for the node, so that the supervisor can execute other commands meanwhile.
fn restart(place: &ClusterDir, id: i32) -> Result<(), String> {
    control::ask(place, &format!("restart {id}"))?;
    status::wait_until_serving(place, id)
}

/// Returns the address and the login of the cluster that `zwirn dev status` would show, if it runs and belongs to this user.
pub fn running_cluster() -> Option<Endpoint> {
    let place = ClusterDir::of(None, false).existing();
    let is_own = std::fs::metadata(&place.dir).ok()?.uid() == rustix::process::geteuid().as_raw();
    let known = place.known().ok().flatten().filter(|_| is_own)?;
    let servers = status::running_servers(&place)?;
    let security = known.passwords.map(|passwords| ClusterSecurity::new(&place.dir, passwords));
    let config = security.map(|security| security.client_file(CLIENT).display().to_string());
    Some(Endpoint { servers: Some(servers), config })
}

fn parse(args: &[String]) -> Result<Args, String> {
    let mut out = Args {
        action: Action::Run,
        brokers: None,
        port: None,
        dir: None,
        ephemeral: false,
        secure: false,
        tiered: false,
    };
    let mut words = Vec::new();
    let mut args = args.iter();
    while let Some(arg) = args.next() {
        let (name, attached) = match arg.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (arg.as_str(), None),
        };
        let mut value = || attached.clone().or_else(|| args.next().cloned()).ok_or(format!("{name} needs a value"));
        match name {
            "--brokers" => {
                let text = value()?;
                let count = text.parse().ok().filter(|count| (1..=BROKERS_MAX).contains(count));
                out.brokers = Some(count.ok_or(format!("--brokers {text}: give a number from 1 to {BROKERS_MAX}"))?);
            }
            "--port" => {
                let text = value()?;
                let highest = u16::MAX - PORT_STEP * BROKERS_MAX as u16;
                let port = text.parse().ok().filter(|port| (1..=highest).contains(port));
                out.port = Some(port.ok_or(format!("--port {text}: give a number from 1 to {highest}"))?);
            }
            "--dir" => out.dir = Some(PathBuf::from(value()?)),
            "--ephemeral" => out.ephemeral = true,
            "--secure" => out.secure = true,
            "--tiered" => out.tiered = true,
            _ if name.starts_with('-') => return Err(format!("unknown option {name}")),
            _ => words.push(arg.as_str()),
        }
    }
    let id = |text: &str| text.parse::<i32>().map_err(|_| format!("{text} is not a node id"));
    out.action = match words.as_slice() {
        [] => Action::Run,
        ["status"] => Action::Status,
        ["kill", n] => Action::Kill(id(n)?),
        ["pause", n] => Action::Pause(id(n)?),
        ["resume", n] => Action::Resume(id(n)?),
        ["restart", n] => Action::Restart(id(n)?),
        ["stop"] => Action::Stop,
        ["purge"] => Action::Purge,
        [verb @ ("kill" | "pause" | "resume" | "restart")] => return Err(format!("{verb} needs a node id")),
        other => return Err(format!("unknown command {}", other.join(" "))),
    };
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Result<Args, String> {
        parse(&text.split_whitespace().map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn the_command_line() {
        assert_eq!(parsed("").unwrap().action, Action::Run);
        assert_eq!(parsed("kill 2").unwrap().action, Action::Kill(2));
        assert_eq!(parsed("--brokers=5 --port 1000").unwrap().brokers, Some(5));
        assert!(parsed("kill").is_err() && parsed("kill x").is_err() && parsed("--brokers 0").is_err());
        assert!(parsed("--port 65500").is_err() && parsed("--foo").is_err() && parsed("kil 2").is_err());
    }
}
