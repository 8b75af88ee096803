//! The comparison of replicas in the background and after a repair.

use std::path::PathBuf;

use broker::ScrubStatus;
use protocol::records::{CRC_AT, crc32c};

use super::recorder::topic as about;
use super::*;

/// Each batch has one record of this size, and a segment has four batches.
const BATCH_BYTES: usize = 70;
const COMPACTED: [(&str, &str); 3] =
    [("cleanup.policy", "compact"), ("min.cleanable.dirty.ratio", "0.01"), ("delete.retention.ms", "1000")];

/// Topic `t` has three replicas and twelve records with distinct keys.
fn start(settings: &str, configs: &[(&'static str, &'static str)]) -> (Cluster, Uuid) {
    let mut cluster = Cluster::configured(3, &["/data"], &|_| {}, settings);
    cluster.run_until_ready();
    let topic = cluster.create_topic_with(1, "t", 1, 3, &[&[("internal.segment.bytes", "300")], configs].concat());
    cluster.run(500);
    for number in 0..12 {
        let (leader, value) = (cluster.leader(topic), format!("{number:x}"));
        assert_eq!(cluster.produce_with(leader, topic, Some(&value), &value).0, ErrorCode::None);
    }
    cluster.run(1_000);
    (cluster, topic)
}

fn file(base: usize, suffix: &str) -> PathBuf {
    PathBuf::from(format!("/data/t-0/{base:020}.{suffix}"))
}

/// Changes the value at an offset and gives its batch a valid checksum. A second call undoes that.
fn forge(cluster: &Cluster, id: i32, offset: usize) {
    let (disk, path, at) = (&cluster.members[&id].disk, file(offset / 4 * 4, "log"), offset % 4 * BATCH_BYTES);
    disk.flip_bits(&path, at + BATCH_BYTES - 2, 1);
    let batch = &disk.read(&path).expect("it exists")[at..at + BATCH_BYTES];
    for (index, byte) in crc32c(&batch[CRC_AT + 4..]).to_be_bytes().into_iter().enumerate() {
        disk.flip_bits(&path, at + CRC_AT + index, byte ^ batch[CRC_AT + index]);
    }
}

/// Sums a figure over the running brokers.
fn total(cluster: &Cluster, figure: fn(ScrubStatus) -> u64) -> u64 {
    let nodes = cluster.members.values().filter_map(|member| member.node.as_ref());
    nodes.filter_map(|node| node.status().broker).map(|broker| figure(broker.scrub)).sum()
}

fn divergent(cluster: &Cluster) -> u64 {
    total(cluster, |scrub| scrub.divergent_partitions as u64)
}

fn comparisons(cluster: &Cluster) -> u64 {
    total(cluster, |scrub| scrub.comparisons)
}

fn alarms(cluster: &Cluster) -> Vec<String> {
    cluster.told(&about("t")).into_iter().filter(|line| line.contains("differ")).collect()
}

#[test]
fn a_foreign_batch_is_reported_once_and_left_alone_until_the_replicas_agree_again() {
    let (mut cluster, topic) = start("zwirn.scrub.interval.ms=1000\n", &[]);
    let follower = cluster.leader(topic) % 3 + 1;
    forge(&cluster, follower, 5);
    let logs = |cluster: &Cluster| [1, 2, 3].map(|id| cluster.members[&id].disk.read(&file(4, "log")).expect("exists"));
    let before = logs(&cluster);
    cluster.run(15_000);
    let alarms = alarms(&cluster);
    assert_eq!((alarms.len(), divergent(&cluster), logs(&cluster)), (1, 1, before), "{alarms:?}");
    assert!(
        alarms[0].contains(&format!("broker {follower} has other committed")) && alarms[0].contains("at offset 5.")
    );
    forge(&cluster, follower, 5);
    cluster.run(10_000);
    assert_eq!(divergent(&cluster), 0);
}

#[test]
fn idle_replicas_are_rarely_compared_but_a_restart_without_a_compacted_segment_is_noticed_at_once() {
    let (mut cluster, topic) = start("zwirn.scrub.interval.ms=1000\n", &COMPACTED);
    cluster.run(60_000);
    assert!((1..=4).contains(&comparisons(&cluster)), "{}", comparisons(&cluster));
    let follower = cluster.leader(topic) % 3 + 1;
    cluster.kill(follower);
    for suffix in ["log", "index", "timeindex", "snapshot"] {
        let _ = cluster.members[&follower].disk.remove_file(&file(4, suffix));
    }
    cluster.start(follower);
    cluster.run_until_ready();
    cluster.run(10_000);
    cluster.expect_told(&about("t"), &[&format!("broker {follower} lacks the last value of 4 keys"), "offsets 4 to 7"]);
    assert_eq!(divergent(&cluster), 1);
}

#[test]
fn traffic_compaction_deletion_failover_and_a_flipped_bit_raise_no_alarm() {
    for configs in [&[][..], &[("cleanup.policy", "compact,delete"), COMPACTED[1]]] {
        // At this rate a comparison spans many appends and passes of the cleaners.
        let settings = "zwirn.scrub.interval.ms=200\nzwirn.scrub.bytes.per.second=200000\nlog.cleaner.backoff.ms=300\n";
        let (mut cluster, topic) = start(settings, configs);
        cluster.members[&2].disk.flip_bits(&file(4, "log"), BATCH_BYTES - 2, 1);
        for round in 0..60 {
            cluster.run_until("a leader", |cluster| cluster.leader(topic) > 0);
            let leader = cluster.leader(topic);
            cluster.produce_with(leader, topic, Some(&format!("{:x}", round * round % 7)), "x");
            cluster.run(150);
            if round == 30 {
                cluster.kill(leader);
                cluster.run(1_000);
                cluster.start(leader);
                cluster.run_until_ready();
            } else if round % 25 == 24 {
                cluster.delete_records(leader, "t", round / 2);
            }
        }
        assert!(comparisons(&cluster) > 0 && alarms(&cluster).is_empty(), "{configs:?}: {:?}", alarms(&cluster));
    }
}

#[test]
fn a_repair_ends_with_a_comparison_even_without_the_scrub() {
    for has_forged_peer in [false, true] {
        let (mut cluster, topic) = start("zwirn.scrub.enable=false\n", &[]);
        let damaged = cluster.leader(topic);
        if has_forged_peer {
            forge(&cluster, damaged % 3 + 1, 5);
        }
        cluster.run(35_000);
        assert_eq!(comparisons(&cluster), 0);
        cluster.kill(damaged);
        cluster.members[&damaged].disk.remove_file(&file(4, "log")).expect("it exists");
        cluster.start(damaged);
        cluster.run_until_ready();
        cluster.run(10_000);
        assert_eq!((comparisons(&cluster), divergent(&cluster)), (1, u64::from(has_forged_peer)));
    }
}
