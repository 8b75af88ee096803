//! Threads take the place of processes here. `crates/zwirn/tests/limits.rs` runs real ones.

use std::io::{self, Read};

use protocol::records::{Batch, BatchBuilder, BatchSpec, Scratch};

use super::*;
use crate::memory::MemoryBudget;

pub fn in_thread(socket: UnixStream, _: usize) -> io::Result<Box<dyn Send>> {
    Ok(Box::new(std::thread::spawn(move || serve_decoder(&socket, &socket))))
}

/// This decoder dies of `fatal` in a request, and of `large` unless it has 16 MiB.
fn fragile(socket: UnixStream, memory_bytes: usize) -> io::Result<Box<dyn Send>> {
    struct Input<'a>(&'a UnixStream, usize);
    impl Read for Input<'_> {
        fn read(&mut self, room: &mut [u8]) -> io::Result<usize> {
            let len = self.0.read(room)?;
            let text = String::from_utf8_lossy(&room[..len]);
            Ok(if text.contains("fatal") || text.contains("large") && self.1 < 16 << 20 { 0 } else { len })
        }
    }
    Ok(Box::new(std::thread::spawn(move || serve_decoder(Input(&socket, memory_bytes), &socket))))
}

fn verdicts(values: &[&str]) -> Vec<Result<bool, String>> {
    let account = MemoryBudget::new(32 << 20).account();
    let (mut decoder, mut builder) =
        (Decoder::new(None, &ProcessPool::new(fragile), account.clone()), BatchBuilder::new(BatchSpec::default()));
    values.iter().for_each(|value| builder.append(0, None, Some(value.as_bytes()), &[]));
    let (bytes, mut scratch) = (builder.build(), Scratch::default());
    let records = Batch::parse(&bytes).unwrap().records(&mut scratch).unwrap();
    let mut question = |record: Record<'_>| {
        let parts = decoder.parts(&record);
        decoder.question(&record, &parts).unwrap()
    };
    let questions: Vec<Question> = records.map(|record| question(record.unwrap())).collect();
    let verdicts = decoder.answer([None, None, Some("id=7")], &questions);
    drop((decoder, questions));
    assert!(account.lease(24 << 20).is_ok(), "the memory has not returned");
    verdicts
}

#[test]
fn a_record_that_kills_the_decoder_hides_no_other() {
    let verdicts = verdicts(&[r#"{"id":7}"#, r#"{"id":7,"fatal":1}"#, r#"{"id":8}"#, r#"{"id":7,"large":1}"#]);
    assert!(verdicts[1].as_ref().is_err_and(|why| why.contains("16 MiB")), "{verdicts:?}");
    assert_eq!([&verdicts[0], &verdicts[2], &verdicts[3]], [&Ok(true), &Ok(false), &Ok(true)]);
}

#[test]
fn a_request_gets_a_bounded_number_of_processes() {
    assert!(verdicts(&["fatal"; 20])[19].as_ref().is_err_and(|why| why.contains("failed 8 times")));
}

#[test]
fn requests_share_a_process_while_any_of_them_lasts() {
    let (budget, processes) = (MemoryBudget::new(32 << 20), ProcessPool::new(in_thread));
    let mut sandboxes = [(); 12].map(|()| processes.sandbox(budget.account()));
    assert!(sandboxes.iter_mut().all(|sandbox| parse_document(sandbox, "{}").is_ok()));
    assert!(budget.account().lease(24 << 20).is_err());
    drop(sandboxes);
    assert!(budget.account().lease(24 << 20).is_ok());
}
