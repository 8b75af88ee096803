//! The features that this release supports, and what each level of metadata.version allows (KIP-584).

/// A feature and its supported levels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Feature {
    pub name: &'static str,
    pub min: i16,
    pub max: i16,
    /// The level that Kafka 4.4's `storage format` finalizes.
    pub format_level: i16,
}

pub const METADATA_VERSION: &str = "metadata.version";
pub const KRAFT_VERSION: &str = "kraft.version";
pub const ELR_VERSION: &str = "eligible.leader.replicas.version";
pub const SHARE_VERSION: &str = "share.version";
pub const STREAMS_VERSION: &str = "streams.version";

/// The level of share.version that enables share groups (KIP-932).
pub const SHARE_GROUPS: i16 = 1;
/// The level of share.version that enables dead-letter topics (KIP-1191).
pub const DEAD_LETTERS: i16 = 2;
/// The level of streams.version that enables streams groups (KIP-1071).
pub const STREAMS_GROUPS: i16 = 1;

const fn feature(name: &'static str, min: i16, max: i16, format_level: i16) -> Feature {
    Feature { name, min, max, format_level }
}

/// The order matches Kafka's records: metadata.version first, then the others by name.
pub const SUPPORTED: &[Feature] = &[
    feature(METADATA_VERSION, 7, 33, 33),
    feature(ELR_VERSION, 0, 1, 1),
    feature("group.version", 0, 1, 1),
    feature(KRAFT_VERSION, 0, 1, 1),
    feature(SHARE_VERSION, 0, 2, 2),
    feature(STREAMS_VERSION, 0, 1, 1),
    feature("transaction.version", 0, 2, 2),
];

pub fn find(name: &str) -> Option<&'static Feature> {
    SUPPORTED.iter().find(|f| f.name == name)
}

/// Returns the reason why this release cannot join a cluster that finalized the feature at `level`. Levels below the
/// supported range pass, because the log may begin at an old level and be upgraded later.
pub fn unsupported_feature_reason(name: &str, level: i16) -> Option<String> {
    let remedy = "lower it with kafka-features downgrade, or use a release of Zwirn that supports it";
    match find(name) {
        _ if level == 0 => None,
        None => Some(format!(
            "the cluster has finalized {name} at level {level}, a feature that this release does not support: {remedy}"
        )),
        Some(feature) if level > feature.max => Some(format!(
            "the cluster has finalized {name} at level {level}; {} is the highest supported level: {remedy}",
            feature.max
        )),
        Some(_) => None,
    }
}

/// The release names of the supported levels of metadata.version.
pub const METADATA_VERSIONS: &[(i16, &str)] = &[
    (7, "3.3-IV3"),
    (8, "3.4-IV0"),
    (9, "3.5-IV0"),
    (10, "3.5-IV1"),
    (11, "3.5-IV2"),
    (12, "3.6-IV0"),
    (13, "3.6-IV1"),
    (14, "3.6-IV2"),
    (15, "3.7-IV0"),
    (16, "3.7-IV1"),
    (17, "3.7-IV2"),
    (18, "3.7-IV3"),
    (19, "3.7-IV4"),
    (20, "3.8-IV0"),
    (21, "3.9-IV0"),
    (22, "4.0-IV0"),
    (23, "4.0-IV1"),
    (24, "4.0-IV2"),
    (25, "4.0-IV3"),
    (26, "4.1-IV0"),
    (27, "4.1-IV1"),
    (28, "4.2-IV0"),
    (29, "4.2-IV1"),
    (30, "4.3-IV0"),
    (31, "4.4-IV0"),
    (32, "4.4-IV1"),
    (33, "4.4-IV2"),
];

/// A level of metadata.version. It determines which records and record versions may be written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MetadataVersion(pub i16);

impl MetadataVersion {
    pub const LATEST: MetadataVersion = MetadataVersion(33);

    pub fn name(self) -> &'static str {
        METADATA_VERSIONS.iter().find(|(level, _)| *level == self.0).map_or("unknown", |(_, name)| name)
    }

    pub fn register_broker_record(self) -> i16 {
        match self.0 {
            30.. => 4,
            17.. => 3,
            8.. => 2,
            _ => 1,
        }
    }

    pub fn broker_registration_change_record(self) -> i16 {
        match self.0 {
            30.. => 3,
            17.. => 2,
            _ => 1,
        }
    }

    pub fn partition_record(self) -> i16 {
        match self.0 {
            23.. => 2,
            17.. => 1,
            _ => 0,
        }
    }

    pub fn has_transactions(self) -> bool {
        self.0 >= 13
    }

    pub fn has_tokens(self) -> bool {
        self.0 >= 14
    }

    pub fn has_controller_registration(self) -> bool {
        self.0 >= 15
    }

    pub fn has_directories(self) -> bool {
        self.0 >= 17
    }

    pub fn has_scram(self) -> bool {
        self.0 >= 11
    }

    /// Whether directories can be cordoned, so that they get no new replicas (KIP-1066).
    pub fn has_cordoned_directories(self) -> bool {
        self.0 >= 30
    }

    /// Whether every release that supports this level reads the first records from snapshot 0-0 (KIP-1170).
    pub fn has_bootstrap_snapshot(self) -> bool {
        self.0 >= 31
    }

    /// Whether the host of an ACL may be a network in CIDR notation (KIP-1276).
    pub fn has_cidr_acls(self) -> bool {
        self.0 >= 32
    }

    /// Whether a controller's registration can be removed (KIP-1312).
    pub fn has_controller_unregistration(self) -> bool {
        self.0 >= 33
    }

    /// Whether the log records the state of a migration from ZooKeeper.
    pub fn has_migration_state(self) -> bool {
        self.0 >= 8
    }

    /// Whether an ISR shrink bumps the leader epoch. It did before the follow-up to KIP-903.
    pub fn bumps_epoch_on_shrink(self) -> bool {
        self.0 < 12
    }

    /// The Fetch version that replicas use at this level.
    pub fn replica_fetch(self) -> i16 {
        match self.0 {
            27.. => 18,
            21.. => 17,
            19.. => 16,
            10.. => 15,
            9 => 14,
            _ => 13,
        }
    }
}
