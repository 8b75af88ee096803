//! Client telemetry (KIP-714): the subscriptions and the metrics that clients push.
//!
//! Telemetry is off, as in Apache Kafka without a plugin, unless `zwirn.client.telemetry.enable` is set. The node keeps
//! the last value of each series for the Prometheus endpoint. It drops a client that has been silent for three push
//! intervals.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use metadata::{ConfigResource, MetadataDelta, MetadataImage};
use protocol::error::ErrorCode;
use protocol::messages::{ApiVersionsRequest, PushTelemetryRequest};
use protocol::records::{Compression, Scratch, decompress};
use protocol::time::Now;
use protocol::wire::Uuid;

use super::otlp::{self, Point};
use super::request::client_id;
use super::{Context, Gateway};
use crate::whole_match::WholeMatch;

/// The limit on tracked clients. Further clients get THROTTLING_QUOTA_EXCEEDED.
const CLIENTS_MAX: usize = 10_000;
/// The limit on series across all clients. Further series are dropped.
const SERIES_MAX: usize = 20_000;
const INTERVAL_DEFAULT_MS: i64 = 300_000;
/// The minimum time before a silent client is dropped, whatever its push interval.
const EXPIRY_MIN_MS: i64 = 60_000;
/// The [`WholeMatch::work`] of all subscriptions for one client.
const MATCH_WORK_MAX: usize = 64 << 20;
/// A compiled pattern may take this much, and 64 bytes for each of its own.
const PATTERN_BYTES: usize = 32 << 10;
/// The compiled patterns of all subscriptions.
const COMPILED_BYTES_MAX: usize = 4 << 20;
const ALL: &str = "*";

/// The client attributes that subscriptions match on.
#[derive(Clone, Debug, Default)]
struct ClientInfo {
    pub instance: Uuid,
    pub client_id: String,
    pub software_name: String,
    pub software_version: String,
    pub address: Option<IpAddr>,
}

impl ClientInfo {
    fn value(&self, param: &str) -> String {
        match param {
            "client_instance_id" => self.instance.to_string(),
            "client_id" => self.client_id.clone(),
            "client_software_name" => self.software_name.clone(),
            "client_software_version" => self.software_version.clone(),
            "client_source_address" => self.address.map(|ip| ip.to_string()).unwrap_or_default(),
            // DIFFERS: a subscription to clients' metrics cannot select by `client_source_port`, which counts as empty.
            _ => String::new(),
        }
    }
}

/// A CLIENT_METRICS resource.
struct Subscription {
    metrics: Vec<String>,
    interval_ms: i64,
    /// A client must match all patterns. `None` is a pattern that failed to compile and matches no client.
    patterns: Vec<(String, Option<WholeMatch>)>,
}

impl Subscription {
    fn new(configs: &BTreeMap<String, String>, bytes_left: &mut usize) -> Self {
        let items = |key: &str| -> Vec<String> {
            let value = configs.get(key).map(String::as_str).unwrap_or_default();
            value.split(',').map(str::trim).filter(|item| !item.is_empty()).map(str::to_owned).collect()
        };
        let matches = items("match");
        // As in Kafka, the last pattern for a parameter counts.
        let patterns = matches.iter().filter_map(|item| item.split_once('=')).map(|(param, text)| (param.trim(), text));
        let compile = |(param, pattern): (&str, &str)| {
            let bytes_max = PATTERN_BYTES + 64 * pattern.len();
            let whole = (*bytes_left > 0).then(|| WholeMatch::new(pattern.trim(), bytes_max).ok()).flatten();
            *bytes_left = bytes_left.saturating_sub(whole.as_ref().map_or(bytes_max, WholeMatch::bytes));
            (param.to_owned(), whole)
        };
        let interval = configs.get("interval.ms").and_then(|value| value.trim().parse().ok());
        Self {
            metrics: items("metrics"),
            interval_ms: interval.unwrap_or(INTERVAL_DEFAULT_MS),
            patterns: BTreeMap::from_iter(patterns).into_iter().map(compile).collect(),
        }
    }

