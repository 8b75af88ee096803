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

impl Cluster {
    fn next_producer_id(&mut self, id: i32) -> i64 {
        let request = InitProducerIdRequest { transactional_id: None, ..Default::default() };
        let bytes = self.ask(id, ApiKey::InitProducerId, 5, &request);
        let (_, response) = decode_response::<InitProducerIdRequest<'_>>(&bytes, 5).expect("decodes");
        assert_eq!(response.error_code, 0);
        response.producer_id
    }

    /// Restarts the node once it has written its checkpoints, on the metadata of `copy` if there is one. Returns its old disk.
    fn restart_on_metadata(&mut self, id: i32, copy: Option<&MemDisk>) -> MemDisk {
        self.run(10_000);
        self.kill(id);
        let before = self.members[&id].disk.copy();
        copy.inspect(|copy| self.put_back(id, Path::new("/data/__cluster_metadata-0"), copy));
        self.start(id);
        self.run(15_000);
        self.run_until_ready();
        before
    }
}

#[test]
fn producer_ids_jump_after_a_start_on_older_metadata_or_another_history() {
    let mut cluster = Cluster::new(1);
    cluster.run_until_ready();
    cluster.create_topic(1, "t", 1, 1);
    assert_eq!(cluster.next_producer_id(1), 0);
    let older = cluster.restart_on_metadata(1, None);
    assert_eq!(cluster.next_producer_id(1), 1_000);
    // The current copy becomes longer than the older one will ever be.
    (0..3).for_each(|_| drop(cluster.restart_on_metadata(1, None)));
    let current = cluster.restart_on_metadata(1, Some(&older));
    let interim = cluster.next_producer_id(1);
    assert!(interim > 1_000_000_000, "{interim}");
    cluster.restart_on_metadata(1, Some(&current));
    let last = cluster.next_producer_id(1);
    assert!(last > interim + 1_000, "{last} follows {interim}");
}

#[test]
fn a_broker_drops_its_producer_ids_when_another_one_reports_lost_metadata() {
    let mut cluster = Cluster::new(3);
    cluster.run_until_ready();
    cluster.create_topic(1, "t", 1, 3);
    assert_eq!(cluster.next_producer_id(1), 0);
    cluster.restart_on_metadata(3, Some(&MemDisk::new()));
    assert!(cluster.next_producer_id(1) > 1_000_000_000);
}

#[test]
fn a_stray_that_is_renamed_by_hand_keeps_its_log_start() {
    let mut cluster = Cluster::new(1);
    cluster.run_until_ready();
    let topic = cluster.create_topic(1, "t", 1, 1);
    ["a", "b"].iter().for_each(|value| assert_eq!(cluster.produce(1, topic, value).0, ErrorCode::None));
    assert_eq!(cluster.delete_records(1, "t", 1), (ErrorCode::None, 1));
    cluster.run(10_000);
    cluster.kill(1);
    let disk = &cluster.members[&1].disk;
    disk.put("/data/log-start-offset-checkpoint", b"0\n0\n");
    disk.put("/data/t-0/zwirn-stray-start", b"1\n");
    cluster.start(1);
    cluster.run(15_000);
    assert_eq!(cluster.fetch(1, topic, 0).0, ErrorCode::OffsetOutOfRange);
}
