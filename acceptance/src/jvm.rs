//! Runs Kafka's tools one after another in one JVM (`acceptance/java/Tools.java`), which is ten times as fast as a JVM
//! each.

use std::io::{BufReader, BufWriter, Read, Write};
use std::path::Path;
use std::process::{ChildStdin, ChildStdout, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use crate::jars::Kafka;
use crate::process::{Output, Running};

pub struct Jvm {
    _child: Running,
    requests: BufWriter<ChildStdin>,
    answers: Receiver<Output>,
}

impl Jvm {
    pub fn start(kafka: &Kafka) -> Result<Jvm, String> {
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("java/Tools.java");
        let options = ["-Xmx512m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Djava.security.manager=allow"];
        let mut command = kafka.java_source(&source, &options);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut child = command.spawn().map_err(|e| format!("java: {e}"))?;
        let requests = BufWriter::new(child.stdin.take().ok_or("the JVM has no input")?);
        let mut stdout = BufReader::new(child.stdout.take().ok_or("the JVM has no output")?);
        let (send, answers) = channel();
        // The thread ends when the JVM exits.
        std::thread::spawn(move || while answer(&mut stdout).is_ok_and(|said| send.send(said).is_ok()) {});
        Ok(Jvm { _child: Running(child), requests, answers })
    }

    /// The first word is the main class. The caller must drop the JVM after an error, because a late response would be
    /// taken for the next one.
    pub fn run(&mut self, words: &[&str], stdin: &str, limit: Duration) -> Result<Output, String> {
        let failed = |e: std::io::Error| format!("the JVM of the tools: {e}");
        self.requests.write_all(&(words.len() as u32).to_be_bytes()).map_err(failed)?;
        for text in words.iter().copied().chain([stdin]) {
            self.requests.write_all(&(text.len() as u32).to_be_bytes()).map_err(failed)?;
            self.requests.write_all(text.as_bytes()).map_err(failed)?;
        }
        self.requests.flush().map_err(failed)?;
        let late = |_| format!("{}: it did not end within {limit:?}", words.join(" "));
        let said = self.answers.recv_timeout(limit).map_err(late)?;
        Ok(Output { command: words.join(" "), ..said })
    }
}

fn answer(stdout: &mut BufReader<ChildStdout>) -> std::io::Result<Output> {
    let code = number(stdout)?;
    let (said, errors) = (text(stdout)?, text(stdout)?);
    Ok(Output { command: String::new(), code: Some(code as i32), stdout: said, stderr: errors })
}

fn number(stdout: &mut BufReader<ChildStdout>) -> std::io::Result<u32> {
    let mut bytes = [0; 4];
    stdout.read_exact(&mut bytes)?;
    Ok(u32::from_be_bytes(bytes))
}

fn text(stdout: &mut BufReader<ChildStdout>) -> std::io::Result<String> {
    let mut bytes = vec![0; number(stdout)? as usize];
    stdout.read_exact(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
