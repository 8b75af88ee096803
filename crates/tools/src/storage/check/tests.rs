//! Checks directories written by Apache Kafka 4.3.1, both intact and damaged.

use std::fs;
use std::path::{Path, PathBuf};

use protocol::messages::{ConfigRecord, FeatureLevelRecord, MetadataRecord, TopicRecord, ZkMigrationStateRecord};
use protocol::records::{BatchBuilder, BatchSpec};
use protocol::{LeaderEpoch, Offset};

use super::*;

const OFFSETS: &str = "__consumer_offsets-0";
const LOG: &str = "__cluster_metadata-0/00000000000000000000.log";

/// A copy that a test may change; removed when dropped.
pub(crate) struct Copy(pub(crate) PathBuf);

impl Copy {
    pub(crate) fn new(name: &str) -> Copy {
        let dir = std::env::temp_dir().join(format!("zwirn-check-{name}-{}", std::process::id()));
        let _ = fs::remove_dir_all(&dir);
        let root = Path::new(env!("CARGO_MANIFEST_DIR"));
        copy(&root.join("tests/golden/storage-check/single-node"), &dir);
        for replica in ["segments", "transactions", "idempotent", "epochs"] {
            let from = root.join("../storage/tests/golden").join(replica);
            copy(&from, &dir.join(format!("disk-{replica}-0")));
        }
        let copy = Copy(dir);
        copy.empty_offsets();
        copy
    }

    /// Creates the only `__consumer_offsets` partition as it is before the first group.
    fn empty_offsets(&self) {
        let dir = self.0.join(OFFSETS);
        fs::create_dir_all(&dir).unwrap();
        for name in ["00000000000000000000.log", "00000000000000000000.index", "00000000000000000000.timeindex"] {
            fs::write(dir.join(name), "").unwrap();
        }
        fs::write(dir.join("partition.metadata"), "version: 0\ntopic_id: a-DaOMUyQUiG7onV6BE95g").unwrap();
    }

    pub(crate) fn with_tiered_topic(self) -> Copy {
        let record = ConfigRecord {
            resource_type: 2,
            resource_name: "disk-epochs".into(),
            name: "remote.storage.enable".into(),
            value: Some("true".into()),
            ..Default::default()
        };
        let topic = TopicRecord { name: "disk-epochs".into(), topic_id: Uuid::ONE, ..Default::default() };
        self.add_metadata(&MetadataRecord::Topic(topic));
        self.change(LOG, |log| log.extend(batch(197, &MetadataRecord::Config(record).encode(0).unwrap())));
        self
    }

    pub(crate) fn add_metadata(&self, record: &MetadataRecord<'_>) {
        let value = record.encode(0).unwrap();
        self.change(LOG, |log| log.extend(batch(196, &value)));
    }

    fn stopped_in_order(self) -> Copy {
        fs::write(self.0.join(CLEAN_SHUTDOWN), "{\"version\":0,\"brokerEpoch\":5}").unwrap();
        self
    }

    pub(crate) fn change(&self, file: &str, change: impl FnOnce(&mut Vec<u8>)) {
        let path = self.0.join(file);
        let mut bytes = fs::read(&path).unwrap();
        change(&mut bytes);
        fs::write(path, bytes).unwrap();
    }

    fn check(&self) -> (u8, String) {
        let (mut out, mut err) = (Vec::new(), Vec::new());
        let code = run(std::slice::from_ref(&self.0), None, &mut Terminal { out: &mut out, err: &mut err });
        (code, String::from_utf8(out).unwrap())
    }

    /// The exit code, and the line about `what`.
    fn line(&self, what: &str) -> (u8, String) {
        let (code, text) = self.check();
        let line = text.lines().find(|line| line.contains(what));
        (code, line.unwrap_or_else(|| panic!("no line about {what} in {text}")).trim().to_owned())
    }
}

impl Drop for Copy {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().flatten() {
        let target = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy(&entry.path(), &target);
        } else {
            fs::write(target, fs::read(entry.path()).unwrap()).unwrap();
        }
    }
}

fn batch(at: i64, value: &[u8]) -> Vec<u8> {
    let mut builder = BatchBuilder::new(BatchSpec {
        base_offset: Offset(at),
        partition_leader_epoch: LeaderEpoch(1),
        ..Default::default()
    });
    builder.append(0, None, Some(value), &[]);
    builder.build()
}

#[test]
fn what_kafka_left_can_be_taken_over() {
    let dir = Copy::new("whole");
    let (code, text) = dir.check();
    assert_eq!(code, 0, "{text}");
    assert!(!text.contains("REFUSED") && !text.contains("repair"), "{text}");
    assert!(text.contains("offsets 0 to 196, snapshot 173-1"), "{text}");
    assert!(dir.line("share.version").1.starts_with("ok"), "{text}");
    assert!(dir.line("streams.version").1.starts_with("ok"), "{text}");
    assert!(dir.line("__transaction_state").1.starts_with("note"), "{text}");
    assert!(dir.line("open transaction").1.starts_with("note"), "{text}");
}

