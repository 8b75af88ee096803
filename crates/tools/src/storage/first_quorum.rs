//! Decides whether a container's new controller founds a dynamic quorum or joins one, if no format option says so.

use std::net::{SocketAddr, ToSocketAddrs, UdpSocket};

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

fn is_own_address(config: &NodeConfig, host: &str, port: u16) -> bool {
    let advertised = &config.advertised_listeners;
    let has_port = config.listeners.iter().any(|listener| listener.kind_is_controller && listener.port == port)
        || advertised.iter().any(|own| config.controller_listener_names.contains(&own.name) && own.port == port);
    let is_local = |address: SocketAddr| address.ip().is_loopback() || UdpSocket::bind((address.ip(), 0)).is_ok();
    has_port
        && (advertised.iter().any(|own| own.host.eq_ignore_ascii_case(host))
            || (host, port).to_socket_addrs().is_ok_and(|mut addresses| addresses.all(is_local)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_sole_bootstrap_server_founds_a_quorum() {
        for (servers, option) in [
            ("kafka:9093", Some("--standalone")),
            ("127.0.0.1:9093", Some("--standalone")),
            ("kafka:9093,other:9093", Some("--no-initial-controllers")),
            ("127.0.0.1:9193", None),
            ("kafka:9092", None),
            ("192.0.2.1:9093", None),
        ] {
            let properties = format!(
                "node.id=1\nprocess.roles=broker,controller\nlisteners=PLAINTEXT://:9092,CONTROLLER://:9093\n\
                 advertised.listeners=PLAINTEXT://kafka:9092\ncontroller.listener.names=CONTROLLER\nlog.dirs=/nonexistent\n\
                 controller.quorum.bootstrap.servers={servers}"
            );
            let config = crate::storage::parse(&properties, "test").expect("valid");
            assert_eq!(format_option(&config).ok(), option, "{servers}");
        }
    }
}
