//! The quorum's value types: replica keys, endpoints and log positions.

use std::collections::BTreeMap;
use std::fmt;

use protocol::wire::Uuid;
use protocol::{LeaderEpoch, NodeId, Offset};

/// Name of the only partition that this crate replicates.
pub const METADATA_TOPIC: &str = "__cluster_metadata";
pub const METADATA_PARTITION: i32 = 0;
/// Its topic id, `AAAAAAAAAAAAAAAAAAAAAQ`.
pub const METADATA_TOPIC_ID: Uuid = Uuid::ONE;

/// A node id and, if known, the id of the directory that holds its metadata log. With kraft.version 0, the voters'
/// directory ids are unknown and the node id alone identifies a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReplicaKey {
    pub id: NodeId,
    pub directory_id: Option<Uuid>,
}

impl ReplicaKey {
    /// The zero id stands for "unknown" on the wire and in files.
    pub fn new(id: NodeId, directory_id: Uuid) -> Self {
        Self { id, directory_id: (!directory_id.is_zero()).then_some(directory_id) }
    }

    /// Returns the directory id in its wire form.
    pub fn directory_or_zero(&self) -> Uuid {
        self.directory_id.unwrap_or(Uuid::ZERO)
    }

    /// Whether `other` is the replica that this key identifies. If this key has no directory id, only the node ids are
    /// compared.
    pub fn admits(&self, other: &ReplicaKey) -> bool {
        self.id == other.id && (self.directory_id.is_none() || self.directory_id == other.directory_id)
    }
}

impl fmt::Display for ReplicaKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.directory_id {
            Some(directory) => write!(f, "{}-{}", self.id, directory),
            None => write!(f, "{}", self.id),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Endpoint {
    pub host: String,
    pub port: u16,
}

impl Endpoint {
    pub fn new(host: impl Into<String>, port: u16) -> Self {
        Self { host: host.into(), port }
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

/// A replica's endpoints by listener name. Names are compared in upper case, like Kafka's `ListenerName.normalised`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Endpoints(BTreeMap<String, Endpoint>);

impl Endpoints {
    pub const fn none() -> Self {
        Self(BTreeMap::new())
    }

    pub fn one(listener: &str, endpoint: Endpoint) -> Self {
        let mut out = Self::default();
        out.insert(listener, endpoint);
        out
    }

    pub fn insert(&mut self, listener: &str, endpoint: Endpoint) {
        self.0.insert(listener.to_uppercase(), endpoint);
    }

    pub fn get(&self, listener: &str) -> Option<&Endpoint> {
        self.0.get(listener).or_else(|| self.0.get(&listener.to_uppercase()))
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = (&str, &Endpoint)> {
        self.0.iter().map(|(name, endpoint)| (name.as_str(), endpoint))
    }
}

/// The end of a log or a snapshot: the next offset and the epoch of the record before it. Values compare as Raft
/// compares logs, by epoch and then by offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct OffsetAndEpoch {
    pub offset: Offset,
    pub epoch: LeaderEpoch,
}

impl OffsetAndEpoch {
    pub const fn new(offset: Offset, epoch: LeaderEpoch) -> Self {
        Self { offset, epoch }
    }

    pub const fn from_wire(offset: i64, epoch: i32) -> Self {
        Self::new(Offset(offset), LeaderEpoch(epoch))
    }
}

impl PartialOrd for OffsetAndEpoch {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for OffsetAndEpoch {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.epoch, self.offset).cmp(&(other.epoch, other.offset))
    }
}

impl fmt::Display for OffsetAndEpoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.offset, self.epoch)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct LeaderAndEpoch {
    pub leader: Option<NodeId>,
    pub epoch: LeaderEpoch,
}

/// The range of kraft.version levels that a node supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KRaftVersions {
    pub min: i16,
    pub max: i16,
}

impl KRaftVersions {
    /// The range that both Kafka 4.4 and Zwirn support.
    pub const SUPPORTED: KRaftVersions = KRaftVersions { min: 0, max: 1 };

    pub fn contains(&self, level: i16) -> bool {
        (self.min..=self.max).contains(&level)
    }
}
