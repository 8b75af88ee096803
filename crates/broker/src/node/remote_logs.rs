//! Connects tiered storage with its workers, the replicas and the other brokers.

use std::sync::Arc;

use protocol::time::Now;
use remote::SegmentStore;

use super::Node;
use super::outbound::Pending;
use super::work::Task;
use crate::effect::{Job, Work};
use crate::links::Purpose;
use crate::remote_logs::Outcome;

impl Node {
    /// The driver of a broker with tiered storage calls this before the first turn.
    pub fn set_remote_store(&mut self, store: Arc<SegmentStore>) {
        self.remote_logs.set_store(store);
    }

    /// Returns whether there was any work.
    pub(super) fn drive_remote_logs(&mut self, now: Now) -> bool {
        let outcomes = self.remote_logs.drive(&mut self.replicas, &world!(self, now));
        for outcome in outcomes {
            match outcome {
                Outcome::Run(of, job) => {
                    let store = self.remote_logs.store().expect("only a broker with a store has jobs").clone();
                    self.run(Task::RemoteLogs(of), Work::Job(Job::Remote(store, Box::new(job))), now);
                }
                Outcome::Ask { broker, purpose, request } => {
                    let pending = (Pending::RemoteLogs(purpose), self.config.request_timeout_ms);
                    self.ask_broker(broker, Purpose::RemoteLogs, request, pending, now);
                }
                Outcome::CreateMetadataTopic => {
                    self.topic_creation.request(vec![tiering::METADATA_TOPIC.to_owned()], &self.config);
                    self.send_topic_creations(now);
                }
                Outcome::Fail(message) => self.fail(message),
            }
        }
        self.settle_outcomes(now);
        // A step may have changed a log. Further partitions wait for the next turn, so that clients come between.
        self.remote_logs.next_deadline() > now.mono_ms
    }
}
