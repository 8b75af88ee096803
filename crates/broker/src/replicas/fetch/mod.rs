//! Serves fetches. A request is applied to its session (`fetch_sessions.rs`) and planned (`fetch_plan.rs`). It may wait in the
//! purgatory or for a disk (`cold_reads.rs`), and is then read (`reading.rs`).

pub(super) mod cold_reads;
pub(super) mod fetch_plan;
pub(super) mod read_queue;
pub(super) mod reading;
mod session_update;
pub(super) mod sessions;
pub(super) mod share_reads;
