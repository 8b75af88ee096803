//! Runs child processes: to completion, with a time limit, or in the background while their output is read.

use std::io::{BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::Receiver;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Runs cargo in the repository without capturing its output.
pub fn cargo(root: &Path, args: &[&str]) -> Result<(), String> {
    run(cargo_command(root, args))
}

/// The command does not inherit the variables in which `cargo xtask` describes its own package. The build script of
/// `ring` watches them, so they would rebuild it and its dependents after every build from a shell.
pub fn cargo_command(root: &Path, args: &[&str]) -> Command {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    for (name, _) in std::env::vars_os() {
        if name.to_str().is_some_and(|name| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_")) {
            command.env_remove(name);
        }
    }
    command.current_dir(root).args(args);
    command
}

/// These options select every crate, with the features that `cargo run` and `cargo test` select, so no library is built twice.
pub const WORKSPACE: [&str; 2] = ["--workspace", "--no-default-features"];

/// Builds a program of this workspace in the dev profile.
pub fn dev_program(root: &Path, name: &str) -> Result<PathBuf, String> {
    cargo(root, &[&["build", "--quiet", "--bin", name], &WORKSPACE[..]].concat())?;
    Ok(target_dir(root).join("debug").join(name))
}

/// Runs a command to completion. A non-zero exit is an error that names the command.
pub fn run(mut command: Command) -> Result<(), String> {
    let shown = show(&command);
    let status = command.status().map_err(|e| format!("cannot run {shown}: {e}"))?;
    if status.success() { Ok(()) } else { Err(format!("{shown}: {status}")) }
}

/// As [`run`], but returns the command's standard output.
pub fn output(mut command: Command) -> Result<String, String> {
    output_of(&mut command)
}

/// As [`output`], for a command that may run again.
pub fn output_of(command: &mut Command) -> Result<String, String> {
    let shown = show(command);
    let output = command.output().map_err(|e| format!("cannot run {shown}: {e}"))?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    if output.status.success() {
        return Ok(text);
    }
    Err(format!("{shown}: {}\n{text}{}", output.status, String::from_utf8_lossy(&output.stderr)))
}

/// Whether a program can be found on the path.
pub fn has_program(name: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|dir| dir.join(name).is_file())
}

/// Returns Cargo's target directory.
pub fn target_dir(root: &Path) -> PathBuf {
    match std::env::var_os("CARGO_TARGET_DIR") {
        Some(dir) => root.join(dir),
        None => root.join("target"),
    }
}

pub fn resident_mb(pid: u32) -> Option<u64> {
    status_number(pid, "VmRSS").map(|kb| kb / 1024)
}

/// Returns a field of a process's status. Sizes are in KiB.
pub fn status_number(pid: u32, field: &str) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let value = status.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'))?;
    value.split_whitespace().next()?.parse().ok()
}

/// Raises this process's limit of open files as far as it may, and returns it.
pub fn raise_file_limit() -> Result<u64, String> {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).map_err(|e| e.to_string())?;
    Ok(maximum.unwrap_or(u64::MAX))
}

/// Returns the user and system time of a process so far.
pub fn cpu_seconds(pid: u32) -> Option<f64> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let mut fields = stat.rsplit(')').next()?.split_whitespace().skip(11);
    let (user, system) = (fields.next()?.parse::<f64>().ok()?, fields.next()?.parse::<f64>().ok()?);
    // The unit of these fields is 10 ms on every Linux that matters.
    Some((user + system) / 100.0)
}

/// The result of a finished command.
#[derive(Clone, Debug)]
pub struct Output {
    pub command: String,
    /// `None` if a signal ended it.
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

impl Output {
    /// The command must have exited with 0.
    pub fn good(self) -> Result<Output, String> {
        self.code_is(0)
    }

    /// A command has answered, although it may not have seen everything.
    pub fn answered(self) -> Result<Output, String> {
        if self.code == Some(2) { Ok(self) } else { self.good() }
    }

    pub fn has(self, text: &str) -> Result<Output, String> {
        if self.stdout.contains(text) { Ok(self) } else { Err(self.complaint(&format!("stdout should hold {text:?}"))) }
    }

    pub fn stdout_is(self, text: &str) -> Result<Output, String> {
        if self.stdout == text { Ok(self) } else { Err(self.complaint(&format!("stdout should be {text:?}"))) }
    }

    pub fn code_is(self, code: i32) -> Result<Output, String> {
        if self.code == Some(code) {
            return Ok(self);
        }
        // The table of stages shows only a failure's first line.
        let last: String = self.stderr.lines().next_back().unwrap_or_default().chars().take(300).collect();
        Err(self.complaint(&format!("the command should exit with {code}; its last error line is {last:?}")))
    }

