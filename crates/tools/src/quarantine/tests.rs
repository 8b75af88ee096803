use metadata::mirror::{Cut, OpenTransaction};
use protocol::records::{
    Batch, BatchBuilder, BatchHeader, BatchSpec, ControlRecordType, end_txn_marker, set_base_offset,
};
use protocol::{LeaderEpoch, Offset};
use storage::mem::MemDisk;
use storage::{Disk, FileRef, OpenMode};

use super::merge::Merge;
use super::origin::{DeliveredRecords, Origin, ReplayIndex};
use super::replay::{BatchFilter, Skip, fate, possible_places};
use super::salvage::{EntryReader, Piece};
use super::*;

fn data(base_offset: i64, transactional: bool, value: &[u8]) -> Vec<u8> {
    let spec = BatchSpec { base_offset: Offset(base_offset), producer_id: 7, transactional, ..Default::default() };
    let mut builder = BatchBuilder::new(spec);
    builder.append(0, None, Some(value), &[]);
    builder.build()
}

fn txn(offset: i64) -> Vec<u8> {
    data(offset, true, b"")
}

fn marker(offset: i64, commits: bool) -> Vec<u8> {
    let kind = if commits { ControlRecordType::Commit } else { ControlRecordType::Abort };
    let mut batch = end_txn_marker(7, 0, kind, 0, 0);
    set_base_offset(&mut batch, Offset(offset));
    batch
}

fn damaged(mut batch: Vec<u8>) -> Vec<u8> {
    batch[30] ^= 1;
    batch
}

#[derive(Default)]
struct Fixture {
    disk: MemDisk,
    entries: Vec<EntryInfo>,
    is_compacted: bool,
}

impl Fixture {
    fn with(mut self, broker: i32, time_ms: i64, batches: &[Vec<u8>]) -> Self {
        let (id, bytes) = (self.entries.len() as i64, batches.concat());
        self.disk.put(format!("/q/{id}"), &bytes);
        self.entries.push(EntryInfo {
            id,
            broker,
            time_ms,
            first_epoch: -1,
            bytes: bytes.len() as u64,
            ..Default::default()
        });
        self
    }

    fn open(&self, entry: &EntryInfo) -> FileRef {
        self.disk.open(Path::new(&format!("/q/{}", entry.id)), OpenMode::Read).unwrap()
    }

    fn skips(&self, includes_undecided: bool) -> Vec<Option<Skip>> {
        self.replay(includes_undecided).into_iter().map(|(_, skip)| skip).collect()
    }

    fn written(&self) -> Vec<i64> {
        self.replay(false).into_iter().filter(|(_, skip)| skip.is_none()).map(|(offset, _)| offset).collect()
    }

    /// Returns each record's offset, and the reason why replay skips it.
    fn replay(&self, includes_undecided: bool) -> Vec<(i64, Option<Skip>)> {
        let open = |entry: &EntryInfo| self.open(entry);
        let mut filter = BatchFilter {
            entries: &self.entries,
            deleted_ends: vec![0; self.entries.len()],
            transactions: Transactions::new(&self.entries, &open, self.is_compacted),
            live: None,
            includes_undecided,
            includes_compacted: false,
            cut: None,
        };
        let (mut merge, mut scratches, mut skips) = (Merge::new(&self.entries, &open), Vec::new(), Vec::new());
        while let Some(copies) = merge.next_copies().unwrap() {
            let records = filter.records(&copies, &mut scratches, &mut 0).unwrap();
            skips.extend(records.iter().map(|copy| (copy.record.offset.0, copy.skip)));
        }
        skips
    }
}

