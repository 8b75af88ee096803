//! Measures what a producer waits while another client sends the most expensive request of each API.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use extremes::Extreme;
use protocol::api::ApiKey;
use protocol::header::{decode_response, encode_request};
use protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use protocol::messages::{CreateTopicsRequest, ProduceRequest};
use protocol::wire::{Records, Uuid};

use crate::Failure;
use crate::figures::less;
use crate::nodes::Nodes;

/// The requests run at this size first, so that the JVM has compiled their handlers.
const WARM_UP_ELEMENTS: usize = 2_000;
/// The limits of Zwirn's APIs, in quarters of `zwirn.request.max.elements`. The first is the controller's limit for new topics.
const QUARTERS: [usize; 6] = [1, 4, 12, 24, 40, 80];
const TIMEOUT: Duration = Duration::from_secs(20);
const INTERVAL: Duration = Duration::from_millis(1);
const OWN_TOPIC: &str = "neighbour";

/// Returns the response without its length prefix.
fn call(stream: &mut TcpStream, frame: &[u8]) -> std::io::Result<Vec<u8>> {
    stream.write_all(&[&(frame.len() as i32).to_be_bytes(), frame].concat())?;
    let (mut len, mut response) = ([0; 4], Vec::new());
    stream.read_exact(&mut len)?;
    stream.take(u32::from_be_bytes(len).into()).read_to_end(&mut response)?;
    Ok(response)
}

fn connect(address: &str) -> std::io::Result<TcpStream> {
    let stream = TcpStream::connect(address)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    Ok(stream)
}

/// Returns the id of the topic that the requests name.
fn prepare(address: &str) -> Result<Uuid, Box<dyn std::error::Error>> {
    let stream = &mut connect(address)?;
    call(stream, &extremes::create_topic(OWN_TOPIC))?;
    let response = call(stream, &extremes::create_topic(extremes::TOPIC))?;
    let (_, created) = decode_response::<CreateTopicsRequest<'_>>(&response, 7)?;
    for _ in 0..3 {
        extremes::preparation().iter().try_for_each(|frame| call(stream, frame).map(drop))?;
        std::thread::sleep(Duration::from_secs(2));
    }
    Ok(created.topics.first().ok_or("no topic was created")?.topic_id)
}

/// Produces a record each millisecond, and keeps the longest wait in microseconds.
fn produce(address: &str, longest: &AtomicU64, is_over: &AtomicBool) -> Result<(), Box<dyn std::error::Error>> {
    let part =
        PartitionProduceData { records: Some(Records::Inline(extremes::batch(-1).into())), ..Default::default() };
    let topic = TopicProduceData { name: OWN_TOPIC.into(), partition_data: vec![part], ..Default::default() };
    let request = ProduceRequest { acks: 1, timeout_ms: 30_000, topic_data: vec![topic], ..Default::default() };
    let (frame, mut stream) = (encode_request(ApiKey::Produce, 9, 0, None, &request)?, connect(address)?);
    while !is_over.load(Relaxed) {
        let began = Instant::now();
        let result = call(&mut stream, &frame[4..]);
        longest.fetch_max(began.elapsed().as_micros() as u64, Relaxed);
        if result.is_err() {
            stream = connect(address)?;
        }
        std::thread::sleep(INTERVAL);
    }
    Ok(())
}

/// Returns the longest delay of a thread that only sleeps. No broker can keep its clients' waits below that.
fn longest_timer_delay(is_over: &AtomicBool) -> Duration {
    let mut longest = Duration::ZERO;
    while !is_over.load(Relaxed) {
        let began = Instant::now();
        std::thread::sleep(INTERVAL);
        longest = longest.max(began.elapsed().saturating_sub(INTERVAL));
    }
    longest
}

/// Each request is sent with multiples of `elements`. `only` selects those whose description contains one of its comma-separated
/// parts, and prints each of them.
pub fn run(nodes: &Nodes, elements: usize, only: &str) -> Result<(), Failure> {
    let address = &nodes.all.first().ok_or("no nodes")?.address.to_string();
    let topic = prepare(address).map_err(|error| error.to_string())?;
    let mut all = extremes::all();
    let is_selected = |extreme: &Extreme| only.split(',').any(|part| extreme.to_string().contains(part));
    all.retain(|extreme| extreme.key.on_broker() && !extreme.key.is_cluster_action() && is_selected(extreme));
    // The node may refuse a request by closing its connection.
    let send = |frame: &[u8]| drop(connect(address).and_then(|mut stream| call(&mut stream, frame)));
    let keeps_topic = |extreme: &&Extreme| extreme.key != ApiKey::DeleteTopics;
    all.iter().filter(keeps_topic).for_each(|extreme| send(&extreme.frame(WARM_UP_ELEMENTS, topic)));
    let (longest, is_over) = (&AtomicU64::new(0), &AtomicBool::new(false));
    std::thread::scope(|scope| {
        let producer = scope.spawn(move || produce(address, longest, is_over).map_err(|error| error.to_string()));
        let timer = scope.spawn(|| longest_timer_delay(is_over));
        let mut memory = 0.0_f64;
        for of_api in all.chunk_by(|a, b| a.key == b.key && only.is_empty()) {
            longest.store(0, Relaxed);
            for (extreme, quarters) in of_api.iter().flat_map(|extreme| QUARTERS.map(|quarters| (extreme, quarters))) {
                send(&extreme.frame(elements * quarters / 4, topic));
                memory = memory.max(nodes.rss_mb().unwrap_or(0.0));
                std::thread::sleep(Duration::from_millis(5));
            }
            let name = if only.is_empty() { of_api[0].key.name().to_owned() } else { of_api[0].to_string() };
            less(&format!("a producer's longest wait during {name}"), "ms", longest.load(Relaxed) as f64 / 1e3);
        }
        is_over.store(true, Relaxed);
        let delay = timer.join().expect("the timer does not panic");
        less("a bare timer's longest delay", "ms", delay.as_secs_f64() * 1e3);
        less("the most memory after a request", "MB", memory);
        producer.join().expect("the producer does not panic")
    })
}
