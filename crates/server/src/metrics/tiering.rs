//! The metrics of tiered storage: the rows of Kafka's beans, and Zwirn's own. A broker without it has none of them.

use broker::{LedSegments, RemoteTraffic, TieringStatus};

use super::Facts;
use super::beans::{Number, Rows, Value};
use super::page::Page;

fn status(facts: &Facts) -> Option<&TieringStatus> {
    facts.node.broker.as_ref()?.tiering.as_ref()
}

impl<'a> Rows<'a> {
    pub(super) fn tiering(&mut self, facts: &'a Facts, value: fn(&'a TieringStatus) -> Value<'a>) {
        self.0.extend(status(facts).map(|status| (Vec::new(), value(status))));
    }

    /// The sum of all topics has no label, as in Kafka.
    fn remote_topics(&mut self, total: Option<u64>, topics: impl Iterator<Item = (&'a String, Option<u64>)>) {
        let topics = topics.map(|(name, value)| (vec![("topic", name.as_str().into())], value));
        let rows = [(Vec::new(), total)].into_iter().chain(topics);
        self.0.extend(rows.filter_map(|(labels, value)| Some((labels, Value::Number(value?.number())))));
    }

    pub(super) fn remote_traffic(&mut self, facts: &'a Facts, value: fn(&RemoteTraffic) -> u64) {
        let Some(status) = status(facts) else { return };
        let topics = status.topics.iter().map(|(name, topic)| (name, Some(value(&topic.traffic))));
        self.remote_topics(Some(value(&status.traffic)), topics);
    }

    /// A sum with an unknown part has no row.
    pub(super) fn remote_segments(&mut self, facts: &'a Facts, value: fn(&LedSegments) -> u64) {
        let Some(status) = status(facts) else { return };
        let topics = status.topics.iter().map(|(name, topic)| (name, topic.led.as_ref().map(value)));
        self.remote_topics(topics.clone().map(|(_, value)| value).sum(), topics);
    }
}

pub fn write(page: &mut Page, status: &TieringStatus) {
    let (store, name) = (status.store, "zwirn_remote_store_requests_total");
    page.family(name, "counter", "Calls to the remote store. A multipart upload and a call's retries count once.");
    for (operation, count) in
        [("put", store.puts), ("get", store.gets), ("delete", store.deletes), ("list", store.lists)]
    {
        page.value(name, &format!("operation=\"{operation}\""), count);
    }
    page.counter("zwirn_remote_store_errors_total", "Failed calls to the remote store.", store.errors);
    page.counter(
        "zwirn_remote_store_written_bytes_total",
        "Bytes of the objects that were stored.",
        store.bytes_written,
    );
    let help = "Bytes that were read from the remote store, including those of verifications.";
    page.counter("zwirn_remote_store_read_bytes_total", help, store.bytes_read);
    let name = "zwirn_remote_problems";
    page.family(name, "gauge", "Tiered replicas on this broker with a problem, by cause; zwirn why has the details.");
    status.problems.iter().for_each(|(cause, count)| page.value(name, &format!("cause=\"{cause}\""), count));
    let help = "Tiered replicas on this broker whose problem keeps segments on the local disk.";
    page.gauge("zwirn_remote_stuck_replicas", help, status.stuck_replicas);
    let name = "zwirn_remote_local_bytes";
    page.family(name, "gauge", "Bytes of a tiered topic's segments on this broker.");
    status.topics.iter().for_each(|(topic, of)| page.value(name, &format!("topic=\"{topic}\""), of.local_bytes));
    let name = "zwirn_remote_unused_bytes";
    page.family(
        name,
        "gauge",
        "Bytes of the led partitions' remote segments that are kept although they serve no offset.",
    );
    for (topic, led) in status.topics.iter().filter_map(|(topic, of)| Some((topic, of.led?))) {
        page.value(name, &format!("topic=\"{topic}\""), led.unused.bytes);
    }
}
