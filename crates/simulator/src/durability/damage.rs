//! The ways in which a file or directory is damaged.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use protocol::records::Batches;
use storage::Disk;
use storage::mem::{MemDisk, Op};

/// One byte of each field of a batch's header, and the bit of it that is flipped.
const HEADER_FIELDS: [(&str, usize, u8); 18] = [
    ("baseOffset-high", 5, 1),
    ("baseOffset-low", 7, 1),
    ("baseOffset-middle", 7, 8),
    ("length-high", 9, 1),
    ("length-low", 11, 4),
    ("leaderEpoch-high", 14, 1),
    ("leaderEpoch-low", 15, 2),
    ("magic", 16, 2),
    ("crc", 18, 1),
    ("attributes", 22, 0x10),
    ("lastOffsetDelta", 26, 4),
    ("baseTimestamp", 29, 1),
    ("maxTimestamp", 37, 1),
    ("producerId", 50, 1),
    ("producerEpoch", 52, 1),
    ("baseSequence", 56, 1),
    ("recordCount", 60, 1),
    ("records", 70, 1),
];
/// Index files are preallocated with zeros beyond this.
const SIDE_FILE_BYTES_MAX: usize = 12 << 10;

/// Files by their paths relative to what is damaged. A single file has the empty path.
pub type Files = Vec<(PathBuf, Vec<u8>)>;

#[derive(Clone)]
pub enum Damage {
    Missing,
    /// A segment is deleted with all files of its base offset.
    MissingWithIndexes,
    /// Replaces the file's content, or all files of the directory.
    Replace(Files),
    Link,
    /// The link's volume is not mounted.
    DanglingLink,
    Unreadable,
}

impl Damage {
    pub fn apply(&self, disk: &MemDisk, path: &Path) {
        match self {
            Damage::Missing => disk.remove_file(path).or_else(|_| disk.remove_dir_all(path)).expect("it exists"),
            Damage::MissingWithIndexes => {
                let files = disk.paths().into_iter().filter(|file| file.with_extension("log") == path);
                files.for_each(|file| Damage::Missing.apply(disk, &file));
            }
            Damage::Replace(files) => {
                if disk.remove_dir_all(path).is_ok() {
                    disk.create_dir_all(path).expect("memory");
                }
                files.iter().for_each(|(name, bytes)| disk.put(path.iter().chain(name).collect::<PathBuf>(), bytes));
            }
            Damage::Link => disk.make_link(path, true),
            Damage::DanglingLink => disk.make_link(path, false),
            Damage::Unreadable => disk.plant(path, Op::Open, ErrorKind::PermissionDenied),
        }
    }

    /// The operator can undo it with [`MemDisk::heal`].
    pub fn is_temporary(&self) -> bool {
        matches!(self, Damage::DanglingLink | Damage::Unreadable)
    }
}

pub fn is_segment(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "log")
}

pub fn files_at(disk: &MemDisk, path: &Path) -> Files {
    let read = |file: &PathBuf| {
        let bytes_max = if file.to_string_lossy().ends_with("index") { SIDE_FILE_BYTES_MAX } else { usize::MAX };
        Some((file.strip_prefix(path).ok()?.to_owned(), disk.read_head(file, bytes_max).ok()?))
    };
    disk.paths().iter().filter_map(read).collect()
}

/// Every damage that can be made from a file or directory alone, each with its name.
pub fn damages_of(disk: &MemDisk, path: &Path) -> Vec<(String, Damage)> {
    let plain = [
        ("missing", Damage::Missing),
        ("link", Damage::Link),
        ("dangling-link", Damage::DanglingLink),
        ("unreadable", Damage::Unreadable),
    ];
    let mut damages: Vec<_> = plain.into_iter().map(|(name, damage)| (name.to_owned(), damage)).collect();
    match files_at(disk, path).pop().filter(|(name, _)| name.as_os_str().is_empty()) {
        Some((name, bytes)) => {
            let changed = contents_of(&bytes, is_segment(path)).into_iter().filter(|(_, changed)| *changed != bytes);
            damages.extend(changed.map(|(what, bytes)| (what, Damage::Replace(vec![(name.clone(), bytes)]))));
        }
        None => damages.push(("empty".to_owned(), Damage::Replace(Vec::new()))),
    }
    damages
}

fn contents_of(bytes: &[u8], is_segment: bool) -> Vec<(String, Vec<u8>)> {
    let used = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    let change = |how: &dyn Fn(&mut Vec<u8>)| {
        let mut changed = bytes.to_vec();
        how(&mut changed);
        changed
    };
    let flip = |at: usize, bit: u8| change(&|bytes| bytes.get_mut(at).into_iter().for_each(|byte| *byte ^= bit));
    let mut contents = vec![
        ("empty".to_owned(), Vec::new()),
        ("cut-short".to_owned(), bytes[..used * 2 / 3].to_vec()),
        ("zero-filled".to_owned(), vec![0; bytes.len()]),
        // This is what a failed writeback leaves.
        ("zero-hole".to_owned(), change(&|bytes| bytes[used / 3..used / 2].fill(0))),
    ];
    if !is_segment {
        contents.push(("cut-to-one-entry".to_owned(), bytes[..used.min(12)].to_vec()));
        // These hit each field of an index's first and last entry, and the version, count and last numbers of a checkpoint.
        let places = [0, 2, 3, 7].into_iter().chain([1, 2, 3, 5, 10].map(|back| used.saturating_sub(back)));
        contents.extend(places.map(|at| (format!("flipped-byte-{at}"), flip(at, 1))));
        return contents;
    }
    let sizes = Batches::new(bytes).flatten().map(|batch| batch.bytes.len());
    let starts: Vec<usize> = sizes.scan(0, |at, size| Some(std::mem::replace(at, *at + size))).collect();
    for (which, start) in [("first", starts.first()), ("second", starts.get(1)), ("last", starts.last())] {
        let Some(start) = start else { continue };
        contents.push((format!("cut-before-{which}-batch"), bytes[..*start].to_vec()));
        contents
            .extend(HEADER_FIELDS.map(|(field, at, bit)| (format!("flipped-{which}-{field}"), flip(start + at, bit))));
    }
    contents
}
