//! The control socket, through which a second terminal reaches the running cluster. The client sends one line. The
//! reply's first line is `ok` or `error`.

use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::time::Duration;

use super::cluster_dir::ClusterDir;
use crate::say::say;

/// A command is a word and a number.
const COMMAND_BYTES_MAX: u64 = 100;
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// A restart waits for one node to stop, and a stop waits for all of them.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);

pub fn is_running(place: &ClusterDir) -> bool {
    UnixStream::connect(place.socket()).is_ok()
}

pub fn refuse_if_running(place: &ClusterDir) -> Result<(), String> {
    if !is_running(place) {
        return Ok(());
    }
    Err(format!("a cluster is already running in {}; zwirn dev status{} shows it", place.dir.display(), place.option()))
}

/// Sends a command and returns the lines of the reply.
pub fn query(place: &ClusterDir, command: &str) -> Result<Vec<String>, String> {
    let none = || {
        format!(
            "no cluster runs in {}; start one with zwirn dev, or name its directory with --dir",
            place.dir.display()
        )
    };
    let mut stream = UnixStream::connect(place.socket()).map_err(|_| none())?;
    let lost = |error: std::io::Error| format!("the running cluster does not answer: {error}");
    stream.set_read_timeout(Some(ANSWER_TIMEOUT)).map_err(lost)?;
    stream.write_all(format!("{command}\n").as_bytes()).map_err(lost)?;
    let mut text = String::new();
    stream.read_to_string(&mut text).map_err(lost)?;
    let mut lines = text.lines().map(str::to_owned);
    match lines.next().as_deref() {
        Some("ok") => Ok(lines.collect()),
        Some("error") => Err(lines.collect::<Vec<_>>().join(" ")),
        _ => Err("the running cluster closed the connection without an answer".to_owned()),
    }
}

/// Sends a command and prints the reply.
pub fn ask(place: &ClusterDir, command: &str) -> Result<(), String> {
    for line in query(place, command)? {
        say!("{line}");
    }
    Ok(())
}

/// The supervisor's end of the socket.
pub struct ControlSocket {
    listener: UnixListener,
    place: ClusterDir,
}

/// A received command. The reply closes its connection.
pub struct ControlRequest {
    pub command: String,
    stream: UnixStream,
}

impl ControlSocket {
    pub fn open(place: &ClusterDir) -> Result<ControlSocket, String> {
        refuse_if_running(place)?;
        // A killed supervisor leaves its socket file behind.
        let path = place.socket();
        let _ = std::fs::remove_file(&path);
        let bound = UnixListener::bind(&path).and_then(|listener| listener.set_nonblocking(true).map(|()| listener));
        let listener =
            bound.map_err(|error| format!("{} cannot be created: {error}; choose a shorter --dir", path.display()))?;
        Ok(ControlSocket { listener, place: place.clone() })
    }

    /// Returns the next command without blocking.
    pub fn next(&self) -> Option<ControlRequest> {
        let (stream, _) = self.listener.accept().ok()?;
        stream.set_nonblocking(false).ok()?;
        stream.set_read_timeout(Some(READ_TIMEOUT)).ok()?;
        let mut command = String::new();
        BufReader::new((&stream).take(COMMAND_BYTES_MAX)).read_line(&mut command).ok()?;
        Some(ControlRequest { command: command.trim().to_owned(), stream })
    }
}

impl Drop for ControlSocket {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(self.place.socket());
    }
}

impl ControlRequest {
    /// A client that has already disconnected is not an error.
    pub fn answer(mut self, result: &Result<String, String>) {
        let text = match result {
            Ok(text) => format!("ok\n{text}\n"),
            Err(text) => format!("error\n{text}\n"),
        };
        let _ = self.stream.write_all(text.as_bytes());
    }
}
