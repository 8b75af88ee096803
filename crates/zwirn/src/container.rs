//! The first process of a container: makes a configuration of its variables, formats at the first start, and becomes the
//! server, so that signals reach that. As root it first becomes the user whom the volume belongs to.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use rustix::fs::{Access, access};
use rustix::io::Errno;
use rustix::process::geteuid;
use tools::container::{Place, wanted};

use crate::local;
use crate::platform;
use crate::say::{complain, say};

/// The start scripts of other images, whose places are taken by links to this program.
const STARTS: [&str; 4] =
    ["/etc/kafka/docker/run", "/opt/bitnami/scripts/kafka/run.sh", CONFIGURES_AND_STARTS, STARTS_ONLY];
const CONFIGURES_AND_STARTS: &str = "/etc/confluent/docker/run";
const STARTS_ONLY: &str = "/etc/confluent/docker/launch";
/// Test kits add commands to this script, which do their work between the making of the configuration and the start.
const CONFIGURE: &str = "/etc/confluent/docker/configure";
/// What images run before the command that they are given.
const ENTRIES: [&str; 2] = ["/__cacert_entrypoint.sh", "/opt/bitnami/scripts/kafka/entrypoint.sh"];
const CONFIG: &str = "/opt/kafka/config/server.properties";
/// Where images keep data. The first is a volume of the image itself, and so the last to be asked whether it is one.
const DATA: [&str; 4] = ["/var/lib/kafka/data", "/bitnami/kafka/data", "/tmp/kafka-logs", "/tmp/kraft-combined-logs"];
/// What users mount to say how much is logged; the image has no such files.
const LOG4J: [&str; 4] = [
    "/mnt/shared/config/log4j2.yaml",
    "/mnt/shared/config/log4j.properties",
    "/opt/kafka/config/log4j2.yaml",
    "/opt/kafka/config/log4j.properties",
];
const LOG4J_OPTS: &str = "KAFKA_LOG4J_OPTS";
/// Of apache/kafka and confluentinc/cp-kafka, and of bitnami/kafka.
const USERS: [u32; 2] = [1000, 1001];
/// Looked at for their owner. A volume belongs to one user, or has been meddled with at its root.
const ENTRIES_MAX: usize = 100;

/// Does what is wanted of a start script, if this program was called by the name of one.
pub fn called(called: &str, args: &[String]) -> Option<ExitCode> {
    match args {
        [command, rest @ ..] if ENTRIES.contains(&called) => {
            let error = Command::new(command).args(rest).exec();
            complain!("{command}: {error}");
            Some(ExitCode::from(127))
        }
        _ if ENTRIES.contains(&called) || STARTS.contains(&called) => Some(run(args, called)),
        _ => None,
    }
}

const HELP: &str = "\
zwirn container [configure] [NAME=VALUE]...

Runs the node that the environment describes: with the variables and mounted files of the images apache/kafka,
confluentinc/cp-kafka and bitnami/kafka. docs/containers.md says more. After configure it only writes the
server.properties of that node.
";

pub fn run(args: &[String], called: &str) -> ExitCode {
    if args.iter().any(|arg| arg == "--help" || arg == "-h") {
        say!("{}", HELP.trim_end());
        return ExitCode::SUCCESS;
    }
    let result = match called {
        CONFIGURES_AND_STARTS => additions().and_then(|()| start(args, STARTS_ONLY)),
        _ => start(args, called),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            complain!("zwirn container: {why}");
            ExitCode::FAILURE
        }
    }
}

/// Runs [`CONFIGURE`], if somebody has added something to it.
fn additions() -> Result<(), String> {
    let text = fs::read_to_string(CONFIGURE).unwrap_or_default();
    let is_own = |line: &str| line.trim().is_empty() || line.starts_with('#') || line == "zwirn container configure";
    if text.lines().all(is_own) {
        return Ok(());
    }
    let status = Command::new("sh").arg(CONFIGURE).status().map_err(|error| format!("sh: {error}"))?;
    if status.success() { Ok(()) } else { Err(format!("{CONFIGURE}: {status}")) }
}

