//! The resource usage of this process. Memory and disk figures come from /proc, so only Linux has them.

use std::fs;

use crate::platform;

#[derive(Clone, Copy, Debug, Default)]
pub struct Process {
    pub resident_bytes: Option<u64>,
    pub virtual_bytes: Option<u64>,
    pub cpu_seconds: Option<f64>,
    pub open_files: Option<usize>,
    pub open_files_max: Option<u64>,
    pub disk_read: Option<u64>,
    pub disk_written: Option<u64>,
    pub disk_cancelled: Option<u64>,
    /// These count every read and write, also those of sockets and of the page cache.
    pub chars_read: Option<u64>,
    pub chars_written: Option<u64>,
    pub read_calls: Option<u64>,
    pub write_calls: Option<u64>,
}

impl Process {
    pub fn look() -> Process {
        if !platform::uses_linux_calls() {
            let platform::ProcessUsage { cpu, open_files, open_files_max } = platform::process_usage();
            let cpu_seconds = cpu.map(|cpu| cpu.as_secs_f64());
            return Process { cpu_seconds, open_files, open_files_max, ..Process::default() };
        }
        let read = |name: &str| fs::read_to_string(format!("/proc/self/{name}")).unwrap_or_default();
        let (status, stat, io, limits) = (read("status"), read("stat"), read("io"), read("limits"));
        let field = |text: &str, name: &str| -> Option<u64> {
            let rest = text.lines().find_map(|line| line.strip_prefix(name))?;
            rest.split_whitespace().next()?.parse().ok()
        };
        // User and system time are fields 14 and 15; the name in field 2 may hold blanks, so count behind its bracket.
        let times = stat.rsplit_once(')').map(|(_, rest)| rest.split_whitespace().skip(11).take(2));
        let ticks: Option<u64> = times.and_then(|times| times.map(|t| t.parse::<u64>().ok()).sum());
        Process {
            resident_bytes: field(&status, "VmRSS:").map(|kib| kib * 1024),
            virtual_bytes: field(&status, "VmSize:").map(|kib| kib * 1024),
            // Linux counts in hundredths of a second for user space, whatever its own clock.
            cpu_seconds: ticks.map(|ticks| ticks as f64 / 100.0),
            open_files: fs::read_dir("/proc/self/fd").ok().map(Iterator::count),
            open_files_max: field(&limits, "Max open files"),
            disk_read: field(&io, "read_bytes:"),
            disk_written: field(&io, "write_bytes:"),
            disk_cancelled: field(&io, "cancelled_write_bytes:"),
            chars_read: field(&io, "rchar:"),
            chars_written: field(&io, "wchar:"),
            read_calls: field(&io, "syscr:"),
            write_calls: field(&io, "syscw:"),
        }
    }
}
