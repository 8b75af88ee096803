//! Measures many single-member groups, half of them on each protocol: the cost of creating them, of keeping them idle,
//! of their heartbeats and of their offset commits.

use std::time::{Duration, Instant};

use protocol::error::ErrorCode;
use protocol::messages::OffsetCommitRequest;
use protocol::messages::offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
use tools::client::{Connection, NewTopic};

use crate::Failure;
use crate::figures::{Latencies, less, more};
use crate::nodes::{Node, Nodes, ask};
use crate::{classic, consumer};

pub const TOPIC: &str = "bench-idle";
pub const GROUP_KEY: i8 = 0;
/// The session must outlast the idle measurement.
const SESSION_MS: i32 = 300_000;
/// The number of connections to each broker. Each has its own thread.
const CONNECTIONS: usize = 4;
const WARM_UP: Duration = Duration::from_secs(3);
/// The default heartbeat intervals of Kafka's consumers.
const CLASSIC_INTERVAL_S: f64 = 3.0;
const CONSUMER_INTERVAL_S: f64 = 5.0;
const COMMIT: i16 = 9;

pub enum Group {
    Classic(classic::Member),
    Consumer(consumer::Member),
}

impl Group {
    pub fn name(&self) -> &str {
        match self {
            Group::Classic(member) => &member.group,
            Group::Consumer(member) => &member.group,
        }
    }

    fn found(&mut self, connection: &mut Connection) -> Result<(), Failure> {
        match self {
            Group::Classic(member) => member.join(connection, TOPIC, 1).map(drop),
            Group::Consumer(member) => member.heartbeat(connection, TOPIC),
        }
    }

    pub fn heartbeat(&mut self, connection: &mut Connection) -> Result<(), Failure> {
        match self {
            Group::Classic(member) => match member.heartbeat(connection)? {
                true => Ok(()),
                false => Err(format!("{} has lost its member", member.group)),
            },
            Group::Consumer(member) => member.heartbeat(connection, TOPIC),
        }
    }

    pub fn commit(&self, connection: &mut Connection, topic: &str, offset: i64) -> Result<ErrorCode, Failure> {
        let (member, generation) = match self {
            Group::Classic(member) => (&member.id, member.generation),
            Group::Consumer(member) => (&member.id, member.epoch),
        };
        let partition =
            OffsetCommitRequestPartition { committed_offset: offset, committed_leader_epoch: -1, ..Default::default() };
        let topic = OffsetCommitRequestTopic { name: topic.into(), partitions: vec![partition], ..Default::default() };
        let request = OffsetCommitRequest {
            group_id: self.name().into(),
            generation_id_or_member_epoch: generation,
            member_id: member.as_str().into(),
            topics: vec![topic],
            ..Default::default()
        };
        let answer = ask(connection, &request, COMMIT)?;
        let response = answer.get().map_err(|e| e.to_string())?;
        let code = response.topics.iter().flat_map(|topic| &topic.partitions).map(|p| p.error_code).next();
        code.map(ErrorCode::from_i16).ok_or_else(|| "an answer without the partition".to_owned())
    }
}

/// The groups of one connection.
pub struct Share {
    pub node: Node,
    pub groups: Vec<Group>,
}

/// Returns the groups for the failover measurement.
pub fn run(nodes: &Nodes, count: usize, time: Duration) -> Result<Vec<Share>, Failure> {
    let mut admin = nodes.admin()?;
    let topic = NewTopic { name: TOPIC.to_owned(), partitions: 1, replication_factor: 3, ..Default::default() };
    admin.create_topic(&topic).map_err(|e| e.to_string())?;
    let mut shares = deal(nodes, count)?;
    less("at rest, before the groups: CPU", "% of a core", at_rest(nodes, time)?);
    less("at rest, before the groups: RSS of the largest", "MB", nodes.rss_mb()?);
    let (start, cpu) = (Instant::now(), nodes.cpu()?);
    each(&mut shares, |share, connection| share.groups.iter_mut().try_for_each(|group| group.found(connection)))?;
    less(&format!("{count} groups: founded in"), "s", start.elapsed().as_secs_f64());
    less(&format!("{count} groups: CPU to found one"), "us", micros(nodes.cpu()? - cpu, count));
    less(&format!("{count} groups, silent: CPU"), "% of a core", at_rest(nodes, time)?);
    less(&format!("{count} groups, silent: RSS of the largest"), "MB", nodes.rss_mb()?);
    heartbeats(nodes, &mut shares, count, time)?;
    commits(nodes, &mut shares, time)?;
    Ok(shares)
}

fn micros(time: Duration, count: usize) -> f64 {
    time.as_secs_f64() * 1e6 / count.max(1) as f64
}

