//! This node's log levels under the names of Apache Kafka's loggers (KIP-412), so that a runbook that sets a logger to
//! DEBUG reaches the equivalent modules. Changes last until the node stops. The driver owns the log and calls
//! [`crate::Node::take_log_levels`] after each turn.

use std::collections::BTreeMap;

use protocol::NodeId;
use protocol::enums::config_operation;
use protocol::error::ErrorCode;
use protocol::messages::incremental_alter_configs_request::{AlterConfigsResource, AlterableConfig};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LogLevel {
    Off,
    /// Nothing is logged at this level. Fatal errors also go to standard error.
    Fatal,
    Error,
    Warn,
    Info,
    Debug,
    Trace,
}

const LEVELS: [(&str, LogLevel); 6] = [
    ("DEBUG", LogLevel::Debug),
    ("ERROR", LogLevel::Error),
    ("FATAL", LogLevel::Fatal),
    ("INFO", LogLevel::Info),
    ("TRACE", LogLevel::Trace),
    ("WARN", LogLevel::Warn),
];

impl LogLevel {
    pub fn name(self) -> &'static str {
        LEVELS.iter().find(|(_, level)| *level == self).map_or("OFF", |(name, _)| name)
    }
}

/// The logger for authorization decisions.
pub const AUTHORIZER_LOGGER: &str = "kafka.authorizer.logger";
/// The logger for incoming requests.
pub const REQUEST_LOGGER: &str = "kafka.request.logger";
const ROOT: &str = "root";

/// Kafka's loggers and the equivalent module prefixes. The longest matching prefix wins. A logger without modules
/// stands for all loggers below it.
const LOGGERS: &[(&str, &[&str])] = &[
    ("kafka", &[]),
    // This logger records denials, and at DEBUG also allowed operations.
    (AUTHORIZER_LOGGER, &[AUTHORIZER_LOGGER]),
    ("kafka.cluster.Partition", &["replication"]),
    (
        "kafka.coordinator.transaction.TransactionCoordinator",
        &[
            "coordinator::transactions",
            "broker::coordinators::transactions",
            "broker::coordinators::verification",
            "broker::coordinators::hanging_transactions",
        ],
    ),
    ("kafka.coordinator.transaction.TransactionMarkerChannelManager", &["broker::coordinators::markers"]),
    ("kafka.log.LogManager", &["storage", "broker::replicas::lifecycle::found_logs"]),
    ("kafka.network.SocketServer", &["server::reactor", "server::listening", "broker::links", "broker::gateway"]),
    (REQUEST_LOGGER, &[REQUEST_LOGGER]),
    ("kafka.server.BrokerServer", &["broker", "server", "kafka.server"]),
    ("kafka.server.KafkaApis", &["broker::handlers", "broker::node::requests", "broker::gateway::reply"]),
    ("kafka.server.ReplicaFetcherThread", &["broker::replicas::following"]),
    ("kafka.server.ReplicaManager", &["broker::replicas", "broker::node::publish"]),
    ("org.apache.kafka", &[]),
    ("org.apache.kafka.controller", &[]),
    ("org.apache.kafka.controller.QuorumController", &["metadata", "broker::controller"]),
    ("org.apache.kafka.coordinator.common.runtime.CoordinatorRuntime", &["broker::coordinators"]),
    ("org.apache.kafka.coordinator.group.GroupMetadataManager", &["coordinator"]),
    ("org.apache.kafka.raft.KafkaRaftClient", &["raft", "broker::quorum"]),
    ("org.apache.kafka.server.BrokerLifecycleManager", &["broker::registration"]),
    ("org.apache.kafka.storage.internals.log.LogCleaner", &["storage::cleaner", "broker::replicas::upkeep::cleaner"]),
    (ROOT, &[]),
];

/// Returns the module prefixes of a Kafka logger and of all loggers below it.
pub fn parts_of_logger(logger: &str) -> impl Iterator<Item = &'static str> {
    // Kafka 3.x and earlier use this name.
    let logger = if logger == "kafka.controller" { "org.apache.kafka.controller" } else { logger };
    let is_meant =
        move |name: &str| name.strip_prefix(logger).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'));
    LOGGERS.iter().filter(move |(name, _)| is_meant(name)).flat_map(|(_, parts)| parts.iter().copied())
}

/// A module prefix and its level. The empty prefix sets the default.
pub type PartLevel = (String, LogLevel);

#[derive(Debug)]
pub struct Loggers {
    /// The levels at startup.
    start: Vec<PartLevel>,
    /// The levels that operators have set since startup.
    set: BTreeMap<&'static str, LogLevel>,
    is_changed: bool,
}

impl Default for Loggers {
    fn default() -> Loggers {
        Loggers { start: vec![(String::new(), LogLevel::Info)], set: BTreeMap::new(), is_changed: false }
    }
}

impl Loggers {
    /// Every logger and its level.
    pub fn levels(&self) -> impl Iterator<Item = (&'static str, LogLevel)> {
        LOGGERS.iter().map(|(name, parts)| (*name, self.level(name, parts)))
    }

    /// Returns the logger's own level, or else its nearest ancestor's, or else the root's. At each step, a level set at
    /// run time overrides the startup level.
    fn level(&self, name: &str, parts: &[&str]) -> LogLevel {
        let started = |part: &str| {
            let above = self.start.iter().filter(|(other, _)| !other.is_empty() && part.starts_with(other.as_str()));
            above.max_by_key(|(other, _)| other.len()).map(|(_, level)| *level)
        };
        let above = || std::iter::successors(name.rsplit_once('.'), |(above, _)| above.rsplit_once('.'));
        let own = self.set.get(name).copied().or_else(|| parts.first().and_then(|part| started(part)));
        own.or_else(|| above().find_map(|(above, _)| self.set.get(above).copied()))
            .or_else(|| self.set.get(ROOT).copied())
            .or_else(|| self.start.iter().find(|(part, _)| part.is_empty()).map(|(_, level)| *level))
            .unwrap_or(LogLevel::Off)
    }

