//! Log compaction, which keeps only the latest record of each key (`LogCleaner`, `Cleaner`).
//!
//! A pass reads the log's dirty section into an [`OffsetMap`](map::OffsetMap). It then rewrites the
//! segments from the log's start, group by group, without the records that have a later offset in
//! the map. [`Log::cleanable`] decides whether a pass is due, and [`Log::begin_cleaning`] creates a
//! [`CleanWork`], which runs on a thread that may block. It opens only sealed segments, by name,
//! and shares nothing with the log but a cancellation flag. After each group the log's owner swaps
//! in the new segment ([`Log::swap_in`]) and runs the work again, until it has finished.
//!
//! The file names are Kafka's, so either broker can finish a pass in which the other was killed. A
//! `.cleaned` file is incomplete and is deleted. A `.swap` file is complete and replaces its
//! originals.

mod aborts;
mod filter;
mod log;
mod map;
mod reader;
mod transactions;
mod work;

#[cfg(test)]
mod tests;

pub use log::Cleanable;
pub use reader::DamagedSegment;
pub use work::{CleanLimits, CleanStats, CleanStep, CleanWork, RewrittenGroup};