    fn matches(&self, client: &ClientInfo, work_left: &mut usize) -> bool {
        self.patterns.iter().all(|(param, regex)| {
            let Some(regex) = regex.as_ref().filter(|_| *work_left > 0) else { return false };
            let value = client.value(param);
            *work_left = work_left.saturating_sub(regex.work(value.len() + 1));
            *work_left > 0 && regex.matches(&value)
        })
    }
}

/// The metrics and the push interval that are requested from one client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ClientSubscription {
    pub id: i32,
    pub metrics: Vec<String>,
    pub interval_ms: i64,
}

struct Client {
    subscription_id: i32,
    interval_ms: i64,
    /// The version of the subscriptions that these two were computed from.
    version: u64,
    asked_ms: Option<i64>,
    pushed_ms: Option<i64>,
    /// The client is dropped after this time, unless it sends another request.
    expires_ms: i64,
    is_terminating: bool,
    /// The error of the last push. Some errors allow the client to request its subscription again at once.
    last_error: ErrorCode,
    client_id: String,
    series: BTreeMap<SeriesKey, f64>,
}

/// A name and its labels.
type SeriesKey = (String, Vec<(String, String)>);

/// Invariants: `expiries` lists each client once; `series_count` is the number of all clients' series.
#[derive(Default)]
pub(super) struct Telemetry {
    is_on: bool,
    bytes_max: usize,
    subscriptions: BTreeMap<String, Subscription>,
    version: u64,
    clients: BTreeMap<Uuid, Client>,
    expiries: BTreeSet<(i64, Uuid)>,
    series_count: usize,
}

impl Telemetry {
    pub fn new(is_on: bool, bytes_max: i32) -> Self {
        Self { is_on, bytes_max: bytes_max.max(1) as usize, ..Self::default() }
    }

    pub fn apply_delta(&mut self, delta: &MetadataDelta, image: &MetadataImage) {
        let is_of_clients = |resource: &ConfigResource| resource.kind == ConfigResource::CLIENT_METRICS;
        if self.is_on && (delta.everything || delta.configs.iter().any(is_of_clients)) {
            self.update(image);
        }
    }

    /// Reloads the subscriptions after a change.
    fn update(&mut self, image: &MetadataImage) {
        let of_clients = image.configs.iter().filter(|(resource, _)| resource.kind == ConfigResource::CLIENT_METRICS);
        let mut bytes_left = COMPILED_BYTES_MAX;
        self.subscriptions = of_clients
            .map(|(resource, configs)| (resource.name.clone(), Subscription::new(configs, &mut bytes_left)))
            .collect();
        let is_unusable = |subscription: &Subscription| subscription.patterns.iter().any(|(_, whole)| whole.is_none());
        let mut unusable = self.subscriptions.iter().filter(|(_, subscription)| is_unusable(subscription));
        if let Some((first, _)) = unusable.next() {
            let count = 1 + unusable.count();
            tracing::warn!(
                count,
                first,
                "subscriptions to metrics match no client, because their patterns are invalid or too large"
            );
        }
        self.version += 1;
    }

    fn wanted_of(&self, info: &ClientInfo) -> ClientSubscription {
        let mut metrics: Vec<String> = Vec::new();
        let (mut interval_ms, mut work_left) = (INTERVAL_DEFAULT_MS, MATCH_WORK_MAX);
        for subscription in self.subscriptions.values().filter(|s| s.matches(info, &mut work_left)) {
            metrics.extend(subscription.metrics.iter().cloned());
            interval_ms = interval_ms.min(subscription.interval_ms);
        }
        metrics.sort_unstable();
        metrics.dedup();
        if metrics.iter().any(|metric| metric == ALL) {
            metrics = vec![ALL.to_owned()];
        }
        let text = format!("{metrics:?}{interval_ms}");
        let of_client = info.instance.0.chunks(4).fold(0u32, |all, part| {
            let word = part.iter().fold(0u32, |word, byte| word << 8 | u32::from(*byte));
            all ^ word
        });
        let id = protocol::records::crc32c(text.as_bytes()) ^ of_client;
        ClientSubscription { id: id as i32, metrics, interval_ms }
    }

