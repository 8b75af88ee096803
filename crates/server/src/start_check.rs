//! Finds, without binding or writing anything, the reasons beyond the file itself for which a start would fail.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use metadata::config::NodeConfig;
use storage::MetaProperties;
use storage::real::RealDisk;

use crate::endpoints::Endpoints;

/// Fails if an HTTP address has the port of another one, or of one of the node's listeners.
pub fn check_ports(config: &NodeConfig, endpoints: &Endpoints) -> Result<(), String> {
    for address in endpoints.addresses.iter().filter(|address| address.port() != 0) {
        let covers = |other: &&SocketAddr| {
            *other != address
                && other.port() == address.port()
                && other.ip().is_unspecified()
                && other.is_ipv4() == address.is_ipv4()
        };
        if let Some(other) = endpoints.addresses.iter().find(covers) {
            return Err(format!("the HTTP address {other} includes {address}"));
        }
        // A host name may resolve to the same address.
        let is_apart = |host: &str| {
            host.parse().is_ok_and(|ip: IpAddr| ip != address.ip() && !ip.is_unspecified())
                && !address.ip().is_unspecified()
        };
        let mut same_port = config.listeners.iter().filter(|listener| listener.port == address.port());
        if let Some(listener) = same_port.find(|listener| !listener.host.as_deref().is_some_and(is_apart)) {
            return Err(format!("the HTTP address {address} has the port of the listener {}", listener.name));
        }
    }
    Ok(())
}

/// Fails if the metadata directory is not formatted, if no log directory exists, or if one is a copy or belongs to another node or
/// cluster. The start takes any other unusable directory offline.
pub fn check_directories(config: &NodeConfig) -> Result<(), String> {
    let dir = &config.metadata_log_dir;
    let own = MetaProperties::read(&RealDisk::default(), dir).map_err(|error| format!("{}: {error}", dir.display()))?;
    let own = own
        .ok_or_else(|| format!("{} is not formatted; check the path, or run `zwirn storage format`", dir.display()))?;
    let log_dirs = if config.roles.broker { &config.log_dirs[..] } else { &[] };
    if let Some(first) = log_dirs.first().filter(|_| !log_dirs.iter().any(|dir| dir.is_dir())) {
        return Err(format!("the log directory {} does not exist, and there is no other", first.display()));
    }
    let mut ids = BTreeMap::new();
    for dir in log_dirs.iter().filter(|other| *other != dir).chain([dir]) {
        let Ok(Some(meta)) = MetaProperties::read(&RealDisk::default(), dir) else { continue };
        if meta.node_id != Some(config.node_id) {
            return Err(format!("the meta.properties of {} does not have node.id={}", dir.display(), config.node_id));
        }
        if meta.cluster_id != own.cluster_id {
            return Err(format!("{} belongs to another cluster than the metadata directory", dir.display()));
        }
        if let Some(other) = meta.directory_id.and_then(|id| ids.insert(id, dir)) {
            return Err(format!("{} has the same directory.id as {}: it is a copy", dir.display(), other.display()));
        }
    }
    Ok(())
}
