//! Announces that the node has started, and shuts it down at a signal.

use broker::Node;

use crate::clock;
use crate::signals::{self, SignalAction, Signals};
use crate::supervisor::Supervisor;

/// The loop checks the node's status this often until the node is ready.
const START_POLL_MS: i64 = 10;

pub struct Lifecycle {
    signals: Signals,
    supervisor: Supervisor,
    started_ms: i64,
    /// The time of the next check for readiness, or `i64::MAX` once the node has been ready.
    status_at_ms: i64,
    is_shutting_down: bool,
}

impl Lifecycle {
    pub fn new(signals: Signals, supervisor: Supervisor, started_ms: i64) -> Lifecycle {
        Lifecycle { signals, supervisor, started_ms, status_at_ms: started_ms, is_shutting_down: false }
    }

    pub fn is_starting(&self) -> bool {
        self.status_at_ms != i64::MAX
    }

    pub fn is_shutting_down(&self) -> bool {
        self.is_shutting_down
    }

    pub fn uptime_ms(&self, now_ms: i64) -> i64 {
        now_ms - self.started_ms
    }

    pub fn next_deadline(&self) -> i64 {
        self.status_at_ms
    }

    pub fn maybe_announce_start(&mut self, node: &Node) {
        let now_ms = if self.status_at_ms == i64::MAX { return } else { clock::mono_ms() };
        if now_ms < self.status_at_ms {
            return;
        }
        self.status_at_ms = now_ms + START_POLL_MS;
        if node.status().is_ready() {
            self.status_at_ms = i64::MAX;
            self.supervisor.ready();
            let ms = self.uptime_ms(now_ms);
            // Test harnesses wait for this line in Kafka's wording.
            let node = node.config().node_id;
            tracing::info!(target: "kafka.server.KafkaRaftServer", ms, "[KafkaRaftServer nodeId={node}] Kafka Server started");
            // Older harnesses wait for the line of Kafka's ZooKeeper releases.
            tracing::info!(target: "kafka.server.KafkaServer", "[KafkaServer id={node}] started");
        }
    }

    pub fn on_signal(&mut self, node: &mut Node) {
        for asked in self.signals.take() {
            match asked {
                SignalAction::Stop(signal) if self.is_shutting_down => {
                    tracing::info!(
                        "{signal} received again: the node is still shutting down; kill -9 would force an unclean shutdown"
                    );
                }
                SignalAction::Stop(signal) => {
                    self.is_shutting_down = true;
                    self.supervisor.stopping();
                    tracing::info!("Terminating process due to signal {signal}: shutting down");
                    node.shutdown(clock::now());
                }
                SignalAction::Threads => signals::log_threads(),
            }
        }
    }
}
