//! The health reports of brokers and the controller's list of evacuations (docs/self-healing.md).
//!
//! Both travel in a tagged field of BrokerHeartbeat, which Apache Kafka ignores. Neither is in the metadata log. Brokers
//! repeat the list in their reports, and a new controller takes it from there.

use protocol::NodeId;
use protocol::time::Now;
use protocol::wire::{DecodeError, Reader, UnknownTags, Uuid, Writer};

use crate::MetadataImage;
use crate::config::{DynamicConfigs, NodeConfig};
use crate::image::Partition;

/// The tagged field of heartbeats and probes. A later release may append fields to its content.
pub const HEALTH_TAG: u32 = 0x5a58;
/// An evacuated broker stays out of the ISRs until it has been well for its hold time, which lies in this range.
pub const HOLD_MIN_MS: i64 = 5_000;
pub const HOLD_MAX_MS: i64 = 30_000;
/// For this long after its hold time, a broker does not get its leaderships back, and a relapse doubles its hold time.
pub const PROBATION_MS: i64 = 60_000;
/// An early eviction leaves at least this many replicas in the ISR, whatever `min.insync.replicas` is.
pub const ISR_MIN: usize = 2;
/// A longer list in a message is malformed.
const ENTRIES_MAX: usize = 10_000;

/// `zwirn.evacuation.mode`
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EvacuationMode {
    Act,
    Report,
    Off,
}

impl EvacuationMode {
    /// Reads dynamic values from the image, because a node that is only a controller does not apply them to `config`.
    pub fn of(image: &MetadataImage, config: &NodeConfig) -> Self {
        let dynamic = DynamicConfigs::of(image, config.node_id);
        let value = [dynamic.broker, dynamic.cluster].into_iter().find_map(|layer| layer?.get("zwirn.evacuation.mode"));
        match value.unwrap_or(&config.zwirn_evacuation_mode).trim() {
            "act" => Self::Act,
            "report" => Self::Report,
            _ => Self::Off,
        }
    }
}

/// The time for which the operator allows a broker to be silent. It is 0 unless the file sets the session timeout.
pub fn explicit_session_ms(config: &NodeConfig) -> i64 {
    if config.properties.contains_key("broker.session.timeout.ms") { config.broker_session_timeout_ms } else { 0 }
}

/// Whether the operator has said how long a follower may lag.
pub fn has_explicit_lag_time(config: &NodeConfig) -> bool {
    config.properties.contains_key("replica.lag.time.max.ms")
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Symptom {
    /// The broker does not answer the reporter's probes.
    Silent,
    /// The broker answers, and says that the reporter does not answer its probes.
    CannotReachReporter,
    /// A write waits in this log directory of the broker, and the reporter's own disks are fast.
    SlowDisk(Uuid),
    /// A write waits on the broker, but the reporter's own disks are slow too.
    SlowDiskLikeOwn,
}

/// A symptom that one broker sees in another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Observation {
    pub broker: NodeId,
    pub epoch: i64,
    pub symptom: Symptom,
    pub for_ms: i64,
}

/// The replicas of a broker that an evacuation applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scope {
    All,
    Directory(Uuid),
    /// The replicas that follow this other broker.
    Leader(NodeId),
}

