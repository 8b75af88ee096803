//! Decides whether a container's new controller founds a dynamic quorum or joins one, if no format option says so.

use std::net::{IpAddr, ToSocketAddrs, UdpSocket};

use metadata::config::NodeConfig;

/// Only a controller that is the sole bootstrap server founds a quorum, because a second quorum would acknowledge records too.
pub(super) fn format_option(config: &NodeConfig) -> Result<&'static str, String> {
    let [(host, port)] = &config.controller_quorum_bootstrap_servers[..] else { return Ok("--no-initial-controllers") };
    if config.metadata_log_dir.join("meta.properties").exists() || is_own_address(config, host, *port) {
        return Ok("--standalone");
    }
    Err(format!(
        "controller.quorum.bootstrap.servers names only {host}:{port}, which may be another node. Set \
         STORAGE_FORMAT_ARGS=--no-initial-controllers to join its quorum, or STORAGE_FORMAT_ARGS=--standalone to found a new cluster"
    ))
}

/// Whether the controller advertises this address, or listens on everything that it resolves to.
fn is_own_address(config: &NodeConfig, host: &str, port: u16) -> bool {
    if config.controller_advertised.iter().any(|own| own.port == port && own.host.eq_ignore_ascii_case(host)) {
        return true;
    }
    let Some(own) = config.listeners.iter().find(|own| own.kind_is_controller && own.port == port) else {
        return false;
    };
    let (bound, named) = (resolve(own.host.as_deref().unwrap_or("0.0.0.0")), resolve(host));
    let is_wildcard = bound.iter().any(IpAddr::is_unspecified);
    // `localhost` stands for two addresses, of which a listener takes one.
    named.iter().all(is_local) && named.iter().any(|ip| is_wildcard || bound.contains(ip))
}

/// A route to one of this machine's primary addresses starts at that address. The lookup sends nothing.
fn is_local(ip: &IpAddr) -> bool {
    let any = if ip.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let source = || UdpSocket::bind(any).and_then(|socket| socket.connect((*ip, 1)).and_then(|()| socket.local_addr()));
    ip.is_loopback() || source().is_ok_and(|source| source.ip() == *ip)
}

fn resolve(host: &str) -> Vec<IpAddr> {
    (host, 0).to_socket_addrs().into_iter().flatten().map(|address| address.ip()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_sole_bootstrap_server_founds_a_quorum() {
        for (listener, advertised, servers, option) in [
            (":9093", "kafka:9193", "kafka:9193", Some("--standalone")),
            (":9093", "kafka:9093", "127.0.0.1:9093", Some("--standalone")),
            (":9093", "kafka:9093", "kafka:9093,other:9093", Some("--no-initial-controllers")),
            (":9093", "kafka:9093", "127.0.0.1:9193", None),
            (":9093", "192.0.2.1:9193", "192.0.2.1:9093", None),
            ("127.0.0.2:9093", "127.0.0.2:9093", "127.0.0.1:9093", None),
        ] {
            let properties = format!(
                "node.id=1\nprocess.roles=broker,controller\nlisteners=PLAINTEXT://:9092,CONTROLLER://{listener}\n\
                 advertised.listeners=PLAINTEXT://kafka:9092,CONTROLLER://{advertised}\ncontroller.listener.names=CONTROLLER\n\
                 log.dirs=/nonexistent\ncontroller.quorum.bootstrap.servers={servers}"
            );
            let config = crate::storage::parse(&properties, "test").expect("valid");
            assert_eq!(format_option(&config).ok(), option, "{servers}");
        }
    }
}
