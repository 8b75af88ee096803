//! Apache Kafka's jars from Maven Central, for tests that compare with it or use its tools. Kept in `target/kafka`, those
//! of older versions beside it in `target/kafka-X`.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::missing::{Missing, download, require};
use crate::process;

pub const KAFKA_VERSION: &str = "4.3.1";
const LOG4J_VERSION: &str = "2.25.4";
/// Before 4.0 Kafka logged by log4j 1, today by its successor reload4j.
const RELOAD4J_BINDING_VERSION: &str = "1.7.36";

/// A JVM and the jars, ready to run any of Kafka's main classes.
pub struct Kafka {
    version: String,
    libs: PathBuf,
    /// The system property that names the configuration of the log, ready for the command line.
    log_option: String,
}

impl Kafka {
    /// The jars of the version that we compare ourselves with.
    pub fn get(root: &Path) -> Result<Kafka, Missing> {
        Kafka::of_version(root, KAFKA_VERSION)
    }

    /// The jars that are there, or else those of Maven Central.
    pub fn of_version(root: &Path, version: &str) -> Result<Kafka, Missing> {
        let name = if version == KAFKA_VERSION { "kafka".to_owned() } else { format!("kafka-{version}") };
        let dir = root.join("target").join(name);
        let libs = dir.join("libs");
        require(if is_complete(&libs, version) { &["java", "javac"] } else { &["java", "javac", "mvn"] })?;
        let _alone = lock(&dir).map_err(|e| Missing::new(format!("{}: {e}", dir.display())))?;
        if !is_complete(&libs, version) {
            println!("    fetching Apache Kafka {version} into {}", libs.display());
            download(|| fetch(&dir, &libs, version))?;
        }
        let (file, text, property) = if logs_by_log4j_1(version) {
            ("log4j.properties", LOG4J_1_CONFIG, "log4j.configuration=file:")
        } else {
            ("log4j2.xml", LOG4J_CONFIG, "log4j2.configurationFile=")
        };
        let log_config = dir.join(file);
        fs::write(&log_config, text).map_err(|e| Missing::new(format!("{}: {e}", log_config.display())))?;
        Ok(Kafka { version: version.to_owned(), libs, log_option: format!("-D{property}{}", log_config.display()) })
    }

    pub fn version(&self) -> &str {
        &self.version
    }

    pub fn libs(&self) -> &Path {
        &self.libs
    }

    /// A tool by its main class; arguments are added by the caller. Tools live for a second or two: a quick start is worth
    /// more than fast code.
    pub fn tool(&self, class: &str) -> Command {
        self.java(class, &["-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-Xshare:auto", "-Xmx256m"])
    }

    /// A broker, whose command line ends with its properties file. The heap is as small as it can be: three of them run at
    /// once, on a machine of two cores perhaps.
    pub fn server(&self) -> Command {
        let options = ["-Xms320m", "-Xmx320m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-Xshare:auto"];
        self.java("kafka.Kafka", &options)
    }

    /// Runs a program of one source file, compiled as it starts.
    pub fn java_source(&self, source: &Path, options: &[&str]) -> Command {
        let mut command = self.java(&source.to_string_lossy(), options);
        command.stdin(std::process::Stdio::piped());
        command
    }

    /// As [`Kafka::java`], for a class of our own among those below `classes`.
    pub fn java_among(&self, classes: &Path, class: &str, options: &[&str]) -> Command {
        let mut command = self.java("-cp", options);
        command.arg(format!("{}:{}", classes.display(), self.libs.join("*").display())).arg(class);
        command
    }

    /// A JVM with these options.
    pub fn java(&self, class: &str, options: &[&str]) -> Command {
        let mut command = Command::new("java");
        command.args(options);
        command.arg(&self.log_option).arg("-cp").arg(self.libs.join("*")).arg(class);
        command
    }
}

/// Others that want these jars wait until the file is closed.
fn lock(dir: &Path) -> std::io::Result<File> {
    fs::create_dir_all(dir)?;
    let file = File::create(dir.join("lock"))?;
    file.lock()?;
    Ok(file)
}

