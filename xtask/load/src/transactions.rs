//! Producers on transaction version 2. Each transaction writes a few records to every partition and commits.

use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use protocol::error::ErrorCode;
use protocol::header::decode_response;
use protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use protocol::messages::{EndTxnRequest, InitProducerIdRequest, ProduceRequest};
use protocol::records::{BatchBuilder, BatchSpec};
use protocol::wire::Records;
use tools::client::{Connection, NewTopic, Topics};

use crate::Failure;
use crate::figures::{Latencies, less, more, ms};
use crate::nodes::{Nodes, PATIENCE, ask, find_coordinators};

const TOPIC: &str = "bench-transactions";
const PARTITIONS: i32 = 3;
const RECORDS: usize = 10;
const RECORD_BYTES: usize = 100;
const TRANSACTION_KEY: i8 = 1;
const WARM_UP: Duration = Duration::from_secs(3);
/// The retry backoff while the previous transaction is completing or a partition has no leader.
const PAUSE: Duration = Duration::from_millis(2);
const INIT: i16 = 4;
const PRODUCE: i16 = 12;
const END: i16 = 5;

pub fn run(nodes: &Nodes, time: Duration) -> Result<(), Failure> {
    let mut admin = nodes.admin()?;
    let topic =
        NewTopic { name: TOPIC.to_owned(), partitions: PARTITIONS, replication_factor: 3, ..Default::default() };
    admin.create_topic(&topic).map_err(|e| e.to_string())?;
    // This warms up the JVM and creates `__transaction_state`.
    many(nodes, 10, WARM_UP)?;
    for producers in [1, 100] {
        let cpu = nodes.cpu()?;
        let (whole, ends) = many(nodes, producers, time)?;
        let used = nodes.cpu()? - cpu;
        let count = whole.len();
        let name = format!("{producers} producers");
        more(&format!("{name}: transactions"), "1/s", count as f64 / time.as_secs_f64());
        less(&format!("{name}: CPU of one transaction"), "us", used.as_secs_f64() * 1e6 / count.max(1) as f64);
        whole.print(&format!("{name}: transaction"));
        ends.print(&format!("{name}: its commit"));
    }
    fail_over(nodes)
}

/// Returns the latencies of whole transactions and of their EndTxn requests.
fn many(nodes: &Nodes, producers: usize, time: Duration) -> Result<(Latencies, Latencies), Failure> {
    let leaders = leaders(nodes)?;
    let ids: Vec<String> = (0..producers).map(|i| format!("bench-{producers}-{i}")).collect();
    let coordinators = nodes.coordinators(TRANSACTION_KEY, &ids)?;
    let mut all = Vec::new();
    for (id, coordinator) in ids.iter().zip(&coordinators) {
        all.push(Producer::open(nodes, id, *coordinator, leaders.clone())?);
    }
    let end = Instant::now() + time;
    std::thread::scope(|scope| {
        let one = |mut producer: Producer| {
            let (mut whole, mut ends) = (Latencies::default(), Latencies::default());
            while Instant::now() < end {
                let start = Instant::now();
                producer.write()?;
                let ending = Instant::now();
                producer.commit()?;
                ends.add(ending.elapsed());
                whole.add(start.elapsed());
            }
            Ok::<_, Failure>((whole, ends))
        };
        let threads: Vec<_> = all.into_iter().map(|producer| scope.spawn(move || one(producer))).collect();
        let (mut whole, mut ends) = (Latencies::default(), Latencies::default());
        for thread in threads {
            let (w, e) = thread.join().map_err(|_| "a thread has panicked".to_owned())??;
            whole.merge(w);
            ends.merge(e);
        }
        Ok((whole, ends))
    })
}