    /// Returns the directives for the log filter. A later directive overrides an earlier one for the same prefix.
    fn parts(&self) -> Vec<PartLevel> {
        let root = (String::new(), self.level(ROOT, &[]));
        let of = |(name, parts): &(&str, &'static [&str])| {
            let level = self.level(name, parts);
            parts.iter().map(move |part| ((*part).to_owned(), level))
        };
        self.start.iter().cloned().chain([root]).chain(LOGGERS.iter().flat_map(of)).collect()
    }

    fn check(config: &AlterableConfig<'_>) -> Result<(&'static str, Option<LogLevel>), (ErrorCode, String)> {
        let name = config.name.as_ref();
        let known = LOGGERS.iter().map(|(known, _)| *known).find(|known| *known == name);
        let missing = || (ErrorCode::InvalidConfig, format!("Logger {name} does not exist!"));
        let invalid = |why: String| Err((ErrorCode::InvalidRequest, why));
        match (config.config_operation, config.value.as_deref()) {
            (config_operation::SET, None) => invalid(format!("Null value not supported for : {name}")),
            (config_operation::SET, Some(level)) => {
                let known = known.ok_or_else(missing)?;
                let found = LEVELS.iter().find(|(name, _)| *name == level).map(|(_, level)| *level);
                let valid = || LEVELS.map(|(name, _)| name).join(", ");
                let unknown = || format!("Cannot set the log level of {name} to {level}: valid are {}", valid());
                Ok((known, Some(found.ok_or_else(|| (ErrorCode::InvalidConfig, unknown()))?)))
            }
            (config_operation::DELETE, _) => match known.ok_or_else(missing)? {
                ROOT => invalid("Removing the log level of the root logger is not allowed".to_owned()),
                known => Ok((known, None)),
            },
            (operation, _) => invalid(format!("Operation {operation} is not allowed for a BROKER_LOGGER")),
        }
    }

    /// `start` holds the levels that the log was started with.
    pub fn new(start: Vec<PartLevel>) -> Loggers {
        Loggers { start, ..Loggers::default() }
    }

    /// Returns the levels for the log's filter if they have changed.
    pub fn take_changed(&mut self) -> Option<Vec<PartLevel>> {
        std::mem::take(&mut self.is_changed).then(|| self.parts())
    }

    /// Applies all changes of a resource, or none if one is invalid.
    pub fn alter(
        &mut self,
        node_id: NodeId,
        resource: &AlterConfigsResource<'_>,
        validate_only: bool,
    ) -> Result<(), (ErrorCode, String)> {
        let (name, own) = (resource.resource_name.as_ref(), node_id);
        if name.parse() != Ok(own) {
            return Err((
                ErrorCode::InvalidRequest,
                format!("Unexpected node id. Expected {own}, but received {name}"),
            ));
        }
        let changes = resource.configs.iter().map(Loggers::check).collect::<Result<Vec<_>, _>>()?;
        for (logger, level) in changes.into_iter().filter(|_| !validate_only) {
            match level {
                Some(level) => drop(self.set.insert(logger, level)),
                None => drop(self.set.remove(logger)),
            }
            tracing::warn!(logger, set_to = level.map(LogLevel::name), "log level is changed");
            self.is_changed = true;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(start: &[(&str, LogLevel)], set: &[(&'static str, LogLevel)]) -> Loggers {
        let start = start.iter().map(|(part, level)| ((*part).to_owned(), *level)).collect();
        Loggers { start, set: set.iter().copied().collect(), is_changed: false }
    }

    /// Returns a module's level as the log filter would resolve it.
    fn of_module(loggers: &Loggers, module: &str) -> LogLevel {
        let parts = loggers.parts();
        let fitting = parts.iter().enumerate().filter(|(_, (part, _))| module.starts_with(part.as_str()));
        fitting.max_by_key(|(at, (part, _))| (part.len(), *at)).unwrap().1.1
    }

    #[test]
    fn the_listed_modules_exist() {
        let crates = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        for part in LOGGERS.iter().flat_map(|(_, parts)| *parts).filter(|part| !part.contains('.')) {
            let (name, module) = part.split_once("::").unwrap_or((part, "lib"));
            let file = crates.join(name).join("src").join(module.replace("::", "/"));
            assert!(file.with_extension("rs").exists() || file.join("mod.rs").exists(), "{part}");
        }
    }

    #[test]
    fn the_nearest_level_counts() {
        use LogLevel::*;
        let loggers = with(&[("", Warn), ("raft", Debug)], &[("kafka", Error), ("kafka.server.ReplicaManager", Trace)]);
        assert_eq!(of_module(&loggers, "raft::leader"), Debug);
        assert_eq!(of_module(&loggers, "broker::replicas"), Trace);
        assert_eq!(of_module(&loggers, "broker::quotas"), Error);
        assert_eq!(of_module(&loggers, "coordinator::classic::join"), Warn);
        assert_eq!(of_module(&loggers, "another"), Warn);
        let loggers = with(&[("", Warn), ("raft", Debug)], &[("root", Info), ("org.apache.kafka", Error)]);
        assert_eq!(of_module(&loggers, "raft::leader"), Debug);
        assert_eq!(of_module(&loggers, "coordinator::classic::join"), Error);
        assert_eq!(of_module(&loggers, "broker::quotas"), Info);
        assert_eq!(of_module(&loggers, "another"), Info);
    }
}
