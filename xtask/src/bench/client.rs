//! Producers that speak the raw protocol: one that fills a topic, and one that measures its latency.

use std::net::TcpStream;
use std::time::{Duration, Instant, SystemTime};

use acceptance::batch::{Batch, record};
use acceptance::cluster::Cluster;
use acceptance::wire;

pub const RECORD_BYTES: usize = 1_000;
pub const BATCH_RECORDS: u64 = 64;
/// The producer sends one record at this interval, with acks=all.
const INTERVAL: Duration = Duration::from_millis(2);

/// Writes this many batches to each partition.
pub fn fill(cluster: &Cluster, topic: &str, batches: u64) -> Result<(), String> {
    let partitions = cluster.metadata(topic)?.partitions;
    std::thread::scope(|scope| {
        let write = |partition: &wire::Partition| {
            let port = cluster.node(partition.leader).port;
            let request = wire::produce_request(topic, partition.index, &batch(BATCH_RECORDS));
            scope.spawn(move || {
                connect(port).and_then(|mut stream| (0..batches).try_for_each(|_| send(&mut stream, &request)))
            })
        };
        let writers: Vec<_> = partitions.iter().map(write).collect();
        writers.into_iter().try_for_each(|writer| writer.join().expect("a writer does not panic"))
    })
}

pub fn produce(port: u16, topic: &str, time: Duration) -> Result<Vec<Duration>, String> {
    let (mut stream, request) = (connect(port)?, wire::produce_request(topic, 0, &batch(1)));
    repeat(time, || send(&mut stream, &request))
}

/// Each latency counts from the time at which its action was due, so a stall also counts for the actions that it delays.
pub fn repeat(time: Duration, mut action: impl FnMut() -> Result<(), String>) -> Result<Vec<Duration>, String> {
    let (start, mut latencies) = (Instant::now(), Vec::new());
    while start.elapsed() < time {
        let due = start + INTERVAL * latencies.len() as u32;
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
        action()?;
        latencies.push(due.elapsed());
    }
    Ok(latencies)
}

pub fn batch(records: u64) -> Vec<u8> {
    let value = r#"{"order":1234567,"state":"Shipped","cents":4999},"#.repeat(RECORD_BYTES);
    let now_ms = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as i64);
    Batch::with(|batch| {
        (batch.count, batch.last_offset_delta) = (records as i32, records as i32 - 1);
        (batch.base_timestamp, batch.max_timestamp) = (now_ms, now_ms);
        batch.records =
            (0..records as i32).flat_map(|at| record(at, 0, None, Some(&value.as_bytes()[..RECORD_BYTES]))).collect();
    })
}

pub fn connect(port: u16) -> Result<TcpStream, String> {
    let stream = wire::connect(port)?;
    let limit = Some(Duration::from_secs(60));
    let configured = stream.set_nodelay(true).and(stream.set_read_timeout(limit)).and(stream.set_write_timeout(limit));
    configured.map(|()| stream).map_err(|error| error.to_string())
}

pub fn send(stream: &mut TcpStream, request: &[u8]) -> Result<(), String> {
    wire::send(stream, 0, 8, request)?;
    match wire::produced(&wire::receive(stream)?)? {
        (0, _) => Ok(()),
        (code, _) => Err(format!("a produce request failed with error {code}")),
    }
}
