//! The kinds of queued writes. Each can be repeated after a failure.

use std::io::{self, IoSlice};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, Weak};

use protocol::Offset;

use super::lock;
use crate::Payload;
use crate::disk::{Content, Disk, DiskFile, FileRef, OpenMode};
use crate::disposal::{self, Deletion, SideFiles};
use crate::txn_index::{self, AbortedTxn};

/// Bytes are copied if they are a smaller share of their buffer than this, because a write keeps the whole buffer.
const SHARE_DIVISOR: usize = 64;
/// Once a directory has this much queued, its writes keep only buffers that they fill by half.
const PROMPT_BYTES_MAX: u64 = 2 << 20;

/// The file of a segment. The first reader or writer opens it.
pub(crate) struct SegmentFile {
    pub path: PathBuf,
    file: OnceLock<FileRef>,
    /// A worker's copy opens the file through the log's value.
    origin: Option<Arc<SegmentFile>>,
    /// The descriptor that the copies and their read plans share. It closes with the last of them.
    readers: Mutex<Option<Weak<dyn DiskFile>>>,
}

impl SegmentFile {
    pub fn new(path: PathBuf, file: Option<FileRef>) -> Arc<SegmentFile> {
        let file = file.map_or_else(OnceLock::new, OnceLock::from);
        Arc::new(SegmentFile { path, file, origin: None, readers: Mutex::default() })
    }

    /// Returns a copy whose reads leave no descriptor in this value. A node may have more segments than descriptors.
    pub fn for_reader(self: &Arc<Self>) -> Arc<SegmentFile> {
        if self.opened().is_some() {
            return self.clone();
        }
        let (path, origin) = (self.path.clone(), Some(self.clone()));
        Arc::new(SegmentFile { path, file: OnceLock::new(), origin, readers: Mutex::default() })
    }

    pub fn opened(&self) -> Option<&FileRef> {
        self.file.get()
    }

    pub fn open(&self, disk: &dyn Disk) -> io::Result<&FileRef> {
        match self.file.get() {
            Some(file) => Ok(file),
            None => self.open_unopened(disk),
        }
    }

    #[cold]
    fn open_unopened(&self, disk: &dyn Disk) -> io::Result<&FileRef> {
        let file = match &self.origin {
            Some(origin) => origin.open_for_readers(disk)?,
            None => disk.open(&self.path, OpenMode::ReadWrite)?,
        };
        Ok(self.file.get_or_init(|| file))
    }

    fn open_for_readers(&self, disk: &dyn Disk) -> io::Result<FileRef> {
        let shared = lock(&self.readers).as_ref().and_then(Weak::upgrade);
        if let Some(file) = shared {
            return Ok(file);
        }
        let file = disk.open(&self.path, OpenMode::ReadWrite)?;
        *lock(&self.readers) = Some(Arc::downgrade(&file));
        Ok(file)
    }

    fn create(&self, disk: &dyn Disk) -> io::Result<()> {
        let file = disk.open(&self.path, OpenMode::Create)?;
        if file.len()? > 0 {
            let message = format!("{} has records that are not part of the open log", self.path.display());
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, message));
        }
        self.file.get_or_init(|| file);
        Ok(())
    }
}

enum Part {
    Copied(Vec<u8>),
    Shared(Arc<Vec<u8>>, Range<usize>),
}

/// Whole batches for the end of a segment.
pub(crate) struct Records {
    pub file: Arc<SegmentFile>,
    at: u32,
    parts: Vec<Part>,
    len: u64,
    /// The log end that these batches complete.
    pub end_offset: Option<Offset>,
}

impl Records {
    pub fn new(file: &Arc<SegmentFile>, at: u32) -> Records {
        Records { file: file.clone(), at, parts: Vec::new(), len: 0, end_offset: None }
    }

    /// `queued_bytes` is the length of the directory's queue.
    pub fn add(&mut self, head: &[u8], body: Payload<'_>, queued_bytes: u64) {
        self.len += (head.len() + body.len()) as u64;
        let divisor = if queued_bytes < PROMPT_BYTES_MAX { SHARE_DIVISOR } else { 2 };
        match body.place().filter(|(buffer, _)| body.len() >= buffer.len() / divisor) {
            Some((buffer, range)) => {
                self.copy([head, &[]]);
                self.parts.push(Part::Shared(buffer.clone(), range));
            }
            None => self.copy([head, &body]),
        }
    }

