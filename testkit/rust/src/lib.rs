//! A real Kafka cluster for tests: its processes use free ports and exit with the test.
//!
//! ```no_run
//! let mut kafka = zwirn_testkit::Cluster::start(3)?;
//! // … a client with bootstrap.servers = kafka.bootstrap()
//! kafka.kill(2)?;
//! # std::io::Result::Ok(())
//! ```

use std::io::{BufRead, BufReader, Error, Read, Result, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

/// The path of the binary, which also has Kafka's tools: `$ZWIRN_BINARY`, or the one bundled with this crate.
pub fn binary() -> PathBuf {
    let packed = || Path::new(env!("CARGO_MANIFEST_DIR")).join("bin/zwirn");
    std::env::var_os("ZWIRN_BINARY").map_or_else(packed, PathBuf::from)
}

/// Dropping the cluster stops its nodes and removes their data.
pub struct Cluster {
    process: Child,
    input: Option<ChildStdin>,
    output: BufReader<ChildStdout>,
    bootstrap: String,
    directory: PathBuf,
}

impl Cluster {
    /// Returns when the cluster is ready.
    pub fn start(nodes: u32) -> Result<Cluster> {
        Cluster::with_properties(nodes, &[])
    }

    /// `properties` go into every node's server.properties.
    pub fn with_properties(nodes: u32, properties: &[(&str, &str)]) -> Result<Cluster> {
        let mut command = Command::new(binary());
        command.args(["test-cluster", "--nodes", &nodes.to_string()]);
        for (key, value) in properties {
            command.args(["--property", &format!("{key}={value}")]);
        }
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let (input, output) = (process.stdin.take(), process.stdout.take().expect("it is piped"));
        let output = BufReader::new(output);
        let mut cluster = Cluster { process, input, output, bootstrap: String::new(), directory: PathBuf::new() };
        for line in cluster.answer()? {
            match line.split_once(' ') {
                Some(("bootstrap", servers)) => cluster.bootstrap = servers.to_owned(),
                Some(("dir", dir)) => cluster.directory = dir.into(),
                _ => {}
            }
        }
        Ok(cluster)
    }

    /// The addresses of nodes 1, 2 and so on, for `bootstrap.servers`.
    pub fn bootstrap(&self) -> &str {
        &self.bootstrap
    }

    /// The directory with each node's log (`node-1.log`) and data.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Kills the node with SIGKILL.
    pub fn kill(&mut self, node: u32) -> Result<()> {
        self.ask("kill", node)
    }

    /// Shuts the node down cleanly, after its leaders have moved.
    pub fn stop(&mut self, node: u32) -> Result<()> {
        self.ask("stop", node)
    }

    /// Starts a killed or stopped node with its data and port, and returns when it is ready.
    pub fn restart(&mut self, node: u32) -> Result<()> {
        self.ask("start", node)
    }

    /// Freezes the node. Its connections stay open.
    pub fn pause(&mut self, node: u32) -> Result<()> {
        self.ask("pause", node)
    }

    pub fn resume(&mut self, node: u32) -> Result<()> {
        self.ask("resume", node)
    }

    fn ask(&mut self, verb: &str, node: u32) -> Result<()> {
        let input = self.input.as_mut().expect("it is closed by drop only");
        writeln!(input, "{verb} {node}")?;
        self.answer().map(drop)
    }

    fn answer(&mut self) -> Result<Vec<String>> {
        let mut lines = Vec::new();
        for line in self.output.by_ref().lines() {
            let line = line?;
            match line.strip_prefix("| ") {
                Some(rest) => lines.push(rest.to_owned()),
                None if line == "ok" => return Ok(lines),
                None => return Err(Error::other(line.trim_start_matches("failed: ").to_owned())),
            }
        }
        Err(Error::other("the cluster's process has ended"))
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        drop(self.input.take());
        let _ = self.process.wait();
    }
}
