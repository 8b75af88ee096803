//! Fuzzes subscription patterns, which any client may send. A pattern must be rejected or matched
//! in bounded time and memory.

use coordinator::Pattern;

use crate::memory::Bound;

/// The automaton may take 4 MB, and its cache of transitions as much again.
const BOUND: Bound = Bound { base: 24 << 20, per_byte: 1024 };
const TOPICS: [&str; 6] =
    ["orders.eu", "K9", "a", "__consumer_offsets", "aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaab", "a-b_c"];

pub fn run(data: &[u8]) {
    let pattern = String::from_utf8_lossy(data);
    BOUND.enforce(pattern.len(), || {
        if let Ok(pattern) = Pattern::compile(&pattern) {
            pattern.matching(TOPICS.into_iter());
        }
    });
}

pub fn seeds() -> Vec<Vec<u8>> {
    let seeds = [
        r"(orders|pay)\.(eu|us)-[0-9]{1,3}",
        r"(?i:[\pL--.]+)(?P<n>\x{6f}|\157)*?",
        r"[^[:alpha:]\d\P{^Lu}]{2,}\b.\B$",
        r"\Qa.b\E+((a{1,50}b?){1,50}|c{0,1000}){3}",
    ];
    seeds.map(|seed| seed.as_bytes().to_vec()).into()
}