    /// Returns the client's state, after creating it or refreshing its subscription if needed.
    fn client(&mut self, info: &ClientInfo, now: Now) -> Result<&mut Client, ErrorCode> {
        self.forget_silent(now);
        let is_current = self.clients.get(&info.instance).is_some_and(|client| client.version == self.version);
        if !is_current {
            if self.clients.len() >= CLIENTS_MAX && !self.clients.contains_key(&info.instance) {
                return Err(ErrorCode::ThrottlingQuotaExceeded);
            }
            let (expires_ms, series) =
                self.clients.remove(&info.instance).map(|old| (old.expires_ms, old.series)).unwrap_or_default();
            let wanted = self.wanted_of(info);
            let client = Client {
                subscription_id: wanted.id,
                interval_ms: wanted.interval_ms,
                version: self.version,
                asked_ms: None,
                pushed_ms: None,
                expires_ms,
                is_terminating: false,
                last_error: ErrorCode::None,
                client_id: info.client_id.clone(),
                series,
            };
            self.clients.insert(info.instance, client);
        }
        let client = self.clients.get_mut(&info.instance).expect("inserted above if it was not there");
        self.expiries.remove(&(client.expires_ms, info.instance));
        client.expires_ms = now.mono_ms + (client.interval_ms * 3).max(EXPIRY_MIN_MS);
        self.expiries.insert((client.expires_ms, info.instance));
        Ok(client)
    }

    fn forget_silent(&mut self, now: Now) {
        while let Some(&(_, id)) = self.expiries.first().filter(|(expires_ms, _)| *expires_ms < now.mono_ms) {
            self.expiries.pop_first();
            self.series_count -= self.clients.remove(&id).map_or(0, |client| client.series.len());
        }
    }

    /// Handles GetTelemetrySubscriptions.
    fn ask(&mut self, info: &ClientInfo, now: Now) -> Result<ClientSubscription, ErrorCode> {
        let client = self.client(info, now)?;
        let may_ask =
            matches!(client.last_error, ErrorCode::UnknownSubscriptionId | ErrorCode::UnsupportedCompressionType);
        if !is_due(client.asked_ms.max(client.pushed_ms), client.interval_ms, now) && !may_ask {
            return Err(ErrorCode::ThrottlingQuotaExceeded);
        }
        client.asked_ms = Some(now.mono_ms);
        client.last_error = ErrorCode::None;
        let (id, interval_ms) = (client.subscription_id, client.interval_ms);
        // The list of metrics can be long, so no client keeps a copy.
        Ok(ClientSubscription { id, interval_ms, ..self.wanted_of(info) })
    }

    /// Validates a PushTelemetry request without decoding its payload of `len` bytes.
    fn check_push(
        &mut self,
        info: &ClientInfo,
        subscription: i32,
        is_terminating: bool,
        (compression, len): (i8, usize),
        now: Now,
    ) -> Result<(), ErrorCode> {
        if info.instance.is_reserved() || info.instance.is_zero() {
            return Err(ErrorCode::InvalidRequest);
        }
        let bytes_max = self.bytes_max;
        let client = self.client(info, now)?;
        let was_terminating = std::mem::replace(&mut client.is_terminating, is_terminating);
        // A client that has just received its subscription may push at once.
        let is_due = client.asked_ms > client.pushed_ms || is_due(client.pushed_ms, client.interval_ms, now);
        let error = if was_terminating {
            ErrorCode::InvalidRequest
        } else if !is_due && !is_terminating {
            ErrorCode::ThrottlingQuotaExceeded
        } else if subscription != client.subscription_id {
            ErrorCode::UnknownSubscriptionId
        } else if !(0..=4).contains(&compression) {
            ErrorCode::UnsupportedCompressionType
        } else if len > bytes_max {
            ErrorCode::TelemetryTooLarge
        } else {
            ErrorCode::None
        };
        if is_due {
            client.pushed_ms = Some(now.mono_ms);
        }
        client.last_error = error;
        if error == ErrorCode::None { Ok(()) } else { Err(error) }
    }

