//! Producers that a log has dropped from its memory, and the file from which it recalls them.
//!
//! The memory keeps one range of ids for each block of the file. A client's batch with an id in such a range waits until a worker has read
//! the block, so it is judged as if nothing had been forgotten. A follower or a marker needs no judgement. It starts a new entry, which the
//! forgotten one [completes](ProducerEntry::complete_from) later.
//!
//! The file loses its name before it gets any content, so it ends with the process and needs no recovery and no stable format. Snapshots list
//! the forgotten producers like all others. The logs of a directory share one file, and the next one replaces it.

use std::collections::BTreeSet;
use std::io::{self, IoSlice};
use std::path::Path;
use std::sync::Arc;

use protocol::records::crc32c;

use super::packed::{Block, Decoder, Summary, encode};
use super::{BATCHES_KEPT, Producer, ProducerEntry, ProducerStates};
use crate::disk::{Disk, FileRef};
use crate::disposal::SideFiles;

/// A block of the file has about 5 KiB.
const BLOCK_PRODUCERS: usize = 512;
const FILE_NAME: &str = "zwirn-forgotten-producers.tmp";
/// The memory of an id in a `BTreeSet`.
const RECALLED_BYTES: usize = 24;
/// Fewer recalled ids stay when memory is short, because a batch may be about to use one.
const RECALLED_MAX: usize = 4096;

#[derive(Clone, Copy)]
struct StoredBlock {
    summary: Summary,
    at: u64,
    len: u32,
    crc: u32,
}

/// Invariant: the blocks' ranges of ids ascend and do not overlap.
struct Stored {
    file: FileRef,
    blocks: Vec<StoredBlock>,
    count: usize,
    file_bytes: usize,
}

impl Stored {
    fn new(file: FileRef, mut blocks: Vec<StoredBlock>) -> Option<Arc<Stored>> {
        blocks.shrink_to_fit();
        let count = blocks.iter().map(|block| block.summary.count).sum();
        let file_bytes = blocks.iter().map(|block| block.len as usize).sum();
        (count > 0).then(|| Arc::new(Stored { file, blocks, count, file_bytes }))
    }

    fn block_of(&self, id: i64) -> Option<&StoredBlock> {
        let index = self.blocks.partition_point(|block| block.summary.last_id < id);
        self.blocks.get(index).filter(|block| block.summary.ids().contains(&id))
    }

    fn read(&self, block: &StoredBlock) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; block.len as usize];
        self.file.read_at(&mut bytes, block.at)?;
        let damaged = || io::Error::new(io::ErrorKind::InvalidData, "the file of idle producers is damaged");
        if crc32c(&bytes) == block.crc { Ok(bytes) } else { Err(damaged()) }
    }

    fn find(&self, id: i64) -> io::Result<Option<ProducerEntry>> {
        self.block_of(id).map_or(Ok(None), |block| Ok(Decoder::new(&self.read(block)?).find_id(id)))
    }
}

#[derive(Clone)]
pub(super) struct Forgotten {
    stored: Arc<Stored>,
    /// The file adds nothing to what the memory knows of these ids.
    recalled: BTreeSet<i64>,
    /// The cutoff of the latest expiry since the file was written. Timestamps are the clients', so only that expiry may drop a producer.
    expired_before_ms: i64,
}

impl Forgotten {
    pub fn covers(&self, id: i64) -> bool {
        self.stored.block_of(id).is_some()
    }

    pub fn memory_bytes(&self) -> usize {
        self.stored.blocks.len() * size_of::<StoredBlock>() + self.recalled.len() * RECALLED_BYTES
    }

    /// Drops the blocks in which all last timestamps are below `before_ms`. The next file leaves out the other expired producers.
    pub fn expire(mut self, before_ms: i64) -> Option<Forgotten> {
        self.expired_before_ms = before_ms;
        let stays = |block: &StoredBlock| block.summary.newest_ms >= before_ms;
        if self.stored.blocks.iter().all(stays) {
            return Some(self);
        }
        let blocks = self.stored.blocks.iter().copied().filter(stays).collect();
        Some(Forgotten { stored: Stored::new(self.stored.file.clone(), blocks)?, ..self })
    }
}

