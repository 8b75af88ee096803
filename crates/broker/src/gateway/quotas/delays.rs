//! Reports throttled clients to the recorder, at most once a minute per client and quota.

use std::collections::BTreeMap;

use chronicle::EventKind;
use protocol::time::Now;

use super::{Kind, QuotaClient};

/// The minimum interval between two events about the same client.
const REPORT_INTERVAL_MS: i64 = 60_000;
/// The limit on tracked clients. Further clients are not reported until an entry expires.
const CLIENTS_MAX: usize = 100;

#[derive(Default)]
struct Delay {
    reported_ms: i64,
    /// The longest throttle time since the last event.
    ms_max: i64,
}

#[derive(Default)]
pub(in crate::gateway) struct Delays {
    clients: BTreeMap<(String, String, &'static str), Delay>,
    events: Vec<EventKind>,
}

impl Delays {
    pub fn note(&mut self, kind: Kind, client: &QuotaClient, wait_ms: i64, now: Now) {
        if wait_ms <= 0 {
            return;
        }
        let quota = match kind {
            Kind::Produce => "produce",
            Kind::Fetch => "fetch",
            Kind::Request => "request time",
        };
        let key = (client.user.clone(), client.id.clone(), quota);
        if !self.clients.contains_key(&key) && self.clients.len() >= CLIENTS_MAX {
            self.clients.retain(|_, delay| now.mono_ms - delay.reported_ms < REPORT_INTERVAL_MS);
            if self.clients.len() >= CLIENTS_MAX {
                return;
            }
        }
        let (user, client, _) = key.clone();
        let never = Delay { reported_ms: now.mono_ms - REPORT_INTERVAL_MS, ms_max: 0 };
        let delay = self.clients.entry(key).or_insert(never);
        delay.ms_max = delay.ms_max.max(wait_ms);
        if now.mono_ms - delay.reported_ms >= REPORT_INTERVAL_MS {
            let ms_max = std::mem::replace(delay, Delay { reported_ms: now.mono_ms, ms_max: 0 }).ms_max;
            self.events.push(EventKind::Throttled { user, client, quota: quota.to_owned(), ms_max });
        }
    }

    pub fn take_events(&mut self) -> Vec<EventKind> {
        std::mem::take(&mut self.events)
    }
}
