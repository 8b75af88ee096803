//! The quarantine: bytes that left a log although no user asked for that.
//!
//! Each entry is one plain file in the log directory, because Apache Kafka ignores unknown files there and refuses to start
//! on an unknown subdirectory. The file holds the bytes of a segment unchanged. Its name is its line in the ledger, so the
//! ledger cannot be lost or outdated while the bytes exist:
//!
//! `quarantine.TOPIC.PARTITION.TOPIC_ID.REASON.FIRST_OFFSET.LAST_OFFSET.FIRST_EPOCH.LAST_EPOCH.MAX_TIMESTAMP.TIME.records`

use std::io;
use std::path::{Path, PathBuf};

use protocol::time::Now;
use protocol::wire::Uuid;

use crate::disk::Disk;
use crate::log_dir::parse_partition_dir;
use crate::scan::Summary;

const PREFIX: &str = "quarantine.";
pub(crate) const SUFFIX: &str = ".records";
const FILE_NAME_MAX: usize = 255;

/// Why bytes were taken out of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    /// The leader does not have these records, and this replica did not know them to be committed. Any failover can
    /// cause this.
    Diverged,
    /// A crash interrupted the last write, and no complete batch follows it.
    TornWrite,
    /// The leader does not have these records, although this replica knew some of them to be committed: an unclean
    /// election, or a leader that lost data.
    LostByLeader,
    /// The bytes are damaged, or follow damage or a hole.
    Damaged,
    /// The log had to continue behind these records, and neither remote storage nor a mirror's source has them.
    ExpiredByLeader,
    /// A whole log whose partition has moved away. The leader may lack some of its records, and may have compacted others.
    Moved,
}

impl Reason {
    pub const ALL: [Reason; 6] = [
        Reason::Diverged,
        Reason::TornWrite,
        Reason::LostByLeader,
        Reason::Damaged,
        Reason::ExpiredByLeader,
        Reason::Moved,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Reason::Diverged => "diverged",
            Reason::TornWrite => "torn-write",
            Reason::LostByLeader => "lost-by-leader",
            Reason::Damaged => "damaged",
            Reason::ExpiredByLeader => "expired-by-leader",
            Reason::Moved => "moved",
        }
    }

    /// Routine entries follow from ordinary crashes and failovers, and raise no alarm.
    pub fn is_routine(self) -> bool {
        matches!(self, Reason::Diverged | Reason::TornWrite)
    }
}

/// One line of the ledger.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub log_dir: PathBuf,
    /// A very long name is cut to fit into the file's name; `topic_id` identifies the topic.
    pub topic: String,
    pub partition: i32,
    /// Zero if the log had no readable `partition.metadata`.
    pub topic_id: Uuid,
    pub reason: Reason,
    pub summary: Summary,
    /// When the bytes were quarantined.
    pub time_ms: i64,
    pub bytes: u64,
}

impl Entry {
    /// The fields that all entries of one cut in this partition directory share.
    pub(crate) fn template(dir: &Path, topic_id: Uuid, reason: Reason, now: Now) -> Entry {
        let name = dir.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let (topic, partition) =
            parse_partition_dir(&name).map_or((name, 0), |(topic, partition, _)| (topic, partition));
        let log_dir = dir.parent().unwrap_or(Path::new("/")).to_owned();
        Entry { log_dir, topic, partition, topic_id, reason, summary: Summary::EMPTY, time_ms: now.wall_ms, bytes: 0 }
    }

    pub fn path(&self) -> PathBuf {
        self.log_dir.join(self.file_name())
    }

    pub fn file_name(&self) -> String {
        let Entry { partition, topic_id, time_ms, .. } = self;
        let Summary { first_offset, last_offset, first_epoch, last_epoch, max_timestamp } = self.summary;
        let reason = self.reason.name();
        let fields = format!(
            ".{partition}.{topic_id}.{reason}.{first_offset}.{last_offset}.{first_epoch}.{last_epoch}.{max_timestamp}.{time_ms}{SUFFIX}"
        );
        let topic = &self.topic[..self.topic.floor_char_boundary(FILE_NAME_MAX - PREFIX.len() - fields.len())];
        format!("{PREFIX}{topic}{fields}")
    }

    fn parse(log_dir: &Path, name: &str, bytes: u64) -> Option<Entry> {
        // A topic's name may contain dots, so the fields are read from the end.
        let mut fields = name.strip_prefix(PREFIX)?.strip_suffix(SUFFIX)?.rsplitn(10, '.');
        let entry = Entry {
            time_ms: fields.next()?.parse().ok()?,
            summary: Summary {
                max_timestamp: fields.next()?.parse().ok()?,
                last_epoch: fields.next()?.parse().ok()?,
                first_epoch: fields.next()?.parse().ok()?,
                last_offset: fields.next()?.parse().ok()?,
                first_offset: fields.next()?.parse().ok()?,
            },
            reason: fields.next().and_then(|name| Reason::ALL.into_iter().find(|reason| reason.name() == name))?,
            topic_id: Uuid::parse(fields.next()?)?,
            partition: fields.next()?.parse().ok()?,
            topic: fields.next()?.to_owned(),
            log_dir: log_dir.to_owned(),
            bytes,
        };
        (entry.file_name() == name).then_some(entry)
    }
}

/// The quarantine and rebuilds leave this much of a disk free, so that they yield before producers are refused.
pub fn headroom_bytes(disk_bytes: u64) -> u64 {
    (disk_bytes / 25).min(512 << 20)
}

/// Reads the ledger of a log directory, oldest entry first.
pub fn list(disk: &dyn Disk, log_dir: &Path) -> io::Result<Vec<Entry>> {
    let files = disk.read_dir(log_dir)?.into_iter().filter(|file| !file.is_dir);
    let mut entries: Vec<Entry> = files.filter_map(|file| Entry::parse(log_dir, &file.name, file.len)).collect();
    entries.sort_by_key(|entry| (entry.time_ms, entry.summary.first_offset));
    Ok(entries)
}