/// Returns only if nothing but the configuration is wanted.
fn start(args: &[String], called: &str) -> Result<(), String> {
    let again = args;
    let (is_for_others, args) = match args {
        [first, rest @ ..] if first == "configure" => (true, rest),
        _ => (false, args),
    };
    let mounts = mounts();
    let is_mount = |path: &str| mounts.iter().any(|mount| mount == path);
    let place = Place {
        is_bitnami: called.starts_with("/opt/bitnami/"),
        mounted: is_mount(CONFIG).then(|| CONFIG.to_owned()),
        data_dir: &|is_bitnami| data_dir(is_bitnami, &mounts),
    };
    let wanted = wanted(args, &place)?;
    let dirs = wanted.directories();
    let own = local::own_file()?;
    if geteuid().is_root() {
        let usual = USERS[usize::from(wanted.is_bitnami)];
        let (user, group) = owner(&dirs, usual).map_err(|(dir, error)| format!("{}: {error}", dir.display()))?;
        if user != 0 {
            let config_dir = CONFIG.rsplit_once('/').map_or("/", |(dir, _)| dir);
            if !is_mount(config_dir) {
                // Where that fails there is another place for the file.
                let _ = chown(config_dir, Some(user), None);
                let _ = fs::remove_file(CONFIG).or_else(|_| chown(CONFIG, Some(user), None));
            }
            let error = Command::new(own).arg0(called).args(own_args(called)).args(again).uid(user).gid(group).exec();
            return Err(format!("cannot become user {user}: {error}"));
        }
    }
    for remark in &wanted.remarks {
        complain!("zwirn container: {remark}");
    }
    let write = || write(&wanted.properties, is_mount(CONFIG)).map_err(|error| format!("{CONFIG}: {error}"));
    if is_for_others {
        return write().map(drop);
    }
    for dir in &dirs {
        usable(dir)?;
    }
    for line in wanted.format().map_err(explained)? {
        say!("{line}");
    }
    let file = write()?;
    // As a JVM's command line has it, for whoever looks for a broker's process.
    let mut server = Command::new(own);
    server.env("KAFKA_OPTS", &wanted.kafka_opts);
    if let Some(file) =
        LOG4J.iter().find(|file| Path::new(file).exists()).filter(|_| std::env::var_os(LOG4J_OPTS).is_none())
    {
        server.env(LOG4J_OPTS, format!("-Dlog4j.configurationFile={file}"));
    }
    let error = server.args(["kafka-run-class", "kafka.Kafka", &file]).exec();
    Err(format!("the server cannot be started: {error}"))
}

/// To come here again: by the name of a start script, or by the command.
fn own_args(called: &str) -> &'static [&'static str] {
    if STARTS.contains(&called) || ENTRIES.contains(&called) { &[] } else { &["container"] }
}

/// Places that something is mounted at.
fn mounts() -> Vec<String> {
    let text = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    text.lines().filter_map(|line| Some(line.split(' ').nth(4)?.replace("\\040", " "))).collect()
}

/// Where data are already, or else where something is mounted, or else where the image has its volume.
fn data_dir(is_bitnami: bool, mounts: &[String]) -> String {
    let has_data = |dir: &&&str| Path::new(dir).join("meta.properties").exists();
    let is_below_mount = |dir: &&&str| mounts.iter().any(|mount| mount != "/" && Path::new(dir).starts_with(mount));
    let found = DATA.iter().find(has_data).or_else(|| DATA[1..].iter().find(is_below_mount));
    (*found.unwrap_or(&DATA[usize::from(is_bitnami)])).to_owned()
}

/// Whose data these are; directories without any are made, and given away if they are root's.
fn owner(dirs: &[PathBuf], usual: u32) -> Result<(u32, u32), (PathBuf, io::Error)> {
    let with_data = dirs.iter().find_map(|dir| fs::metadata(dir.join("meta.properties")).ok());
    let made = dirs.iter().find_map(|dir| fs::metadata(dir).ok().filter(|found| found.uid() != 0));
    let (user, group) = with_data.or(made).map_or((usual, 0), |found| (found.uid(), found.gid()));
    for dir in dirs.iter().filter(|_| user != 0) {
        let give = || {
            fs::create_dir_all(dir)?;
            let is_roots = fs::metadata(dir)?.uid() == 0 && !dir.join("meta.properties").exists();
            if is_roots { chown(dir, Some(user), Some(group)) } else { Ok(()) }
        };
        match give() {
            // The user is told when it matters.
            Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => {}
            result => result.map_err(|error| (dir.clone(), error))?,
        }
    }
    Ok((user, group))
}

fn usable(dir: &Path) -> Result<(), String> {
    let made = fs::create_dir_all(dir);
    let existing = dir.ancestors().find(|dir| dir.exists()).unwrap_or(dir);
    let entries = fs::read_dir(existing).into_iter().flatten().flatten().take(ENTRIES_MAX).map(|entry| entry.path());
    // What a file system keeps for itself is none of ours.
    let entries = entries.filter(|path| !path.ends_with("lost+found"));
    for path in [existing.to_owned()].into_iter().chain(entries) {
        match access(&path, Access::READ_OK | Access::WRITE_OK) {
            Err(Errno::ROFS) => {
                return Err(format!("{} is read-only: mount the volume without :ro", path.display()));
            }
            Err(Errno::ACCESS) => {
                let (user, me) = (fs::metadata(&path).map_or(0, |found| found.uid()), geteuid().as_raw());
                return Err(format!(
                    "{} belongs to user {user}, and this container runs as user {me}. Run it as that user (in a compose file \
                     user: \"{user}\"), or as root, which then becomes the volume's user; or give the volume to this one: \
                     chown -R {me} {}",
                    path.display(),
                    dir.display()
                ));
            }
            _ => {}
        }
    }
    made.map_err(|error| format!("{}: {error}", dir.display()))
}

fn explained(why: String) -> String {
    match why.contains("os error 28") {
        true => format!("{why}. The volume is full: make room on it, or mount a larger one"),
        false => why,
    }
}

/// Returns the file's path. It is for its owner only, since it has passwords.
fn write(text: &str, is_taken: bool) -> io::Result<String> {
    let create = || {
        let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(CONFIG)?;
        file.write_all(text.as_bytes())
    };
    if !is_taken && create().is_ok() {
        return Ok(CONFIG.to_owned());
    }
    // A root directory that is read-only, or another user's: memory that the server inherits.
    platform::memory_file("server.properties", text)
}