fn leaders(nodes: &Nodes) -> Result<Vec<i32>, Failure> {
    let mut admin = nodes.admin()?;
    let start = Instant::now();
    loop {
        admin.refresh("leaders", Topics::Named(&[TOPIC]), false).map_err(|e| e.to_string())?;
        let leaders: Option<Vec<i32>> =
            (0..PARTITIONS).map(|partition| admin.metadata.leader(TOPIC, partition)).collect();
        match leaders {
            Some(leaders) => return Ok(leaders),
            None if start.elapsed() > PATIENCE => return Err(format!("{TOPIC} has no leaders")),
            None => std::thread::sleep(PAUSE),
        }
    }
}

struct Producer {
    id: String,
    producer_id: i64,
    epoch: i16,
    coordinator: i32,
    leaders: Vec<i32>,
    connections: BTreeMap<i32, Connection>,
}

impl Producer {
    fn open(nodes: &Nodes, id: &str, coordinator: i32, leaders: Vec<i32>) -> Result<Producer, Failure> {
        let mut connections = BTreeMap::new();
        for node in &nodes.all {
            connections.insert(node.id, node.open()?);
        }
        let mut producer =
            Producer { id: id.to_owned(), producer_id: -1, epoch: -1, coordinator, leaders, connections };
        let request = InitProducerIdRequest {
            transactional_id: Some(id.into()),
            transaction_timeout_ms: 60_000,
            producer_id: -1,
            producer_epoch: -1,
            ..Default::default()
        };
        let start = Instant::now();
        loop {
            let answer = ask(producer.to(coordinator)?, &request, INIT)?;
            let response = answer.get().map_err(|e| e.to_string())?;
            match ErrorCode::from_i16(response.error_code) {
                ErrorCode::None => {
                    (producer.producer_id, producer.epoch) = (response.producer_id, response.producer_epoch);
                    return Ok(producer);
                }
                code if code.is_retriable() && start.elapsed() < PATIENCE => std::thread::sleep(PAUSE),
                code => return Err(format!("InitProducerId of {id}: {}", code.name())),
            }
        }
    }

    fn to(&mut self, node: i32) -> Result<&mut Connection, Failure> {
        self.connections.get_mut(&node).ok_or_else(|| format!("no connection to node {node}"))
    }

    /// Writes one transaction's records to all leaders in parallel.
    fn write(&mut self) -> Result<(), Failure> {
        let mut left: Vec<i32> = (0..PARTITIONS).collect();
        let start = Instant::now();
        while !left.is_empty() {
            let mut by_leader: BTreeMap<i32, Vec<i32>> = BTreeMap::new();
            for partition in left.drain(..) {
                let leader = self.leaders.get(partition as usize).ok_or("a partition without a leader")?;
                by_leader.entry(*leader).or_default().push(partition);
            }
            for (leader, partitions) in &by_leader {
                let batches: Vec<Vec<u8>> = partitions.iter().map(|partition| self.batch(*partition)).collect();
                let id = self.id.clone();
                let request = produce(&id, partitions, &batches);
                self.to(*leader)?.send(PRODUCE, &request).map_err(|e| e.to_string())?;
            }
            for leader in by_leader.keys() {
                let frame = self.to(*leader)?.receive(Instant::now() + PATIENCE).map_err(|e| e.to_string())?;
                let (_, response) =
                    decode_response::<ProduceRequest<'_>>(&frame, PRODUCE).map_err(|e| e.to_string())?;
                for p in response.responses.iter().flat_map(|topic| &topic.partition_responses) {
                    match ErrorCode::from_i16(p.error_code) {
                        // The previous transaction is still completing.
                        ErrorCode::ConcurrentTransactions if start.elapsed() < PATIENCE => left.push(p.index),
                        ErrorCode::NotEnoughReplicas if start.elapsed() < PATIENCE => left.push(p.index),
                        ErrorCode::None => {}
                        code => return Err(format!("Produce of {}: {}", self.id, code.name())),
                    }
                }
            }
            if !left.is_empty() {
                std::thread::sleep(PAUSE);
            }
        }
        Ok(())
    }

