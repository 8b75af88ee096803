//! Prerequisites that a machine may lack, and the commands that install them.

use std::fmt;

use crate::process::has_program;

const APT_INSTALL: &str = "sudo apt-get install ";

/// The Debian package of each program whose package has another name.
const PACKAGES: [(&str, &str); 18] = [
    ("cc", "gcc libc6-dev"),
    ("chromedriver", "chromium-driver"),
    ("dpkg-deb", "dpkg"),
    ("apt-get", "apt"),
    ("ip", "iproute2"),
    ("java", "openjdk-17-jdk-headless"),
    ("javac", "openjdk-17-jdk-headless"),
    ("keytool", "openjdk-17-jdk-headless"),
    ("mvn", "maven"),
    ("node", "nodejs"),
    ("nsenter", "util-linux"),
    ("promtool", "prometheus"),
    ("python3", "python3 python3-venv"),
    ("setpriv", "util-linux"),
    ("setsid", "util-linux"),
    ("systemd-analyze", "systemd"),
    ("tc", "iproute2"),
    ("unshare", "util-linux"),
];

/// The reason why a test cannot run on this machine.
#[derive(Clone, Debug)]
pub struct Missing {
    pub reason: String,
    /// The shell command that installs the prerequisite. A failed download or a lacking privilege has none.
    pub install: Option<String>,
}

impl Missing {
    pub fn new(reason: impl Into<String>) -> Missing {
        Missing { reason: reason.into(), install: None }
    }

    /// `packages` are Debian's, separated by spaces.
    pub fn in_packages(self, packages: &str) -> Missing {
        self.installed_by(&format!("{APT_INSTALL}{packages}"))
    }

    pub fn installed_by(self, command: &str) -> Missing {
        Missing { install: Some(command.to_owned()), ..self }
    }
}

impl fmt::Display for Missing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.reason)
    }
}

/// A command that cannot skip anything fails with the reason and the remedy.
impl From<&Missing> for String {
    fn from(missing: &Missing) -> String {
        match &missing.install {
            Some(command) => format!("{missing} ({command})"),
            None => missing.reason.clone(),
        }
    }
}

impl From<Missing> for String {
    fn from(missing: Missing) -> String {
        String::from(&missing)
    }
}

/// Checks that programs which Debian ships are on the path.
pub fn require(programs: &[&str]) -> Result<(), Missing> {
    let absent: Vec<&str> = programs.iter().copied().filter(|program| !has_program(program)).collect();
    let verb = match absent.len() {
        0 => return Ok(()),
        1 => "is",
        _ => "are",
    };
    let package = |program| PACKAGES.iter().find(|(name, _)| *name == program).map_or(program, |(_, package)| *package);
    let packages: Vec<&str> = absent.iter().copied().map(package).collect();
    Err(Missing::new(format!("{} {verb} not installed", absent.join(", "))).in_packages(&packages.join(" ")))
}

/// Removes duplicates and merges all Debian packages into one command.
pub fn merge_commands<'a>(commands: impl IntoIterator<Item = &'a str>) -> Vec<String> {
    let (mut packages, mut merged) = (Vec::new(), Vec::new());
    for command in commands {
        match command.strip_prefix(APT_INSTALL) {
            Some(names) => packages.extend(names.split(' ')),
            None => merged.push(command.to_owned()),
        }
    }
    packages.sort_unstable();
    packages.dedup();
    merged.sort();
    merged.dedup();
    if !packages.is_empty() {
        merged.insert(0, format!("{APT_INSTALL}{}", packages.join(" ")));
    }
    merged
}

/// Tries a download three times, so that one dropped connection does not skip a stage.
pub fn download<T>(mut attempt: impl FnMut() -> Result<T, String>) -> Result<T, Missing> {
    let mut result = attempt();
    for pause_seconds in [2, 10] {
        if result.is_ok() {
            break;
        }
        std::thread::sleep(std::time::Duration::from_secs(pause_seconds));
        result = attempt();
    }
    result.map_err(|error| Missing::new(format!("a download failed three times: {error}")))
}
