//! Controlled shutdown: followers catch up, leaderships move away, workers close the logs, the quorum hands over, and
//! the directories get their clean-shutdown markers. The node responds throughout, but rejects clients once the logs
//! are closing.

use chronicle::EventKind;
use protocol::time::Now;
use storage::FlushWork;

use super::Node;
use super::work::Task;
use crate::effect::Effect;
use crate::quorum;
use crate::registration::lifecycle::State;

/// A stopping leader waits at most this long for its followers to catch up.
const DRAIN_MS: i64 = 1_000;
/// The longest wait for the controller to approve the shutdown. The broker then stops anyway, and the controller
/// detects its death.
const CONTROLLED_SHUTDOWN_MS: i64 = 30_000;
/// Longest wait for another controller to take over.
const QUORUM_SHUTDOWN_MS: i64 = 1_000;
/// A stopping broker gives up after this long without a controller response if no quorum can form.
const NO_QUORUM_WAIT_MS: i64 = 1_000;

/// The stages of a controlled shutdown.
pub(super) enum Shutdown {
    No,
    /// Appends are paused, and the followers fetch what they lack (rule 18).
    Drain {
        until_ms: i64,
    },
    /// The controller moves this broker's leaderships. The broker stops waiting at `until_ms`.
    Broker {
        until_ms: i64,
    },
    /// Replicas take no more writes. Running flushes must finish, because the shutdown is not clean if one fails.
    Flushes,
    /// Workers are closing the logs. Each directory's checkpoints are written next.
    Logs {
        checkpoints: Vec<(usize, FlushWork)>,
    },
    Checkpoints,
    /// The quorum hands over.
    Quorum,
    /// The metadata log takes no more writes and is flushed.
    Metadata,
    /// The directories get their clean-shutdown markers.
    Marks,
    Done,
}

impl Node {
    /// Begins a stop: leaderships move away first, unless `controlled.shutdown.enable` is off, then the logs are closed,
    /// then the quorum hands over. Ends with [`Effect::Stopped`].
    pub fn shutdown(&mut self, now: Now) {
        if !matches!(self.shutdown, Shutdown::No) {
            return;
        }
        self.schedule.require_full_turn();
        let controlled = self.config.controlled_shutdown_enable;
        tracing::info!(node = self.config.node_id.0, controlled, "shutdown begins");
        self.record(EventKind::Stopping { is_controlled: controlled }, now);
        self.shutdown = Shutdown::Broker { until_ms: now.mono_ms };
        if controlled && self.registration.broker().is_some() {
            self.replicas.begin_drain(now);
            self.shutdown = Shutdown::Drain { until_ms: now.mono_ms + DRAIN_MS };
            if self.replicas.poll_drain() {
                self.take_step(now);
            }
        }
    }

    pub(super) fn has_stopped(&self) -> bool {
        matches!(self.shutdown, Shutdown::Done)
    }

    /// Whether the shutdown, if any, has not yet taken the replicas out of service.
    pub(super) fn keeps_replicas(&self) -> bool {
        matches!(self.shutdown, Shutdown::No | Shutdown::Drain { .. } | Shutdown::Broker { .. })
    }

    pub(super) fn shutdown_deadline(&self) -> i64 {
        let until_ms = match self.shutdown {
            Shutdown::Drain { until_ms } => return until_ms,
            Shutdown::Broker { until_ms } => until_ms,
            _ => return i64::MAX,
        };
        let heard_ms = self.registration.broker().map_or(i64::MIN, |broker| broker.heard_ms);
        match self.peers.is_quorum_out_of_reach(self.quorum.raft()) {
            true => until_ms.min(heard_ms.max(until_ms - CONTROLLED_SHUTDOWN_MS) + NO_QUORUM_WAIT_MS + 1),
            false => until_ms,
        }
    }