    fn copy(&mut self, pieces: [&[u8]; 2]) {
        match self.parts.last_mut() {
            _ if pieces.iter().all(|piece| piece.is_empty()) => {}
            Some(Part::Copied(last)) => pieces.iter().for_each(|piece| last.extend_from_slice(piece)),
            _ => self.parts.push(Part::Copied(pieces.concat())),
        }
    }

    fn write(&self, disk: &dyn Disk) -> io::Result<()> {
        let file = self.file.open(disk)?;
        let slices = self.parts.iter().map(|part| match part {
            Part::Copied(bytes) => IoSlice::new(bytes),
            Part::Shared(buffer, range) => IoSlice::new(&buffer[range.clone()]),
        });
        // A partial write must be removed, or it could be mistaken for a batch after later appends.
        let written = file.write_at(&mut slices.collect::<Vec<_>>(), u64::from(self.at));
        written.inspect_err(|_| drop(disposal::trim_to_appended(&**file, self.at)))
    }
}

pub(crate) enum Write {
    Records(Records),
    /// The earlier writes complete the log up to this offset.
    End(Offset),
    CreateSegment(Arc<SegmentFile>),
    /// Deletes a segment that lies below the log start offset.
    DeleteSegment(Arc<SegmentFile>),
    /// Closing a file can wait for the disk too.
    Close {
        _file: Arc<SegmentFile>,
    },
    IndexEntries {
        path: PathBuf,
        at: u64,
        bytes: Vec<u8>,
    },
    /// See [`SideFiles::resize_side_file`].
    ResizeIndex {
        path: PathBuf,
        keep: u64,
        len: u64,
    },
    Abort {
        path: PathBuf,
        txn: AbortedTxn,
    },
    CreateMark(PathBuf),
    /// Later writes wait until the backlog has changed this file.
    AwaitFile(PathBuf),
    /// A producer snapshot goes to the backlog only after the aborted transactions that it covers are written.
    Snapshot {
        path: PathBuf,
        content: Content,
        memory_bytes: usize,
    },
    /// The earlier writes have sealed the segments below the active one and created that.
    RollDone(Arc<OnceLock<()>>),
}

impl Write {
    pub fn execute(&self, disk: &dyn Disk, backlog: &dyn Disk) -> io::Result<()> {
        match self {
            Write::Records(records) => records.write(disk),
            Write::End(_) | Write::Close { .. } | Write::AwaitFile(_) => Ok(()),
            Write::CreateSegment(file) => file.create(disk),
            Write::DeleteSegment(file) => disposal::delete_segment_now(disk, &file.path, Deletion::BelowLogStart),
            Write::IndexEntries { path, at, bytes } => {
                disk.open(path, OpenMode::Create)?.write_at(&mut [IoSlice::new(bytes)], *at)
            }
            Write::ResizeIndex { path, keep, len } => disk.resize_side_file(path, *keep, *len),
            Write::Abort { path, txn } => txn_index::append(disk, path, txn),
            Write::CreateMark(path) => disk.create_side_file(path).map(drop),
            Write::Snapshot { path, content, .. } => backlog.stream_later(path, content.clone()),
            Write::RollDone(done) => {
                done.get_or_init(|| ());
                Ok(())
            }
        }
    }

    /// The name that this write looks up. Pending renames and removals of that name have to run first.
    pub fn unopened_path(&self) -> Option<&Path> {
        match self {
            Write::Records(Records { file, .. }) => file.opened().is_none().then_some(&file.path),
            Write::CreateSegment(file) | Write::DeleteSegment(file) => Some(&file.path),
            Write::IndexEntries { path, .. }
            | Write::ResizeIndex { path, .. }
            | Write::Abort { path, .. }
            | Write::AwaitFile(path)
            | Write::CreateMark(path) => Some(path),
            Write::End(_) | Write::Close { .. } | Write::Snapshot { .. } | Write::RollDone(_) => None,
        }
    }

    /// The bytes that count towards the length of the queue.
    pub fn queued_bytes(&self) -> u64 {
        match self {
            Write::Records(records) => records.len,
            Write::Snapshot { memory_bytes, .. } => *memory_bytes as u64,
            _ => 0,
        }
    }

    pub fn end_offset(&self) -> Option<Offset> {
        match self {
            Write::Records(records) => records.end_offset,
            Write::End(offset) => Some(*offset),
            _ => None,
        }
    }
}