    /// Stores the metrics of a validated push. `bytes` is `None` if decompression failed.
    fn take(&mut self, instance: Uuid, bytes: Option<&[u8]>) -> Result<(), ErrorCode> {
        let points = bytes.and_then(|bytes| otlp::points(bytes).ok());
        let Some(client) = self.clients.get_mut(&instance) else { return Ok(()) };
        let Some(points) = points else {
            client.last_error = ErrorCode::InvalidRecord;
            return Err(ErrorCode::InvalidRecord);
        };
        for Point { name, labels, value, is_delta } in points {
            let (is_full, before) = (self.series_count >= SERIES_MAX, client.series.len());
            match client.series.entry((name, labels)) {
                std::collections::btree_map::Entry::Vacant(_) if is_full => {}
                entry => {
                    let kept = entry.or_insert(0.0);
                    *kept = if is_delta { *kept + value } else { value };
                }
            }
            self.series_count += client.series.len() - before;
        }
        Ok(())
    }

    /// Yields every series with its client, for the metrics endpoint.
    fn series(&self) -> impl Iterator<Item = ClientSeries<'_>> {
        self.clients.iter().flat_map(|(instance, client)| {
            client.series.iter().map(|((name, labels), value)| ClientSeries {
                instance: *instance,
                client_id: &client.client_id,
                name,
                labels,
                value: *value,
            })
        })
    }

    pub fn check(&self) {
        assert_eq!(self.expiries.len(), self.clients.len(), "each client has one expiry");
        assert_eq!(self.series_count, self.clients.values().map(|client| client.series.len()).sum::<usize>());
    }
}

impl Gateway {
    pub fn offers_telemetry(&self) -> bool {
        self.telemetry.is_on
    }

    /// Records the client's software. Subscriptions can match on it, and librdkafka needs some workarounds.
    pub fn note_software(&mut self, cx: &Context, request: &ApiVersionsRequest<'_>) {
        const CHARS_MAX: usize = 100;
        let short = |text: &str| text.chars().take(CHARS_MAX).collect::<String>();
        let Some(connection) = cx.reply.to.conn().and_then(|conn| self.connections.get_mut(conn)) else { return };
        let (name, version) = (&request.client_software_name, &request.client_software_version);
        // Bindings for other languages name librdkafka in their version: `2.16.1-rdkafka-2.16.0`.
        connection.is_librdkafka = name.contains("rdkafka") || version.contains("rdkafka");
        if self.telemetry.is_on {
            connection.software = Some((short(name), short(version)));
        }
    }

    fn client_info(&self, cx: &Context, frame: &[u8], instance: Uuid) -> ClientInfo {
        let connection = cx.reply.to.conn().and_then(|conn| self.connections.get(conn));
        let software = connection.and_then(|connection| connection.software.clone()).unwrap_or_default();
        ClientInfo {
            instance,
            client_id: super::quotas::shortened(client_id(frame)),
            software_name: software.0,
            software_version: software.1,
            address: Some(cx.peer),
        }
    }

    /// Handles GetTelemetrySubscriptions.
    pub fn telemetry_subscription(
        &mut self,
        cx: &Context,
        frame: &[u8],
        instance: Uuid,
        now: Now,
    ) -> Result<ClientSubscription, ErrorCode> {
        let info = self.client_info(cx, frame, instance);
        self.telemetry.ask(&info, now)
    }

    /// The size limit of one push.
    pub fn telemetry_bytes_max(&self) -> usize {
        self.telemetry.bytes_max
    }

