//! A consumer group member that uses the protocol selected by `group.protocol`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use super::ClientError;
use super::consumer::{Consumer, TopicPartition};
use super::groups::Committer;
use super::member::{ClassicMember, MemberConfig};
use super::new_member::NewMember;

const HEARTBEAT_CHECK: Duration = Duration::from_millis(100);

pub enum Member {
    Classic(Box<ClassicMember>),
    New(Box<NewMember>),
}

impl Member {
    pub fn new(config: MemberConfig) -> Member {
        match config.new_protocol {
            true => Member::New(Box::new(NewMember::new(config))),
            false => Member::Classic(Box::new(ClassicMember::new(config))),
        }
    }

    /// Sets the subscription.
    pub fn subscribe(&mut self, topics: BTreeSet<String>, consumer: &mut Consumer) {
        match self {
            Member::Classic(member) => member.subscribe(topics, consumer),
            Member::New(member) => member.subscribe(topics),
        }
    }

    /// Returns the topics whose metadata this member must track as the leader of a classic group.
    pub fn watched(&self) -> Vec<&str> {
        match self {
            Member::Classic(member) => member.watched().collect(),
            Member::New(_) => vec![],
        }
    }

    /// Called after a metadata refresh.
    pub fn check_partitions(&mut self, consumer: &mut Consumer) {
        if let Member::Classic(member) = self {
            member.check_partitions(consumer);
        }
    }

    /// Advances the membership and returns whether there may be partitions to fetch.
    pub fn turn(&mut self, consumer: &mut Consumer) -> Result<bool, ClientError> {
        match self {
            Member::Classic(member) => member.turn(consumer),
            Member::New(member) => member.turn(consumer),
        }
    }

    /// Runs `work`, and sends heartbeats from another thread if it takes long. As in Kafka, they end after `poll_interval_max`.
    pub fn keep_session_during<T>(
        &mut self,
        consumer: &mut Consumer,
        poll_interval_max: Duration,
        work: impl FnOnce() -> T,
    ) -> T {
        let (began, (working, done)) = (Instant::now(), mpsc::channel::<()>());
        std::thread::scope(|scope| {
            scope.spawn(move || {
                while done.recv_timeout(HEARTBEAT_CHECK) == Err(RecvTimeoutError::Timeout) {
                    if began.elapsed() > poll_interval_max {
                        let text = "The output has blocked for longer than max.poll.interval.ms. The member stops its \
                                    heartbeats, so the group may deliver its latest records again.";
                        return consumer.client.warn(text);
                    }
                    match self {
                        Member::Classic(member) => member.keep_session(consumer),
                        Member::New(member) => member.keep_session(consumer),
                    }
                }
            });
            let _working = working;
            work()
        })
    }

    /// Returns whether the member waits for its coordinator or for a rebalance.
    pub fn is_joining(&self) -> bool {
        match self {
            Member::Classic(member) => member.is_joining(),
            Member::New(member) => member.is_joining(),
        }
    }

    fn committer(&self) -> Committer<'_> {
        match self {
            Member::Classic(member) => member.committer(),
            Member::New(member) => member.committer(),
        }
    }

    /// Commits these offsets as this member and returns the first partition error.
    pub fn commit(
        &self,
        group: &str,
        offsets: BTreeMap<TopicPartition, i64>,
        consumer: &mut Consumer,
    ) -> Result<(), ClientError> {
        let offsets = consumer.with_epochs(offsets);
        consumer.client.commit(group, &self.committer(), &offsets)?.into_values().collect()
    }

    /// Leaves the group, so that the other members need not wait for the session timeout.
    pub fn leave(&mut self, consumer: &mut Consumer) {
        match self {
            Member::Classic(member) => member.leave(consumer),
            Member::New(member) => member.leave(consumer),
        }
    }
}