    /// Advances to the next stage once the current one has finished.
    pub(super) fn poll_shutdown(&mut self, now: Now) {
        while !self.has_failed {
            let is_over = match self.shutdown {
                Shutdown::No | Shutdown::Quorum | Shutdown::Done => false,
                Shutdown::Drain { until_ms } => now.mono_ms >= until_ms || self.replicas.poll_drain(),
                Shutdown::Broker { until_ms } => {
                    let released = self.registration.broker().is_none_or(|broker| broker.state == State::Released);
                    (released && !self.replicas.has_unresolved_batches())
                        || now.mono_ms >= until_ms
                        || self.has_lost_quorum(now)
                }
                // The quorum keeps running during these stages.
                Shutdown::Flushes | Shutdown::Logs { .. } | Shutdown::Checkpoints => {
                    !self.tasks.is_flushing_replicas() && !self.replicas.dirs().is_writing()
                }
                Shutdown::Metadata | Shutdown::Marks => self.tasks.is_disk_idle() && !self.replicas.dirs().is_writing(),
            };
            if !is_over {
                return;
            }
            self.take_step(now);
        }
    }

    fn take_step(&mut self, now: Now) {
        self.shutdown = match std::mem::replace(&mut self.shutdown, Shutdown::No) {
            Shutdown::Drain { .. } => {
                self.registration.broker_mut().into_iter().for_each(|broker| broker.begin_shutdown());
                Shutdown::Broker { until_ms: now.mono_ms + CONTROLLED_SHUTDOWN_MS }
            }
            Shutdown::Broker { .. } => {
                self.coordinators.end_service(&world!(self, now));
                self.settle_coordinators(now);
                self.replicas.end_service();
                self.shares.end_service();
                self.drive_shares(now);
                self.poll_holds(now);
                self.settle_outcomes(now);
                Shutdown::Flushes
            }
            Shutdown::Flushes => {
                let is_broker = self.registration.broker().is_some();
                let checkpoints = if is_broker { self.replicas.close_logs(&world!(self, now)) } else { Vec::new() };
                self.settle_outcomes(now);
                Shutdown::Logs { checkpoints }
            }
            Shutdown::Logs { checkpoints } => {
                self.replicas.write_last_checkpoints(checkpoints);
                self.settle_outcomes(now);
                Shutdown::Checkpoints
            }
            Shutdown::Checkpoints => {
                tracing::info!("logs are closed");
                self.shutdown = Shutdown::Quorum;
                self.quorum.shutdown(QUORUM_SHUTDOWN_MS, now);
                // The quorum may have finished its shutdown already.
                self.drive_quorum(now);
                return;
            }
            Shutdown::Metadata => match self.quorum.flush_rest() {
                Ok(Some(work)) => {
                    self.flush(Task::Quorum(quorum::FlushOf::Log), work, now);
                    Shutdown::Metadata
                }
                Ok(None) => {
                    self.replicas.write_marks(&world!(self, now));
                    self.settle_outcomes(now);
                    Shutdown::Marks
                }
                Err(error) => return self.fail(format!("cannot flush the metadata log: {error}")),
            },
            Shutdown::Marks => {
                tracing::info!(node = self.config.node_id.0, "stopped");
                self.effects.get_mut().push(Effect::Stopped);
                Shutdown::Done
            }
            same @ (Shutdown::No | Shutdown::Quorum | Shutdown::Done) => same,
        }
    }

    /// When all nodes of a cluster stop, the last ones have no quorum left that could release them.
    fn has_lost_quorum(&self, now: Now) -> bool {
        let Shutdown::Broker { until_ms } = self.shutdown else { return false };
        let asked_ms = until_ms - CONTROLLED_SHUTDOWN_MS;
        let heard_ms = self.registration.broker().map_or(i64::MIN, |broker| broker.heard_ms);
        now.mono_ms - heard_ms.max(asked_ms) > NO_QUORUM_WAIT_MS
            && self.peers.is_quorum_out_of_reach(self.quorum.raft())
    }

    pub(super) fn on_quorum_shut_down(&mut self) {
        if matches!(self.shutdown, Shutdown::Quorum) {
            self.shutdown = Shutdown::Metadata;
        }
    }
}
