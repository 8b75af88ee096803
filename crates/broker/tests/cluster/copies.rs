//! Directories that are restored from an older copy without a reboot.

use super::*;

impl Cluster {
    /// Restores a stopped node's partition from `copy`.
    fn put_back(&self, id: i32, partition: &Path, copy: &MemDisk) {
        let disk = &self.members[&id].disk;
        disk.remove_dir_all(partition).expect("memory");
        disk.create_dir_all(partition).expect("memory");
        for path in copy.paths().iter().filter(|path| path.starts_with(partition)) {
            let file = disk.open(path, storage::OpenMode::Truncate(storage::disposal::TEST_PERMIT)).expect("memory");
            let bytes = copy.read(path).expect("memory");
            file.write_at(&mut [std::io::IoSlice::new(&bytes)], 0).expect("memory");
        }
    }
}

#[test]
fn an_older_copy_of_a_partition_does_not_lead() {
    for is_put_back in [false, true] {
        let mut cluster = Cluster::new(3);
        cluster.run_until_ready();
        let topic = cluster.create_topic_with(1, "t", 1, 3, &[("min.insync.replicas", "2")]);
        cluster.run(100);
        let replicas = cluster.partition(topic, 0).replicas;
        let [first, second, third] = replicas[..] else { panic!("three replicas, not {replicas:?}") };
        assert_eq!((cluster.leader(topic), cluster.produce(first, topic, "a")), (first, (ErrorCode::None, 0)));
        cluster.run(1_000);
        let copy = cluster.members[&second].disk.copy();
        assert_eq!(cluster.produce(first, topic, "b"), (ErrorCode::None, 1));
        [first, second, third].iter().for_each(|id| cluster.kill(*id));
        if is_put_back {
            cluster.put_back(second, Path::new("/data/t-0"), &copy);
        }
        [second, third].iter().for_each(|id| cluster.start(*id));
        cluster.run(15_000);
        let partition = cluster.partition(topic, 0);
        // If the intact replica returns first, it has briefly left the ISR, and the controller must assume that the
        // others went on without it. Then only the first replica can lead.
        let may_lead = if is_put_back { [third, -1] } else { [third, second] };
        let is_whole = may_lead.contains(&partition.leader);
        assert!(is_whole, "of {replicas:?} {first} is down, {second} put back: {is_put_back}, {partition:?}");
        cluster.start(first);
        cluster.run_until_ready();
        cluster.run(1_000);
        let leader = cluster.leader(topic);
        assert_eq!(cluster.fetch(leader, topic, 0), (ErrorCode::None, vec!["a".to_owned(), "b".to_owned()]));
        assert_eq!(cluster.partition(topic, 0).isr.len(), 3);
    }
}
