//! The invariants that span several parts of [`Replicas`].

use super::Replicas;

impl Replicas {
    pub fn check(&self) {
        self.produces.check();
        self.flushed_produces.check();
        self.markers.check();
        self.deletes.check();
        self.fetches.check();
        self.cleaner.check();
        self.quarantine.check();
        // A stopping broker has handed its logs to workers.
        if self.is_published {
            self.handovers.check(|key| self.get(key).is_some_and(|partition| partition.is_leader()));
            self.check_replicas();
        }
    }

    fn check_replicas(&self) {
        self.check_availability();
        for replica in self.all.values() {
            replica.partition.check();
            replica.partition.log().check();
            let marker = replica.partition.log().producers().first_unreplicated_marker();
            assert!(
                marker.is_none_or(|marker| marker >= replica.partition.high_watermark()),
                "a replicated marker ends its transaction"
            );
            assert!(!self.offline.failed.contains(&replica.dir), "no replica is served from a failed directory");
        }
        let moving = self.all.iter().filter(|(_, replica)| replica.future.is_some()).map(|(key, _)| key);
        assert!(moving.eq(self.futures.due.keys()), "exactly the future replicas are scheduled");
        for (leader, fetcher) in &self.fetchers {
            let follows = |key| self.get(key).is_some_and(|partition| partition.followed_leader() == Some(*leader));
            assert!(fetcher.partitions().all(follows), "a fetcher has only the followers of its leader");
        }
        let followers =
            self.all.iter().filter(|(key, r)| r.partition.followed_leader().is_some() && self.may_fetch(**key));
        let fetched: usize = self.fetchers.values().map(|fetcher| fetcher.partitions().count()).sum();
        assert_eq!(fetched, followers.count(), "each follower that may fetch is in a fetcher");
    }
}
