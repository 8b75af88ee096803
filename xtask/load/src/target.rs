//! The target of the load: a topic on a Kafka-compatible cluster, or the floor's nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use mio::net::TcpStream;
use mio::{Interest, Poll, Token};
use protocol::api::ApiKey;
use protocol::enums::list_offsets_timestamp;
use protocol::error::ErrorCode;
use protocol::header::encode_request;
use protocol::messages::ProduceRequest;
use protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use protocol::records::{BatchBuilder, BatchSpec};
use protocol::wire::Records;
use tls::Session;
use tools::client::{NewTopic, Topics};

use crate::Failure;
use crate::connection::{Connection, PreparedRequest};
use crate::idempotence::Producer;
use crate::nodes::{CLIENT_ID, Node, Nodes, PATIENCE};
use crate::produce::Load;
use crate::reader::{Begin, Reader};
use crate::stream::Stream;

/// The last Produce version that identifies topics by name.
pub const PRODUCE: i16 = 12;
const RECORD_BYTES: usize = 1000;

pub struct Target<'a> {
    nodes: &'a Nodes,
    load: &'a Load,
    /// The requests for the partitions that each node leads.
    frames: Vec<(&'a Node, Arc<Vec<PreparedRequest>>)>,
    /// Whether the topic was created for this load and is deleted after it.
    is_ours: bool,
    /// The size of a request's batches before compression.
    pub request_bytes: usize,
    pub request_records: usize,
}