/// Passes the producers of a file and the `newer` ones to `each`, in the order of their ids.
fn merge(
    stored: Option<&Stored>,
    newer: impl Iterator<Item = Producer>,
    mut each: impl FnMut(Producer) -> io::Result<()>,
) -> io::Result<()> {
    let mut newer = newer.peekable();
    for bytes in stored.iter().flat_map(|stored| stored.blocks.iter().map(|block| stored.read(block))) {
        for (id, older) in Decoder::new(&bytes?) {
            std::iter::from_fn(|| newer.next_if(|(other, _)| *other < id)).try_for_each(&mut each)?;
            let entry = newer.next_if(|(other, _)| *other == id).map(|(_, entry)| entry.complete_from(&older));
            each((id, entry.unwrap_or(older)))?;
        }
    }
    newer.try_for_each(each)
}

impl ProducerStates {
    fn stored(&self) -> Option<&Arc<Stored>> {
        self.forgotten.as_ref().map(|forgotten| &forgotten.stored)
    }

    #[inline]
    pub fn has_forgotten(&self) -> bool {
        self.forgotten.is_some()
    }

    /// Some of these producers may be in memory too.
    pub fn forgotten_count(&self) -> usize {
        self.stored().map_or(0, |stored| stored.count)
    }

    /// The size of all idle producers, in memory and on disk. A start or a worker that loads a snapshot needs about as much memory.
    pub fn idle_bytes(&self) -> usize {
        self.packed.block_bytes() + self.stored().map_or(0, |stored| stored.file_bytes)
    }

    pub fn highest_id(&self) -> Option<i64> {
        let forgotten = self.stored().and_then(|stored| stored.blocks.last()).map(|block| block.summary.last_id);
        self.highest(1).next().map(|(id, _)| id).max(forgotten)
    }

    /// Whether the state has forgotten no further producers since `earlier` was cloned from it.
    pub(crate) fn has_file_of(&self, earlier: &ProducerStates) -> bool {
        self.stored().map(Arc::as_ptr) == earlier.stored().map(Arc::as_ptr)
    }

    /// Whether a batch of this producer cannot be judged without a [`Recall`].
    #[inline]
    pub fn needs_recall(&self, id: i64) -> bool {
        self.forgotten.as_ref().is_some_and(|forgotten| {
            forgotten.covers(id)
                && !forgotten.recalled.contains(&id)
                && self.get(id).is_none_or(|entry| entry.batches.len() < BATCHES_KEPT)
        })
    }

    /// Returns a producer's whole state, and may read the disk for that.
    pub(crate) fn find(&self, id: i64) -> io::Result<Option<ProducerEntry>> {
        let older = self.stored().filter(|_| self.needs_recall(id)).map_or(Ok(None), |stored| stored.find(id))?;
        Ok(self.completed(id, older))
    }

    fn completed(&self, id: i64, older: Option<ProducerEntry>) -> Option<ProducerEntry> {
        match (self.get(id).map(|entry| entry.into_owned()), older) {
            (Some(entry), Some(older)) => Some(entry.complete_from(&older)),
            (entry, older) => entry.or(older),
        }
    }

    /// Passes all producers to `each`, in the order of their ids. This reads the forgotten ones from the disk.
    pub(super) fn visit_all(&self, each: impl FnMut(Producer) -> io::Result<()>) -> io::Result<()> {
        merge(self.stored().map(|stored| &**stored), self.entries(), each)
    }

    pub fn begin_recall(&self, id: i64) -> Option<Recall> {
        Some(Recall { stored: self.stored().filter(|_| self.needs_recall(id))?.clone(), id, found: None })
    }

    /// Does nothing if the recall has not run, or if the state has got another file since.
    pub fn finish_recall(&mut self, Recall { stored, id, found }: Recall) -> io::Result<()> {
        let is_current = |forgotten: &&mut Box<Forgotten>| Arc::ptr_eq(&forgotten.stored, &stored);
        let Some((found, forgotten)) = found.zip(self.forgotten.as_mut().filter(is_current)) else { return Ok(()) };
        let older = found?;
        if forgotten.recalled.insert(id) && older.is_some() {
            self.set(id, self.completed(id, older));
        }
        Ok(())
    }

    /// Lets idle producers and invented ids need another recall.
    pub(crate) fn trim_recalled(&mut self) {
        if let Some(forgotten) = self.forgotten.as_mut().filter(|forgotten| forgotten.recalled.len() > RECALLED_MAX) {
            forgotten.recalled.retain(|id| self.active.contains_key(id));
        }
    }

    /// The time since which each block of producers has been idle, and the memory that forgetting it would free.
    pub fn idle_blocks(&self) -> impl Iterator<Item = (i64, usize)> {
        self.packed.blocks().iter().map(|block| (block.idle_since_ms, block.memory_bytes() + size_of::<Block>()))
    }

