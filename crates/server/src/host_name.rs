//! The host name that a node advertises for a listener without a host.

use std::net::IpAddr;
use std::sync::mpsc::channel;
use std::time::Duration;

use metadata::config::NodeConfig;

use crate::ip_family::IpPreference;

/// A node whose file names all its hosts needs the name only for listeners that are added at run time. A slow name server
/// delays its start by at most this long.
const OPTIONAL_LOOKUP: Duration = Duration::from_millis(200);

/// Gives the configuration this machine's canonical name.
pub fn apply(config: &mut NodeConfig) {
    let short = dns_lookup::get_hostname().unwrap_or_default();
    let (sender, receiver) = channel();
    let name = short.clone();
    let look_up = move || drop(sender.send(canonical(&name, &forward, &|ip| dns_lookup::lookup_addr(ip).ok())));
    // If the thread cannot start, the channel closes and the short name stays.
    let _ = std::thread::Builder::new().name("host-name".to_owned()).spawn(look_up);
    let found = if is_advertised(config) { receiver.recv().ok() } else { receiver.recv_timeout(OPTIONAL_LOOKUP).ok() };
    config.set_host_name(&found.unwrap_or(short));
}

fn is_advertised(config: &NodeConfig) -> bool {
    const PROBE: &str = "probe.invalid";
    let mut config = config.clone();
    config.set_host_name(PROBE);
    config.advertised_listeners.iter().chain(&config.controller_advertised).any(|endpoint| endpoint.host == PROBE)
}

fn forward(name: &str) -> Vec<IpAddr> {
    let addresses = IpPreference::from_env().resolve((name, 0)).unwrap_or_default();
    addresses.iter().map(|address| address.ip()).collect()
}

/// Follows Java's `InetAddress.getLocalHost().getCanonicalHostName()`, which Kafka advertises: the reverse lookup of the
/// host's first address if that name resolves to the address again, and otherwise the address itself.
fn canonical(host: &str, forward: &dyn Fn(&str) -> Vec<IpAddr>, reverse: &dyn Fn(&IpAddr) -> Option<String>) -> String {
    // DIFFERS: Kafka does not start if the machine's host name has no address. Zwirn advertises `localhost`.
    let Some(address) = forward(host).first().copied() else { return "localhost".to_owned() };
    let is_confirmed = |name: &String| name == host || forward(name).contains(&address);
    reverse(&address).filter(is_confirmed).unwrap_or_else(|| address.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_canonical_name_is_the_confirmed_reverse_name() {
        let forward = |name: &str| match name {
            "kafka-0" | "kafka-0.brokers.test" => vec![IpAddr::from([192, 0, 2, 1]), IpAddr::from([192, 0, 2, 2])],
            "other.test" => vec![IpAddr::from([192, 0, 2, 3])],
            _ => Vec::new(),
        };
        for (host, reverse, expected) in [
            ("kafka-0", Some("kafka-0.brokers.test"), "kafka-0.brokers.test"),
            ("kafka-0", Some("kafka-0"), "kafka-0"),
            ("kafka-0", Some("other.test"), "192.0.2.1"),
            ("kafka-0", None, "192.0.2.1"),
            ("unknown", None, "localhost"),
        ] {
            assert_eq!(canonical(host, &forward, &|_| reverse.map(str::to_owned)), expected);
        }
    }

    #[test]
    fn only_a_node_that_advertises_the_name_waits_for_it() {
        let waits = |listeners: &str| {
            let text = format!(
                "process.roles=broker\nnode.id=1\ncontroller.quorum.voters=2@h:9093\ncontroller.listener.names=C\n\
                 log.dirs=/d\nlistener.security.protocol.map=C:PLAINTEXT,PLAINTEXT:PLAINTEXT\n{listeners}\n"
            );
            is_advertised(&NodeConfig::from_text(&text, "f", &[]).expect("valid").0)
        };
        assert!(waits("listeners=PLAINTEXT://:9092"));
        assert!(!waits("listeners=PLAINTEXT://localhost:9092"));
        assert!(!waits("listeners=PLAINTEXT://:9092\nadvertised.listeners=PLAINTEXT://a.test:9092"));
    }
}
