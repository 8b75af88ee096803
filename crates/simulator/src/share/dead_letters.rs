//! Reads the dead-letter topic, which the brokers create with one partition.

use protocol::messages::FetchRequest;
use protocol::records::{Batches, Scratch};

use super::DEAD_LETTERS;
use crate::checkers::{Checker, Checkers};
use crate::client::{ClientRequest, MetadataCache, Reply, accept, decoded};
use crate::consumer::{FETCH_VERSION, fetch_request};

#[derive(Default)]
pub struct DeadLetterReader {
    position: i64,
    scratch: Scratch,
}

impl DeadLetterReader {
    pub fn next_request(&self, metadata_cache: &MetadataCache) -> ClientRequest {
        fetch_request((DEAD_LETTERS, 0), self.position, metadata_cache)
    }

    pub fn on_response(&mut self, reply: &Reply<'_>, checkers: &mut Checkers) -> Result<(), String> {
        let response = decoded::<FetchRequest<'_>>(reply.frame, FETCH_VERSION)?;
        let part = response.responses.first().and_then(|topic| topic.partitions.first());
        let part = part.ok_or("the response lacks the partition")?;
        accept(part.error_code)?;
        checkers.high_watermark.on_fetched(DEAD_LETTERS, 0, part.high_watermark);
        for batch in Batches::new(part.records.as_ref().map_or(&[][..], |records| records.bytes())) {
            let batch = batch.map_err(|error| error.to_string())?;
            for record in batch.records(&mut self.scratch).map_err(|error| error.to_string())? {
                let record = record.map_err(|error| error.to_string())?;
                let number = |name: &str| -> Option<i64> {
                    let mut headers = record.headers.clone();
                    let (_, value) = headers.find(|(key, _)| *key == format!("__dlq.errors.{name}").as_bytes())?;
                    std::str::from_utf8(value?).ok()?.parse().ok()
                };
                match (number("partition"), number("offset"), number("delivery.count")) {
                    (Some(partition), Some(offset), Some(count)) => {
                        let value = record.value.unwrap_or_default();
                        checkers.share.on_dead_letter((partition as i32, offset), count as i16, value);
                    }
                    _ => checkers.violation(Checker::Share, format!("dead letter {} lacks a header", record.offset)),
                }
            }
            self.position = batch.header.next_offset().0;
        }
        Ok(())
    }
}
