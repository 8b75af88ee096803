//! The ranges that the real disk offers for writeback.

use std::io::IoSlice;
use std::path::Path;
use std::sync::mpsc::channel;

use storage::real::RealDisk;
use storage::{Disk, OpenMode};

#[test]
fn each_complete_step_is_offered_once_and_keeps_no_file_open() {
    let (sender, receiver) = channel();
    let disk = RealDisk::with_writeback(100, move |range| sender.send(range).unwrap());
    let file = disk.open(&Path::new(env!("CARGO_TARGET_TMPDIR")).join("writeback.log"), OpenMode::Create).unwrap();
    let mut at = 0;
    for lengths in [&[99][..], &[1], &[30, 30], &[30, 250], &[59], &[2]] {
        let mut slices: Vec<_> = lengths.iter().map(|len| IoSlice::new(&[7; 250][..*len])).collect();
        file.write_at(&mut slices, at).unwrap();
        at += lengths.iter().sum::<usize>() as u64;
    }
    let ranges: Vec<_> = receiver.try_iter().collect();
    let expected = if file.is_local() { vec![0..100, 100..400, 400..500] } else { Vec::new() };
    assert_eq!(ranges.iter().map(|range| range.bytes.clone()).collect::<Vec<_>>(), expected);
    drop(file);
    assert!(ranges.iter().all(|range| range.file.upgrade().is_none()));
}
