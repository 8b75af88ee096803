//! Sends invalid record batches of every kind. Each must get Apache Kafka 4.3.1's response, and none may be appended.

use std::time::Duration;

use super::cluster::Cluster;
use super::{Env, expect, wire};
use crate::batch::{self, Batch};

fn of_producer(id: i64, epoch: i16, sequence: i32) -> Vec<u8> {
    Batch::with(|b| (b.producer_id, b.producer_epoch, b.base_sequence) = (id, epoch, sequence))
}

/// Encodes a batch of one record without a key.
pub(super) fn with_value(value: &[u8]) -> Vec<u8> {
    Batch::with(|batch| batch.records = record(0, value))
}

fn record(offset_delta: i32, value: &[u8]) -> Vec<u8> {
    batch::record(offset_delta, 0, None, Some(value))
}

/// A case's name and bytes, and the error code and base offset that Apache Kafka 4.3.1 returns.
type Case = (&'static str, Vec<u8>, i16, i64);

fn cases() -> Vec<Case> {
    let garbage = |codec: i16| {
        Batch::with(|b| {
            b.attributes = codec;
            b.records = vec![0xa5; 50];
        })
    };
    let two = [Batch::good().bytes(), Batch::good().bytes()].concat();
    let mut cut = Batch::good().bytes();
    cut.truncate(cut.len() - 3);
    let mut tail = Batch::good().bytes();
    tail.extend([1, 2, 3]);
    vec![
        ("a good batch", Batch::good().bytes(), 0, 0),
        ("a wrong checksum", Batch::with(|b| b.crc_error = 1), 2, -1),
        ("magic 0", Batch::with(|b| b.magic = 0), 87, -1),
        ("magic 1", Batch::with(|b| b.magic = 1), 87, -1),
        ("magic 3", Batch::with(|b| b.magic = 3), 2, -1),
        ("garbage as gzip", garbage(1), -1, -1),
        ("garbage as snappy", garbage(2), -1, -1),
        ("garbage as lz4", garbage(3), -1, -1),
        ("garbage as zstd", garbage(4), -1, -1),
        ("two batches", two, 87, -1),
        ("a batch cut short", cut, 87, -1),
        ("a length too large", Batch::with(|b| b.length_error = 5), 87, -1),
        ("a length too small", Batch::with(|b| b.length_error = -5), 2, -1),
        ("a negative length", Batch::with(|b| b.length_error = -1_000), 2, -1),
        ("a control batch", Batch::with(|b| b.attributes = 0x20), 87, -1),
        ("no records", Batch::with(|b| (b.count, b.records) = (0, Vec::new())), 87, -1),
        ("one record said to be two", Batch::with(|b| (b.count, b.last_offset_delta) = (2, 1)), 87, -1),
        ("a count that the offsets deny", Batch::with(|b| b.last_offset_delta = 3), 87, -1),
        ("a negative count", Batch::with(|b| b.count = -1), 87, -1),
        ("a record too large", Batch::with(|b| b.records = record(0, &vec![7; 1_100_000])), 10, -1),
        ("nothing", Vec::new(), 87, -1),
        ("sequence 0 of producer 4711", of_producer(4711, 0, 0), 0, 1),
        ("sequence 0 again", of_producer(4711, 0, 0), 0, 1),
        ("sequence 5 after 0", of_producer(4711, 0, 5), 45, -1),
        ("sequence 1", of_producer(4711, 0, 1), 0, 2),
        ("epoch 1 from sequence 3", of_producer(4711, 1, 3), 45, -1),
        ("epoch 1 from sequence 0", of_producer(4711, 1, 0), 0, 3),
        ("epoch 0 after epoch 1", of_producer(4711, 0, 2), 47, -1),
        ("a producer without sequence", of_producer(4711, 1, -1), 87, -1),
        ("an unknown producer from 7", of_producer(815, 0, 7), 0, 4),
        // Zwirn refuses these on purpose. Apache Kafka accepts the first two: it drops the bytes after the batch and
        // keeps the inner offset. For the others it returns UNKNOWN_SERVER_ERROR.
        ("bytes behind the batch", tail, 87, -1),
        ("an inner offset of 5", Batch::with(|b| b.records = record(5, b"value")), 87, -1),
        ("an unknown codec", garbage(5), 76, -1),
        ("a record of garbage", Batch::with(|b| b.records = vec![0xff; 30]), 87, -1),
        ("another good batch", Batch::good().bytes(), 0, 5),
    ]
}

pub fn story(env: &Env, notes: &mut Vec<String>) -> Result<(), String> {
    let cluster = Cluster::start(env, "bad-batches", "")?;
    let servers = cluster.bootstrap();
    let create = [
        "topics",
        "--bootstrap-server",
        &servers,
        "--create",
        "--topic",
        "batches",
        "--partitions",
        "1",
        "--replication-factor",
        "3",
    ];
    env.zwirn(&create)?.good()?;
    cluster.wait_for_isr("batches", 3, Duration::from_secs(10))?;
    cluster.wait_until_served("batches")?;
    let leader = cluster.leader("batches")?;
    let port = cluster.node(leader).port;
    let mut wrong = Vec::new();
    let cases = cases();
    for (name, batch, error, offset) in &cases {
        let said = wire::produce(port, "batches", batch).map_err(|why| format!("{name}: {why}"));
        if said != Ok((*error, *offset)) {
            wrong.push(format!("{name}: expected error {error} and offset {offset}, got {said:?}"));
        }
    }
    expect(wrong.is_empty(), || wrong.join("\n    "))?;
    let follower = (1..=3).find(|id| *id != leader).unwrap_or(1);
    let elsewhere = wire::produce(cluster.node(follower).port, "batches", &Batch::good().bytes())?;
    expect(elsewhere.0 == 6, || format!("a follower should answer NOT_LEADER_OR_FOLLOWER, not {elsewhere:?}"))?;
    let bytes = cluster.replicas_are_equal("batches-0", "00000000000000000000.log")?;
    notes.push(format!("{} batches answered as by Apache Kafka; {bytes} bytes in each replica", cases.len()));
    cluster.done();
    Ok(())
}
