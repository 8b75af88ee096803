//! Chooses and applies damage to the files of a stopped node.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fmt, fs, io};

use super::records;
use crate::process;
use crate::takeover::Random;

/// This directory lies next to the log directories and holds the targets of links.
pub const VOLUME: &str = "volume";

/// The position of one byte in each field of a batch's header.
const HEADER_FIELDS: [(&str, usize); 16] = [
    ("baseOffset", 5),
    ("baseOffset", 7),
    ("length", 9),
    ("length", 11),
    ("leaderEpoch", 14),
    ("leaderEpoch", 15),
    ("magic", 16),
    ("crc", 18),
    ("attributes", 22),
    ("lastOffsetDelta", 26),
    ("baseTimestamp", 29),
    ("maxTimestamp", 37),
    ("producerId", 50),
    ("producerEpoch", 52),
    ("baseSequence", 56),
    ("recordCount", 60),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Missing,
    Empty,
    CutShort,
    ZeroFilled,
    Older,
    Foreign,
    FlippedBit,
    Link,
    DanglingLink,
}

/// A flipped bit has the most variants, so it is drawn twice as often.
const KINDS: [Kind; 10] = [
    Kind::Missing,
    Kind::Empty,
    Kind::CutShort,
    Kind::ZeroFilled,
    Kind::Older,
    Kind::Foreign,
    Kind::FlippedBit,
    Kind::FlippedBit,
    Kind::Link,
    Kind::DanglingLink,
];

pub struct Damage {
    /// The path is relative to the log directory.
    path: PathBuf,
    kind: Kind,
    detail: String,
}

impl Damage {
    /// Returns the entry of the log directory that is damaged: a partition's directory, or a file.
    pub fn entry(&self) -> &str {
        self.path.iter().next().and_then(|name| name.to_str()).unwrap_or_default()
    }

    /// A working link or a wrong cache gives a broker no reason to withhold a record.
    pub fn is_harmless(&self) -> bool {
        let is_cache = ["index", "snapshot", "checkpoint", "zwirn-events", "zwirn-scrub"]
            .iter()
            .any(|end| file_kind(&self.path).ends_with(end));
        self.kind == Kind::Link || (is_cache && self.kind != Kind::DanglingLink)
    }
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {:?}{}", self.path.display(), self.kind, self.detail)
    }
}

pub struct Injector<'a> {
    pub log_dir: &'a Path,
    /// An earlier copy of the log directory.
    pub backup: &'a Path,
    pub random: Random,
}

