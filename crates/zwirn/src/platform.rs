//! Calls that only Linux has, each with a fallback for other Unix systems.
//!
//! `ZWIRN_PORTABLE=1` selects the fallbacks on Linux too, so that they can be tested there (docs/install.md).

use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::time::Duration;

use rustix::process::{Pid, Signal, getpid, getppid, kill_process};

const PARENT_POLL: Duration = Duration::from_millis(50);

fn uses_linux_calls() -> bool {
    static USES: OnceLock<bool> = OnceLock::new();
    cfg!(target_os = "linux") && *USES.get_or_init(|| std::env::var_os("ZWIRN_PORTABLE").is_none_or(|on| on != "1"))
}

/// Has `signal` sent to this process when `parent` exits. Returns false if it has exited already.
pub fn signal_on_parent_exit(parent: Pid, signal: Signal) -> io::Result<bool> {
    #[cfg(target_os = "linux")]
    if uses_linux_calls() {
        rustix::process::set_parent_process_death_signal(Some(signal))?;
        return Ok(getppid() == Some(parent));
    }
    // A paused node cannot poll. It leads its own process group, which the parent's exit orphans, and POSIX then has the
    // kernel send it SIGHUP and SIGCONT.
    let watch = move || {
        while getppid() == Some(parent) {
            std::thread::sleep(PARENT_POLL);
        }
        let _ = kill_process(getpid(), signal);
    };
    std::thread::Builder::new().name("parent-watch".to_owned()).spawn(watch)?;
    Ok(getppid() == Some(parent))
}

/// Returns a path that runs this program. On Linux it still does after an upgrade has replaced the file.
pub fn running_program() -> io::Result<PathBuf> {
    let link = Path::new("/proc/self/exe");
    if uses_linux_calls() && link.exists() { Ok(link.to_owned()) } else { std::env::current_exe() }
}

/// Makes allocations fail once this process has `bytes` of writable memory. Other systems do not count mappings against that
/// limit, so the fallback sets none.
pub fn limit_own_memory(bytes: u64) -> io::Result<()> {
    use rustix::process::{Resource, Rlimit, setrlimit};

    if uses_linux_calls() {
        setrlimit(Resource::Data, Rlimit { current: Some(bytes), maximum: Some(bytes) })?;
    }
    Ok(())
}

/// Replaces this process with `command`, which gets SIGTERM when its parent exits if [`signal_on_parent_exit`] was called.
/// Linux keeps that setting across `exec`. The fallback's thread does not survive it, so a shell takes over the polling.
pub fn exec_following_parent(mut command: Command) -> io::Error {
    const WATCH: &str = r#"while kill -0 "$2"; do kill -0 "$1" || { kill "$2"; exit; }; sleep 1; done 2>/dev/null"#;
    if !uses_linux_calls() {
        let pids = [std::os::unix::process::parent_id(), std::process::id()].map(|pid| pid.to_string());
        if let Err(error) = Command::new("sh").args(["-c", WATCH, "sh"]).args(pids).spawn() {
            return error;
        }
    }
    command.exec()
}

/// A directory whose files live in memory, if the system has one.
pub fn memory_dir() -> Option<&'static Path> {
    uses_linux_calls().then_some(Path::new("/dev/shm"))
}

/// Writes `text` to an anonymous file in memory, and returns a path that stays valid across `exec`.
#[cfg(target_os = "linux")]
pub fn memory_file(name: &str, text: &str) -> io::Result<String> {
    use std::io::Write;
    use std::os::fd::IntoRawFd;

    let mut file = fs::File::from(rustix::fs::memfd_create(name, rustix::fs::MemfdFlags::empty())?);
    file.write_all(text.as_bytes())?;
    Ok(format!("/proc/self/fd/{}", file.into_raw_fd()))
}

/// Only containers need this, and they run on Linux.
#[cfg(not(target_os = "linux"))]
pub fn memory_file(name: &str, _text: &str) -> io::Result<String> {
    Err(io::Error::new(io::ErrorKind::Unsupported, format!("only Linux can keep {name} in memory")))
}