    /// Handles PushTelemetry.
    pub fn take_telemetry(
        &mut self,
        cx: &Context,
        frame: &[u8],
        request: &PushTelemetryRequest<'_>,
        scratch: &mut Scratch,
        now: Now,
    ) -> Result<(), ErrorCode> {
        let info = self.client_info(cx, frame, request.client_instance_id);
        let of = (request.compression_type, request.metrics.len());
        self.telemetry.check_push(&info, request.subscription_id, request.terminating, of, now)?;
        if request.metrics.is_empty() {
            return Ok(());
        }
        let bytes = Compression::from_id(request.compression_type)
            .and_then(|codec| decompress(codec, &request.metrics, self.telemetry.bytes_max, scratch))
            .ok();
        self.telemetry.take(info.instance, bytes)
    }

    /// The last values that clients have pushed.
    pub fn client_series(&self) -> impl Iterator<Item = ClientSeries<'_>> {
        self.telemetry.series()
    }
}

/// The last value of one metric of one client.
pub struct ClientSeries<'a> {
    pub instance: Uuid,
    pub client_id: &'a str,
    pub name: &'a str,
    pub labels: &'a [(String, String)],
    pub value: f64,
}

fn is_due(last_ms: Option<i64>, interval_ms: i64, now: Now) -> bool {
    last_ms.is_none_or(|last| now.mono_ms - last >= interval_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A push with the gauge `m` and one point.
    const ONE_GAUGE: &[u8] = b"\x0a\x0b\x12\x09\x12\x07\x0a\x01m\x2a\x02\x0a\x00";

    fn at(ms: i64) -> Now {
        Now { mono_ms: ms, wall_ms: ms }
    }

    fn telemetry(subscriptions: &[(&str, &[(&str, &str)])]) -> Telemetry {
        let mut image = MetadataImage::default();
        for (name, configs) in subscriptions {
            let resource = ConfigResource { kind: ConfigResource::CLIENT_METRICS, name: (*name).to_owned() };
            let configs = configs.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
            image.configs.insert(resource, configs);
        }
        let mut telemetry = Telemetry::new(true, 100);
        telemetry.update(&image);
        telemetry
    }

    fn client(id: u8, client_id: &str) -> ClientInfo {
        ClientInfo { instance: Uuid([id; 16]), client_id: client_id.to_owned(), ..ClientInfo::default() }
    }

    #[test]
    fn the_patterns_for_one_client_share_a_limit_on_their_work() {
        let names = Vec::from_iter((0..1_000).map(|number| number.to_string()));
        let matches_last = |pattern: &str| {
            let (other, last) = ([("match", pattern)], [("metrics", "last"), ("match", "client_id=.*")]);
            let all = Vec::from_iter(names.iter().map(|name| (name.as_str(), &other[..])).chain([("z", &last[..])]));
            telemetry(&all).wanted_of(&client(1, &"a".repeat(50))).metrics == ["last"]
        };
        assert_eq!(["client_id=billing-app-.*", "client_id=(?:.*){100}x"].map(matches_last), [true, false]);
    }

    #[test]
    fn all_compiled_patterns_share_a_limit_on_their_size() {
        let names = Vec::from_iter((0..1_000).map(|number| number.to_string()));
        let compiled = |pattern: &str| {
            let configs = [("match", pattern)];
            let telemetry = telemetry(&Vec::from_iter(names.iter().map(|name| (name.as_str(), &configs[..]))));
            telemetry.subscriptions.values().filter(|subscription| subscription.patterns[0].1.is_some()).count()
        };
        assert_eq!(compiled("client_id=billing-app-.*"), 1_000);
        assert!((1..200).contains(&compiled("client_id=a{900}")));
    }

    #[test]
    fn matching_subscriptions_merge_at_the_shortest_interval() {
        let mut telemetry = telemetry(&[
            ("a", &[("metrics", "org.a."), ("interval.ms", "10000"), ("match", "client_id=app-.*")]),
            ("b", &[("metrics", "org.b.,org.a."), ("interval.ms", "20000")]),
            ("c", &[("metrics", "*"), ("match", "client_id=all")]),
        ]);
        let wanted = telemetry.ask(&client(1, "app-1"), at(0)).expect("it may ask");
        assert_eq!((wanted.interval_ms, wanted.metrics), (10_000, vec!["org.a.".to_owned(), "org.b.".to_owned()]));
        let wanted = telemetry.ask(&client(2, "my-app-1"), at(0)).expect("it may ask");
        assert_eq!((wanted.interval_ms, wanted.metrics.len()), (20_000, 2), "only the whole id counts");
        let wanted = telemetry.ask(&client(3, "all"), at(0)).expect("it may ask");
        assert_eq!(wanted.metrics, ["*"]);
    }

    #[test]
    fn pushes_are_checked_in_order() {
        let mut telemetry = telemetry(&[("a", &[("metrics", "*"), ("interval.ms", "1000")])]);
        let info = client(1, "app");
        let id = telemetry.ask(&info, at(0)).expect("it may ask").id;
        assert_eq!(telemetry.ask(&info, at(500)), Err(ErrorCode::ThrottlingQuotaExceeded));
        let mut push =
            |id: i32, last: bool, of: (i8, usize), ms: i64| telemetry.check_push(&info, id, last, of, at(ms));
        assert_eq!(push(id, false, (0, 10), 600), Ok(()));
        assert_eq!(push(id, false, (0, 10), 900), Err(ErrorCode::ThrottlingQuotaExceeded));
        assert_eq!(push(id + 1, false, (0, 10), 1_700), Err(ErrorCode::UnknownSubscriptionId));
        assert_eq!(push(id, false, (9, 10), 2_800), Err(ErrorCode::UnsupportedCompressionType));
        assert_eq!(push(id, false, (0, 101), 3_900), Err(ErrorCode::TelemetryTooLarge));
        assert_eq!(push(id, true, (0, 10), 4_000), Ok(()), "the last one need not wait");
        assert_eq!(push(id, false, (0, 10), 9_000), Err(ErrorCode::InvalidRequest), "after its last one");
        let nobody = ClientInfo::default();
        assert_eq!(telemetry.check_push(&nobody, 0, false, (0, 0), at(0)), Err(ErrorCode::InvalidRequest));
    }

    #[test]
    fn silent_clients_are_forgotten_with_their_series() {
        let mut telemetry = telemetry(&[]);
        let info = client(1, "app");
        telemetry.ask(&info, at(0)).expect("it may ask");
        telemetry.take(info.instance, Some(ONE_GAUGE)).expect("valid");
        assert_eq!(telemetry.series().count(), 1);
        telemetry.ask(&client(2, "other"), at(INTERVAL_DEFAULT_MS * 3 + 1)).expect("it may ask");
        assert_eq!(telemetry.series().count(), 0);
        assert_eq!(telemetry.take(Uuid([2; 16]), Some(&[0xff; 20])), Err(ErrorCode::InvalidRecord));
    }

    #[test]
    fn a_request_moves_the_expiry_and_a_new_subscription_keeps_the_series() {
        let (mut telemetry, expiry_ms) = (telemetry(&[]), INTERVAL_DEFAULT_MS * 3);
        for info in [client(1, "app"), client(2, "silent")] {
            telemetry.ask(&info, at(0)).expect("it may ask");
            telemetry.take(info.instance, Some(ONE_GAUGE)).expect("valid");
        }
        telemetry.update(&MetadataImage::default());
        telemetry.ask(&client(1, "app"), at(10)).expect("it may ask");
        telemetry.forget_silent(at(expiry_ms + 1));
        telemetry.check();
        assert_eq!(telemetry.series().map(|series| series.client_id).collect::<Vec<_>>(), ["app"]);
        assert_eq!(telemetry.expiries, [(expiry_ms + 10, Uuid([1; 16]))].into());
    }
}
