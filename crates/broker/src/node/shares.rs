//! Connects the share partitions with their clients, the share coordinator's client and the leaders of dead-letter topics.

use protocol::time::Now;

use super::Node;
use super::outbound::Pending;
use super::work::Task;
use crate::effect::{Job, Work};
use crate::handlers::share_fetch;
use crate::links::{Outgoing, Purpose};
use crate::share_partitions::{Outcome, PRODUCE_TIMEOUT_MS};

impl Node {
    /// Returns whether there was any work.
    pub(super) fn drive_shares(&mut self, now: Now) -> bool {
        for conn in self.gateway.take_closed_share_consumers() {
            self.shares.on_connection_closed(conn);
        }
        let outcomes = self.shares.drive(&mut self.replicas, &world!(self, now));
        let busy = !outcomes.is_empty();
        for outcome in outcomes {
            match outcome {
                Outcome::Respond(response) => {
                    let to = response.route.reply;
                    let (shares, replicas, gateway) = (&mut self.shares, &mut self.replicas, &mut self.gateway);
                    let reply = share_fetch::respond(response, &world!(self, now), shares, replicas, gateway);
                    self.reply(to, reply);
                }
                Outcome::ReadState { id, key, leader_epoch, log } => {
                    self.coordinators.read_share_state(id, key, leader_epoch, log)
                }
                Outcome::WriteState { id, key, write } => self.coordinators.write_share_state(id, key, write),
                Outcome::Encode { id, work } => {
                    self.run(Task::DeadLetters(id), Work::Job(Job::EncodeDeadLetters(work)), now)
                }
                Outcome::Produce { id, broker, partition, request } => {
                    let pending = (Pending::DeadLetters(id, partition), 2 * i64::from(PRODUCE_TIMEOUT_MS));
                    self.ask_broker(broker, Purpose::DeadLetters, Outgoing::new(request), pending, now)
                }
                Outcome::CreateDeadLetterTopic(client, name) => {
                    self.topic_creation.request_dead_letter_topic(client, name);
                    self.send_topic_creations(now);
                }
                Outcome::Limited { conn, action, limit } => self.gateway.report_limit(conn, action, limit, now),
                Outcome::Event(what) => self.record(what, now),
            }
        }
        // The share partitions may have asked for reads.
        self.settle_outcomes(now) | busy
    }
}
