//! The flight recorder: what this node remembers of what happened to the cluster and to itself, for `zwirn why`.
//!
//! The rooms and the controller tell it, by their outcomes, of what is rare and explains something; no request and no
//! record is told. It is bounded, and what happens to thousands of partitions at once does not drive out what happened to
//! their brokers.
//!
//! It outlives the process in a file of its own, [`FILE`], beside `meta.properties` in the directory of the metadata log: the
//! one directory that every node has and without which none starts. Apache Kafka looks for directories there and for files
//! that it knows by name, and leaves it alone. A worker writes it, after something has happened; without it nothing is
//! missing but the past.

mod lane;

use std::io;
use std::path::{Path, PathBuf};

use chronicle::{Event, EventKind};
use protocol::time::Now;
use storage::{Disk, DiskRef, FlushWork, OpenMode};

use lane::Lane;

pub(crate) const FILE: &str = "zwirn-events";
/// Of each lane, encoded.
const LANE_BYTES_MAX: usize = 512 << 10;
/// Whatever lies there under our name, so much of it is looked at.
const FILE_BYTES_MAX: u64 = 4 << 20;
/// Between two writes of the file.
const WRITE_MS: i64 = 1_000;
/// The same while the disk refuses it.
const WRITE_AGAIN_MS: i64 = 30_000;
/// A node that gets its turn so much later than it asked for has stood still.
const LATE_MS: i64 = 1_000;
/// Other flushes share the disk; what takes longer is worth a word.
const SLOW_DISK_MS: i64 = 1_000;
/// Between two words about it, unless it gets worse.
const SLOW_AGAIN_MS: i64 = 30_000;

/// A process that is started anew is refused until the session of its last one has ended (`broker.session.timeout.ms`). After so
/// long it is another one.
const RIVAL_MS: i64 = 12_000;

/// Who wants to be a broker that there is.
struct Rival {
    broker: i32,
    since_ms: i64,
    last_ms: i64,
    is_told: bool,
}

/// Invariants: the numbers of events grow from lane to lane and from life to life; their own times do not go back; a
/// committed change is here once, however often its record is replayed.
pub(crate) struct Recorder {
    disk: DiskRef,
    path: PathBuf,
    /// What happened to partitions.
    partitions: Lane,
    others: Lane,
    seq_next: i64,
    at_ms: i64,
    /// Committed changes up to here are known.
    committed: i64,
    is_dirty: bool,
    is_writing: bool,
    write_ms: i64,
    turned_ms: i64,
    /// When a slow disk was last told of, and how slow it was.
    slow_disk: Option<(i64, i64)>,
    /// Of the quorum, until there is a leader again.
    lost_leader: Option<i32>,
    rival: Option<Rival>,
}

impl Recorder {
    pub fn open(disk: DiskRef, metadata_dir: &Path, now: Now) -> Self {
        let path = metadata_dir.join(FILE);
        let mut recorder = Self {
            path,
            partitions: Lane::new(LANE_BYTES_MAX),
            others: Lane::new(LANE_BYTES_MAX),
            seq_next: 0,
            at_ms: i64::MIN,
            committed: -1,
            is_dirty: false,
            is_writing: false,
            write_ms: i64::MIN,
            turned_ms: now.mono_ms,
            slow_disk: None,
            lost_leader: None,
            rival: None,
            disk,
        };
        for event in read(&*recorder.disk, &recorder.path) {
            recorder.seq_next = recorder.seq_next.max(event.seq.saturating_add(1));
            match event.kind.is_committed() {
                true => recorder.committed = recorder.committed.max(event.offset),
                // A clock that was ahead, or a damaged file: the past is no reason to speak of the future.
                false => recorder.at_ms = recorder.at_ms.max(event.at_ms.min(now.wall_ms)),
            }
            recorder.lane(&event.kind).push(event.to_bytes());
        }
        recorder
    }

    fn lane(&mut self, what: &EventKind) -> &mut Lane {
        match what {
            EventKind::PartitionChanged { .. } | EventKind::FellBehind { .. } => &mut self.partitions,
            _ if what.replica().is_some() => &mut self.partitions,
            _ => &mut self.others,
        }
    }

    fn push(&mut self, at_ms: i64, offset: i64, what: EventKind) {
        let event = Event { seq: self.seq_next, at_ms, offset, kind: what };
        self.seq_next += 1;
        self.is_dirty = true;
        let bytes = event.to_bytes();
        self.lane(&event.kind).push(bytes);
    }

    /// Something that this node has seen or done; `applied` is the last metadata record that it knew.
    pub fn record(&mut self, what: EventKind, applied: i64, now: Now) {
        if self.is_repetition(&what, now) {
            return;
        }
        self.at_ms = self.at_ms.max(now.wall_ms);
        self.push(self.at_ms, applied, what);
    }

