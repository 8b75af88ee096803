//! Kafka's checkpoint files: a version line, a count line, then a line per entry.

use std::io;
use std::path::Path;

use protocol::Offset;

use crate::StorageError;
use crate::disk::{Content, Disk};
use crate::disposal::SideFiles;

const VERSION: &str = "0";
/// The maximum number of entries in a file. It is far above any broker's partition count.
const ENTRIES_MAX: usize = 10_000_000;
const BYTES_MAX: usize = 256 << 20;

/// Reads the entry lines of a checkpoint. A missing or empty file has none.
pub fn read_lines(disk: &dyn Disk, path: &Path) -> io::Result<Vec<String>> {
    if !disk.exists(path) {
        return Ok(Vec::new());
    }
    let bytes = disk.read_head(path, BYTES_MAX)?;
    if bytes.is_empty() {
        return Ok(Vec::new());
    }
    let bad = |what: &str| io::Error::new(io::ErrorKind::InvalidData, format!("{}: {what}", path.display()));
    let text = String::from_utf8(bytes).map_err(|_| bad("not UTF-8"))?;
    if !text.ends_with('\n') {
        return Err(bad("the last line is cut off"));
    }
    let mut lines = text.lines();
    if lines.next() != Some(VERSION) {
        return Err(bad("the first line is not version 0"));
    }
    let count: usize =
        lines.next().and_then(|n| n.trim().parse().ok()).ok_or_else(|| bad("line 2 is not an entry count"))?;
    let entries: Vec<String> = lines.map(str::to_owned).take(ENTRIES_MAX).collect();
    if entries.len() != count {
        return Err(bad(&format!("the header says {count} entries, but there are {}", entries.len())));
    }
    Ok(entries)
}

pub fn format_lines(lines: impl ExactSizeIterator<Item = String>) -> String {
    let mut text = format!("{VERSION}\n{}\n", lines.len());
    for line in lines {
        text.push_str(&line);
        text.push('\n');
    }
    text
}

/// Reads a file that has one offset on one line. Returns `None` if it is missing, unreadable or cut short.
pub(crate) fn read_offset(disk: &dyn Disk, path: &Path) -> Option<Offset> {
    String::from_utf8(disk.read_head(path, 32).ok()?).ok()?.strip_suffix('\n')?.trim().parse().ok()
}

/// Reads the `topic partition offset` lines of a log directory's offset checkpoint.
pub fn read_offsets(disk: &dyn Disk, path: &Path) -> io::Result<Vec<(String, i32, Offset)>> {
    let bad =
        |line: &str| io::Error::new(io::ErrorKind::InvalidData, format!("{}: malformed line {line:?}", path.display()));
    let parse = |line: String| {
        let mut words = line.split(' ');
        let entry = (|| {
            let topic = words.next()?.to_owned();
            Some((topic, words.next()?.parse().ok()?, words.next()?.parse().ok()?))
        })();
        entry.ok_or_else(|| bad(&line))
    };
    read_lines(disk, path)?.into_iter().map(parse).collect()
}

/// The lines of an offset checkpoint, in any order.
#[derive(Default)]
pub struct OffsetLines {
    text: String,
    count: usize,
}

impl OffsetLines {
    pub fn push(&mut self, (topic, partition): (&str, i32), offset: Offset) {
        let mut digits = itoa::Buffer::new();
        self.text.extend([topic, " ", digits.format(partition), " "]);
        self.text.extend([digits.format(offset.0), "\n"]);
        self.count += 1;
    }

    pub fn to_file(&self) -> Vec<u8> {
        [format!("{VERSION}\n{}\n", self.count).as_bytes(), self.text.as_bytes()].concat()
    }
}

/// Whether an operation failed for lack of free space or file descriptors. That is not a disk
/// failure.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) || has_too_many_files(error)
}

/// Whether the process or the system has reached its limit of open files.
pub fn has_too_many_files(error: &io::Error) -> bool {
    let error =
        error.get_ref().and_then(|inner| inner.downcast_ref::<StorageError>()).map_or(error, |inner| &inner.error);
    let limits = [rustix::io::Errno::MFILE, rustix::io::Errno::NFILE];
    error.raw_os_error().is_some_and(|code| limits.iter().any(|limit| limit.raw_os_error() == code))
}

/// Replaces a file that recovery can rebuild. On a full disk the old file stays, and recovery has
/// more work.
pub fn replace_unless_full(disk: &(impl Disk + ?Sized), path: &Path, content: &Content) -> io::Result<()> {
    match replace(disk, path, content) {
        Err(error) if is_full(&error) => {
            tracing::warn!(path = %path.display(), %error, "cannot replace the file for lack of free space or file descriptors; the old one stays");
            let mut tmp = path.as_os_str().to_owned();
            tmp.push(".tmp");
            disk.remove_side_file(tmp.as_ref())
        }
        replaced => replaced,
    }
}

/// Replaces a file that can be rebuilt. The replacement is atomic, but not synced.
fn replace(disk: &(impl Disk + ?Sized), path: &Path, content: &Content) -> io::Result<()> {
    let mut tmp = path.as_os_str().to_owned();
    tmp.push(".tmp");
    let file = disk.create_side_file(tmp.as_ref())?;
    content(&*file)?;
    disk.rename_side_file(tmp.as_ref(), path)
}