impl Scope {
    pub fn covers(self, broker: NodeId, partition: &Partition) -> bool {
        match self {
            Scope::All => true,
            // A replica without an assigned directory may be in any of them.
            Scope::Directory(id) => partition.directory_of(broker).is_none_or(|own| own == id || own.is_reserved()),
            Scope::Leader(leader) => partition.leader == leader,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Evacuation {
    pub broker: NodeId,
    /// An evacuation ends with the broker's registration, so a restarted broker starts without one.
    pub epoch: i64,
    pub scope: Scope,
    pub hold_ms: i64,
    /// The last time at which the broker was sick, on this node's clock.
    pub sick_ms: i64,
}

impl Evacuation {
    pub fn is_held(&self, now: Now) -> bool {
        now.mono_ms < self.sick_ms + self.hold_ms
    }

    pub fn is_over(&self, now: Now) -> bool {
        now.mono_ms >= self.sick_ms + self.hold_ms + PROBATION_MS
    }

    /// Returns the tagged fields of a heartbeat response.
    pub fn encode_all(all: &[Evacuation], now: Now) -> UnknownTags {
        let mut w = Writer::new();
        write_evacuations(&mut w, all, now);
        UnknownTags::one(HEALTH_TAG, &finish(w))
    }

    pub fn decode_all(tags: &UnknownTags, now: Now) -> Vec<Evacuation> {
        health_field(tags).and_then(|mut r| read_evacuations(&mut r, now).ok()).unwrap_or_default()
    }
}

/// The part of a heartbeat in which a broker reports on the others.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HealthReport {
    /// The reporter's `min.insync.replicas`. A controller's own file may not have it.
    pub min_isr: i32,
    /// See [`has_explicit_lag_time`].
    pub has_explicit_lag_time: bool,
    pub observations: Vec<Observation>,
    /// The evacuations that the reporter has last heard of.
    pub evacuations: Vec<Evacuation>,
}

impl HealthReport {
    pub fn encode(&self, now: Now) -> Vec<u8> {
        let mut w = Writer::new();
        w.i32(self.min_isr);
        w.bool(self.has_explicit_lag_time);
        write_list(&mut w, &self.observations, |w, observation| {
            let (kind, directory) = match observation.symptom {
                Symptom::Silent => (0, Uuid::default()),
                Symptom::CannotReachReporter => (1, Uuid::default()),
                Symptom::SlowDisk(directory) => (2, directory),
                Symptom::SlowDiskLikeOwn => (3, Uuid::default()),
            };
            w.i32(observation.broker.0);
            w.i64(observation.epoch);
            w.i8(kind);
            w.uuid(directory);
            write_duration(w, observation.for_ms);
        });
        write_evacuations(&mut w, &self.evacuations, now);
        finish(w)
    }

    /// Returns `None` if the heartbeat has no readable report.
    pub fn decode(tags: &UnknownTags, now: Now) -> Option<HealthReport> {
        let r = &mut health_field(tags)?;
        let (min_isr, has_explicit_lag_time) = (r.i32().ok()?, r.bool().ok()?);
        let observations = read_list(r, |r| {
            let (broker, epoch, kind, directory, for_ms) =
                (NodeId(r.i32()?), r.i64()?, r.i8()?, r.uuid()?, read_duration(r)?);
            let symptom = match kind {
                0 => Symptom::Silent,
                1 => Symptom::CannotReachReporter,
                2 => Symptom::SlowDisk(directory),
                3 => Symptom::SlowDiskLikeOwn,
                _ => return Ok(None),
            };
            Ok(Some(Observation { broker, epoch, symptom, for_ms }))
        });
        let (observations, evacuations) = (observations.ok()?, read_evacuations(r, now).ok()?);
        Some(HealthReport { min_isr, has_explicit_lag_time, observations, evacuations })
    }
}

fn write_evacuations(w: &mut Writer, all: &[Evacuation], now: Now) {
    write_list(w, all, |w, evacuation| {
        let (kind, directory, leader) = match evacuation.scope {
            Scope::All => (0, Uuid::default(), -1),
            Scope::Directory(directory) => (1, directory, -1),
            Scope::Leader(leader) => (2, Uuid::default(), leader.0),
        };
        w.i32(evacuation.broker.0);
        w.i64(evacuation.epoch);
        w.i8(kind);
        w.uuid(directory);
        w.i32(leader);
        write_duration(w, evacuation.hold_ms);
        write_duration(w, now.mono_ms - evacuation.sick_ms);
    });
}

fn read_evacuations(r: &mut Reader<'_>, now: Now) -> Result<Vec<Evacuation>, DecodeError> {
    read_list(r, |r| {
        let (broker, epoch, kind, directory, leader) = (NodeId(r.i32()?), r.i64()?, r.i8()?, r.uuid()?, r.i32()?);
        let (hold_ms, sick_ms) = (read_duration(r)?.min(HOLD_MAX_MS), now.mono_ms - read_duration(r)?);
        let scope = match kind {
            0 => Scope::All,
            1 => Scope::Directory(directory),
            2 => Scope::Leader(NodeId(leader)),
            _ => return Ok(None),
        };
        Ok(Some(Evacuation { broker, epoch, scope, hold_ms, sick_ms }))
    })
}

/// Returns a reader for the content of [`HEALTH_TAG`].
pub fn health_field(tags: &UnknownTags) -> Option<Reader<'_>> {
    tags.get(HEALTH_TAG).map(Reader::new)
}

pub fn finish(w: Writer) -> Vec<u8> {
    w.finish_inline().expect("numbers always fit")
}

/// Writes as many entries as [`read_list`] accepts.
pub fn write_list<T>(w: &mut Writer, entries: &[T], write: impl Fn(&mut Writer, &T)) {
    let entries = &entries[..entries.len().min(ENTRIES_MAX)];
    w.uvarint(entries.len() as u32);
    entries.iter().for_each(|entry| write(w, entry));
}

/// `read` returns `None` for a kind of entry that only a later release knows.
pub fn read_list<T>(
    r: &mut Reader<'_>,
    read: impl Fn(&mut Reader<'_>) -> Result<Option<T>, DecodeError>,
) -> Result<Vec<T>, DecodeError> {
    let len = r.uvarint()? as usize;
    if len > ENTRIES_MAX {
        return Err(DecodeError::BadLength(len as i64));
    }
    (0..len).filter_map(|_| read(r).transpose()).collect()
}

/// A duration has 32 bits, so that no sum of a peer's value and a time overflows.
pub fn write_duration(w: &mut Writer, ms: i64) {
    w.u32(ms.clamp(0, i64::from(u32::MAX)) as u32);
}

pub fn read_duration(r: &mut Reader<'_>) -> Result<i64, DecodeError> {
    r.u32().map(i64::from)
}
