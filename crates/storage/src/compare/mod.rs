//! Compares the committed records of a partition's replicas (docs/repair.md), for the scrub and for `zwirn verify`.
//!
//! A [`Digest`] lists the fingerprints of a range of one replica. A broker computes it from its segments ([`DigestRead`]),
//! and the tool from a fetch response ([`DigestBuilder`]). A [`Comparison`] says which digest it needs next and does no I/O.

mod comparison;
mod digest;
mod keys;
mod messages;
mod read;
mod report;
#[cfg(test)]
mod tests;

pub use comparison::{Comparison, ComparisonPlan};
pub use digest::{DamagedBatch, Digest, DigestBuilder, DigestQuery, Granularity};
pub use messages::{DigestRefusal, DigestRequest};
pub use read::DigestRead;
pub use report::{Difference, DifferenceKind, Report, UnreadRange};
