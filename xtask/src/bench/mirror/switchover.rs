//! Measures the time between a partition's last acknowledgement on the old cluster and its first on the new one.

use std::net::TcpStream;
use std::thread;
use std::time::{Duration, Instant};

use acceptance::cluster::Cluster;
use acceptance::env::{Env, expect, wait_until};
use acceptance::wire;

use super::{LIMIT, PARTITIONS, TOPIC, each_partition, tool};
use crate::bench::figures::Figure;
use crate::bench::{client, end};

const ROUNDS: usize = 5;
const INTERVAL: Duration = Duration::from_millis(10);
const SETTINGS: &str = "min.insync.replicas=2\n";

pub fn measure(env: &Env) -> Result<Vec<Figure>, String> {
    let mut old = Cluster::start(env, "bench-switchover-a", SETTINGS)?;
    let mut new = Cluster::start_second(env, "bench-switchover-b", 3, SETTINGS)?;
    old.create_topic(env, TOPIC, PARTITIONS as u32, &[])?;
    old.wait_until_served(TOPIC)?;
    tool(env, &new, &format!("mirror create dr --from {}", old.bootstrap()))?;
    let mut pauses = Vec::new();
    for _ in 0..ROUNDS {
        new.wait_for_isr(TOPIC, 3, LIMIT)?;
        let longest = thread::scope(|scope| {
            let producers = scope.spawn(|| each_partition(|partition| write_pause(&old, &new, partition)));
            thread::sleep(Duration::from_secs(2));
            tool(env, &new, "mirror switchover dr")?;
            producers.join().expect("a client does not panic").map(|all| all.into_iter().max().unwrap_or_default())
        })?;
        pauses.push(Figure::less("pause of a switchover", "ms", longest.as_secs_f64() * 1e3));
        std::mem::swap(&mut old, &mut new);
    }
    [old, new].into_iter().try_for_each(end)?;
    Ok(pauses)
}

fn write_pause(old: &Cluster, new: &Cluster, partition: i32) -> Result<Duration, String> {
    let request = wire::produce_request(TOPIC, partition, &client::batch(1));
    let (mut stream, start, mut last_ack) = (connect_to_leader(old, partition)?, Instant::now(), None);
    while client::send(&mut stream, &request).is_ok() {
        last_ack = Some(Instant::now());
        expect(start.elapsed() < LIMIT, || "the old cluster still accepts writes".to_owned())?;
        thread::sleep(INTERVAL);
    }
    let last_ack = last_ack.ok_or("the old cluster has accepted no write")?;
    wait_until(LIMIT, "a write to the new cluster", || {
        client::send(&mut connect_to_leader(new, partition)?, &request)
    })?;
    Ok(last_ack.elapsed())
}

fn connect_to_leader(cluster: &Cluster, partition: i32) -> Result<TcpStream, String> {
    let leader = cluster.metadata(TOPIC)?.partitions.get(partition as usize).map(|p| p.leader).filter(|id| *id > 0);
    client::connect(cluster.node(leader.ok_or("the partition has no leader")?).port)
}