fn logs_by_log4j_1(version: &str) -> bool {
    version.starts_with("3.")
}

/// What connects Kafka's log calls with something that writes them.
fn log_binding(version: &str) -> (&'static str, &'static str, &'static str) {
    if logs_by_log4j_1(version) {
        ("org.slf4j", "slf4j-reload4j", RELOAD4J_BINDING_VERSION)
    } else {
        ("org.apache.logging.log4j", "log4j-slf4j-impl", LOG4J_VERSION)
    }
}

/// Whether a run of maven has come to its end here.
fn is_complete(libs: &Path, version: &str) -> bool {
    let has = |artifact: &str, version: &str| libs.join(format!("{artifact}-{version}.jar")).is_file();
    let (_, binding, binding_version) = log_binding(version);
    ["kafka_2.13", "kafka-tools", "kafka-shell", "kafka-clients"].iter().all(|a| has(a, version))
        && has(binding, binding_version)
}

fn fetch(dir: &Path, libs: &Path, version: &str) -> Result<(), String> {
    let failed = |e: std::io::Error| format!("{}: {e}", dir.display());
    let pom = dir.join("pom.xml");
    fs::write(&pom, pom_text(version)).map_err(failed)?;
    // Into a directory of its own first: what is there under the final name is complete.
    let part = dir.join("libs.part");
    let mut command = Command::new("mvn");
    command.current_dir(dir).args(["-q", "-B", "-f"]).arg(&pom).arg("dependency:copy-dependencies");
    command.arg(format!("-DoutputDirectory={}", part.display()));
    process::run(command)?;
    if libs.exists() {
        fs::remove_dir_all(libs).map_err(failed)?;
    }
    fs::rename(&part, libs).map_err(failed)
}

fn pom_text(kafka_version: &str) -> String {
    let dependency = |group: &str, artifact: &str, version: &str| {
        format!(
            "    <dependency><groupId>{group}</groupId><artifactId>{artifact}</artifactId>\
             <version>{version}</version></dependency>\n"
        )
    };
    let mut dependencies = String::new();
    for artifact in ["kafka_2.13", "kafka-tools", "kafka-shell"] {
        dependencies += &dependency("org.apache.kafka", artifact, kafka_version);
    }
    let (group, artifact, version) = log_binding(kafka_version);
    dependencies += &dependency(group, artifact, version);
    format!(
        "<project xmlns=\"http://maven.apache.org/POM/4.0.0\">\n  <modelVersion>4.0.0</modelVersion>\n  \
         <groupId>zwirn</groupId><artifactId>kafka-jars</artifactId><version>1</version>\n  \
         <dependencies>\n{dependencies}  </dependencies>\n</project>\n"
    )
}

/// Warnings and worse, on standard error: what tools print on standard output is compared.
const LOG4J_CONFIG: &str = r#"<Configuration status="error">
  <Appenders><Console name="stderr" target="SYSTEM_ERR"><PatternLayout pattern="[%d] %p %m (%c)%n"/></Console></Appenders>
  <Loggers><Root level="warn"><AppenderRef ref="stderr"/></Root></Loggers>
</Configuration>
"#;

const LOG4J_1_CONFIG: &str = "\
log4j.rootLogger=WARN, stderr
log4j.appender.stderr=org.apache.log4j.ConsoleAppender
log4j.appender.stderr.target=System.err
log4j.appender.stderr.layout=org.apache.log4j.PatternLayout
log4j.appender.stderr.layout.ConversionPattern=[%d] %p %m (%c)%n
";

/// `cargo xtask jars [--version X]...`.
pub fn run(root: &Path, args: &[&str]) -> Result<(), String> {
    if args.is_empty() {
        return Kafka::get(root).map(drop).map_err(String::from);
    }
    for pair in args.chunks(2) {
        let ["--version", version] = *pair else {
            return Err("usage: cargo xtask jars [--version X]...".to_owned());
        };
        let is_version = version.split('.').all(|part| part.parse::<u16>().is_ok());
        if !is_version {
            return Err(format!("--version {version}: versions are like {KAFKA_VERSION}"));
        }
        Kafka::of_version(root, version)?;
    }
    Ok(())
}
