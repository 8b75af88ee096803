//! The formatted records of one fetch. They are written in pieces, so that a slow reader delays no commit or rebalance for long.

use std::io::Write;
use std::time::{Duration, Instant};

use crate::client::consumer::{Consumer, Message, TopicPartition};

/// Kafka's consumer also hands out this many records between two commits, by default.
const PIECE_RECORDS: u64 = 500;
/// No piece begins after this time. The rest is fetched again.
const WRITE_TIME: Duration = Duration::from_secs(1);

/// Consecutive records of one partition.
struct Piece {
    partition: TopicPartition,
    first_offset: i64,
    records: u64,
    /// Where its text begins.
    start: usize,
}

#[derive(Default)]
pub struct Output {
    text: Vec<u8>,
    pieces: Vec<Piece>,
    written_pieces: usize,
}

impl Output {
    /// Counts the record, and returns the buffer for its text.
    pub fn add(&mut self, message: &Message<'_>) -> &mut Vec<u8> {
        let (topic, partition) = (message.topic, message.partition);
        match self.pieces.last_mut() {
            Some(last)
                if last.records < PIECE_RECORDS && last.partition.1 == partition && last.partition.0 == topic =>
            {
                last.records += 1;
            }
            _ => self.pieces.push(Piece {
                partition: (topic.to_owned(), partition),
                first_offset: message.record.offset,
                records: 1,
                start: self.text.len(),
            }),
        }
        &mut self.text
    }

    pub fn is_written(&self) -> bool {
        self.written_pieces == self.pieces.len()
    }

    pub fn write(&mut self, out: &mut dyn Write) -> std::io::Result<()> {
        let began = Instant::now();
        while let Some(piece) = self.pieces.get(self.written_pieces) {
            let end = self.pieces.get(self.written_pieces + 1).map_or(self.text.len(), |next| next.start);
            out.write_all(&self.text[piece.start..end])?;
            out.flush()?;
            self.written_pieces += 1;
            if began.elapsed() > WRITE_TIME {
                break;
            }
        }
        Ok(())
    }

    /// Moves the consumer back to the records that are not written, so that it does not commit them. Returns their number.
    pub fn rewind(&self, consumer: &mut Consumer) -> u64 {
        let unwritten = &self.pieces[self.written_pieces..];
        for Piece { partition: (topic, partition), first_offset, .. } in unwritten.iter().rev() {
            consumer.assign(topic, *partition, Some(*first_offset));
        }
        unwritten.iter().map(|piece| piece.records).sum()
    }
}
