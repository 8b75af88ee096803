//! Damages segments and objects, and finds out from the bytes which offsets still have an intact copy.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::PathBuf;

use protocol::records::{Batches, Scratch};
use storage::Disk;
use tiering::{Catalog, METADATA_TOPIC, MetadataRecord, SegmentState};

use crate::durability::damage::is_segment;
use crate::durability::rig::{Rig, TOPIC};

pub struct Copies {
    allows_losses: bool,
    /// The faults have left no copy of these offsets.
    lost: BTreeSet<i64>,
}

impl Copies {
    pub fn new(allows_losses: bool) -> Copies {
        Copies { allows_losses, lost: BTreeSet::new() }
    }

    pub fn lost_end(&self) -> i64 {
        self.lost.last().map_or(0, |last| last + 1)
    }

    pub fn check(&self, rig: &Rig, offsets: Range<i64>) -> Result<(), String> {
        match without_copy(rig, offsets).into_iter().find(|offset| *offset >= self.lost_end()) {
            Some(offset) => Err(format!("the brokers have dropped the last copy of offset {offset}")),
            None => Ok(()),
        }
    }

    /// Returns whether the last fault may stay.
    fn accept(&mut self, rig: &Rig, offsets: Range<i64>) -> bool {
        let lost = without_copy(rig, offsets);
        tracing::info!(?lost, "the fault leaves these offsets without a copy");
        self.lost.extend(lost.iter().filter(|_| self.allows_losses));
        self.allows_losses || lost.is_empty()
    }

    /// Damages one or two sealed segments of a stopped broker.
    pub fn damage_replica(&mut self, rig: &Rig, id: i32, offsets: Range<i64>, rng: &mut fastrand::Rng) {
        let (disk, mut sealed) = (rig.disk(id), segment_files(rig, id));
        // Damage in the last records would count as a torn write.
        sealed.retain(|path| disk.read(path).is_ok_and(|bytes| !bytes.is_empty()));
        sealed.pop();
        rng.shuffle(&mut sealed);
        for path in sealed.iter().take(rng.usize(1..=2)) {
            let (bytes, kind) = (disk.read(path).expect("memory"), rng.u32(0..3));
            tracing::info!(id, path = %path.display(), kind, "a segment is damaged");
            match kind {
                0 => disk.put(path, &bytes[..rng.usize(..bytes.len())]),
                1 => disk.flip_bits(path, end_of_some_batch(&bytes, rng), 1 << rng.u8(..8)),
                _ => disk.remove_file(path).expect("it exists"),
            }
            if !self.accept(rig, offsets.clone()) {
                disk.put(path, &bytes);
            }
        }
    }

    pub fn remove_replica(&mut self, rig: &Rig, id: i32, offsets: Range<i64>) {
        let (disk, Some(dir)) = (rig.disk(id), rig.partition_dir(id, TOPIC)) else { return };
        let paths = disk.paths().into_iter().filter(|path| path.starts_with(&dir));
        let files: Vec<_> = paths.filter_map(|path| Some((disk.read(&path).ok()?, path))).collect();
        disk.remove_dir_all(&dir).expect("it exists");
        if !self.accept(rig, offsets) {
            files.iter().for_each(|(bytes, path)| disk.put(path, bytes));
        }
    }

    pub fn damage_store(&mut self, rig: &Rig, offsets: Range<i64>, rng: &mut fastrand::Rng) {
        let store = &rig.cluster.store;
        // A store without any object counts as the wrong one.
        let Some(key) = rng.choice(store.keys()).filter(|_| store.keys().len() > 1) else { return };
        let (bytes, is_flip) = (store.object(&key).expect("it is listed"), key.ends_with(".log") && rng.u8(..4) > 0);
        tracing::info!(key, is_flip, "an object is damaged");
        match is_flip {
            true => _ = store.flip_bits(&key, end_of_some_batch(&bytes, rng), 1 << rng.u8(..8)),
            false => _ = store.remove(&key),
        }
        if !self.accept(rig, offsets) {
            store.insert(&key, bytes);
        }
    }
}

/// Removes one kind of a stopped broker's side files, and returns their suffix.
pub fn remove_side_files(rig: &Rig, id: i32, rng: &mut fastrand::Rng) -> &'static str {
    let kinds =
        ["epoch-checkpoint", "offset-checkpoint", ".snapshot", "index", "zwirn-tiered", "zwirn-requested-start"];
    let (disk, suffix) = (rig.disk(id), kinds[rng.usize(..kinds.len())]);
    tracing::info!(id, suffix, "side files are lost");
    let is_chosen = |path: &PathBuf| path.to_str().is_some_and(|path| path.ends_with(suffix) && !path.contains("/__"));
    disk.paths().into_iter().filter(is_chosen).for_each(|path| disk.remove_file(&path).expect("it is listed"));
    suffix
}

