//! The order of the broker's modules. A module may import only those before it, so that no import cycle spans two of them.

use super::{Source, bare};

const ROOT: &str = "crates/broker/src/";

/// The top-level modules of the crate `broker`, from the lowest up.
#[rustfmt::skip]
const ORDER: &[&str] = &[
    // Shared types and facts.
    "client_key", "memory", "limits", "whole_match", "effect", "planted", "random", "rate", "settings", "topics", "metadata_barrier", "world", "client_queues", "fair_queue", "rate_limit", "loggers", "apis",
    // Components.
    "links", "status", "gateway", "authorization", "recorder", "quorum", "peers", "health", "replicas", "remote_logs", "mirrors", "registration",
    "coordinators", "share_partitions", "auto_topic_creation", "request_holds", "long_responses", "can_stop", "load",
    "forwarding", "controller", "thread_state",
    // Handlers use components, and the node connects both.
    "handlers", "validations", "pattern_queue", "node", "lib",
];

pub fn check(sources: &[Source], faults: &mut Vec<String>) {
    let rank = |module: &str| ORDER.iter().position(|known| *known == module);
    for source in sources.iter().filter(|source| source.is_rust()) {
        let Some(module) = source.path.strip_prefix(ROOT).and_then(|rest| rest.split(['/', '.']).next()) else {
            continue;
        };
        let Some(own) = rank(module) else {
            faults
                .push(format!("{}: the module {module} needs its place in xtask/src/tidy/components.rs", source.path));
            continue;
        };
        let depth = source.path[ROOT.len()..].trim_end_matches("/mod.rs").split('/').count();
        for (number, line) in source.code_lines() {
            // A name that is no module is a re-export of the crate's root, which is above every module.
            for import in imports(&bare(line), depth).filter(|import| rank(import).is_none_or(|other| other > own)) {
                faults.push(format!("{}:{number}: {module} may not import {import}, which is above it", source.path));
            }
        }
    }
}

/// The names that a line takes from the crate's root. `depth` is the number of `super::` that reach the root from its file.
fn imports(line: &str, depth: usize) -> impl Iterator<Item = &str> {
    let roots = ["crate::".to_owned(), "super::".repeat(depth)];
    let starts =
        roots.into_iter().flat_map(|root| line.match_indices(&root).map(|(at, _)| at + root.len()).collect::<Vec<_>>());
    let paths = starts.flat_map(|at| match line[at..].strip_prefix('{') {
        Some(group) => group.split(',').collect(),
        None => vec![&line[at..]],
    });
    paths
        .filter_map(|path| path.trim().split(|c: char| !c.is_alphanumeric() && c != '_').next())
        .filter(|name| !name.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn faults(path: &str, text: &str) -> usize {
        let mut faults = Vec::new();
        check(&[Source { path: format!("{ROOT}{path}"), text: text.to_owned() }], &mut faults);
        faults.len()
    }

    #[test]
    fn upward_imports_are_refused_in_every_spelling() {
        assert_eq!(faults("replicas/mod.rs", "use crate::gateway::ReplyTo;\nuse crate::{links, world};"), 0);
        assert_eq!(faults("replicas/isr.rs", "use super::Replicas; // crate::node"), 0);
        for line in
            ["use crate::node::Node;", "use crate::{links, handlers};", "use crate::Node;", "super::super::node::f()"]
        {
            assert_eq!(faults("replicas/isr.rs", line), 1, "{line}");
        }
        assert_eq!(faults("unlisted.rs", ""), 1);
    }
}
