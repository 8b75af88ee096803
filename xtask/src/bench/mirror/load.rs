//! The producers on the source and the consumers on the destination. Both topics start empty and have no transactions,
//! so MirrorMaker's offsets equal the source's too.

use std::process::Command;
use std::time::{Duration, Instant};

use acceptance::cluster::Cluster;
use acceptance::env::{expect, wait_until};
use acceptance::{process, wire};

use super::{LIMIT, PARTITIONS, TOPIC, each_partition};
use crate::bench::client::{self, BATCH_RECORDS, RECORD_BYTES};

const RECORD_MB: f64 = RECORD_BYTES as f64 / 1e6;
/// The size of one batch for each partition.
const ROUND_MB: f64 = RECORD_MB * BATCH_RECORDS as f64 * PARTITIONS as f64;

pub struct Load<'a> {
    source: &'a Cluster,
    destination: &'a Cluster,
    batch: Vec<u8>,
    /// In a window, each partition gets `batches` batches at this interval.
    interval: Duration,
    batches: u32,
}

impl<'a> Load<'a> {
    pub fn new(source: &'a Cluster, destination: &'a Cluster, mb_per_second: u64, seconds: u64) -> Load<'a> {
        let interval = Duration::from_secs_f64(ROUND_MB / mb_per_second as f64);
        let batches = Duration::from_secs(seconds).div_duration_f64(interval) as u32;
        Load { source, destination, batch: client::batch(BATCH_RECORDS), interval, batches }
    }

    /// Returns the megabytes that were produced and copied.
    pub fn run_window(&self) -> Result<f64, String> {
        self.produce()?;
        self.wait_for_copy().map(|()| f64::from(self.batches) * ROUND_MB)
    }

    pub fn wait_for_copy(&self) -> Result<(), String> {
        let wanted = records(self.source)?;
        let check = |found| expect(found == wanted, || format!("it has {found} of {wanted} records"));
        wait_until(LIMIT, "a complete copy", || check(records(self.destination)?)).map(drop)
    }

    /// Runs a window with consumers, and returns the lags of all batches in ascending order.
    pub fn lags(&self) -> Result<Vec<Duration>, String> {
        let first = records(self.source)? / i64::from(PARTITIONS);
        let (acks, reads) = std::thread::scope(|scope| {
            let consumers = scope.spawn(|| each_partition(|partition| self.consume(partition, first)));
            (self.produce(), consumers.join().expect("a client does not panic"))
        });
        let times = acks?.concat().into_iter().zip(reads?.concat());
        let mut lags = Vec::from_iter(times.map(|(ack, read)| read.saturating_duration_since(ack)));
        lags.sort_unstable();
        Ok(lags)
    }

    /// Returns the MB/s at which a backlog is copied. The first tenth does not count, because it includes the resumption.
    pub fn drain_rate(&self, megabytes: u64, set_paused: impl Fn(bool) -> Result<(), String>) -> Result<f64, String> {
        let first = records(self.source)?;
        set_paused(true)?;
        client::fill(self.source, TOPIC, (megabytes as f64 / ROUND_MB) as u64)?;
        process::run(Command::new("sync"))?;
        let (last, mut copied) = (records(self.source)?, first);
        set_paused(false)?;
        wait_until(LIMIT, "a tenth of the backlog", || {
            copied = records(self.destination)?;
            expect(copied - first >= (last - first) / 10, || format!("the copy has {copied} of {last} records"))
        })?;
        expect(copied < last, || "the backlog is too small to measure a rate; raise --backlog".to_owned())?;
        let start = Instant::now();
        self.wait_for_copy()?;
        Ok((last - copied) as f64 * RECORD_MB / start.elapsed().as_secs_f64())
    }

    /// Returns the times of each partition's acknowledgements.
    fn produce(&self) -> Result<Vec<Vec<Instant>>, String> {
        let start = Instant::now();
        let acks = each_partition(|partition| {
            let mut stream = client::connect(self.source.node(1).port)?;
            let request = wire::produce_request(TOPIC, partition, &self.batch);
            let first = start + self.interval * partition as u32 / PARTITIONS as u32;
            let send = |number: u32| {
                std::thread::sleep((first + self.interval * number).saturating_duration_since(Instant::now()));
                client::send(&mut stream, &request).map(|()| Instant::now())
            };
            (0..self.batches).map(send).collect()
        })?;
        let share = (self.interval * self.batches).div_duration_f64(start.elapsed());
        if share < 0.95 {
            println!("    the producers reached only {:.0} % of their rate", share * 100.0);
        }
        Ok(acks)
    }

    /// Returns the time at which the last record of each produced batch was read.
    fn consume(&self, partition: i32, first: i64) -> Result<Vec<Instant>, String> {
        let mut stream = client::connect(self.destination.node(1).port)?;
        let (deadline, mut offset, mut times) =
            (Instant::now() + self.interval * self.batches + LIMIT, first, Vec::new());
        while times.len() < self.batches as usize {
            expect(Instant::now() < deadline, || format!("the copy of partition {partition} ends at {offset}"))?;
            wire::send(&mut stream, 1, 4, &wire::fetch_request(TOPIC, partition, offset, 500, 4 << 20))?;
            let bytes = wire::fetched(&wire::receive(&mut stream)?)?;
            let mut rest = &bytes[..];
            while let Some((next_offset, tail)) = split_batch(rest) {
                (offset, rest) = (next_offset, tail);
            }
            times.resize((offset - first) as usize / BATCH_RECORDS as usize, Instant::now());
        }
        Ok(times)
    }
}

/// Returns the offset and the bytes after the first batch, if that batch is complete.
fn split_batch(bytes: &[u8]) -> Option<(i64, &[u8])> {
    let number = |at: usize| Some(u32::from_be_bytes(*bytes.get(at..)?.first_chunk()?));
    let (base_offset, length, last_delta) = (i64::from_be_bytes(*bytes.first_chunk()?), number(8)?, number(23)?);
    Some((base_offset + i64::from(last_delta) + 1, bytes.get(12 + length as usize..)?))
}

/// Sends all requests at once, so that a busy node answers them at about the same time.
fn records(cluster: &Cluster) -> Result<i64, String> {
    let mut stream = client::connect(cluster.node(1).port)?;
    (0..PARTITIONS).try_for_each(|p| wire::send(&mut stream, 2, 1, &wire::end_offset_request(TOPIC, p)))?;
    (0..PARTITIONS).map(|_| wire::listed_offset(&wire::receive(&mut stream)?)).sum()
}
