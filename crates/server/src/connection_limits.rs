//! Connection limits. `max.connection.creation.rate` limits accepts per second, and further connections wait in the
//! kernel's backlog. `max.connections.per.ip.overrides` gives single hosts their own limits. Connections never get
//! the last file descriptors.

use std::collections::HashMap;
use std::net::{IpAddr, ToSocketAddrs};
use std::os::fd::RawFd;

use crate::platform;

/// The highest file descriptors, which clients do not get. The lower half of them is for the cluster's own nodes too, and the
/// upper half only for files, links and the HTTP endpoint.
///
/// A new descriptor has the lowest free number. Its number therefore tells that all below it are in use, without any counting.
/// DIFFERS: Kafka accepts connections until the process has no file descriptors. Zwirn keeps an eighth of them from clients.
#[derive(Clone, Copy)]
pub struct DescriptorReserve {
    limit: u64,
}

impl DescriptorReserve {
    /// An operator can change the limit of a running process.
    pub fn current() -> DescriptorReserve {
        DescriptorReserve { limit: platform::file_limit().unwrap_or(u64::MAX) }
    }

    fn size(self) -> u64 {
        (self.limit / 8).clamp(64, 4096).min(self.limit / 3)
    }

    pub fn allows_client(self, descriptor: RawFd) -> bool {
        (descriptor as u64) < self.limit - self.size()
    }

    pub fn allows_node(self, descriptor: RawFd) -> bool {
        (descriptor as u64) < self.limit - self.size() / 2
    }

    /// The HTTP endpoint may take half of the upper half, and 32 descriptors in any case.
    pub fn http_connections_max(self) -> usize {
        (self.size() as usize / 4).max(32)
    }
}

/// A token bucket that holds one second's worth of connections.
pub struct AcceptRate {
    /// Connections per second. `i32::MAX` means no limit.
    rate: i32,
    left: f64,
    at_ms: i64,
}

impl AcceptRate {
    pub fn new(rate: i32, now_ms: i64) -> AcceptRate {
        AcceptRate { rate, left: f64::from(rate), at_ms: now_ms }
    }

    pub fn set_rate(&mut self, rate: i32) {
        self.rate = rate;
        self.left = self.left.min(f64::from(rate));
    }

    /// Whether the node may accept another connection now.
    pub fn allows(&mut self, now_ms: i64) -> bool {
        if self.rate == i32::MAX {
            return true;
        }
        let rate = f64::from(self.rate.max(0));
        self.left = (self.left + rate * (now_ms - self.at_ms).max(0) as f64 / 1000.0).min(rate.max(1.0));
        self.at_ms = now_ms;
        self.left >= 1.0
    }

    pub fn record(&mut self) {
        self.left -= 1.0;
    }
}

/// Whether the overrides name a host, so that [`per_ip_max`] would wait for the resolver.
pub fn has_host_names(overrides: &str) -> bool {
    entries(overrides).any(|(host, _)| host.parse::<IpAddr>().is_err())
}

/// Parses `host:count,…`. An entry with a host name is left out unless `may_block` is set.
/// DIFFERS: Kafka limits only the first address of a name, and does not start if a name has none. Zwirn limits every address,
/// and skips such a name with a warning.
pub fn per_ip_max(overrides: &str, may_block: bool) -> HashMap<IpAddr, i32> {
    let mut limits = HashMap::new();
    for (host, count) in entries(overrides) {
        let addresses: Vec<IpAddr> = match host.parse() {
            Ok(address) => vec![address],
            Err(_) if may_block => (host, 0).to_socket_addrs().into_iter().flatten().map(|found| found.ip()).collect(),
            Err(_) => continue,
        };
        match count.parse::<i32>() {
            Ok(count) if !addresses.is_empty() => limits.extend(addresses.iter().map(|ip| (ip.to_canonical(), count))),
            _ => tracing::warn!(
                host,
                count,
                "max.connections.per.ip.overrides: the node ignores an unknown host or count"
            ),
        }
    }
    limits
}

fn entries(overrides: &str) -> impl Iterator<Item = (&str, &str)> {
    let pairs = overrides.split(',').filter_map(|entry| entry.rsplit_once(':'));
    pairs.map(|(host, count)| (host.trim().trim_matches(['[', ']']), count.trim()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overrides_may_name_hosts() {
        let overrides = "localhost:5, [::ffff:192.0.2.1]:7";
        let limit = |may_block, address: [u8; 4]| per_ip_max(overrides, may_block).get(&address.into()).copied();
        assert_eq!([limit(true, [127, 0, 0, 1]), limit(true, [192, 0, 2, 1])], [Some(5), Some(7)]);
        assert_eq!([limit(false, [127, 0, 0, 1]), limit(false, [192, 0, 2, 1])], [None, Some(7)]);
        assert!(has_host_names(overrides) && !has_host_names("192.0.2.1:7") && !has_host_names(""));
    }

    #[test]
    fn clients_and_then_nodes_stop_below_the_limit_of_descriptors() {
        let reserve = DescriptorReserve { limit: 1024 };
        let allowed = |descriptor| (reserve.allows_client(descriptor), reserve.allows_node(descriptor));
        assert_eq!([895, 896, 959, 960].map(allowed), [(true, true), (false, true), (false, true), (false, false)]);
        assert_eq!([1024, u64::MAX].map(|limit| DescriptorReserve { limit }.http_connections_max()), [32, 1024]);
    }

    #[test]
    fn no_more_than_the_rate() {
        let mut accept_rate = AcceptRate::new(i32::MAX, 0);
        assert!(accept_rate.allows(0));
        accept_rate.set_rate(10);
        let mut made = 0;
        for now_ms in 0..5_000 {
            while accept_rate.allows(now_ms) {
                accept_rate.record();
                made += 1;
            }
        }
        assert!((50..=60).contains(&made), "{made}");
    }
}
