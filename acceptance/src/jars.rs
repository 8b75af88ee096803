//! Downloads Apache Kafka's jars from Maven Central for tests that compare with Kafka or use its tools. They are cached
//! in `target/kafka-VERSION`.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::missing::{Missing, download, require};
use crate::process;

/// The release that Zwirn is compared with.
pub const KAFKA_VERSION: &str = "4.4.0";
/// The release before it. The stage `takeover` forms a mixed cluster with it, at its feature levels.
pub const PREVIOUS_KAFKA_VERSION: &str = "4.3.1";
const LOG4J_VERSION: &str = "2.25.4";
/// Kafka before 4.0 logs through log4j 1, whose successor is reload4j.
const RELOAD4J_BINDING_VERSION: &str = "1.7.36";
/// The release of Aiven's plugin for tiered storage whose file store is on Maven Central.
const AIVEN_VERSION: &str = "1.0.0";

/// A JVM and the jars, ready to run any of Kafka's main classes.
pub struct Kafka {
    version: String,
    libs: PathBuf,
    /// The JVM option that names the log configuration.
    log_option: String,
}

impl Kafka {
    /// Returns the version that Zwirn is compared with.
    pub fn get(root: &Path) -> Result<Kafka, Missing> {
        Kafka::of_version(root, KAFKA_VERSION)
    }

    /// Downloads the jars unless they are cached.
    pub fn of_version(root: &Path, version: &str) -> Result<Kafka, Missing> {
        Kafka::install(root, "kafka", &["kafka_2.13", "kafka-tools", "kafka-shell"], version)
    }

    /// As [`Kafka::of_version`], with only one of Kafka's artifacts and its dependencies.
    pub fn of_artifact(root: &Path, name: &str, version: &str) -> Result<Kafka, Missing> {
        Kafka::install(root, name, &[name], version)
    }