pub struct ProcessInfo {
    pub pid: u32,
    /// The file name of the executable. The fallback reports the name that it was called by, which may be a link's.
    pub program: OsString,
    pub is_program_exact: bool,
    pub command_line: Vec<String>,
}

/// Lists the processes that this user may inspect.
pub fn processes() -> io::Result<Vec<ProcessInfo>> {
    if uses_linux_calls() { processes_from_proc() } else { processes_from_ps() }
}

fn processes_from_proc() -> io::Result<Vec<ProcessInfo>> {
    let process = |entry: fs::DirEntry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        let exe = fs::read_link(entry.path().join("exe")).ok()?;
        // The kernel appends this once an upgrade has replaced the file.
        let program = exe.file_name()?.to_string_lossy().trim_end_matches(" (deleted)").into();
        let line = fs::read(entry.path().join("cmdline")).ok()?;
        let command_line = String::from_utf8_lossy(&line).split_terminator('\0').map(str::to_owned).collect();
        Some(ProcessInfo { pid, program, is_program_exact: true, command_line })
    };
    Ok(fs::read_dir("/proc")?.flatten().filter_map(process).collect())
}

fn processes_from_ps() -> io::Result<Vec<ProcessInfo>> {
    let output = Command::new("ps").args(["-A", "-ww", "-o", "pid=", "-o", "args="]).output();
    let output = output.map_err(|error| io::Error::new(error.kind(), format!("ps: {error}")))?;
    if !output.status.success() {
        return Err(io::Error::other(format!("ps: {}", String::from_utf8_lossy(&output.stderr).trim())));
    }
    let text = String::from_utf8_lossy(&output.stdout);
    Ok(text.lines().filter_map(|line| parse_ps_line(line, &Path::is_file)).collect())
}

/// `ps` joins arguments with spaces. An absolute program path that contains spaces is recognised because the file exists.
fn parse_ps_line(line: &str, is_file: &dyn Fn(&Path) -> bool) -> Option<ProcessInfo> {
    let (pid, line) = line.trim().split_once(' ')?;
    let line = line.trim_start();
    let mut word_ends = line.match_indices(' ').map(|(at, _)| at).chain([line.len()]);
    let first_end = word_ends.clone().next()?;
    let end = word_ends.find(|end| !line.starts_with('/') || is_file(Path::new(&line[..*end]))).unwrap_or(first_end);
    let (called, args) = line.split_at(end);
    Some(ProcessInfo {
        pid: pid.parse().ok()?,
        program: Path::new(called).file_name()?.to_owned(),
        is_program_exact: false,
        command_line: [called].into_iter().chain(args.split_whitespace()).map(str::to_owned).collect(),
    })
}

/// The working directory of another process.
pub fn working_dir(pid: u32) -> Option<PathBuf> {
    if uses_linux_calls() {
        return Some(PathBuf::from(format!("/proc/{pid}/cwd")));
    }
    let output = Command::new("lsof").args(["-a", "-p", &pid.to_string(), "-d", "cwd", "-Fn"]).output().ok()?;
    String::from_utf8(output.stdout).ok()?.lines().find_map(|line| line.strip_prefix('n')).map(PathBuf::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ps_lines_are_split_after_the_program() {
        let parse = |line: &str| {
            let is_file = |path: &Path| ["/opt/My Tools/zwirn", "/usr/bin/sudo"].map(Path::new).contains(&path);
            let process = parse_ps_line(line, &is_file).unwrap();
            (process.pid, process.program.into_string().unwrap(), process.command_line.len())
        };
        assert_eq!(parse("  17 /opt/My Tools/zwirn server a.properties"), (17, "zwirn".to_owned(), 3));
        assert_eq!(parse("18 /usr/bin/sudo /opt/My Tools/zwirn server"), (18, "sudo".to_owned(), 4));
        assert_eq!(parse("19 /removed/zwirn server a.properties"), (19, "zwirn".to_owned(), 3));
        assert_eq!(parse("20 zwirn"), (20, "zwirn".to_owned(), 1));
    }

    #[test]
    fn the_process_list_has_this_process() {
        let own = processes().unwrap().into_iter().find(|process| process.pid == std::process::id()).unwrap();
        assert_eq!(Some(own.program.as_os_str()), std::env::current_exe().unwrap().file_name());
    }
}
