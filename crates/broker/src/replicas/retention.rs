//! Schedules time and size retention.

use metadata::config::TopicConfig;
use replication::PartitionKey;

use super::cold_reads::Continuation;
use super::{Replicas, World};

impl Replicas {
    /// Kafka applies retention to compacted logs whenever its cleaner is idle.
    pub(super) fn apply_retention_to_compacted(&mut self, world: &World<'_>) {
        self.apply_retention(|topic| topic.cleanup_policy.compact && topic.cleanup_policy.delete, world);
    }

    pub(super) fn apply_retention(&mut self, which: impl Fn(&TopicConfig) -> bool, world: &World<'_>) {
        let of_them = self.all.iter().filter(|(_, replica)| which(&replica.topic_config));
        let mut keys: Vec<PartitionKey> = of_them.map(|(key, _)| *key).collect();
        let unread = self.retain_later(&keys, world);
        keys.retain(|key| unread.binary_search(key).is_err());
        self.retain(&keys, world);
    }

    /// Has a worker read the oldest segments whose age must be confirmed. Returns their logs, in order.
    fn retain_later(&mut self, keys: &[PartitionKey], world: &World<'_>) -> Vec<PartitionKey> {
        let unread = |key: &PartitionKey| Some((*key, self.get_mut(*key)?.log_mut().cold_retention(world.now)?));
        let reads: Vec<_> = keys.iter().filter_map(unread).collect();
        let later = reads.iter().map(|(key, _)| *key).collect();
        // Each log has its own operation, so that none waits for another's disk.
        for read in reads {
            self.read_first(vec![read], Continuation::Retention, world.now);
        }
        later
    }

    pub(super) fn retain(&mut self, keys: &[PartitionKey], world: &World<'_>) {
        let mut changed = Vec::new();
        let mut failed = Vec::new();
        let quarantined = self.first_unexpired_in_quarantine(world);
        for key in keys {
            let Some(replica) = self.all.get_mut(key) else { continue };
            // The cleaner is using the files. The next check covers this log.
            if replica.partition.log().is_being_cleaned() {
                continue;
            }
            let high_watermark = replica.partition.high_watermark();
            match replica.partition.log_mut().apply_retention(high_watermark, quarantined.get(key).copied(), world.now)
            {
                Ok(true) => changed.push(*key),
                Ok(false) => {}
                Err(error) => failed.push(error),
            }
        }
        self.touched.extend(&changed);
        self.handle_failures(failed, world);
        // The next segment may have expired too.
        self.retain_later(&changed, world);
    }
}