impl Injector<'_> {
    /// Damages a partition, or one of the log directory's own files. Foreign files come from the directory `donor`.
    pub fn inject(&mut self, partition: Option<&str>, donor: &Path) -> Result<Damage, String> {
        let dir = partition.map_or(self.log_dir.to_owned(), |name| self.log_dir.join(name));
        let by_kind = files_by_kind(&dir);
        let mut groups: Vec<Vec<PathBuf>> = by_kind.values().cloned().collect();
        if let Some(segments) = by_kind.get(".log") {
            groups.extend([vec![dir.clone()], segments.clone(), segments.clone(), segments.clone()]);
        }
        loop {
            let group = self.pick(&groups).ok_or_else(|| format!("{} has no files", dir.display()))?;
            let (target, kind) = (&group[self.random.below(group.len())], KINDS[self.random.below(KINDS.len())]);
            let path = target.strip_prefix(self.log_dir).map_err(|e| e.to_string())?.to_owned();
            if let Some(detail) = self.apply(kind, &path, donor).map_err(|e| format!("{}: {e}", target.display()))? {
                return Ok(Damage { path, kind, detail });
            }
        }
    }

    fn pick<'t, T>(&mut self, items: &'t [T]) -> Option<&'t T> {
        items.get(self.random.below(items.len().max(1)))
    }

    /// Returns details for the report, or `None` if this kind of damage would change nothing.
    fn apply(&mut self, kind: Kind, path: &Path, donor: &Path) -> io::Result<Option<String>> {
        let target = self.log_dir.join(path);
        match kind {
            Kind::Missing => remove(&target)?,
            Kind::Link | Kind::DanglingLink => {
                let moved = self.log_dir.with_file_name(VOLUME).join(path);
                fs::create_dir_all(moved.parent().expect("the path is below the volume"))?;
                fs::rename(&target, moved)?;
                // The link is relative, so a copy of the cluster uses its own volume.
                let up: PathBuf = path.iter().map(|_| "..").collect();
                let volume = if kind == Kind::Link { VOLUME } else { "not-mounted" };
                std::os::unix::fs::symlink(up.join(volume).join(path), &target)?;
            }
            _ if target.is_file() => return self.rewrite(kind, path, donor),
            Kind::Empty => remove(&target).and_then(|()| fs::create_dir(&target))?,
            Kind::Older => copy(&self.backup.join(path), &target).map_err(io::Error::other)?,
            Kind::Foreign => copy(donor, &target).map_err(io::Error::other)?,
            _ => return Ok(None),
        }
        Ok(Some(String::new()))
    }

    /// Whether the backup has another topic in this file's directory.
    fn was_recreated(&self, file: &Path) -> bool {
        let topic_id = |dir: &Path| fs::read(dir.join(file).with_file_name("partition.metadata")).ok();
        topic_id(self.backup) != topic_id(self.log_dir)
    }

    fn rewrite(&mut self, kind: Kind, path: &Path, donor: &Path) -> io::Result<Option<String>> {
        let before = fs::read(self.log_dir.join(path))?;
        // Indexes are preallocated with zeros.
        let Some(last_used) = before.iter().rposition(|byte| *byte != 0) else { return Ok(None) };
        let position = self.random.below(last_used + 1);
        let batch = self.pick(&records::batches(&before)).map(|(start, _)| *start);
        let mut detail = String::new();
        let after = match kind {
            Kind::CutShort => {
                let size = batch.filter(|_| self.random.below(2) == 0).unwrap_or(position);
                detail = format!(" ({size} of {} bytes remain)", before.len());
                Some(before[..size].to_vec())
            }
            Kind::FlippedBit => {
                let (field, offset) = HEADER_FIELDS[self.random.below(HEADER_FIELDS.len())];
                let (position, bit) = (batch.map_or(position, |start| start + offset), self.random.below(4));
                let field = batch.map(|_| format!(", {field}")).unwrap_or_default();
                detail = format!(" (byte {position} of {}, bit {bit}{field})", before.len());
                let mut bytes = before.clone();
                bytes[position] ^= 1 << bit;
                Some(bytes)
            }
            Kind::ZeroFilled => Some(vec![0; before.len()]),
            // A deleted namesake's segment has fitting offsets and epochs, and looks intact (a limit in docs/guarantees.md).
            Kind::Older if path.extension().is_some_and(|e| e == "log") && self.was_recreated(path) => None,
            Kind::Older => fs::read(self.backup.join(path)).ok(),
            Kind::Foreign => {
                let candidates = files_by_kind(donor).remove(&file_kind(path)).unwrap_or_default();
                let source = self.pick(&candidates);
                detail = format!(" (from {})", source.and_then(|file| file.file_name()).unwrap_or_default().display());
                source.map(fs::read).transpose()?
            }
            _ => Some(Vec::new()),
        };
        let Some(after) = after.filter(|after| *after != before) else { return Ok(None) };
        fs::write(self.log_dir.join(path), after).map(|()| Some(detail))
    }
}

/// Returns a file's name without its offset.
fn file_kind(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().trim_start_matches(|c: char| c.is_ascii_digit()).to_owned()
}

/// Leaves out transient files, which would make a seed's choice depend on timing.
fn files_by_kind(dir: &Path) -> BTreeMap<String, Vec<PathBuf>> {
    let mut kinds: BTreeMap<String, Vec<PathBuf>> = BTreeMap::new();
    for path in
        fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).filter(|path| path.is_file())
    {
        kinds.entry(file_kind(&path)).or_default().push(path);
    }
    kinds.retain(|kind, _| ![".deleted", ".tmp", ".records"].iter().any(|end| kind.ends_with(end)));
    kinds.values_mut().for_each(|files| files.sort());
    kinds
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Ok(metadata) if metadata.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(_) => Ok(()),
    }
}

/// Replaces `to` with a copy that keeps links, holes and modification times.
pub fn copy(from: &Path, to: &Path) -> Result<(), String> {
    remove(to).map_err(|e| format!("{}: {e}", to.display()))?;
    let mut command = Command::new("cp");
    command.arg("-a").arg(from).arg(to);
    process::run(command)
}
