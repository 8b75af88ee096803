//! Fuzz targets for all code that reads from a socket or a disk. No input may cause a panic or an
//! endless loop, or take more memory than its target's bound.
//!
//! A target is a function of bytes. libFuzzer calls it (`cargo xtask fuzz`, the crate in `fuzz/`).
//! A test that runs on any toolchain also calls it, with the earlier findings in `fuzz/regressions`
//! and with mutations of the seeds.

mod answers;
mod codec;
mod digests;
mod dump;
#[cfg(test)]
mod footprints;
mod frames;
mod golden;
mod groups;
mod handshakes;
mod input;
mod kerberos;
mod keys;
mod memory;
mod metadata_records;
pub mod mutate;
mod node_files;
mod partition_files;
mod patterns;
mod properties;
mod records;
mod remote_objects;
mod schemas;
mod tokens;
mod world;

pub use memory::{Bound, Usage, measure};

pub struct Target {
    pub name: &'static str,
    pub about: &'static str,
    /// Panics on a failure.
    pub run: fn(&[u8]),
    /// Valid or nearly valid inputs to start from.
    pub seeds: fn() -> Vec<Vec<u8>>,
}

const fn target(name: &'static str, about: &'static str, run: fn(&[u8]), seeds: fn() -> Vec<Vec<u8>>) -> Target {
    Target { name, about, run, seeds }
}

pub const TARGETS: &[Target] = &[
    target("codec", "one message of any kind and version", codec::run, codec::seeds),
    target("records", "record batches from producers and from files", records::run, records::seeds),
    target("metadata", "records of the metadata log", metadata_records::run, metadata_records::seeds),
    target("frames", "requests to a node, on both listeners", frames::run, frames::seeds),
    target("answers", "responses from other nodes", answers::run, answers::seeds),
    target(
        "partition-files",
        "the files of a partition, opened and used",
        partition_files::run,
        partition_files::seeds,
    ),
    target("node-files", "the files that a node starts from", node_files::run, node_files::seeds),
    target("groups", "the records of a partition of __consumer_offsets", groups::run, groups::seeds),
    target("share-state", "the records of __share_group_state", groups::run_share_state, groups::share_state_seeds),
    target("digests", "the digests of other replicas, compared", digests::run, digests::seeds),
    target("remote-objects", "the objects of a remote segment", remote_objects::run, remote_objects::seeds),
    target("patterns", "subscription patterns", patterns::run, patterns::seeds),
    target("properties", "server.properties", properties::run, properties::seeds),
    target("handshakes", "the first bytes on a TLS listener", handshakes::run, handshakes::seeds),
    target("keys", "key stores and trust stores", keys::run, keys::seeds),
    target("tokens", "OAUTHBEARER logins", tokens::run, tokens::seeds),
    target(
        "kerberos",
        "Kerberos principals, their mapping rules and the security layer negotiation",
        kerberos::run,
        kerberos::seeds,
    ),
    target("schemas", "the page's schemas and the records that it parses", schemas::run, schemas::seeds),
    target("dump", "dump-log on any file", dump::run, dump::seeds),
];

pub fn find(name: &str) -> Option<&'static Target> {
    TARGETS.iter().find(|target| target.name == name)
}
