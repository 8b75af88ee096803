//! Finds, without binding or writing anything, the reasons beyond the file itself for which a start would fail.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use metadata::config::NodeConfig;
use rustix::fs::Access;
use rustix::io::Errno;
use storage::MetaProperties;
use storage::real::RealDisk;

use crate::endpoints::Endpoints;

/// Fails if the process can neither append to the file nor create it.
pub fn check_audit_log(path: &Path) -> Result<(), String> {
    let result = match rustix::fs::access(path, Access::WRITE_OK) {
        _ if path.is_dir() || path.as_os_str().as_encoded_bytes().ends_with(b"/") => Err(Errno::ISDIR),
        Err(Errno::NOENT) => {
            let target = path.read_link().map_or_else(|_| path.to_owned(), |link| path.with_file_name(link));
            rustix::fs::access(target.with_file_name("."), Access::WRITE_OK)
        }
        result => result,
    };
    result.map_err(|error| format!("--audit-log {}: {error}", path.display()))
}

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
/// cluster. Returns warnings about the other unusable directories.
pub fn check_directories(config: &NodeConfig) -> Result<Vec<String>, String> {
    let mut warnings = Vec::from_iter(
        broker::check_metadata_location(config, &RealDisk::default()).map_err(|error| error.to_string())?,
    );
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
        let meta = match MetaProperties::read(&RealDisk::default(), dir) {
            Ok(Some(meta)) => meta,
            Ok(None) if dir.is_dir() => {
                warnings.push(format!(
                    "{} is not formatted, and will count as a new disk; check that it is mounted",
                    dir.display()
                ));
                continue;
            }
            _ => {
                warnings.push(format!(
                    "{} has no readable meta.properties, so its replicas will be offline",
                    dir.display()
                ));
                continue;
            }
        };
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
    Ok(warnings)
}
