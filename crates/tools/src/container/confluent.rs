//! The defaults of confluentinc/confluent-local, and the settings of Confluent Platform components that Zwirn does not have.
//!
//! A container cannot tell which image it replaces. The defaults therefore apply only where the variables point to that image.

use std::net::TcpListener;

use super::kafka;
use super::settings::Settings;
use super::variables::Variables;

const PROTOCOL_MAP: &str = "listener.security.protocol.map";
const HOST_LISTENER: &str = "PLAINTEXT_HOST://";
/// Tools and health checks inside a confluent-local container connect here.
const LOCAL_ADDRESS: &str = "localhost:29092";
/// The key prefix and the name of each component.
const COMPONENTS: [(&str, &str); 2] = [("confluent.", "Confluent Server"), ("rest.", "the REST Proxy")];

pub fn is_local_port_free() -> bool {
    TcpListener::bind(LOCAL_ADDRESS).is_ok()
}

pub fn local_defaults(variables: &Variables, settings: &mut Settings, is_local_port_free: fn() -> bool) {
    let get = |key: &str| settings.get(key).unwrap_or_default().to_owned();
    let (listeners, advertised) = (get("listeners"), get("advertised.listeners"));
    let has_no_map = !settings.has(PROTOCOL_MAP);
    let has_no_roles = !settings.has("process.roles") && !settings.has("zookeeper.connect");
    // Only confluent-local knows this listener's protocol without a map.
    let uses_host_listener = has_no_map && (listeners.contains(HOST_LISTENER) || advertised.contains(HOST_LISTENER));
    if uses_host_listener {
        host_listener_defaults(settings, &listeners, &advertised);
    } else if has_no_map && has_no_roles && listeners.is_empty() && advertised.is_empty() {
        // apache/kafka has no such port, so on a host network another program may own it.
        if !settings.has("controller.listener.names") && is_local_port_free() {
            let local = format!("PLAINTEXT_LOCAL://{LOCAL_ADDRESS}");
            settings.offer("listeners", format!("PLAINTEXT://:9092,{local}"));
            settings.offer("advertised.listeners", format!("PLAINTEXT://localhost:9092,{local}"));
            settings.offer(PROTOCOL_MAP, "PLAINTEXT:PLAINTEXT,PLAINTEXT_LOCAL:PLAINTEXT");
        }
    }
    if has_no_roles || uses_host_listener || variables.has_prefix("KAFKA_REST_") {
        settings.offer("group.initial.rebalance.delay.ms", "0");
        if kafka::is_only_controller(settings) {
            kafka::one_replica(settings);
        }
    }
}

fn host_listener_defaults(settings: &mut Settings, listeners: &str, advertised: &str) {
    settings.offer(PROTOCOL_MAP, "CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,PLAINTEXT_HOST:PLAINTEXT");
    let has_default_inner_port =
        |list: &str| list.split(',').map(str::trim).any(|l| l.starts_with("PLAINTEXT://") && l.ends_with(":29092"));
    if has_default_inner_port(listeners) {
        settings.offer("advertised.listeners", format!("PLAINTEXT://{LOCAL_ADDRESS},{HOST_LISTENER}localhost:9092"));
    }
    // The host listener stays on 9092 even if it advertises another port, which the engine then publishes.
    if has_default_inner_port(advertised) {
        let controller = if settings.has("controller.quorum.voters") { "" } else { "CONTROLLER://localhost:29093," };
        settings.offer("listeners", format!("PLAINTEXT://0.0.0.0:29092,{controller}{HOST_LISTENER}0.0.0.0:9092"));
    }
}

/// Removes the settings of each component with one remark, because a typical cp-server file has many of them.
pub fn drop_platform_settings(settings: &mut Settings, remarks: &mut Vec<String>) {
    for (prefix, component) in COMPONENTS {
        let of_variables =
            settings.origins().filter(|(key, origin)| key.starts_with(prefix) && !origin.starts_with('/'));
        let (keys, variables): (Vec<String>, Vec<String>) =
            of_variables.map(|(key, origin)| (key.to_owned(), origin.to_owned())).unzip();
        if !keys.is_empty() {
            remarks.push(format!("Zwirn does not include {component} and ignores {}", variables.join(", ")));
            keys.iter().for_each(|key| settings.remove(key));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_without_variables_has_the_local_port_if_it_is_free() {
        let listeners = |is_free: fn() -> bool| {
            let mut settings = Settings::default();
            local_defaults(&Variables::default(), &mut settings, is_free);
            settings.get("listeners").map(str::to_owned)
        };
        assert_eq!(listeners(|| true).as_deref(), Some("PLAINTEXT://:9092,PLAINTEXT_LOCAL://localhost:29092"));
        assert_eq!(listeners(|| false), None);
    }
}