impl Target<'_> {
    /// Creates the topic if it does not exist.
    pub fn prepare<'a>(nodes: &'a Nodes, load: &'a Load) -> Result<Target<'a>, Failure> {
        let (batch, batch_bytes, batch_records) = batch(load);
        let (mut frames, mut is_ours) = (Vec::new(), !load.is_floor && load.fill_mb == 0);
        let mut topics: Vec<(&str, BTreeMap<i32, i32>)> = Vec::new();
        match load.is_floor {
            true => {
                let leader = |p: i32| (p, nodes.all[p as usize % nodes.all.len()].id);
                topics.push(("", (0..load.partitions).map(leader).collect()));
            }
            false => {
                let (name, replication_factor) = (load.topic.clone(), load.replicas);
                let topic = NewTopic { name, partitions: load.partitions, replication_factor, ..Default::default() };
                match nodes.admin()?.create_topic(&topic) {
                    Err(error) if error.code() == Some(ErrorCode::TopicAlreadyExists) => is_ours = false,
                    made => made.map_err(|e| e.to_string())?,
                }
                topics.push((&load.topic, leaders(nodes, &load.topic, load.partitions as usize)?));
            }
        }
        if let Some(topic) = &load.compacted {
            topics.push((topic, leaders(nodes, topic, 1)?));
        }
        for node in &nodes.all {
            let led =
                topics.iter().flat_map(|(topic, leaders)| leaders.iter().map(move |(p, leader)| (topic, p, leader)));
            let led: Vec<(&str, i32)> =
                led.filter(|(.., leader)| **leader == node.id).map(|(topic, p, _)| (*topic, *p)).collect();
            if (1..load.width).contains(&led.len()) {
                return Err(format!("--width {}: node {} leads only {} partitions", load.width, node.id, led.len()));
            }
            let partitions = |first: usize| {
                (first..first + load.width).map(|number| number % led.len()).map(|at| (at, led[at])).collect()
            };
            let its = (0..led.len())
                .step_by(load.width)
                .map(|first| request(load, partitions(first), (&batch, batch_records)));
            let its = its.collect::<Result<Vec<_>, _>>()?;
            if !its.is_empty() {
                frames.push((node, Arc::new(its)));
            }
        }
        Ok(Target {
            nodes,
            load,
            frames,
            is_ours,
            request_bytes: batch_bytes * load.width,
            request_records: batch_records * load.width,
        })
    }

    /// Opens the producer connections, spread over the leaders. Their poll tokens start at 0.
    pub fn producers(&self, poll: &Poll) -> Result<Vec<Connection>, Failure> {
        let connection = |i: usize| {
            let (node, frames) = &self.frames[i % self.frames.len()];
            let producer = (self.load.acks == -1).then(|| Producer::new(i, frames.len() * self.load.width));
            let stream = self.connect_producer(node, poll, i)?;
            let mut connection =
                Connection::new(stream, frames.clone(), i / self.frames.len(), producer, self.load.is_floor);
            connection.rng = self.load.is_random.then(|| fastrand::Rng::with_seed(i as u64));
            Ok(connection)
        };
        (0..self.load.connections).map(connection).collect()
    }

    fn connect_producer(&self, node: &Node, poll: &Poll, token: usize) -> Result<Stream, Failure> {
        let Some((_, port)) = self.nodes.all.iter().zip(&self.load.tls_ports).find(|(of, _)| of.id == node.id) else {
            return Ok(Stream::new(register(connect(node, node.address.port)?, poll, token)?, None));
        };
        let client = tls::Client::load(&|key| match key {
            "ssl.truststore.type" => Some("PEM".to_owned()),
            "ssl.truststore.location" => Some(self.load.tls_authority.clone()),
            _ => None,
        })?;
        let mut socket = connect(node, *port)?;
        let session = Session::connect(&client, &node.address.host, &mut socket).map_err(|e| e.to_string())?;
        Ok(Stream::new(register(socket, poll, token)?, Some(session)))
    }

    /// One reader of the whole topic: a connection to each node.
    pub fn readers(&self, poll: &Poll, first: usize, topic: &str, begin: Begin) -> Result<Vec<Reader>, Failure> {
        let leaders = if self.load.is_floor { BTreeMap::new() } else { leaders(self.nodes, topic, 1)? };
        let mut all = Vec::new();
        for node in &self.nodes.all {
            let led: Vec<i32> = leaders.iter().filter(|(_, id)| **id == node.id).map(|(index, _)| *index).collect();
            if self.load.is_floor || !led.is_empty() {
                let stream = register(connect(node, node.address.port)?, poll, first + all.len())?;
                all.push(Reader::new(stream, if self.load.is_floor { "" } else { topic }, &led, begin)?);
            }
        }
        Ok(all)
    }

    pub fn end(&self) -> Result<(), Failure> {
        if !self.is_ours {
            return Ok(());
        }
        match self.nodes.admin()?.delete_topic(&self.load.topic) {
            // A slow deletion is retried, and the retry finds the topic gone.
            Err(error) if error.code() == Some(ErrorCode::UnknownTopicOrPartition) => Ok(()),
            result => result.map_err(|e| e.to_string()),
        }
    }
}

/// Waits until `count` partitions have a leader that serves them, and returns the leaders.
fn leaders(nodes: &Nodes, topic: &str, count: usize) -> Result<BTreeMap<i32, i32>, Failure> {
    let (start, mut admin) = (Instant::now(), nodes.admin()?);
    loop {
        admin.refresh("the topic", Topics::Named(&[topic]), false).map_err(|e| e.to_string())?;
        let known = admin.metadata.topics.get(topic).map(|topic| &topic.partitions);
        let led = known.into_iter().flatten().map(|(index, partition)| (*index, partition.leader));
        let led: BTreeMap<i32, i32> = led.filter(|(_, leader)| nodes.all.iter().any(|n| n.id == *leader)).collect();
        if led.len() >= count {
            // The metadata names a leader before that broker has opened its log.
            let ends: Vec<_> =
                led.keys().map(|index| ((topic.to_owned(), *index), list_offsets_timestamp::LATEST)).collect();
            admin.offsets(&ends, false).into_values().try_for_each(|end| end.map(drop)).map_err(|e| e.to_string())?;
            return Ok(led);
        }
        if start.elapsed() > PATIENCE {
            return Err(format!("{} of {count} partitions have leaders", led.len()));
        }
    }
}

