//! `cargo xtask bench search`: a producer's latency without searches, and while ten people search a large topic on the web
//! page. They use the pages of all three nodes and start at different offsets, so that no search profits from another's reads.

use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use acceptance::cluster::Cluster;
use acceptance::env::{Env, Side};
use acceptance::ports::free_ports;
use acceptance::process;
use serde_json::Value;

use super::client::{self, BATCH_RECORDS, RECORD_BYTES, connect, produce};
use super::figures::Figure;
use super::report::Table;

const USAGE: &str = "usage: cargo xtask bench search [--megabytes N] [--people N] [--seconds N] [--rounds N]";
const SEARCHED: &str = "searched";
const PRODUCED: &str = "produced";
const PARTITIONS: u64 = 6;

pub fn run(root: &Path, args: &[&str]) -> Result<Vec<Table>, String> {
    let (mut megabytes, mut people, mut seconds, mut rounds) = (10_000, 10, 10, 2);
    let mut flags = [
        ("--megabytes", &mut megabytes),
        ("--people", &mut people),
        ("--seconds", &mut seconds),
        ("--rounds", &mut rounds),
    ];
    super::parse_numbers(args, USAGE, &mut flags)?;
    let (env, pages) = (super::environment(root)?, free_ports(3)?);
    let listen = |id: usize| format!("zwirn.http.listen=127.0.0.1:{}\n", pages[id - 1]);
    let cluster = Cluster::serving(&env, Side::Zwirn, "bench-search", 3, &|plan| listen(plan.id))?;
    let batches = (megabytes * 1_000_000).div_ceil(PARTITIONS * BATCH_RECORDS * RECORD_BYTES as u64);
    let began = Instant::now();
    fill(&env, &cluster, batches)?;
    println!("wrote {megabytes} MB in {:.0} s", began.elapsed().as_secs_f64());
    cluster.create_topic(&env, PRODUCED, 1, &[])?;
    let (leader, time) = (cluster.node(cluster.leader(PRODUCED)?).port, Duration::from_secs(seconds));
    produce(leader, PRODUCED, Duration::from_secs(1))?;
    let (mut quiet, mut busy, mut bytes, mut search_time) = (Vec::new(), Vec::new(), 0, Duration::ZERO);
    for _ in 0..rounds {
        super::forget(&cluster, SEARCHED)?;
        quiet.extend(produce(leader, PRODUCED, time)?);
        let (stop, began) = (&AtomicBool::new(false), Instant::now());
        std::thread::scope(|scope| {
            let start = |person: u64| {
                let (page, offset) =
                    (pages[person as usize % pages.len()], batches * BATCH_RECORDS * (people - person) / people);
                scope.spawn(move || search(page, offset, stop))
            };
            let searches: Vec<_> = (0..people).map(start).collect();
            let latencies = produce(leader, PRODUCED, time);
            stop.store(true, Ordering::Relaxed);
            busy.extend(latencies?);
            searches
                .into_iter()
                .try_for_each(|search| search.join().expect("a search does not panic").map(|read| bytes += read))
        })?;
        search_time += began.elapsed();
    }
    let (mut table, searching) = (Table::new("search"), format!("while {people} people search"));
    table.add("without searches", quantiles(quiet));
    table.add(&searching, quantiles(busy));
    table.add(&searching, [Figure::more("searched", "MB/s", bytes as f64 / 1e6 / search_time.as_secs_f64())]);
    super::end(cluster)?;
    Ok(vec![table])
}

/// Writes the searched topic with one replica, and waits until it is on the disk.
fn fill(env: &Env, cluster: &Cluster, batches: u64) -> Result<(), String> {
    let create = format!("--create --topic {SEARCHED} --partitions {PARTITIONS} --replication-factor 1");
    env.line(&format!("topics --bootstrap-server {} {create}", cluster.bootstrap()))?.good()?;
    cluster.wait_for_isr(SEARCHED, 1, Duration::from_secs(20))?;
    client::fill(cluster, SEARCHED, batches)?;
    process::run(Command::new("sync"))
}

/// Searches for a text that no record has, and starts again at the end. Returns the bytes that the search has read.
fn search(page: u16, offset: u64, stop: &AtomicBool) -> Result<u64, String> {
    let (mut cursor, mut bytes) = (String::new(), 0);
    while !stop.load(Ordering::Relaxed) {
        let path = format!("/api/v1/topics/{SEARCHED}/search?q=cancelled&offset={offset}&cursor={cursor}");
        let slice = get(page, &path).map_err(|why| format!("{path}: {why}"))?;
        bytes += slice["bytes"]
            .as_u64()
            .filter(|_| slice["unsearched_count"] == 0)
            .ok_or_else(|| format!("{path}: {slice}"))?;
        cursor = slice["cursor"].as_str().unwrap_or_default().to_owned();
    }
    Ok(bytes)
}

fn get(port: u16, path: &str) -> Result<Value, String> {
    use std::io::{Read, Write};
    let (mut stream, mut response) = (connect(port)?, String::new());
    let sent = stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n").as_bytes());
    sent.and_then(|()| stream.read_to_string(&mut response)).map_err(|error| error.to_string())?;
    serde_json::from_str(response.split_once("\r\n\r\n").unwrap_or_default().1).map_err(|error| error.to_string())
}

fn quantiles(mut latencies: Vec<Duration>) -> [Figure; 3] {
    latencies.sort_unstable();
    let ms = |share: f64| latencies[((latencies.len() - 1) as f64 * share) as usize].as_secs_f64() * 1e3;
    [("p50", 0.5), ("p99", 0.99), ("longest wait", 1.0)]
        .map(|(name, share)| Figure::less(&format!("a producer's {name}"), "ms", ms(share)))
}
