//! Chooses between IPv4 and IPv6 as a JVM does.
//!
//! The C library puts a name's IPv6 addresses first, and a JVM its IPv4 addresses. Kafka's Java client tries only the family
//! that comes first, so it cannot reach a listener that follows the C library.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};

/// The variables that give Apache Kafka's JVM its options. A later one overrides an earlier one.
const JVM_OPTIONS: [&str; 5] =
    ["JAVA_TOOL_OPTIONS", "KAFKA_HEAP_OPTS", "KAFKA_JVM_PERFORMANCE_OPTS", "KAFKA_JMX_OPTS", "KAFKA_OPTS"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IpPreference {
    V4First,
    /// As `V4First`, and a wildcard listener does not accept IPv6.
    V4Stack,
    V6First,
    System,
}

impl IpPreference {
    pub fn from_env() -> IpPreference {
        IpPreference::parse(&JVM_OPTIONS.map(|name| std::env::var(name).unwrap_or_default()).join(" "))
    }

    fn parse(options: &str) -> IpPreference {
        let properties = security::jaas::properties(options);
        let get = |name: &str| properties.get(name).map(|value| value.to_ascii_lowercase());
        match (get("java.net.preferIPv4Stack").as_deref(), get("java.net.preferIPv6Addresses").as_deref()) {
            (Some("true"), _) => IpPreference::V4Stack,
            (_, Some("true")) => IpPreference::V6First,
            (_, Some("system")) => IpPreference::System,
            _ => IpPreference::V4First,
        }
    }

    /// Returns the addresses of a name, with the preferred family first.
    pub fn resolve(self, name: impl ToSocketAddrs) -> io::Result<Vec<SocketAddr>> {
        let mut addresses: Vec<SocketAddr> = name.to_socket_addrs()?.collect();
        match self {
            IpPreference::V4First | IpPreference::V4Stack => addresses.sort_by_key(SocketAddr::is_ipv6),
            IpPreference::V6First => addresses.sort_by_key(SocketAddr::is_ipv4),
            IpPreference::System => {}
        }
        Ok(addresses)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipv4_comes_first_unless_a_jvm_option_says_otherwise() {
        let [v6, v4]: [SocketAddr; 2] = ["[::1]:1", "127.0.0.1:1"].map(|text| text.parse().unwrap());
        for (options, found, first) in [
            ("", [v6, v4], v4),
            ("-Djava.net.preferIPv6Addresses=true", [v4, v6], v6),
            ("-Djava.net.preferIPv6Addresses=system", [v6, v4], v6),
            ("-Djava.net.preferIPv6Addresses=true -Djava.net.preferIPv4Stack=True", [v6, v4], v4),
        ] {
            assert_eq!(IpPreference::parse(options).resolve(&found[..]).unwrap()[0], first, "{options}");
        }
    }
}
