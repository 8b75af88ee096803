//! Loads a node beyond one thread's capacity. More threads must start, and acknowledged records must survive kill -9.

use std::fs;
use std::net::TcpStream;
use std::thread::JoinHandle;
use std::time::Duration;

use super::batches::with_value;
use super::cluster::Cluster;
use super::{Env, Side, expect, wait_until, wire};

const TOPIC: &str = "busy";
const CLIENTS: usize = 16;
const PARTITIONS: usize = 4;
const VALUE_BYTES: usize = 32 * 1024;
/// The number of requests in flight on each connection.
const IN_FLIGHT: usize = 5;
/// The node uses three threads however busy the machine is.
const THREADS: &str = "zwirn.network.threads.min=3\n";
/// The story checks each client's last batches, which the node was handling when it was killed.
const LOOKED_AT: usize = 20;

/// A client that sends the same record until its node is gone.
struct Client {
    partition: i32,
    batch: Vec<u8>,
}

impl Client {
    fn new(number: usize) -> Client {
        let value = vec![b'a' + number as u8; VALUE_BYTES];
        Client { partition: (number % PARTITIONS) as i32, batch: with_value(&value) }
    }

    /// Returns the acknowledged offsets in the order of the responses.
    fn write(&self, mut stream: TcpStream) -> Result<Vec<i64>, String> {
        let request = wire::produce_request(TOPIC, self.partition, &self.batch);
        let mut acknowledged = Vec::new();
        for _ in 0..IN_FLIGHT {
            wire::send(&mut stream, 0, 8, &request)?;
        }
        while let Ok(answer) = wire::receive(&mut stream) {
            let (error, offset) = wire::produced(&answer)?;
            expect(error == 0, || format!("error {error}"))?;
            acknowledged.push(offset);
            if wire::send(&mut stream, 0, 8, &request).is_err() {
                break;
            }
        }
        Ok(acknowledged)
    }
}

fn threads(pid: u32) -> usize {
    let tasks = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let names = tasks.filter_map(|task| fs::read_to_string(task.path().join("comm")).ok());
    1 + names.filter(|name| name.starts_with("network-")).count()
}

pub fn story(env: &Env, notes: &mut Vec<String>) -> Result<(), String> {
    let mut cluster = Cluster::serving(env, Side::Zwirn, "busy-node", 1, &|_| THREADS.to_owned())?;
    let to = cluster.bootstrap();
    env.line(&format!("topics --bootstrap-server {to} --create --topic {TOPIC} --partitions {PARTITIONS}"))?.good()?;
    cluster.wait_until_served(TOPIC)?;
    let port = cluster.node(1).port;
    let clients: Vec<JoinHandle<Result<(Client, Vec<i64>), String>>> = (0..CLIENTS)
        .map(|number| {
            let stream = wire::connect(port)?;
            Ok(std::thread::spawn(move || {
                let client = Client::new(number);
                client.write(stream).map(|acknowledged| (client, acknowledged))
            }))
        })
        .collect::<Result<_, String>>()?;
    let pid = cluster.pids()[0];
    let helped = wait_until(Duration::from_secs(60), "further threads", || {
        expect(threads(pid) > 1, || "one thread does everything".to_owned())
    });
    std::thread::sleep(Duration::from_secs(2));
    let served = threads(pid);
    cluster.kill(1)?;
    let written: Vec<_> = clients.into_iter().map(|client| client.join().expect("no client panics")).collect();
    helped?;
    cluster.start_node(1)?;
    cluster.wait_for_isr(TOPIC, 1, Duration::from_secs(40))?;
    let mut count = 0;
    for result in written {
        let (client, acknowledged) = result?;
        expect(acknowledged.is_sorted_by(|a, b| a < b), || "answers are not in the order of requests".to_owned())?;
        count += acknowledged.len();
        for offset in acknowledged.iter().rev().take(LOOKED_AT) {
            let found = wire::fetch(port, TOPIC, client.partition, *offset)?;
            // The broker sets the offset and the leader epoch, so the comparison skips those fields.
            let is_same = found.get(..8) == Some(&offset.to_be_bytes())
                && found.get(16..client.batch.len()) == client.batch.get(16..);
            expect(is_same, || {
                format!("partition {}: offset {offset} was acknowledged, and is not there", client.partition)
            })?;
        }
    }
    notes.push(format!("{served} threads, {count} batches acknowledged, none lost by kill -9"));
    cluster.done();
    Ok(())
}
