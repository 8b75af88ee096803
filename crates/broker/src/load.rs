//! Recent samples of this broker's traffic, free disk space and consumer lag. The web page shows rates, disk forecasts and
//! lag trends from them as soon as it opens. A node samples only if it has an HTTP endpoint or another node's page asks.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::path::Path;

use chronicle::load::{LAG_PERIOD_MS, Rates};
use metadata::config::NodeConfig;
use protocol::wire::Uuid;

use crate::gateway::{TopicTraffic, Traffic};
use crate::status::{DirStatus, DiskSamples, GroupStatus, push};

/// A node without an HTTP endpoint keeps sampling for this long after the last request.
const WATCHED_MS: i64 = 15 * 60_000;
/// Rates cover the last one or two periods.
const TRAFFIC_SAMPLES: usize = 2;
/// These samples cover five minutes.
const LAG_SAMPLES: usize = 30;
/// At most this many pairs of a group and a topic have a history.
const LAG_SERIES_MAX: usize = 10_000;
/// A report repeats both names in each series. What they have beyond this length may add up to [`LONG_NAMES_BYTES_MAX`].
const SHORT_NAMES_BYTES: usize = 128;
const LONG_NAMES_BYTES_MAX: usize = 256 << 10;

#[derive(Default)]
pub(crate) struct LoadHistory {
    http: Option<SocketAddr>,
    watched_until_ms: Option<i64>,
    due_ms: Option<i64>,
    traffic: VecDeque<(i64, Traffic)>,
    disks: DiskSamples,
    /// The lags by group and topic.
    lags: BTreeMap<(String, String), VecDeque<i64>>,
}

impl LoadHistory {
    /// An address that other machines can reach is preferred.
    pub fn set_http_addresses(&mut self, addresses: impl Iterator<Item = SocketAddr>) {
        self.http = addresses.min_by_key(|address| address.ip().is_loopback());
    }

    pub fn watch(&mut self, now_ms: i64) {
        self.watched_until_ms = Some(now_ms + WATCHED_MS);
    }

    /// Returns whether a sample is due. The history is dropped when sampling ends, because it would have a gap.
    pub fn poll(&mut self, now_ms: i64) -> bool {
        if self.http.is_none() && self.watched_until_ms.is_none_or(|until| now_ms >= until) {
            *self = LoadHistory::default();
            return false;
        }
        self.due_ms.is_none_or(|due| now_ms >= due)
    }

    pub fn add_sample(&mut self, traffic: &Traffic, dirs: Vec<DirStatus>, groups: Vec<GroupStatus>, now_ms: i64) {
        self.due_ms = Some(now_ms + LAG_PERIOD_MS);
        push(&mut self.traffic, (now_ms, traffic.clone()), TRAFFIC_SAMPLES);
        self.disks.add(dirs, now_ms);
        let mut before = std::mem::take(&mut self.lags);
        let topics = groups.iter().flat_map(|group| group.topics.iter().map(move |topic| (&group.group, topic)));
        let mut long_bytes = 0;
        let topics = topics.filter(|(group, topic)| {
            let excess = (group.len() + topic.topic.len()).saturating_sub(SHORT_NAMES_BYTES);
            long_bytes += excess;
            excess == 0 || long_bytes <= LONG_NAMES_BYTES_MAX
        });
        for (group, topic) in topics.take(LAG_SERIES_MAX) {
            let key = (group.clone(), topic.topic.clone());
            let mut samples = before.remove(&key).unwrap_or_default();
            let lag = topic.partitions.iter().try_fold(0i64, |sum, (_, committed, end)| {
                Some(sum.saturating_add((*end)?.saturating_sub((*committed).max(0)).max(0)))
            });
            // The previous sample repeats while an end offset is unknown.
            if let Some(lag) = lag.or(samples.back().copied()) {
                push(&mut samples, lag, LAG_SAMPLES);
                self.lags.insert(key, samples);
            }
        }
    }

    /// Returns the rates of one topic, or of the whole broker.
    pub fn rates(&self, current: &Traffic, topic: Option<Uuid>, now_ms: i64) -> Rates {
        let Some((then_ms, then)) = self.traffic.front() else { return Rates::default() };
        let counters = |traffic: &Traffic| match topic {
            Some(id) => traffic.topics.get(&id).copied().unwrap_or_default(),
            None => traffic.total(),
        };
        let (then, current, seconds) = (counters(then), counters(current), (now_ms - then_ms).max(1_000) as f64 / 1e3);
        let rate = |field: fn(&TopicTraffic) -> u64| field(&current).saturating_sub(field(&then)) as f64 / seconds;
        Rates { bytes_in: rate(|t| t.bytes_in), bytes_out: rate(|t| t.bytes_out), records_in: rate(|t| t.messages_in) }
    }

    pub fn disk_growth(&self, path: &Path) -> (f64, i64) {
        self.disks.growth(path)
    }

    /// Returns each history with its group and topic.
    pub fn lags(&self) -> impl Iterator<Item = (&(String, String), &VecDeque<i64>)> {
        self.lags.iter()
    }

    /// Returns the URL of this node's page, and whether only this machine can open it.
    pub fn page(&self, config: &NodeConfig) -> Option<(String, bool)> {
        let address = self.http?;
        if !config.zwirn_console_advertised_url.is_empty() {
            return Some((config.zwirn_console_advertised_url.clone(), false));
        }
        let is_local = address.ip().is_loopback() || !config.zwirn_console_remote_enable;
        let host = match (address.ip().is_loopback() || address.ip().is_unspecified(), is_local) {
            (true, true) => "localhost".to_owned(),
            (true, false) => config.advertised_listeners.first()?.host.clone(),
            (false, _) => address.ip().to_string(),
        };
        let host = if host.contains(':') && !host.starts_with('[') { format!("[{host}]") } else { host };
        let scheme = if config.zwirn_http_tls_listener.is_empty() { "http" } else { "https" };
        Some((format!("{scheme}://{host}:{}/", address.port()), is_local))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::TopicOffsets;

    /// Takes an hour of samples, and returns the growth of a disk with the given free MB.
    fn growth(free_mb: impl Fn(u64) -> u64) -> (f64, i64) {
        let mut history = LoadHistory::default();
        for sample in 0..360 {
            let free_bytes = free_mb(sample) * 1_000_000;
            let dir = DirStatus { path: "/d".into(), free_bytes, total_bytes: 1 << 40, is_full: false };
            history.add_sample(&Traffic::default(), vec![dir], Vec::new(), sample as i64 * LAG_PERIOD_MS);
        }
        history.disk_growth(Path::new("/d"))
    }

    #[test]
    fn the_disk_forecast_covers_an_hour_unless_a_burst_fills_the_disk_sooner() {
        assert_eq!(growth(|sample| 100_000 - 10 * sample), (1e6, 3_590_000));
        assert_eq!(growth(|sample| 100_000 - 1_000 * sample.saturating_sub(320)), (1e8, 300_000));
    }

    #[test]
    fn an_unknown_end_offset_does_not_look_like_a_group_that_caught_up() {
        let mut history = LoadHistory::default();
        for end in [None, Some(15), None, Some(30)] {
            let topic = TopicOffsets { topic: "t".into(), partitions: vec![(0, 10, end), (1, 0, Some(1))] };
            let group = GroupStatus { group: "g".into(), members: 0, topics: vec![topic] };
            history.add_sample(&Traffic::default(), Vec::new(), vec![group], 0);
        }
        assert_eq!(history.lags().next().unwrap().1, &[6, 6, 21]);
    }
}