#[test]
fn show_salvages_behind_damage_and_prints_only_text() {
    let hostile = b"\x1b[2J\n\xff\xc2\x9b\xe2\x80\xae\xc3\xa4\"";
    let batches = [data(0, false, b"deleted"), damaged(data(1, false, b"x")), data(2, false, hostile), vec![1; 9]];
    let fixture = Fixture::default().with(1, 0, &batches);
    let (entry, open, mut out) = (&fixture.entries[0], |entry: &EntryInfo| fixture.open(entry), Vec::new());
    output::show(entry, open(entry), 1, &mut Transactions::new(&fixture.entries, &open, false), &mut out).unwrap();
    let out = String::from_utf8(out).unwrap();
    let lines: Vec<&str> = out.lines().collect();
    assert_eq!(lines[1], format!("# Skipped {} damaged bytes at position {}.", batches[1].len(), batches[0].len()));
    assert!(lines[2].ends_with(r#"key=null value="\u{1b}[2J\n\xff\u{9b}\u{202e}ä\"""#), "{out}");
    assert!(lines[3].starts_with("# Skipped 9 damaged bytes"), "{out}");
    assert_eq!(lines[4..], ["# Skipped 1 record below the log start offset, 1."]);
}

#[test]
fn replay_never_writes_aborted_records() {
    let fixture = Fixture::default().with(1, 0, &[txn(0), marker(1, false), txn(2), marker(3, true), txn(4)]);
    assert_eq!(fixture.skips(false), [Some(Skip::Aborted), None, Some(Skip::Undecided)]);
    assert_eq!(fixture.skips(true), [Some(Skip::Aborted), None, None]);
}

#[test]
fn a_commit_marker_counts_only_within_an_unbroken_log() {
    let behind_damage = Fixture::default().with(1, 0, &[txn(0), damaged(marker(1, false)), txn(2), marker(3, true)]);
    assert_eq!(behind_damage.skips(false), [Some(Skip::Undecided), None]);
    let in_next_entry = |broker, time_ms, offset| {
        Fixture::default().with(1, 0, &[txn(0)]).with(broker, time_ms, &[marker(offset, true)]).skips(false)[0]
    };
    assert_eq!(in_next_entry(1, 1, 1), None);
    assert_eq!([in_next_entry(2, 1, 1), in_next_entry(1, 5, 1), in_next_entry(1, 1, 2)], [Some(Skip::Undecided); 3]);
}

#[test]
fn a_transaction_spans_the_entries_that_a_leader_has_expired() {
    let batches = [[txn(0), txn(1)], [marker(2, true), txn(3)], [txn(4), marker(5, false)]];
    let mut fixture = Fixture::default().with(1, 900, &batches[0]).with(1, 5, &batches[1]).with(1, 70, &batches[2]);
    for entry in &mut fixture.entries {
        (entry.reason, entry.first_offset) = ("expired-by-leader".to_owned(), entry.id * 2);
    }
    assert_eq!(fixture.skips(true), [None, None, Some(Skip::Aborted), Some(Skip::Aborted)]);
}

#[test]
fn replay_writes_a_batch_of_two_replicas_once() {
    let fixture = Fixture::default().with(1, 0, &[txn(0)]).with(2, 0, &[txn(0), marker(1, true)]);
    let fixture = fixture.with(3, 0, &[data(0, false, b"another history")]);
    assert_eq!(fixture.skips(false), [None, Some(Skip::Duplicate), None]);
}

#[test]
fn a_lowered_offset_is_corrected_and_a_raised_one_moves_no_other_batch() {
    for (stored, expected) in [
        (&[16][..], &[80][..]),
        (&[16, 81], &[80, 81]),
        (&[80, 81, 18], &[80, 81, 82]),
        (&[80, i64::MIN + 81, 82], &[80, 81, 82]),
        (&[80, 81 + 128, 82], &[80, 81 + 128, 82]),
        (&[16, 17], &[16, 17]),
    ] {
        let batches: Vec<_> = stored.iter().map(|offset| data(*offset, false, b"")).collect();
        let fixture = Fixture::default().with(1, 0, &batches);
        let file = fixture.open(&fixture.entries[0]);
        let (summary, _) =
            storage::scan::Scanner::new(file.clone(), fixture.entries[0].bytes).summarize(0, Offset(80)).unwrap();
        assert_eq!(Some(&summary.last_offset.0), expected.iter().max());
        let entry = EntryInfo { first_offset: summary.first_offset.0, ..fixture.entries[0].clone() };
        let (mut reader, mut offsets) = (EntryReader::new(file, &entry), Vec::new());
        while let Some(Piece::Batch(batch)) = reader.next_piece().unwrap() {
            offsets.extend(batch.records(&mut Default::default()).unwrap().map(|record| record.unwrap().offset.0));
        }
        assert_eq!(offsets, expected);
    }
}

#[test]
fn a_mirrors_cut_decides_about_batches_that_the_log_no_longer_shows() {
    let header = |offset| BatchHeader { crc: offset as u32, ..Batch::parse(&txn(offset)).unwrap().header };
    let (offset, aborted) = (Offset(9), vec![OpenTransaction { producer_id: 7, first_offset: Offset(5) }]);
    let cut = Cut {
        log_start: Offset::ZERO,
        offset,
        promotion_epoch: LeaderEpoch(300_000),
        source_end: offset,
        is_complete: true,
        aborted_count: 2,
        aborted,
        time_ms: 9_000_000,
        deleted_end: Offset(4),
    };
    let was_copied = |offset, found| failback::was_copied(&header(offset), &cut, found);
    assert!(was_copied(8, None) && was_copied(3, Some(header(6))) && !was_copied(9, None));
    assert!(!was_copied(3, Some(BatchHeader { crc: 0, ..header(3) })), "the old source has used the offset again");
    let batches = [header(4), header(5), BatchHeader { producer_id: 8, ..header(6) }];
    assert_eq!(batches.map(|header| failback::was_aborted(&header, &cut)), [Some(false), Some(true), None]);
    let entry = |(last_epoch, time_ms)| EntryInfo {
        reason: "lost-by-leader".to_owned(),
        log_start: 50,
        last_offset: 60,
        last_epoch,
        time_ms,
        ..Default::default()
    };
    let entries = [(200_002, 8_900_000), (0, 9_000_000), (200_002, 0), (300_000, 9_000_000)].map(entry);
    let history = MirrorHistory { is_mirrored: true, cuts: [(0, cut)].into(), ..Default::default() };
    assert_eq!(deleted_ends(&entries, None, &history), [4, 0, 0, 0], "only the first entry is of this failback");
}

#[test]
fn replay_takes_only_the_same_batch_for_present() {
    let ours =
        BatchHeader { last_offset_delta: 1, records_count: 2, ..Batch::parse(&data(8, false, b"")).unwrap().header };
    let fate_of = |header: BatchHeader, live: BatchHeader| {
        let places = possible_places(&header, None, None);
        fate(&mut |offset| Ok((offset <= live.last_offset().0).then_some(live)), 0, &header, &places, true).unwrap()
    };
    let with_horizon = BatchHeader { crc: !ours.crc, attributes: 0x40, ..ours };
    let thinned = BatchHeader { crc: !ours.crc, records_count: 1, ..ours };
    assert_eq!(fate_of(BatchHeader { base_offset: Offset(8 | 64), ..ours }, ours), Some(Skip::Present));
    assert_eq!(fate_of(ours, with_horizon), Some(Skip::Present));
    let flipped = BatchHeader { partition_leader_epoch: LeaderEpoch(ours.partition_leader_epoch.0 ^ 1), ..ours };
    assert_eq!(fate_of(flipped, with_horizon), Some(Skip::Present));
    assert_eq!(fate_of(ours, thinned), Some(Skip::Compacted));
    // An entry may hold a batch that was compacted before the damage.
    assert_eq!(
        fate_of(BatchHeader { records_count: 1, ..ours }, BatchHeader { records_count: 1, ..with_horizon }),
        Some(Skip::Present)
    );
    for live in [with_horizon, thinned] {
        assert_eq!(
            fate_of(
                ours,
                BatchHeader { partition_leader_epoch: flipped.partition_leader_epoch, max_timestamp: 9, ..live }
            ),
            None,
            "the offsets were used again"
        );
    }
}

#[test]
fn replay_merges_entries_that_were_cleaned_differently() {
    let one = |offset| data(offset, false, b"");
    let mut pair = BatchBuilder::new(BatchSpec { base_offset: Offset(2), ..Default::default() });
    pair.append(0, None, Some(b"".as_slice()), &[]);
    pair.append(0, None, None, &[]);
    let fixture = Fixture::default().with(1, 0, &[one(0), one(2), one(4)]).with(2, 0, &[one(1), pair.build(), one(4)]);
    assert_eq!(fixture.written(), [0, 1, 2, 3, 4]);
    let raised = Fixture::default().with(1, 0, &[0, 129, 2, 3].map(one)).with(2, 0, &[0, 2, 3].map(one));
    assert_eq!(raised.written(), [0, 129, 2, 3]);
}

#[test]
fn a_cleaners_gap_hides_no_marker() {
    let mut fixture = Fixture::default().with(1, 0, &[txn(0), marker(6, true), txn(7)]).with(1, 1, &[marker(11, true)]);
    for (reason, is_compacted, written) in
        [("damaged", true, &[][..]), ("lost-by-leader", false, &[0i64]), ("lost-by-leader", true, &[0, 7])]
    {
        fixture.entries.iter_mut().for_each(|entry| entry.reason = reason.to_owned());
        fixture.is_compacted = is_compacted;
        assert_eq!(fixture.written(), written);
    }
}

#[test]
fn a_replayed_record_is_recognized_by_each_of_its_origins() {
    let origins = [1, 2, 3].map(|offset| Origin { partition: 0, offset, epoch: 0 });
    let added = [origins[0].headers("t"), origins[1].headers("t"), origins[2].headers("other")].concat();
    let headers = Vec::from_iter(added.iter().map(|(key, value)| (key.as_bytes(), Some(value.as_bytes()))));
    let mut builder = BatchBuilder::new(BatchSpec::default());
    builder.append(0, None, None, &headers);
    let (bytes, mut scratch, mut index) = (builder.build(), Default::default(), ReplayIndex::default());
    let record = Batch::parse(&bytes).unwrap().records(&mut scratch).unwrap().next().unwrap().unwrap();
    index.insert(&record, &[EntryInfo { topic: "t".to_owned(), last_offset: 3, ..Default::default() }]);
    assert_eq!(origins.map(|origin| index.skip(origin, &record)), [Some(Skip::Replayed), Some(Skip::Replayed), None]);
    index.cleaned_partitions.insert(0);
    assert_eq!(index.skip(origins[2], &record), Some(Skip::Uncertain));
    // The record is a replay of its last origin, and only its first copy is skipped.
    let mut delivered = DeliveredRecords::default();
    assert_eq!([1, 2, 0].map(|at| delivered.insert(origins[at], &record, "t")), [true, false, true]);
}