/// Flips a bit in a digit of an epoch's start in a stopped broker's file. Nothing can correct the first entry, which is the log start, or
/// an epoch that begins with a remote segment.
pub fn misspell_epoch_start(rig: &Rig, id: i32, rng: &mut fastrand::Rng) -> Option<()> {
    let (disk, path) = (rig.disk(id), rig.partition_dir(id, TOPIC)?.join("leader-epoch-checkpoint"));
    let text = String::from_utf8(disk.read(&path).ok()?).ok()?;
    let line = rng.choice(Vec::from_iter(text.lines().skip(3)))?;
    let start = line.split_once(' ')?.1;
    let is_boundary = catalog(rig).segments(SegmentState::CopyFinished).any(|of| of.start.to_string() == start);
    let at = text.find(&format!("\n{line}\n")).filter(|_| !is_boundary)? + line.len() - rng.usize(..start.len());
    tracing::info!(id, line, "an epoch's start is damaged");
    disk.flip_bits(&path, at, 1 << rng.u8(..4));
    Some(())
}

/// The store is empty and read-only for a while, like the directory below a lost mount.
pub fn unmount_store(rig: &mut Rig, ms: i64) {
    let store = rig.cluster.store.clone();
    let objects: Vec<_> = store.keys().into_iter().filter_map(|key| Some((store.remove(&key)?, key))).collect();
    store.set_fault(remote::mem::FaultMode::Full);
    rig.run(ms);
    store.set_fault(remote::mem::FaultMode::None);
    objects.into_iter().for_each(|(bytes, key)| store.insert(&key, bytes));
}

pub fn segment_files(rig: &Rig, id: i32) -> Vec<PathBuf> {
    let Some(dir) = rig.partition_dir(id, TOPIC) else { return Vec::new() };
    rig.disk(id).paths().into_iter().filter(|path| path.starts_with(&dir) && is_segment(path)).collect()
}

fn end_of_some_batch(bytes: &[u8], rng: &mut fastrand::Rng) -> usize {
    let sizes: Vec<usize> = Batches::new(bytes).map_while(Result::ok).map(|batch| batch.bytes.len()).collect();
    sizes.iter().take(rng.usize(1..=sizes.len().max(1))).sum::<usize>().saturating_sub(1)
}

fn without_copy(rig: &Rig, offsets: Range<i64>) -> BTreeSet<i64> {
    let local =
        (1..=3).flat_map(|id| segment_files(rig, id).into_iter().flat_map(move |path| rig.disk(id).read(&path)));
    let (keys, catalog) = (rig.cluster.store.keys(), catalog(rig));
    let remote = catalog.segments(SegmentState::CopyFinished).filter_map(|segment| {
        let id = segment.id.to_string();
        let objects: Vec<_> = keys.iter().filter(|key| key.contains(&id)).collect();
        rig.cluster.store.object(objects.iter().find(|key| key.ends_with(".log") && objects.len() == 3)?)
    });
    let mut missing = BTreeSet::from_iter(offsets);
    for file in local.chain(remote) {
        let intact = Batches::new(&file).map_while(Result::ok).filter(|batch| batch.verify_crc().is_ok());
        for header in intact.map(|batch| batch.header).filter(|header| header.records_count > 0) {
            (header.base_offset.0..header.next_offset().0).for_each(|offset| _ = missing.remove(&offset));
        }
    }
    missing
}

/// A record that is applied again has no effect, so the catalog can take those of all replicas.
fn catalog(rig: &Rig) -> Catalog {
    let (mut catalog, mut scratch) = (Catalog::default(), Scratch::default());
    let dirs = rig.cluster.members.keys().filter_map(|id| Some((*id, rig.partition_dir(*id, METADATA_TOPIC)?)));
    for file in dirs.flat_map(|(id, dir)| rig.disk(id).files_with(&dir, ".log")) {
        for batch in Batches::new(&file).map_while(Result::ok) {
            let records = batch.records(&mut scratch).expect("an intact batch").flatten();
            records.filter_map(|record| MetadataRecord::decode(record.value?)).for_each(|record| catalog.apply(record));
        }
    }
    catalog
}
