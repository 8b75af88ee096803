//! Clusters at older levels of metadata.version, and what happens when the level is raised.

use std::path::Path;

use metadata::features::METADATA_VERSION;
use protocol::PartitionKey;
use protocol::api::ApiKey;
use protocol::header::decode_response;
use protocol::messages::*;
use protocol::records::{BatchBuilder, BatchSpec};
use protocol::wire::Uuid;
use storage::Disk;
use storage::mem::MemDisk;

use super::Cluster;

pub fn level_record(level: i16) -> Vec<u8> {
    let record = FeatureLevelRecord { name: METADATA_VERSION.into(), feature_level: level, ..Default::default() };
    MetadataRecord::FeatureLevel(record).encode(0).expect("fits")
}

/// Writes the bootstrap file as `storage format --release-version` does.
pub fn bootstrap(level: i16) -> impl Fn(&MemDisk) {
    move |disk| {
        let mut batch = BatchBuilder::new(BatchSpec::default());
        batch.append(0, None, Some(&level_record(level)), &[]);
        let path = Path::new("/data/bootstrap.checkpoint");
        disk.write_atomically(path, &batch.build()).expect("a memory disk takes files");
    }
}

impl Cluster {
    fn raise_to(&mut self, level: i16) {
        let update = update_features_request::FeatureUpdateKey {
            feature: METADATA_VERSION.into(),
            max_version_level: level,
            upgrade_type: 1,
            ..Default::default()
        };
        let request = UpdateFeaturesRequest { timeout_ms: 10_000, feature_updates: vec![update], ..Default::default() };
        let bytes = self.ask(1, ApiKey::UpdateFeatures, 2, &request);
        let (_, response) = decode_response::<UpdateFeaturesRequest<'_>>(&bytes, 2).expect("decodes");
        assert_eq!(response.error_code, 0, "to {level}: {:?}", response.error_message);
        self.run(1_000);
    }

    fn level(&mut self) -> i16 {
        self.node(1).expect("alive").image().metadata_version().0
    }

    /// Whether the metadata has the directory of every replica.
    fn directories_are_known(&mut self, topic: Uuid, partitions: i32) -> bool {
        let image = self.node(1).expect("alive").image();
        let is_known = |partition: i32| {
            let state = image.partition(topic, partition).expect("a partition");
            state.replicas.iter().all(|replica| {
                let id = state.directory_of(*replica).expect("a replica");
                image.brokers[replica].log_dirs.contains(&id)
            })
        };
        image.brokers.values().all(|broker| broker.log_dirs.len() == 2) && (0..partitions).all(is_known)
    }
}

#[test]
fn a_cluster_from_before_directories_learns_of_them() {
    let mut cluster = Cluster::formatted(3, &["/data", "/more"], &bootstrap(12));
    cluster.run_until_ready();
    assert_eq!(cluster.level(), 12);
    let topic = cluster.create_topic(1, "t", 4, 3);
    cluster.run(500);
    for index in 0..4 {
        cluster.produce_somewhere(PartitionKey::new(topic, index), "a");
    }
    assert!(!cluster.directories_are_known(topic, 4));
    let image = cluster.node(1).expect("alive").image();
    assert!(image.brokers.values().all(|broker| broker.log_dirs.is_empty()), "the level has no directories");

    cluster.raise_to(16);
    cluster.raise_to(17);
    cluster.run_until("directories are known", |c| c.directories_are_known(topic, 4));
    cluster.raise_to(33);
    assert_eq!(cluster.level(), 33);
    // The upgrade fenced no broker, and all of them can restart.
    for id in 1..=3 {
        cluster.kill(id);
        cluster.start(id);
        cluster.run_until_ready();
    }
    cluster.run_until("all are in sync", |c| (0..4).all(|index| c.partition(topic, index).isr.len() == 3));
    assert_eq!(cluster.produce_somewhere(PartitionKey::new(topic, 0), "b"), 1);
}

#[test]
fn unsupported_levels_are_refused() {
    for (level, reason) in [(34, "33 is the highest supported level"), (6, "3.3-IV3 is the lowest supported level")] {
        let mut cluster = Cluster::formatted(1, &["/data"], &bootstrap(level));
        cluster.fatal = Some(Vec::new());
        cluster.run(5_000);
        let fatal = cluster.fatal.take().expect("set above");
        assert!(fatal.len() == 1 && fatal[0].1.contains(reason), "at {level}: {fatal:?}");
    }
}
