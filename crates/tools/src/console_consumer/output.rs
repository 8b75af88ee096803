//! The formatted records of one fetch. They are written in pieces, so that a slow reader delays no commit or rebalance for long.
//! The consumer's positions stay at the first unwritten records, because the group commits them.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::ops::Range;
use std::time::{Duration, Instant};

use crate::client::consumer::{Consumer, Message, TopicPartition};

/// Kafka's consumer also hands out this many records between two commits, by default.
const PIECE_RECORDS: u64 = 500;
/// The remaining pieces wait for the member's next turn after this time.
const WRITE_TIME: Duration = Duration::from_secs(1);

/// Consecutive records of one partition.
#[derive(Default)]
pub struct Piece {
    pub partition: TopicPartition,
    /// The consumer's positions before and after the piece.
    pub offsets: Range<i64>,
    /// The leader epoch at its end.
    epoch: Option<i32>,
    pub records: u64,
    pub text: Vec<u8>,
    /// The exception of its last record, which ends the run.
    pub bad_record: Option<String>,
}

#[derive(Default)]
pub struct Output {
    pieces: VecDeque<Piece>,
}

impl Output {
    pub fn is_empty(&self) -> bool {
        self.pieces.is_empty()
    }

    /// Counts the record, and returns the piece that takes its text.
    pub fn add(&mut self, message: &Message<'_>) -> &mut Piece {
        let (topic, partition, offset) = (message.topic, message.partition, message.record.offset.0);
        let has_room =
            |last: &Piece| last.records < PIECE_RECORDS && (&*last.partition.0, last.partition.1) == (topic, partition);
        if !self.pieces.back().is_some_and(has_room) {
            let partition = (topic.to_owned(), partition);
            self.pieces.push_back(Piece { partition, offsets: offset..offset, ..Piece::default() });
        }
        let piece = self.pieces.back_mut().expect("there is a piece");
        piece.records += 1;
        piece
    }

    /// Moves the consumer back to the start of the fetch that has just ended.
    pub fn rewind(&mut self, consumer: &mut Consumer) {
        for Piece { partition, offsets, epoch, .. } in self.pieces.iter_mut().rev() {
            offsets.end = consumer.position(partition).unwrap_or(offsets.start);
            *epoch = consumer.epoch_at(partition, offsets.end);
            consumer.assign(&partition.0, partition.1, Some(offsets.start));
        }
    }

    /// Drops the pieces of partitions that a rebalance has revoked, or has given back at another offset or epoch.
    pub fn drop_stale(&mut self, consumer: &Consumer) {
        let mut current: Option<(TopicPartition, bool)> = None;
        self.pieces.retain(|piece| {
            current.take_if(|(partition, _)| *partition != piece.partition);
            let is_next = || {
                consumer.position(&piece.partition) == Some(piece.offsets.start)
                    && consumer.epoch_at(&piece.partition, piece.offsets.end) == piece.epoch
            };
            current.get_or_insert_with(|| (piece.partition.clone(), is_next())).1
        });
    }

    /// Returns the pieces that it has written completely.
    pub fn write(&mut self, out: &mut dyn Write) -> (Vec<Piece>, io::Result<()>) {
        let (began, mut written) = (Instant::now(), Vec::new());
        while let Some(piece) = self.pieces.front().filter(|_| written.is_empty() || began.elapsed() < WRITE_TIME) {
            if let Err(error) = out.write_all(&piece.text).and_then(|()| out.flush()) {
                return (written, Err(error));
            }
            written.extend(self.pieces.pop_front());
        }
        (written, Ok(()))
    }
}