#[test]
fn a_record_or_feature_of_a_later_version_is_refused() {
    let dir = Copy::new("record");
    dir.change(LOG, |log| log.extend(batch(196, &[1, 99, 0, 0])));
    let (code, line) = dir.line("record type 99");
    assert!(code == 1 && line.starts_with("REFUSED") && line.contains("offset 196"), "{line}");

    let dir = Copy::new("feature");
    dir.add_metadata(&level("share.version", 9));
    let (code, line) = dir.line("share.version");
    assert!(code == 1 && line.starts_with("REFUSED") && line.contains("2 is the highest supported"), "{line}");

    let dir = Copy::new("new-feature");
    dir.add_metadata(&level("queue.version", 1));
    let (code, line) = dir.line("queue.version");
    assert!(code == 1 && line.starts_with("REFUSED") && line.contains("does not support"), "{line}");
}

pub(crate) fn level(name: &'static str, level: i16) -> MetadataRecord<'static> {
    MetadataRecord::FeatureLevel(FeatureLevelRecord { name: name.into(), feature_level: level, ..Default::default() })
}

#[test]
fn what_the_operator_accepts_is_a_note() {
    let dir = Copy::new("accepted").with_tiered_topic();
    let (mut out, mut err) = (Vec::new(), Vec::new());
    let dirs = [dir.0.clone()];
    let look = |accepted: &[&str], out: &mut Vec<u8>, err: &mut Vec<u8>| {
        let accepted: Vec<String> = accepted.iter().map(|name| (*name).to_owned()).collect();
        look(
            &CheckInput { dirs: &dirs, node_id: Some(NodeId(1)), accepted: &accepted, settings: NodeSettings::Invalid },
            &mut Terminal { out, err },
        )
    };
    assert_eq!(look(&["share-groups"], &mut out, &mut err), Verdict::Refused);
    assert_eq!(look(&["share-groups", "tiered-topics"], &mut out, &mut err), Verdict::Note);
}

#[test]
fn tiered_topics_are_noted_and_a_migration_is_refused() {
    let dir = Copy::new("tiered").with_tiered_topic();
    let (code, line) = dir.line("tiered topics");
    assert!(code == 0 && line.starts_with("note") && line.contains("--config"), "{line}");

    for (state, code) in [(1, 1), (2, 1), (3, 0)] {
        let dir = Copy::new(&format!("migration-{state}"));
        let record = ZkMigrationStateRecord { zk_migration_state: state, ..Default::default() };
        dir.add_metadata(&MetadataRecord::ZkMigrationState(record));
        let (found, text) = dir.check();
        assert_eq!((found, text.contains("from ZooKeeper is under way")), (code, code == 1), "{text}");
    }
}

#[test]
fn the_files_of_a_node_with_zookeeper_or_of_another_node_are_refused() {
    let dir = Copy::new("zookeeper");
    dir.change("meta.properties", |text| *text = b"version=0\nbroker.id=1\ncluster.id=x\n".to_vec());
    let (code, line) = dir.line("meta.properties");
    assert!(code == 1 && line.starts_with("REFUSED") && line.contains("version=0"), "{line}");

    let dir = Copy::new("other-node");
    let (mut out, mut err) = (Vec::new(), Vec::new());
    let asked = CheckInput {
        dirs: std::slice::from_ref(&dir.0),
        node_id: Some(NodeId(7)),
        accepted: &[],
        settings: NodeSettings::Unknown,
    };
    assert_eq!(look(&asked, &mut Terminal { out: &mut out, err: &mut err }), Verdict::Refused);
    let text = String::from_utf8(out).unwrap();
    assert!(text.contains("node.id=1, the configuration says node.id=7"), "{text}");
}

#[test]
fn damage_is_refused_and_what_can_be_rebuilt_is_not() {
    let dir = Copy::new("bit").stopped_in_order();
    dir.change("disk-segments-0/00000000000000000099.log", |log| log[100] ^= 1);
    let (code, line) = dir.line("00000000000000000099.log");
    assert!(code == 1 && line.starts_with("REFUSED") && line.contains("position 82 "), "{line}");

    let dir = Copy::new("metadata-bit");
    dir.change(LOG, |log| log[5_000] ^= 1);
    let (code, line) = dir.line("00000000000000000000.log");
    assert!(code == 1 && line.starts_with("REFUSED"), "{line}");

    let dir = Copy::new("rebuilt").stopped_in_order();
    fs::remove_file(dir.0.join("disk-segments-0/00000000000000000099.index")).unwrap();
    dir.change("disk-segments-0/00000000000000000198.timeindex", |index| index.truncate(13));
    dir.change("disk-idempotent-0/00000000000000000009.snapshot", |snapshot| snapshot[7] ^= 1);
    dir.change("disk-epochs-0/leader-epoch-checkpoint", |epochs| epochs.truncate(5));
    for what in ["00099.index", "00198.timeindex", "00009.snapshot", "leader-epoch-checkpoint"] {
        let (code, line) = dir.line(what);
        assert!(code == 0 && line.starts_with("repair"), "{line}");
    }
}

#[test]
fn a_cut_off_end_is_a_crash_or_damage() {
    let cut = |dir: &Copy| dir.change("disk-epochs-0/00000000000000000000.log", |log| log.truncate(log.len() - 9));
    let dir = Copy::new("crashed");
    cut(&dir);
    let (code, line) = dir.line("disk-epochs-0 00000000000000000000.log");
    assert!(code == 0 && line.starts_with("repair"), "{line}");
    let dir = Copy::new("cut").stopped_in_order();
    cut(&dir);
    let (code, line) = dir.line("disk-epochs-0 00000000000000000000.log");
    assert!(code == 1 && line.starts_with("REFUSED"), "{line}");
}

#[test]
fn the_owner_and_the_metadata_must_be_there() {
    let dir = Copy::new("owner");
    dir.change("meta.properties", |text| *text = b"version=1\ncluster.id=x\nnode.id=1\n".to_vec());
    let (code, line) = dir.line("meta.properties");
    assert!(code == 1 && line.contains("directory.id"), "{line}");
    let dir = Copy::new("no-log");
    fs::remove_dir_all(dir.0.join(METADATA_DIR)).unwrap();
    let (code, line) = dir.line("REFUSED");
    assert!(code == 1 && line.contains(METADATA_DIR), "{line}");
    let dir = Copy::new("no-snapshot");
    let log = dir.0.join(METADATA_DIR);
    fs::rename(log.join("00000000000000000000.log"), log.join("00000000000000000056.log")).unwrap();
    for snapshot in ["00000000000000000056-0000000001", "00000000000000000173-0000000001"] {
        fs::remove_file(log.join(format!("{snapshot}.checkpoint"))).unwrap();
    }
    let (code, line) = dir.line("there is no snapshot");
    assert!(code == 1 && line.starts_with("REFUSED"), "{line}");
}

#[test]
fn a_replica_that_held_records_must_not_be_missing() {
    let dir = Copy::new("missing").stopped_in_order();
    fs::write(dir.0.join(HIGH_WATERMARKS), "0\n1\nt-fmt 0 12\n").unwrap();
    let (code, line) = dir.line("t-fmt-0");
    assert!(code == 1 && line.starts_with("REFUSED") && line.contains("12"), "{line}");
}

#[test]
fn messages_of_old_formats_are_no_damage() {
    let dir = Copy::new("old-messages");
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("../protocol/tests/golden");
    for magic in [0, 1] {
        let replica = dir.0.join(format!("old-{magic}"));
        fs::create_dir_all(&replica).unwrap();
        fs::copy(golden.join(format!("old-{magic}.log")), replica.join("00000000000000000100.log")).unwrap();
    }
    let (code, text) = dir.check();
    assert!(code == 0 && !text.contains("REFUSED") && !text.contains("truncates"), "{text}");
    dir.change("old-0/00000000000000000100.log", |log| log[30] ^= 1);
    assert!(dir.check().1.contains("damaged at position 0"), "the first of them, which is short");
}

#[test]
fn quarantine_entries_and_damage_markers_are_reported() {
    let dir = Copy::new("quarantine");
    let entry = format!("quarantine.t.0.{}.damaged.1.2.0.0.-1.5.records", Uuid::ZERO);
    for name in [&entry, "disk-epochs-0/zwirn-damage", "disk-epochs-0/00000000000000000000.unflushed"] {
        fs::write(dir.0.join(name), "abc").unwrap();
    }
    let (code, text) = dir.check();
    assert_eq!(code, 0, "{text}");
    assert!(text.contains("holds 3 bytes (1 damaged)") && text.contains("awaits repair"), "{text}");
    assert!(!text.contains("unflushed"), "{text}");
}

#[test]
fn links_are_followed_and_dangling_ones_refused() {
    for name in ["disk-epochs-0", "disk-segments-0/00000000000000000000.log", METADATA_DIR, LOG] {
        let (dir, elsewhere) = (Copy::new("links"), Copy::new("link-targets"));
        let (before, target) = (dir.check(), elsewhere.0.join("target"));
        fs::rename(dir.0.join(name), &target).unwrap();
        std::os::unix::fs::symlink(&target, dir.0.join(name)).unwrap();
        assert_eq!(dir.check(), before, "{name}");
        drop(elsewhere);
        let (code, text) = dir.check();
        assert!(code == 1 && (name == LOG || text.contains("dangling link")), "{name}: {text}");
    }
}

#[test]
fn a_controller_needs_no_shutdown_marker() {
    let dir = Copy::new("controller");
    assert!(dir.line("last stop").1.starts_with("note"), "a broker without the marker has crashed");
    for entry in fs::read_dir(&dir.0).unwrap().flatten() {
        if ![METADATA_DIR, "meta.properties", BOOTSTRAP_CHECKPOINT].iter().any(|name| entry.file_name() == *name) {
            fs::remove_dir_all(entry.path()).or_else(|_| fs::remove_file(entry.path())).unwrap();
        }
    }
    assert!(dir.line("last stop").1.starts_with("ok"));
}
