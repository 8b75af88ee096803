//! A consumer group with one member, which reads continuously, commits, and counts the records.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use tools::client::Settings;
use tools::client::consumer::{FetchConfig, Reset, TopicPartition};
use tools::client::member::MemberConfig;
use tools::client::reader::{GroupReader, Subscribed};

pub const GROUP: &str = "rehearsal-group";

const POLL: Duration = Duration::from_millis(200);
const COMMIT_EVERY: Duration = Duration::from_millis(500);
const SESSION_MS: i32 = 30_000;

/// The records that the group has received.
#[derive(Debug, Default)]
pub struct ReadReport {
    /// The number of deliveries, by record number.
    pub times: BTreeMap<u64, u32>,
    pub commits: u64,
    /// The most recent error.
    pub error: Option<String>,
}

impl ReadReport {
    /// The number of records delivered more than once, because a coordinator stopped between the read and the commit.
    pub fn again(&self) -> usize {
        self.times.values().filter(|times| **times > 1).count()
    }

    pub fn missing<'a>(&'a self, acked: &'a [u64]) -> impl Iterator<Item = u64> + 'a {
        acked.iter().copied().filter(|number| !self.times.contains_key(number))
    }
}

pub struct Group {
    stop: Arc<AtomicBool>,
    /// The number of distinct records so far.
    count: Arc<AtomicU64>,
    thread: JoinHandle<ReadReport>,
}

impl Group {
    pub fn start(settings: Settings, topic: &str) -> Group {
        let (stop, count) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let (stop_too, count_too, topic) = (stop.clone(), count.clone(), topic.to_owned());
        let thread = std::thread::spawn(move || read(settings, topic, &stop_too, &count_too));
        Group { stop, count, thread }
    }

    pub fn count(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }

    pub fn stop(self) -> Result<ReadReport, String> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().map_err(|_| "the group's thread panicked".to_owned())
    }
}

fn read(settings: Settings, topic: String, stop: &AtomicBool, count: &AtomicU64) -> ReadReport {
    let member = MemberConfig {
        group: GROUP.to_owned(),
        is_only_member: false,
        instance_id: None,
        session_timeout_ms: SESSION_MS,
        rebalance_timeout_ms: SESSION_MS,
        heartbeat: Duration::from_secs(1),
        auto_commit: None,
        new_protocol: false,
        remote_assignor: None,
    };
    let fetch = FetchConfig { reset: Reset::Earliest, ..Default::default() };
    let mut reader = GroupReader::new(settings, fetch, member, Subscribed::Topic(topic));
    let mut seen = ReadReport::default();
    let mut next: BTreeMap<TopicPartition, i64> = BTreeMap::new();
    let mut commit_at = Instant::now() + COMMIT_EVERY;
    while !stop.load(Ordering::Relaxed) {
        let polled = reader.poll(POLL, |message| {
            let value = String::from_utf8_lossy(message.record.value.unwrap_or_default()).into_owned();
            if let Some(number) = value.strip_prefix("record ").and_then(|number| number.parse().ok()) {
                *seen.times.entry(number).or_default() += 1;
            }
            next.insert((message.topic.to_owned(), message.partition), message.record.offset.0 + 1);
            true
        });
        count.store(seen.times.len() as u64, Ordering::Relaxed);
        let committed = match Instant::now() >= commit_at && !next.is_empty() {
            true => {
                commit_at = Instant::now() + COMMIT_EVERY;
                let offsets: Vec<_> = next.iter().map(|(key, offset)| (key.clone(), *offset)).collect();
                reader.commit(&offsets).map(|()| seen.commits += 1)
            }
            false => Ok(()),
        };
        // Errors are expected while brokers restart, so the member retries.
        if let Err(error) = polled.and(committed) {
            seen.error = Some(error.to_string());
            std::thread::sleep(POLL);
        }
    }
    reader.leave();
    seen
}
