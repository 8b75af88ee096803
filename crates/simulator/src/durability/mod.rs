//! Tests of what happens to records when files are damaged and processes crash in the middle of file operations.
//!
//! All suites drive real nodes on disks in memory, through the Kafka protocol alone ([`rig`]). [`pairs`] compares the outcome
//! with a model of what clients see, and the others with a ledger of acknowledged records ([`ledger`]). Each case has a name,
//! and `--case TEXT` runs those that contain it.

mod crashes;
pub mod damage;
mod histories;
mod ledger;
mod matrix;
mod mirrors;
mod pairs;
mod quorum;
pub mod rig;
mod tiered;
mod unclean;
mod workload;

/// A callback that receives each case with its name, and decides whether to run it.
pub type Cases<'a> = dyn FnMut(&str, &dyn Fn() -> Result<(), String>) + 'a;

#[derive(Clone, Copy)]
pub enum Suite {
    DamageMatrix,
    DamagePairs,
    QuorumFaults,
    CrashPoints,
    /// Runs this many seeds.
    Histories(u64),
    /// Runs this many seeds.
    UncleanElections(u64),
    /// Runs this many seeds.
    TieredDamage(u64),
    /// Runs the named cases, and this many seeds.
    Mirrors(u64),
}

/// Only the mirrors count from `first_seed`.
pub fn run(suite: Suite, first_seed: u64, cases: &mut Cases<'_>) {
    match suite {
        Suite::DamageMatrix => matrix::run(cases),
        Suite::DamagePairs => pairs::run(cases),
        Suite::QuorumFaults => quorum::run(cases),
        Suite::Mirrors(count) => mirrors::run(first_seed..first_seed + count, cases),
        Suite::CrashPoints => crashes::run(cases),
        Suite::UncleanElections(count) => {
            (1..=count).for_each(|seed| cases(&format!("elections {seed}:"), &|| unclean::run(seed)))
        }
        Suite::TieredDamage(count) => {
            (1..=count).for_each(|seed| cases(&format!("tiered {seed}:"), &|| tiered::run(seed)));
            (1..=count).for_each(|seed| cases(&format!("compacted {seed}:"), &|| tiered::compacted::run(seed)))
        }
        Suite::Histories(count) => {
            (1..=count).for_each(|seed| cases(&format!("history {seed}:"), &|| histories::run(seed)))
        }
    }
}