fn connect(node: &Node, port: u16) -> Result<std::net::TcpStream, Failure> {
    std::net::TcpStream::connect((node.address.host.as_str(), port))
        .map_err(|e| format!("{}:{port}: {e}", node.address.host))
}

fn register(stream: std::net::TcpStream, poll: &Poll, token: usize) -> Result<TcpStream, Failure> {
    stream.set_nodelay(true).and_then(|()| stream.set_nonblocking(true)).map_err(|e| e.to_string())?;
    let mut stream = TcpStream::from_std(stream);
    let interest = Interest::READABLE | Interest::WRITABLE;
    poll.registry().register(&mut stream, Token(token), interest).map_err(|e| e.to_string())?;
    Ok(stream)
}

/// Returns a batch, its uncompressed size and its record count.
fn batch(load: &Load) -> (Vec<u8>, usize, usize) {
    let mut builder = BatchBuilder::new(BatchSpec { compression: load.codec, ..Default::default() });
    let now = std::time::SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as i64);
    while builder.count() == 0 || builder.size() + RECORD_BYTES < load.batch_bytes {
        let value = text(builder.count() as u64, RECORD_BYTES.min(load.batch_bytes));
        let key = load.compacted.is_some().then(|| format!("key-{}", builder.count()));
        builder.append(now, key.as_deref().map(str::as_bytes), Some(&value), &[]);
    }
    let (size, count) = (builder.size(), builder.count() as usize);
    (builder.build(), size, count)
}

/// Returns JSON that compresses like real data: the field names repeat and the numbers vary.
fn text(record: u64, length: usize) -> Vec<u8> {
    let (mut out, mut number) = (Vec::with_capacity(length + 64), record + 1);
    while out.len() < length {
        // These are Knuth's constants for a 64-bit linear congruential generator.
        number = number.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let (order, cents) = (number >> 40, (number >> 20) % 100_000);
        out.extend_from_slice(format!("{{\"order\":{order},\"state\":\"shipped\",\"cents\":{cents}}},").as_bytes());
    }
    out.truncate(length);
    out
}

/// Each partition comes with its number among those that the node leads.
fn request(
    load: &Load,
    partitions: Vec<(usize, (&str, i32))>,
    (batch, records): (&[u8], usize),
) -> Result<PreparedRequest, Failure> {
    let frame = match partitions[..] {
        [(_, (_, partition))] if load.is_floor => floor::request(
            if load.replicas == 1 { floor::APPEND_ALONE } else { floor::APPEND },
            partition as u32,
            batch,
        ),
        _ if load.is_floor => return Err("the floor takes one batch in each request".to_owned()),
        _ => {
            let data = |(_, (_, index)): &(usize, (&str, i32))| PartitionProduceData {
                index: *index,
                records: Some(Records::Inline(batch.into())),
                ..Default::default()
            };
            let topics = partitions.chunk_by(|(_, (one, _)), (_, (other, _))| one == other).map(|of_topic| {
                let (_, (name, _)) = of_topic[0];
                TopicProduceData {
                    name: name.into(),
                    partition_data: of_topic.iter().map(data).collect(),
                    ..Default::default()
                }
            });
            let request = ProduceRequest {
                acks: load.acks,
                timeout_ms: 30_000,
                topic_data: topics.collect(),
                ..Default::default()
            };
            encode_request(ApiKey::Produce, PRODUCE, 1, Some(CLIENT_ID), &request).map_err(|e| e.to_string())?
        }
    };
    let mut end = 0;
    let mut next_place = || {
        end += frame[end..].windows(batch.len()).position(|bytes| bytes == batch).expect("the frame has each batch")
            + batch.len();
        end - batch.len()..end
    };
    let batches = partitions.iter().map(|(number, _)| (*number, next_place())).collect();
    Ok(PreparedRequest { frame, batches, records: records as i32 })
}
