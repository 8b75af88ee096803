//! The list of clients, and how each is installed and started.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::Failure;
use super::install::{self, Installed};
use crate::jars::Kafka;
use crate::missing::Missing;

pub struct Row {
    pub name: &'static str,
    /// The directory below `acceptance/clients`.
    dir: &'static str,
    how: Toolchain,
    /// The parts that the client runs. With [`EVERYTHING`], the program itself omits what its client lacks.
    parts: &'static str,
}

const EVERYTHING: &str = "ledger,consumer,shapes,admin,transactions";

enum Toolchain {
    /// Java sources, of which the first has `main`, and jars as `group:artifact:version`. Without jars, the program
    /// uses Apache Kafka's.
    Java {
        sources: &'static [&'static str],
        jars: &'static [&'static str],
    },
    /// A program in `acceptance/clients/python`. The `.txt` file of the same name pins its dependencies.
    Python {
        program: &'static str,
    },
    Go,
    Node,
    Rust,
}

pub const ROWS: &[Row] = &[
    Row {
        name: "java",
        dir: "java",
        how: Toolchain::Java { sources: &["Ledger.java", "Beats.java"], jars: &[] },
        parts: EVERYTHING,
    },
    Row {
        name: "java-4.3",
        dir: "java",
        how: Toolchain::Java {
            sources: &["Ledger.java", "Beats.java"],
            jars: &["org.apache.kafka:kafka-clients:4.3.1", install::SLF4J],
        },
        parts: EVERYTHING,
    },
    Row {
        name: "java-4.2",
        dir: "java",
        how: Toolchain::Java {
            sources: &["Ledger.java", "Beats.java"],
            jars: &["org.apache.kafka:kafka-clients:4.2.2", install::SLF4J],
        },
        parts: EVERYTHING,
    },
    Row {
        name: "java-3.9",
        dir: "java",
        how: Toolchain::Java {
            sources: &["Ledger.java", "Beats.java"],
            jars: &["org.apache.kafka:kafka-clients:3.9.2", install::SLF4J],
        },
        parts: EVERYTHING,
    },
    Row {
        name: "librdkafka",
        dir: "python",
        how: Toolchain::Python { program: "ledger_confluent" },
        parts: EVERYTHING,
    },
    Row { name: "franz-go", dir: "franz-go", how: Toolchain::Go, parts: EVERYTHING },
    Row { name: "sarama", dir: "sarama", how: Toolchain::Go, parts: EVERYTHING },
    Row { name: "rdkafka", dir: "rdkafka", how: Toolchain::Rust, parts: EVERYTHING },
    Row { name: "kafkajs", dir: "kafkajs", how: Toolchain::Node, parts: EVERYTHING },
    Row {
        name: "kafka-python",
        dir: "python",
        how: Toolchain::Python { program: "ledger_kafka_python" },
        parts: EVERYTHING,
    },
    Row { name: "aiokafka", dir: "python", how: Toolchain::Python { program: "ledger_aiokafka" }, parts: EVERYTHING },
    Row {
        name: "streams",
        dir: "java",
        how: Toolchain::Java {
            sources: &["Streams.java", "StreamsInstance.java", "Ledger.java", "Beats.java"],
            jars: &["org.apache.kafka:kafka-streams:4.4.0", install::SLF4J],
        },
        parts: "streams,streams-group",
    },
    Row {
        name: "connect",
        dir: "java",
        how: Toolchain::Java {
            sources: &["Connect.java", "Ledger.java", "Beats.java"],
            jars: &["org.apache.kafka:connect-runtime:4.4.0", "org.apache.kafka:connect-file:4.4.0", install::SLF4J],
        },
        parts: "connect",
    },
];

impl Row {
    /// Returns the requested parts that this client runs.
    pub fn parts(&self, wanted: &str) -> Result<String, Failure> {
        let is_wanted = |part: &&str| wanted.split(',').any(|wanted| wanted == *part);
        let parts: Vec<&str> = self.parts.split(',').filter(is_wanted).collect();
        if parts.is_empty() {
            return Err(Missing::new(format!("it plays {}, and the run asks for {wanted}", self.parts)).into());
        }
        Ok(parts.join(","))
    }

    /// Installs the client unless it is cached.
    pub fn install(&self, root: &Path, kafka: &Result<Kafka, Missing>) -> Result<Installed, Failure> {
        let source = root.join("acceptance/clients").join(self.dir);
        let place = crate::process::target_dir(root).join("clients").join(self.name);
        match &self.how {
            Toolchain::Java { sources, jars } => {
                let sources: Vec<PathBuf> = sources.iter().map(|file| source.join(file)).collect();
                install_java(&sources, jars, kafka, &place)
            }
            Toolchain::Python { program } => install::python(&source.join(program), &place),
            Toolchain::Go => install::go(&source, "ledger", &place),
            Toolchain::Node => install::node(&source, &place),
            Toolchain::Rust => install::rust(&source, &place),
        }
    }
}

impl Row {
    /// Whether this client has a login program. The other clients wrap one that does.
    pub fn logs_in(&self) -> bool {
        ["java", "librdkafka", "franz-go", "sarama", "kafkajs", "aiokafka"].contains(&self.name)
    }

    /// Whether this client has a share consumer.
    pub fn has_queue(&self) -> bool {
        ["java", "java-4.3", "java-4.2", "librdkafka", "franz-go"].contains(&self.name)
    }

    /// As [`Row::install`], with the program that logs in.
    pub fn install_login(&self, root: &Path, kafka: &Result<Kafka, Missing>) -> Result<Installed, Failure> {
        self.install_other(root, kafka, "login", "Login.java")
    }

    /// As [`Row::install`], with the program that runs share consumers.
    pub fn install_queue(&self, root: &Path, kafka: &Result<Kafka, Missing>) -> Result<Installed, Failure> {
        self.install_other(root, kafka, "queue", "ShareQueue.java")
    }

    fn install_other(
        &self,
        root: &Path,
        kafka: &Result<Kafka, Missing>,
        name: &str,
        java_source: &str,
    ) -> Result<Installed, Failure> {
        let source = root.join("acceptance/clients").join(self.dir);
        let place = crate::process::target_dir(root).join("clients").join(self.name);
        match &self.how {
            Toolchain::Java { jars, .. } => install_java(&[source.join(java_source)], jars, kafka, &place),
            Toolchain::Go => install::go(&source, name, &place),
            Toolchain::Python { program } => {
                let installed = install::python(&source.join(program), &place)?;
                Ok(installed.with_program(source.join(program.replace("ledger", name)).with_extension("py")))
            }
            _ => Ok(self.install(root, kafka)?.with_program(source.join(name).with_extension("js"))),
        }
    }
}

fn install_java(
    sources: &[PathBuf],
    jars: &[&str],
    kafka: &Result<Kafka, Missing>,
    place: &Path,
) -> Result<Installed, Failure> {
    if jars.is_empty() {
        let kafka = kafka.as_ref().map_err(|why| Failure::Skipped(why.clone()))?;
        return install::java(sources, kafka.libs(), place);
    }
    install::jars(place, jars)?;
    install::java(sources, &place.join("libs"), place)
}

impl Installed {
    /// Replaces the interpreter's last argument with another program.
    fn with_program(mut self, program: PathBuf) -> Installed {
        self.args.pop();
        self.args.push(program.into_os_string());
        self
    }

    /// Returns the command with these `key=value` arguments.
    pub fn command(&self, args: &[String]) -> Command {
        let mut command = Command::new(&self.program);
        command.args(&self.args).args(args).envs(self.envs.iter().map(|(key, value)| (key, value)));
        command
    }
}
