//! Runs Apache Kafka nodes as child processes: finds Java and the jars, and builds the command line.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::local::{follow_parent, own_file};
use crate::platform;

/// This hidden option makes the program exec a JVM that stops with its parent.
pub const BECOME: &str = "--become";

/// The heap is small, because three JVMs share a machine with other work.
const HEAP: [&str; 4] = ["-Xms256m", "-Xmx320m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"];

/// Warnings and errors go to the node's output. Apache Kafka 4 reads the first file, and 3.9 the second.
const LOG4J2: &str = r#"<Configuration status="error">
  <Appenders><Console name="out"><PatternLayout pattern="[%d] %p %m (%c)%n"/></Console></Appenders>
  <Loggers><Root level="warn"><AppenderRef ref="out"/></Root></Loggers>
</Configuration>
"#;
const LOG4J1: &str = "log4j.rootLogger=WARN, out\nlog4j.appender.out=org.apache.log4j.ConsoleAppender\n\
    log4j.appender.out.layout=org.apache.log4j.PatternLayout\n\
    log4j.appender.out.layout.ConversionPattern=[%d] %p %m (%c)%n\n";

pub struct Java {
    program: PathBuf,
    libs: PathBuf,
    /// Apache Kafka's version, from the names of its jars.
    pub version: String,
    work: PathBuf,
}

impl Java {
    /// Checks that Java runs and that the jars exist.
    pub fn find(libs: &Path, work: &Path) -> Result<Java, String> {
        let program = match std::env::var_os("JAVA_HOME") {
            Some(home) => Path::new(&home).join("bin/java"),
            None => PathBuf::from("java"),
        };
        let runs = Command::new(&program).arg("-version").stdout(Stdio::null()).stderr(Stdio::null()).status();
        if !runs.is_ok_and(|status| status.success()) {
            return Err(format!("{} does not run: set JAVA_HOME, or put java on the PATH", program.display()));
        }
        let entries = std::fs::read_dir(libs).map_err(|error| format!("--kafka-libs {}: {error}", libs.display()))?;
        let names = entries.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned());
        let version = names.filter_map(|name| server_version(&name)).next().ok_or_else(|| {
            format!(
                "--kafka-libs {}: there is no kafka_2.13-VERSION.jar; name the libs of a distribution",
                libs.display()
            )
        })?;
        let libs = std::path::absolute(libs).map_err(|error| error.to_string())?;
        let java = Java { program, libs, version, work: work.to_owned() };
        for (name, text) in [("log4j2.xml", LOG4J2), ("log4j.properties", LOG4J1)] {
            std::fs::write(work.join(name), text).map_err(|error| format!("{}: {error}", work.display()))?;
        }
        Ok(java)
    }

    fn arguments(&self, class: &str) -> Vec<String> {
        let mut out: Vec<String> = HEAP.iter().map(|option| (*option).to_owned()).collect();
        out.push(format!("-Dlog4j2.configurationFile={}", self.work.join("log4j2.xml").display()));
        out.push(format!("-Dlog4j.configuration=file:{}", self.work.join("log4j.properties").display()));
        out.extend(["-cp".to_owned(), format!("{}/*", self.libs.display()), class.to_owned()]);
        out
    }

    /// Runs one of Kafka's tools and waits for it.
    pub fn run(&self, class: &str, args: &[&str]) -> Result<(), String> {
        let mut command = Command::new(&self.program);
        command.args(self.arguments(class)).args(args).current_dir(&self.work).stdin(Stdio::null());
        let output = command.output().map_err(|error| format!("{}: {error}", self.program.display()))?;
        match output.status.success() {
            true => Ok(()),
            false => Err(format!("{class} ended with {}: {}", output.status, String::from_utf8_lossy(&output.stderr))),
        }
    }

    /// The command for a node that stops when this process exits, even if it is killed.
    pub fn node(&self, properties: &Path) -> Result<Command, String> {
        let mut command = Command::new(own_file()?);
        command.args(["takeover", "rehearse", BECOME]).arg(&self.program).args(self.arguments("kafka.Kafka"));
        command.arg(properties).current_dir(&self.work);
        Ok(command)
    }
}

/// Replaces this process with a program that stops when its parent exits. Returns only on failure.
pub fn become_program(args: &[String]) -> String {
    let Some((program, args)) = args.split_first() else { return format!("{BECOME} needs a program") };
    follow_parent();
    let mut command = Command::new(program);
    command.args(args);
    format!("{program}: {}", platform::exec_following_parent(command))
}

/// `kafka_2.13-4.3.1.jar` → 4.3.1.
fn server_version(name: &str) -> Option<String> {
    let rest = name.strip_prefix("kafka_2.1")?.strip_suffix(".jar")?;
    let (_, version) = rest.split_once('-')?;
    version.starts_with(|c: char| c.is_ascii_digit()).then(|| version.to_owned()).filter(|v| !v.contains("-"))
}

#[cfg(test)]
mod tests {
    use super::server_version;

    #[test]
    fn the_jar_names_its_version() {
        assert_eq!(server_version("kafka_2.13-4.3.1.jar").as_deref(), Some("4.3.1"));
        assert_eq!(server_version("kafka_2.13-4.3.1-test.jar"), None);
        assert_eq!(server_version("kafka-clients-4.3.1.jar"), None);
    }
}
