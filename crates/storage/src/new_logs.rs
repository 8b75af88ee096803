//! Creates logs on a worker. Each takes a dozen file system calls, and a topic may have thousands.

use std::fmt;
use std::path::{Path, PathBuf};

use protocol::time::Now;
use protocol::wire::Uuid;

use crate::disk::DiskRef;
use crate::log::StorageError;
use crate::{Log, LogConfig, OpenOptions, StrayLog, partition_dir};

/// A log to create for a new replica.
pub struct NewLog {
    /// The log directory in which to create it.
    pub parent: PathBuf,
    pub topic: String,
    pub partition: i32,
    pub topic_id: Uuid,
    pub config: LogConfig,
    /// A stray log of this partition in that directory becomes the replica, if there is one.
    pub adopts: bool,
    /// The log exists, and is recovered as at a start.
    pub stored: Option<OpenOptions>,
}

/// Work that creates logs, for a thread that may block.
pub struct NewLogs {
    disk: DiskRef,
    now: Now,
    wanted: Vec<NewLog>,
}

impl fmt::Debug for NewLogs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NewLogs {{ {} logs }}", self.wanted.len())
    }
}

impl NewLogs {
    pub fn new(disk: DiskRef, wanted: Vec<NewLog>, now: Now) -> Self {
        Self { disk, now, wanted }
    }

    /// The log directory of the first log.
    pub fn path(&self) -> Option<&Path> {
        self.wanted.first().map(|new| new.parent.as_path())
    }

    pub fn run(self) -> Vec<(NewLog, Result<Log, StorageError>)> {
        let Self { disk, now, wanted } = self;
        // The backlog writes `partition.metadata` later, and reports no failure.
        let is_full = wanted.first().is_some_and(|new| disk.space(&new.parent).is_ok_and(|(free, _)| free == 0));
        let strays = wanted
            .iter()
            .find(|new| new.adopts)
            .map(|new| StrayLog::list_adoptable(&disk, std::slice::from_ref(&new.parent)));
        let make = |new: NewLog| {
            let dir = new.parent.join(partition_dir(&new.topic, new.partition));
            if is_full {
                return (new, Err(StorageError { path: dir, error: std::io::ErrorKind::StorageFull.into() }));
            }
            let is_ours =
                |(_, stray): &&(usize, StrayLog)| (stray.topic_id, stray.partition) == (new.topic_id, new.partition);
            let log = match strays.as_ref().filter(|_| new.adopts) {
                Some(Err(error)) => {
                    Err(StorageError { path: dir, error: std::io::Error::new(error.kind(), error.to_string()) })
                }
                Some(Ok(strays)) if let Some((_, stray)) = strays.iter().find(is_ours) => {
                    stray.adopt(&disk, &dir, new.config.clone(), now)
                }
                _ if let Some(options) = &new.stored => Log::open(disk.clone(), &dir, new.config.clone(), options),
                _ => Log::create(disk.clone(), &dir, Some(new.topic_id), new.config.clone(), now),
            };
            (new, log)
        };
        wanted.into_iter().map(make).collect()
    }
}