    /// What goes on and on is told once: a disk that is slow, a leader that stays away.
    fn is_repetition(&mut self, what: &EventKind, now: Now) -> bool {
        match what {
            EventKind::SlowDisk { ms, .. } => {
                let (last_ms, worst_ms) = self.slow_disk.unwrap_or((i64::MIN, 0));
                let is_news = now.mono_ms.saturating_sub(last_ms) >= SLOW_AGAIN_MS || *ms >= 2 * worst_ms;
                if is_news {
                    self.slow_disk = Some((now.mono_ms, *ms));
                }
                !is_news
            }
            EventKind::IdTaken { broker, .. } => {
                let now_ms = now.mono_ms;
                let goes_on = |rival: &Rival| rival.broker == *broker && now_ms - rival.last_ms < RIVAL_MS;
                let new = Rival { broker: *broker, since_ms: now_ms, last_ms: now_ms, is_told: false };
                let mut rival = self.rival.take().filter(goes_on).unwrap_or(new);
                rival.last_ms = now_ms;
                let is_news = !rival.is_told && now_ms - rival.since_ms >= RIVAL_MS;
                rival.is_told |= is_news;
                self.rival = Some(rival);
                !is_news
            }
            EventKind::QuorumLeaderLost { leader, .. } => self.lost_leader.replace(*leader) == Some(*leader),
            EventKind::QuorumLeader { leader: 0.., .. } => {
                self.lost_leader = None;
                false
            }
            _ => false,
        }
    }

    /// A record of the metadata log has changed the cluster, at the time of the controller that wrote it.
    pub fn committed(&mut self, what: EventKind, offset: i64, at_ms: i64) {
        if offset > self.committed {
            self.committed = offset;
            self.push(at_ms, offset, what);
        }
    }

    /// Whether the last turn is so long ago that this one may be late.
    pub fn is_late(&self, now: Now) -> bool {
        now.mono_ms - self.turned_ms >= LATE_MS
    }

    /// A turn begins; one that is late was due at that time.
    pub fn on_turn(&mut self, due_ms: i64, now: Now) -> Option<EventKind> {
        let before_ms = std::mem::replace(&mut self.turned_ms, now.mono_ms);
        let ms = now.mono_ms - due_ms.max(before_ms);
        (ms >= LATE_MS).then_some(EventKind::StoodStill { ms })
    }

    /// Whether a flush took long, if it did. While this process stands still the disk is innocent.
    pub fn slowness(&self, began_ms: i64, now: Now) -> Option<i64> {
        let ms = now.mono_ms - began_ms;
        (ms >= SLOW_DISK_MS && !self.is_late(now)).then_some(ms)
    }

    /// Everything that is known, or what is not about other topics.
    pub fn events(&self, topic: Option<&str>) -> Vec<u8> {
        let is_wanted = |event: &&[u8]| match topic {
            None => true,
            Some(wanted) => match Event::from_bytes(event).ok().flatten().map(|event| event.kind) {
                Some(EventKind::PartitionChanged { topic, .. } | EventKind::FellBehind { topic, .. }) => {
                    topic == wanted
                }
                other => other.as_ref().and_then(EventKind::replica).is_none_or(|(topic, _)| topic == wanted),
            },
        };
        chronicle::encode(self.others.iter().chain(self.partitions.iter().filter(is_wanted)))
    }

    /// What a worker is to write, if something is new; [`Recorder::written`] follows.
    pub fn poll_write(&mut self, is_last: bool, now: Now) -> Option<FlushWork> {
        if !self.is_dirty || self.is_writing || (now.mono_ms < self.write_ms && !is_last) {
            return None;
        }
        self.is_dirty = false;
        self.is_writing = true;
        Some(FlushWork::replace(self.disk.clone(), vec![(self.path.clone(), self.events(None))]))
    }

    pub fn written(&mut self, result: &io::Result<()>, now: Now) {
        self.is_writing = false;
        self.write_ms = now.mono_ms + if result.is_ok() { WRITE_MS } else { WRITE_AGAIN_MS };
        if let Err(error) = result {
            tracing::debug!(path = %self.path.display(), %error, "events are not written; they are kept in memory");
        }
    }

    pub fn next_deadline(&self) -> i64 {
        if self.is_dirty && !self.is_writing { self.write_ms } else { i64::MAX }
    }

    pub fn check(&self) {
        self.partitions.check();
        self.others.check();
    }
}

/// None where there is no file, or nothing that can be read.
fn read(disk: &dyn Disk, path: &Path) -> Vec<Event> {
    let bytes = || -> io::Result<Vec<u8>> {
        let file = disk.open(path, OpenMode::Read)?;
        let mut bytes = vec![0; file.len()?.min(FILE_BYTES_MAX) as usize];
        let read = file.read_at(&mut bytes, 0)?;
        bytes.truncate(read);
        Ok(bytes)
    };
    let mut events = chronicle::decode(&bytes().unwrap_or_default());
    events.sort_by_key(|event| event.seq);
    events
}