    /// Selects the producers that have been idle since `idle_ms` or longer. A state without any still leaves its old file.
    pub(crate) fn begin_forgetting(&self, idle_ms: i64) -> Option<Forgetting> {
        let blocks =
            Vec::from_iter(self.packed.blocks().iter().filter(|block| block.idle_since_ms <= idle_ms).cloned());
        let (old, expired_before_ms) =
            (self.stored().cloned(), self.forgotten.as_ref().map_or(i64::MIN, |it| it.expired_before_ms));
        (old.is_some() || !blocks.is_empty()).then_some(Forgetting { blocks, old, expired_before_ms, new: None })
    }

    /// Drops the blocks that the work has stored. One that has changed since then stays, and takes precedence over the file.
    pub(crate) fn finish_forgetting(&mut self, Forgetting { blocks, old, new, .. }: Forgetting) {
        let is_stored = |block: &Block| {
            let index = blocks.binary_search_by_key(&block.summary.first_id, |stored| stored.summary.first_id);
            index.is_ok_and(|index| Arc::ptr_eq(&blocks[index].bytes, &block.bytes))
        };
        // A truncation or a reset leaves neither the file nor any block.
        let is_current = match (self.stored(), &old) {
            (Some(ours), Some(old)) => Arc::ptr_eq(ours, old),
            (None, None) => self.packed.blocks().iter().any(is_stored),
            _ => false,
        };
        let Some(new) = new.filter(|_| is_current) else { return };
        // The producers that are writing do not wait for a recall.
        let is_whole =
            |id: &i64| new.as_ref().is_some_and(|new| new.block_of(*id).is_some()) && !self.needs_recall(*id);
        let recalled = self.active.keys().copied().filter(is_whole).collect();
        self.packed.retain_blocks(|block| !is_stored(block));
        self.forgotten = new.map(|stored| Box::new(Forgotten { stored, recalled, expired_before_ms: i64::MIN }));
    }
}

/// Reads one forgotten producer.
pub struct Recall {
    stored: Arc<Stored>,
    id: i64,
    found: Option<io::Result<Option<ProducerEntry>>>,
}

impl Recall {
    pub fn id(&self) -> i64 {
        self.id
    }

    pub fn run(&mut self) {
        self.found = Some(self.stored.find(self.id));
    }
}

/// Writes a log's selected blocks to a new file, together with the producers that it has forgotten before.
pub struct Forgetting {
    blocks: Vec<Block>,
    old: Option<Arc<Stored>>,
    expired_before_ms: i64,
    /// The result of a run, which has no blocks if all producers have expired.
    new: Option<Option<Arc<Stored>>>,
}

impl Forgetting {
    pub fn run(&mut self, file: &mut ForgottenFile) -> io::Result<()> {
        let (mut blocks, mut pending) = (Vec::new(), Vec::new());
        let mut newer = self.blocks.iter().flat_map(Block::producers).map(|(id, _)| id).peekable();
        merge(self.old.as_deref(), self.blocks.iter().flat_map(Block::producers), |producer| {
            if newer.next_if_eq(&producer.0).is_some() || producer.1.last_timestamp >= self.expired_before_ms {
                pending.push(producer);
            }
            if pending.len() == BLOCK_PRODUCERS {
                blocks.push(file.append(&std::mem::take(&mut pending))?);
            }
            Ok(())
        })?;
        if !pending.is_empty() {
            blocks.push(file.append(&pending)?);
        }
        self.new = Some(Stored::new(file.file.clone(), blocks));
        Ok(())
    }
}

/// The file system frees this file when no state refers to it any more.
pub struct ForgottenFile {
    file: FileRef,
    len: u64,
}

impl ForgottenFile {
    /// Two threads must not do this in the same directory at once.
    pub fn create(disk: &dyn Disk, dir: &Path) -> io::Result<ForgottenFile> {
        let path = dir.join(FILE_NAME);
        let file = disk.create_side_file(&path)?;
        disk.remove_side_file(&path)?;
        Ok(ForgottenFile { file, len: 0 })
    }

    fn append(&mut self, producers: &[Producer]) -> io::Result<StoredBlock> {
        let ((summary, bytes), at) = (encode(producers), self.len);
        self.file.write_at(&mut [IoSlice::new(&bytes)], at)?;
        self.len += bytes.len() as u64;
        Ok(StoredBlock { summary, at, len: bytes.len() as u32, crc: crc32c(&bytes) })
    }
}
