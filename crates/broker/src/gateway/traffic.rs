//! This broker's traffic counters since startup (`BrokerTopicMetrics`).

use std::collections::BTreeMap;

use metadata::{MetadataDelta, MetadataImage};
use protocol::wire::Uuid;
use storage::AppendInfo;

use super::Gateway;

/// The traffic counters of one topic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TopicTraffic {
    pub messages_in: u64,
    pub bytes_in: u64,
    /// Bytes sent to consumers.
    pub bytes_out: u64,
    /// Bytes received from leaders. The next field counts the bytes sent to followers.
    pub replication_bytes_in: u64,
    pub replication_bytes_out: u64,
    /// This counter and the following ones count each partition once per request.
    pub produced: u64,
    pub produce_failures: u64,
    pub fetched: u64,
    pub fetch_failures: u64,
    /// These count each topic once per request.
    pub share_fetches: u64,
    pub share_fetch_failures: u64,
    pub share_acknowledgements: u64,
    pub share_acknowledgement_failures: u64,
}

impl TopicTraffic {
    pub fn add(&mut self, other: &TopicTraffic) {
        self.messages_in += other.messages_in;
        self.bytes_in += other.bytes_in;
        self.bytes_out += other.bytes_out;
        self.replication_bytes_in += other.replication_bytes_in;
        self.replication_bytes_out += other.replication_bytes_out;
        self.produced += other.produced;
        self.produce_failures += other.produce_failures;
        self.fetched += other.fetched;
        self.fetch_failures += other.fetch_failures;
        self.share_fetches += other.share_fetches;
        self.share_fetch_failures += other.share_fetch_failures;
        self.share_acknowledgements += other.share_acknowledgements;
        self.share_acknowledgement_failures += other.share_acknowledgement_failures;
    }
}

#[derive(Clone, Debug, Default)]
pub struct Traffic {
    pub topics: BTreeMap<Uuid, TopicTraffic>,
    /// The sum of the counters of deleted topics.
    gone: TopicTraffic,
}

impl Traffic {
    pub fn total(&self) -> TopicTraffic {
        let mut total = self.gone;
        self.topics.values().for_each(|topic| total.add(topic));
        total
    }

    /// The counters of a deleted topic stay in the total.
    pub(super) fn apply_delta(&mut self, delta: &MetadataDelta) {
        for topic in delta.topics_deleted.keys() {
            if let Some(traffic) = self.topics.remove(topic) {
                self.gone.add(&traffic);
            }
        }
    }

    /// `appended` is `None` if the append failed.
    pub(crate) fn count_produced(
        &mut self,
        topic: Uuid,
        image: &MetadataImage,
        appended: Option<&AppendInfo>,
        bytes: usize,
    ) {
        let traffic = self.of(topic, image);
        traffic.produced += 1;
        match appended {
            Some(info) if !info.is_duplicate => {
                traffic.messages_in += (info.last_offset - info.first_offset + 1).unsigned_abs();
                traffic.bytes_in += bytes as u64;
            }
            Some(_) => {}
            None => traffic.produce_failures += 1,
        }
    }

    pub(crate) fn count_fetched(
        &mut self,
        topic: Uuid,
        image: &MetadataImage,
        by_follower: bool,
        (bytes, has_failed): (usize, bool),
    ) {
        let traffic = self.of(topic, image);
        match by_follower {
            true => traffic.replication_bytes_out += bytes as u64,
            false => traffic.bytes_out += bytes as u64,
        }
        traffic.fetched += 1;
        traffic.fetch_failures += u64::from(has_failed);
    }

    /// Counts bytes that were fetched from a leader.
    pub(crate) fn count_replicated(&mut self, topic: Uuid, image: &MetadataImage, bytes: usize) {
        self.of(topic, image).replication_bytes_in += bytes as u64;
    }

    /// All unknown topics share one entry, so that clients cannot grow the map with invented ids.
    fn of(&mut self, topic: Uuid, image: &MetadataImage) -> &mut TopicTraffic {
        let known = if image.topics.contains_key(&topic) { topic } else { Uuid::ZERO };
        self.topics.entry(known).or_default()
    }
}

impl Gateway {
    pub fn traffic(&self) -> &Traffic {
        &self.traffic
    }

    /// Takes over a thread's counters.
    pub fn collect_traffic(&mut self, counted: &mut Traffic) {
        for (topic, traffic) in std::mem::take(&mut counted.topics) {
            self.traffic.topics.entry(topic).or_default().add(&traffic);
        }
    }

    /// `partitions` has the topic, the bytes and the failure of each partition in a ShareFetch response, sorted by topic.
    pub fn count_share_fetch(&mut self, partitions: &[(Uuid, usize, bool)], image: &MetadataImage) {
        for of_topic in partitions.chunk_by(|a, b| a.0 == b.0) {
            let traffic = self.traffic.of(of_topic[0].0, image);
            traffic.bytes_out += of_topic.iter().map(|(_, bytes, _)| *bytes as u64).sum::<u64>();
            traffic.share_fetches += 1;
            traffic.share_fetch_failures += u64::from(of_topic.iter().any(|(.., has_failed)| *has_failed));
        }
    }

    /// `partitions` has the topic and the failure of each partition that a request acknowledges, sorted by topic.
    pub fn count_share_acknowledgements(&mut self, partitions: &[(Uuid, bool)], image: &MetadataImage) {
        for of_topic in partitions.chunk_by(|a, b| a.0 == b.0) {
            let traffic = self.traffic.of(of_topic[0].0, image);
            traffic.share_acknowledgements += 1;
            traffic.share_acknowledgement_failures += u64::from(of_topic.iter().any(|(_, has_failed)| *has_failed));
        }
    }
}
