//! Truncations of followers' logs. A worker gets the whole log, and the replica is out of service until it returns.

use std::io;

use chronicle::EventKind;
use protocol::PartitionKey;
use storage::disposal::Deletion;
use storage::quarantine::Reason;
use storage::{StorageError, Truncation, TruncationWork};

use crate::effect::Job;
use crate::replicas::table::PendingTruncation;
use crate::replicas::{FlushOf, Outcome, Replicas, Task, World};

impl Replicas {
    /// Begins to truncate a follower's log. The follower fetches again afterwards. If a worker has to fill the quarantine
    /// first, the follower asks its leader again, and the answer leads here once more.
    pub(in crate::replicas) fn truncate(&mut self, key: PartitionKey, truncation: Truncation, world: &World<'_>) {
        let is_patching = self.range_repairs.is_patching(key);
        let Some(replica) = self.table.get_mut(key).filter(|replica| !replica.is_quarantining() && !is_patching) else {
            return;
        };
        let log = replica.partition.log_mut();
        let before = PendingTruncation {
            truncation,
            end: log.end_offset(),
            recovery_point: log.recovery_point(),
            epoch: log.latest_epoch(),
            flushed: None,
        };
        let mut work = log.begin_truncation(truncation, world.now);
        // Dropping an epoch without records needs no disk. The work of a move must find its replica at any time.
        let is_immediate = matches!(truncation, Truncation::To(to, _) if to >= before.end) || replica.future.is_some();
        if is_immediate {
            work.run();
            return self.finish_truncation(key, *work, &before, world);
        }
        self.fetchers.remove_everywhere(key);
        // A new topic with this name has to wait for the log's directory.
        self.new.reserve_name((replica.partition.topic.clone(), key.partition), replica.dir());
        self.table.lend(key, before);
        self.outcomes.push(Outcome::Run(Task::Truncate(key), Job::Truncate(work)));
    }

    /// Puts the replica back into service, and applies what has happened to it meanwhile.
    pub(in crate::replicas) fn on_truncated(&mut self, key: PartitionKey, work: TruncationWork, world: &World<'_>) {
        let before = self.table.take_back(key);
        let replica = self.table.get_mut(key).expect("it is back");
        let (name, dir) = ((replica.partition.topic.clone(), key.partition), replica.dir());
        self.new.release_name(&name);
        self.checkpoints.resume(dir, world.now);
        let leader = replica.partition.followed_leader();
        self.fetchers.sync(key, &self.table);
        if let Some(leader) = leader {
            self.fetchers.back_off(leader, key, world.now.mono_ms + world.config.replica_fetch_backoff_ms);
        }
        self.finish_truncation(key, work, &before, world);
        if let Some((upto, result)) = before.flushed {
            self.on_partition_flushed(key, upto, result, world);
        }
        if !self.dirs.is_online(dir) {
            self.detach_replica(key);
            self.table.set_offline(key);
        }
        if !self.is_published {
            return;
        }
        if world.image.partition(key.topic_id, key.partition).is_none() {
            self.remove_replica(key, Deletion::TopicDeleted, world);
        }
        self.configure_replicas([key], world);
        self.apply_partitions(world.image.partition_key(&name.0, name.1), world);
        self.make_logs(world);
    }

    fn finish_truncation(
        &mut self,
        key: PartitionKey,
        work: TruncationWork,
        before: &PendingTruncation,
        world: &World<'_>,
    ) {
        let replica = self.table.get_mut(key).expect("the caller has it");
        let reason = if let Truncation::To(_, reason) = before.truncation { Some(reason) } else { None };
        let result = replica.partition.log_mut().end_truncation(work);
        let entries = replica.partition.log_mut().take_quarantined();
        let (from, to) = (before.end, replica.partition.log().end_offset());
        let has_moved = to != from || replica.partition.log().latest_epoch() != before.epoch;
        replica.partition.on_truncated(reason == Some(Reason::LostByLeader) && to < from);
        let is_repeated = replica.note_truncation(from, to);
        if to != from && reason != Some(Reason::Damaged) {
            let (topic, leader) = (replica.partition.topic.clone(), replica.partition.leader().unwrap_or(-1));
            self.outcomes.push(Outcome::Event(EventKind::Truncated {
                topic,
                partition: key.partition,
                from,
                to,
                leader,
            }));
        }
        match result {
            Ok(Some(work)) => {
                replica.set_quarantining(true);
                self.flush(FlushOf::Quarantine(key), work);
            }
            // An immediate fetch would get the same response if nothing, or the same records as before, was truncated.
            Ok(None) if has_moved && !is_repeated => self.fetchers.sync(key, &self.table),
            Ok(None) => {}
            Err(error) => self.storage_failed(error, world),
        }
        self.on_quarantined(entries, world);
        self.purgatory.touch(key);
        if to < before.recovery_point {
            // The recovery point on disk is too high now.
            self.checkpoints.hurry(world.now);
        }
    }

    pub(in crate::replicas) fn on_truncation_prepared(
        &mut self,
        key: PartitionKey,
        result: io::Result<()>,
        world: &World<'_>,
    ) {
        let Some(replica) = self.table.get_mut(key).filter(|_| self.is_published) else { return };
        replica.set_quarantining(false);
        let log = replica.partition.log_mut();
        match result {
            Ok(()) => self.fetchers.sync(key, &self.table),
            // Retention or compaction may have removed a segment meanwhile. The follower tries again after its backoff.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                if !log.forget_missing_segments() {
                    return;
                }
            }
            Err(error) => return self.failures.push(StorageError { path: log.dir().to_owned(), error }),
        }
        self.check_damage(key, world);
    }
}
