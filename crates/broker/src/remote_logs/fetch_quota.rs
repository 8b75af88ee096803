//! `remote.log.manager.fetch.max.bytes.per.second`, which all reads from remote storage share.
// DIFFERS: After an idle time, Kafka lets readers take the unused quota of its whole window at full speed, which delays producers. Here
// they make up for it at no more than 1.25 times the quota.

use metadata::config::NodeConfig;

use crate::rate::{Rate, Window};

const PEAK_FACTOR: f64 = 1.25;
/// The peak rate makes up for this much idle time, because timers fire late.
const SLACK_MS: f64 = 10.0;
/// A change of the quota takes effect within this time.
const WAIT_MS_MAX: i64 = 1_000;

pub(super) struct FetchQuota {
    rate: Rate,
    /// The bytes that the peak rate has not allowed yet at `paced_ms`.
    ahead_bytes: f64,
    paced_ms: i64,
}

impl FetchQuota {
    pub fn new(config: &NodeConfig) -> FetchQuota {
        let samples = config.remote_log_manager_fetch_quota_window_num;
        let window = Window::new(samples, config.remote_log_manager_fetch_quota_window_size_seconds);
        FetchQuota { rate: Rate::over_elapsed(window), ahead_bytes: 0.0, paced_ms: 0 }
    }

    /// Returns 0 if a read may begin. `reserved_bytes` are the limits of the running reads, without which all readers would begin at once.
    pub fn wait_ms(&mut self, reserved_bytes: f64, config: &NodeConfig, now_ms: i64) -> i64 {
        let limit = config.remote_log_manager_fetch_max_bytes_per_second as f64;
        let peak_per_ms = limit * PEAK_FACTOR / 1e3;
        let elapsed_ms = now_ms - std::mem::replace(&mut self.paced_ms, now_ms);
        self.ahead_bytes = (self.ahead_bytes - elapsed_ms as f64 * peak_per_ms).max(0.0);
        let paced_ms = (self.ahead_bytes / peak_per_ms - SLACK_MS).ceil() as i64;
        self.rate.wait_with_ms(reserved_bytes, limit, now_ms).max(paced_ms).min(WAIT_MS_MAX)
    }

    pub fn begin(&mut self, bytes_max: u32) {
        self.ahead_bytes += f64::from(bytes_max);
    }

    /// The store has delivered `bytes` to a read that began with `bytes_max`.
    pub fn end(&mut self, bytes_max: u32, bytes: usize, now_ms: i64) {
        self.ahead_bytes += bytes as f64 - f64::from(bytes_max);
        self.rate.record(bytes as f64, now_ms);
    }
}