    fn install(root: &Path, prefix: &str, names: &[&str], version: &str) -> Result<Kafka, Missing> {
        let mut artifacts = Vec::from_iter(names.iter().map(|name| ("org.apache.kafka", *name, version)));
        artifacts.push(log_binding(version));
        let dir = root.join(format!("target/{prefix}-{version}"));
        let libs = dir.join("libs");
        require(if is_complete(&libs, &artifacts) { &["java", "javac"] } else { &["java", "javac", "mvn"] })?;
        let _alone = lock(&dir).map_err(|e| Missing::new(format!("{}: {e}", dir.display())))?;
        if !is_complete(&libs, &artifacts) {
            println!("    fetching Apache Kafka {version} into {}", libs.display());
            download(|| fetch(&dir, &libs, &artifacts))?;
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

    pub fn is_at_least(&self, major: u32, minor: u32) -> bool {
        let numbers: Vec<u32> = self.version.split('.').filter_map(|part| part.parse().ok()).collect();
        numbers >= vec![major, minor]
    }

    /// Downloads Aiven's plugin with its file store unless it is cached, and returns its class path.
    pub fn aiven_plugin(&self) -> Result<String, Missing> {
        let dir = self.libs.with_file_name(format!("aiven-{AIVEN_VERSION}"));
        let (libs, classes) = (dir.join("libs"), dir.join("classes"));
        let _alone = lock(&dir).map_err(|e| Missing::new(format!("{}: {e}", dir.display())))?;
        if !libs.exists() {
            require(&["mvn"])?;
            println!("    fetching Aiven's plugin {AIVEN_VERSION} into {}", libs.display());
            let names = ["tiered-storage-for-apache-kafka-core", "tiered-storage-for-apache-kafka-storage-filesystem"];
            download(|| fetch(&dir, &libs, &names.map(|name| ("io.aiven", name, AIVEN_VERSION))))?;
        }
        // The plugin needs one class that Kafka 4.4 has moved.
        if self.is_at_least(4, 4) && !classes.join("org/apache/kafka/common/utils/ByteBufferInputStream.class").exists()
        {
            let mut javac = Command::new("javac");
            javac.args(["-proc:none", "-cp"]).arg(self.libs.join("*")).arg("-d").arg(&classes);
            javac.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("java/aiven/ByteBufferInputStream.java"));
            process::output(javac).map_err(Missing::new)?;
        }
        Ok(format!("{}/*:{}/", libs.display(), classes.display()))
    }

    /// Returns the command for a tool's main class. Tools run for a second or two, so the options favor a quick start.
    pub fn tool(&self, class: &str) -> Command {
        self.java(class, &["-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-Xshare:auto", "-Xmx256m"])
    }

    /// Returns the command for a broker; the caller adds the properties file. The heap is small because three brokers
    /// run at once.
    pub fn server(&self) -> Command {
        let options = ["-Xms320m", "-Xmx320m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-Xshare:auto"];
        self.java("kafka.Kafka", &options)
    }

    /// Returns the command that compiles and runs a single source file.
    pub fn java_source(&self, source: &Path, options: &[&str]) -> Command {
        let mut command = self.java(&source.to_string_lossy(), options);
        command.stdin(std::process::Stdio::piped());
        command
    }

    /// As [`Kafka::java`], for one of our classes in the directory `classes`.
    pub fn java_among(&self, classes: &Path, class: &str, options: &[&str]) -> Command {
        let mut command = self.java("-cp", options);
        command.arg(format!("{}:{}", classes.display(), self.libs.join("*").display())).arg(class);
        command
    }

    /// Returns the command that runs a class with these JVM options.
    pub fn java(&self, class: &str, options: &[&str]) -> Command {
        let mut command = Command::new("java");
        command.args(options);
        command.arg(&self.log_option).arg("-cp").arg(self.libs.join("*")).arg(class);
        command
    }
}

/// Other processes that need these jars wait until the returned file is closed.
fn lock(dir: &Path) -> std::io::Result<File> {
    fs::create_dir_all(dir)?;
    let file = File::create(dir.join("lock"))?;
    file.lock()?;
    Ok(file)
}

fn logs_by_log4j_1(version: &str) -> bool {
    version.starts_with("2.") || version.starts_with("3.")
}

/// Returns the Maven coordinates of the SLF4J binding for this version.
fn log_binding(version: &str) -> Artifact<'static> {
    if logs_by_log4j_1(version) {
        ("org.slf4j", "slf4j-reload4j", RELOAD4J_BINDING_VERSION)
    } else {
        ("org.apache.logging.log4j", "log4j-slf4j-impl", LOG4J_VERSION)
    }
}

/// Whether a Maven download has completed in this directory.
fn is_complete(libs: &Path, artifacts: &[Artifact<'_>]) -> bool {
    artifacts.iter().all(|(_, name, version)| libs.join(format!("{name}-{version}.jar")).is_file())
}

/// The group, name and version of a Maven artifact.
type Artifact<'a> = (&'a str, &'a str, &'a str);

fn fetch(dir: &Path, libs: &Path, artifacts: &[Artifact<'_>]) -> Result<(), String> {
    let failed = |e: std::io::Error| format!("{}: {e}", dir.display());
    let pom = dir.join("pom.xml");
    fs::write(&pom, pom_text(artifacts)).map_err(failed)?;
    // Maven writes to a temporary directory, so that the final one is always complete.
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

fn pom_text(artifacts: &[Artifact<'_>]) -> String {
    let dependency = |(group, artifact, version): &Artifact<'_>| {
        format!(
            "    <dependency><groupId>{group}</groupId><artifactId>{artifact}</artifactId>\
             <version>{version}</version></dependency>\n"
        )
    };
    let dependencies: String = artifacts.iter().map(dependency).collect();
    format!(
        "<project xmlns=\"http://maven.apache.org/POM/4.0.0\">\n  <modelVersion>4.0.0</modelVersion>\n  \
         <groupId>zwirn</groupId><artifactId>kafka-jars</artifactId><version>1</version>\n  \
         <dependencies>\n{dependencies}  </dependencies>\n</project>\n"
    )
}

/// Logs warnings and errors to standard error, because tests compare the tools' standard output.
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