    /// Each transaction has a new epoch, so its sequences start at 0.
    fn batch(&self, partition: i32) -> Vec<u8> {
        let spec = BatchSpec {
            producer_id: self.producer_id,
            producer_epoch: self.epoch,
            base_sequence: 0,
            transactional: true,
            ..Default::default()
        };
        let mut batch = BatchBuilder::new(spec);
        let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_millis() as i64);
        let count = (RECORDS + partition as usize) / PARTITIONS as usize;
        (0..count).for_each(|_| batch.append(now_ms, None, Some(&[b'x'; RECORD_BYTES]), &[]));
        batch.build()
    }

    fn commit(&mut self) -> Result<(), Failure> {
        let start = Instant::now();
        loop {
            match self.try_commit()? {
                ErrorCode::None => return Ok(()),
                code if code.is_retriable() && start.elapsed() < PATIENCE => std::thread::sleep(PAUSE),
                code => return Err(format!("EndTxn of {}: {}", self.id, code.name())),
            }
        }
    }

    fn try_commit(&mut self) -> Result<ErrorCode, Failure> {
        let id = self.id.clone();
        let request = EndTxnRequest {
            transactional_id: id.into(),
            producer_id: self.producer_id,
            producer_epoch: self.epoch,
            committed: true,
            ..Default::default()
        };
        let coordinator = self.coordinator;
        let answer = ask(self.to(coordinator)?, &request, END)?;
        let response = answer.get().map_err(|e| e.to_string())?;
        let code = ErrorCode::from_i16(response.error_code);
        if code == ErrorCode::None {
            (self.producer_id, self.epoch) = (response.producer_id, response.producer_epoch);
        }
        Ok(code)
    }
}

fn produce<'a>(id: &'a str, partitions: &[i32], batches: &'a [Vec<u8>]) -> ProduceRequest<'a> {
    let data = partitions.iter().zip(batches).map(|(partition, batch)| PartitionProduceData {
        index: *partition,
        records: Some(Records::Inline(batch.as_slice().into())),
        ..Default::default()
    });
    ProduceRequest {
        transactional_id: Some(id.into()),
        acks: -1,
        timeout_ms: 30_000,
        topic_data: vec![TopicProduceData { name: TOPIC.into(), partition_data: data.collect(), ..Default::default() }],
        ..Default::default()
    }
}

/// Kills the coordinator of an open transaction, and times its commit and the next complete transaction.
fn fail_over(nodes: &Nodes) -> Result<(), Failure> {
    let id = "bench-fail-over".to_owned();
    let ids = [id.clone()];
    let victim = *nodes.coordinators(TRANSACTION_KEY, &ids)?.first().ok_or("no coordinator")?;
    let mut producer = Producer::open(nodes, &id, victim, leaders(nodes)?)?;
    producer.write()?;
    let rest = nodes.without(victim);
    let other = rest.all.first().ok_or("one node only")?.id;
    let start = Instant::now();
    nodes.get(victim)?.kill()?;
    producer.connections.remove(&victim);
    loop {
        let found = find_coordinators(producer.to(other)?, TRANSACTION_KEY, &ids)?;
        let found = found.first().copied().flatten().filter(|id| *id != victim);
        if let Some(coordinator) = found {
            producer.coordinator = coordinator;
            match producer.try_commit()? {
                ErrorCode::None => break,
                code if code.is_retriable() => {}
                code => return Err(format!("EndTxn of {id} after the fail-over: {}", code.name())),
            }
        }
        if start.elapsed() > PATIENCE {
            return Err(format!("no commit {PATIENCE:?} after the coordinator died"));
        }
        std::thread::sleep(PAUSE);
    }
    less("coordinator killed: the open transaction is committed", "ms", ms(start.elapsed()));
    producer.leaders = leaders(&rest)?;
    producer.write()?;
    producer.commit()?;
    less("coordinator killed: the next one is committed", "ms", ms(start.elapsed()));
    Ok(())
}