fn deal(nodes: &Nodes, count: usize) -> Result<Vec<Share>, Failure> {
    let names: Vec<String> = (0..count).map(|i| format!("idle-{i}")).collect();
    let coordinators = nodes.coordinators(GROUP_KEY, &names)?;
    let mut shares: Vec<Share> = Vec::new();
    for node in &nodes.all {
        shares.extend((0..CONNECTIONS).map(|_| Share { node: node.clone(), groups: Vec::new() }));
    }
    for (i, (name, coordinator)) in names.iter().zip(coordinators).enumerate() {
        let group = match i % 2 {
            0 => Group::Classic(classic::Member::new(name, SESSION_MS)),
            _ => Group::Consumer(consumer::Member::new(name, format!("{name}-member"))),
        };
        let its = shares.iter_mut().filter(|share| share.node.id == coordinator);
        let least = its.min_by_key(|share| share.groups.len());
        least.ok_or_else(|| format!("node {coordinator} is not among those given"))?.groups.push(group);
    }
    shares.retain(|share| !share.groups.is_empty());
    Ok(shares)
}

/// Runs each share with a connection and a thread of its own.
fn each<T: Send>(
    shares: &mut [Share],
    work: impl Fn(&mut Share, &mut Connection) -> Result<T, Failure> + Sync,
) -> Result<Vec<T>, Failure> {
    let work = &work;
    std::thread::scope(|scope| {
        let threads: Vec<_> = shares
            .iter_mut()
            .map(|share| {
                scope.spawn(move || {
                    let mut connection = share.node.open()?;
                    work(share, &mut connection)
                })
            })
            .collect();
        threads.into_iter().map(|thread| thread.join().map_err(|_| "a thread has panicked".to_owned())?).collect()
    })
}

fn at_rest(nodes: &Nodes, time: Duration) -> Result<f64, Failure> {
    let (start, before) = (Instant::now(), nodes.cpu()?);
    std::thread::sleep(time);
    Ok((nodes.cpu()? - before).as_secs_f64() / start.elapsed().as_secs_f64() * 100.0)
}

/// Sends each group's heartbeats at its interval, spread evenly over time.
fn heartbeats(nodes: &Nodes, shares: &mut [Share], count: usize, time: Duration) -> Result<(), Failure> {
    let (start, cpu) = (Instant::now(), nodes.cpu()?);
    let all = each(shares, |share, connection| {
        let mut latencies = Latencies::default();
        let gap = (CLASSIC_INTERVAL_S + CONSUMER_INTERVAL_S) / 2.0 / share.groups.len() as f64;
        let mut due = start;
        while start.elapsed() < time {
            for group in &mut share.groups {
                due += Duration::from_secs_f64(gap);
                std::thread::sleep(due.saturating_duration_since(Instant::now()));
                let sent = Instant::now();
                if sent.duration_since(start) >= time {
                    break;
                }
                group.heartbeat(connection)?;
                latencies.add(sent.elapsed());
            }
        }
        Ok(latencies)
    })?;
    let took = start.elapsed();
    let used = nodes.cpu()? - cpu;
    let mut latencies = Latencies::default();
    all.into_iter().for_each(|some| latencies.merge(some));
    let rate = latencies.len() as f64 / took.as_secs_f64();
    let name = format!("{count} groups, heartbeats");
    more(&format!("{name}: sent"), "1/s", rate);
    less(&format!("{name}: CPU"), "% of a core", used.as_secs_f64() / took.as_secs_f64() * 100.0);
    latencies.print(&name);
    Ok(())
}

/// Commits one partition per request at full speed, cycling through the groups.
fn commits(nodes: &Nodes, shares: &mut [Share], time: Duration) -> Result<(), Failure> {
    let start = Instant::now();
    let measured = start + WARM_UP;
    let end = measured + time;
    let before = std::thread::scope(|scope| {
        let watch = scope.spawn(|| {
            std::thread::sleep(measured.saturating_duration_since(Instant::now()));
            nodes.cpu()
        });
        let all = each(shares, |share, connection| {
            let mut latencies = Latencies::default();
            for offset in 0.. {
                for group in &share.groups {
                    let sent = Instant::now();
                    if sent >= end {
                        return Ok(latencies);
                    }
                    match group.commit(connection, TOPIC, offset)? {
                        ErrorCode::None => {}
                        code => return Err(format!("commit of {}: {}", group.name(), code.name())),
                    }
                    if sent >= measured {
                        latencies.add(sent.elapsed());
                    }
                }
            }
            Ok(latencies)
        });
        let before = watch.join().map_err(|_| "a thread has panicked".to_owned())??;
        Ok::<_, Failure>((before, all?))
    });
    let (before, all) = before?;
    let used = nodes.cpu()? - before;
    let mut latencies = Latencies::default();
    all.into_iter().for_each(|some| latencies.merge(some));
    let name = format!("offset commits, {} connections", shares.len());
    more(&format!("{name}: rate"), "1/s", latencies.len() as f64 / time.as_secs_f64());
    less(&format!("{name}: CPU of one"), "us", micros(used, latencies.len()));
    latencies.print(&name);
    Ok(())
}