    pub fn complaint(&self, what: &str) -> String {
        let head = |text: &str| text.chars().take(1_200).collect::<String>();
        format!(
            "{what}\n  command: {}\n  exit: {:?}\n  stdout: {}\n  stderr: {}",
            self.command,
            self.code,
            head(&self.stdout),
            head(&self.stderr)
        )
    }
}

pub fn finish(mut command: Command, input: &str, limit: Duration) -> Result<Output, String> {
    let shown = show(&command);
    let spawned = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let mut child = spawned.map_err(|e| format!("{shown}: {e}"))?;
    let mut stdin = child.stdin.take().expect("piped");
    let input = input.to_owned();
    let writer = std::thread::spawn(move || drop(stdin.write_all(input.as_bytes())));
    let stdout = collect(child.stdout.take().expect("piped"));
    let stderr = collect(child.stderr.take().expect("piped"));
    let started = Instant::now();
    let (status, in_time) = loop {
        match child.try_wait().map_err(|e| format!("{shown}: {e}"))? {
            Some(status) => break (status, true),
            None if started.elapsed() > limit => {
                let _ = child.kill();
                break (child.wait().map_err(|e| format!("{shown}: {e}"))?, false);
            }
            None => std::thread::sleep(Duration::from_millis(5)),
        }
    };
    let _ = writer.join();
    let text = |reader: JoinHandle<Vec<u8>>| String::from_utf8_lossy(&reader.join().unwrap_or_default()).into_owned();
    let output = Output { command: shown, code: status.code(), stdout: text(stdout), stderr: text(stderr) };
    if in_time { Ok(output) } else { Err(output.complaint(&format!("it did not end within {limit:?}"))) }
}

fn collect(mut stream: impl Read + Send + 'static) -> JoinHandle<Vec<u8>> {
    std::thread::spawn(move || {
        let mut bytes = Vec::new();
        let _ = stream.read_to_end(&mut bytes);
        bytes
    })
}

/// Formats a command for messages, without JVM options and the class path.
fn show(command: &Command) -> String {
    let name = |text: &std::ffi::OsStr| Path::new(text).file_name().unwrap_or(text).to_string_lossy().into_owned();
    let args = command.get_args().map(|arg| arg.to_string_lossy().into_owned());
    let args: Vec<String> = args
        .filter(|arg| !arg.starts_with("-X") && !arg.starts_with("-D") && !arg.ends_with("/*") && arg != "-cp")
        .collect();
    format!("{} {}", name(command.get_program()), args.join(" "))
}

/// A child process that is killed on drop.
pub struct Running(pub Child);

impl Running {
    /// Starts a process, and a thread that passes each line of its standard output to `hear`.
    pub fn heard(
        mut command: Command,
        stderr: &Path,
        hear: impl FnMut(String) + Send + 'static,
    ) -> Result<(Running, JoinHandle<()>), String> {
        let errors = std::fs::File::create(stderr).map_err(|e| format!("{}: {e}", stderr.display()))?;
        let spawned = command.stdout(Stdio::piped()).stderr(errors).spawn();
        let mut child = spawned.map_err(|e| format!("{}: {e}", show(&command)))?;
        let stdout = BufReader::new(child.stdout.take().expect("piped"));
        let reader = std::thread::spawn(move || stdout.lines().map_while(Result::ok).for_each(hear));
        Ok((Running(child), reader))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A process whose standard output is collected while it runs, with the arrival time of each line.
pub struct Follower {
    child: Running,
    lines: Arc<Mutex<Vec<(Instant, String)>>>,
    reader: JoinHandle<()>,
    command: String,
}

impl Follower {
    pub fn start(mut command: Command, stderr: &Path) -> Result<Follower, String> {
        let shown = show(&command);
        command.stdin(Stdio::null());
        let lines = Arc::new(Mutex::new(Vec::new()));
        let sink = Arc::clone(&lines);
        let (child, reader) = Running::heard(command, stderr, move |line| {
            sink.lock().expect("no panic while it is held").push((Instant::now(), line));
        })?;
        Ok(Follower { child, lines, reader, command: shown })
    }

    pub fn count(&self) -> usize {
        self.lines.lock().expect("no panic while it is held").len()
    }

    /// Waits for the process to exit and returns all lines.
    pub fn finish(mut self, limit: Duration) -> Result<Vec<(Instant, String)>, String> {
        let started = Instant::now();
        while self.child.0.try_wait().map_err(|e| e.to_string())?.is_none() {
            if started.elapsed() > limit {
                return Err(format!("{}: did not end within {limit:?}, {} lines came", self.command, self.count()));
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        let _ = self.reader.join();
        Ok(std::mem::take(&mut *self.lines.lock().expect("no panic while it is held")))
    }
}

/// A process that answers one request per line. A response is lines that start with "| ", followed by "ok" or "failed:
/// why".
pub struct Dialogue {
    _child: Running,
    stdin: ChildStdin,
    lines: Receiver<String>,
}

impl Dialogue {
    pub fn start(mut command: Command, stderr: &Path) -> Result<Dialogue, String> {
        command.stdin(Stdio::piped());
        let (sender, lines) = std::sync::mpsc::channel();
        let (mut child, _) = Running::heard(command, stderr, move |line| drop(sender.send(line)))?;
        let stdin = child.0.stdin.take().expect("piped");
        Ok(Dialogue { _child: child, stdin, lines })
    }

    /// Sends a request and returns the lines of the response.
    pub fn ask(&mut self, question: &str, limit: Duration) -> Result<String, String> {
        writeln!(self.stdin, "{question}").map_err(|e| format!("{question}: {e}"))?;
        let end = Instant::now() + limit;
        let mut answer = String::new();
        loop {
            let left = end.saturating_duration_since(Instant::now());
            let line = self.lines.recv_timeout(left).map_err(|e| format!("{question}: no answer: {e}"))?;
            if let Some(text) = line.strip_prefix("| ") {
                answer.push_str(text);
                answer.push('\n');
            } else if line == "ok" {
                return Ok(answer);
            } else if let Some(why) = line.strip_prefix("failed: ") {
                return Err(format!("{question}: {why}"));
            }
        }
    }
}
