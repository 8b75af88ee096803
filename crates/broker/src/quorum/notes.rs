//! Translates committed metadata records into events for the recorder.

use chronicle::EventKind;
use metadata::ConfigResource;
use metadata::image::{MetadataImage, Partition};
use protocol::messages::MetadataRecord;
use protocol::wire::Uuid;

/// A change with the offset of its record and the time at which it was written.
pub(crate) struct Note {
    pub what: EventKind,
    pub offset: i64,
    pub at_ms: i64,
}

/// The state that a record replaces.
pub(super) enum Previous {
    Partition(Partition),
    LogDirs(Vec<Uuid>),
}

/// Captures the state that [`after`] needs, before the record is applied to the image.
pub(super) fn before(record: &MetadataRecord<'_>, image: &MetadataImage) -> Option<Previous> {
    match record {
        MetadataRecord::PartitionChange(r) => {
            image.partition(r.topic_id, r.partition_id).cloned().map(Previous::Partition)
        }
        MetadataRecord::RegisterBroker(r) => {
            image.brokers.get(&r.broker_id).map(|b| Previous::LogDirs(b.log_dirs.clone()))
        }
        _ => None,
    }
}

/// Returns the event for a record that has been applied; `before` is the previous state. Topic deletions use
/// [`removed`], which runs while the image still has the topic's name.
pub(super) fn after(record: &MetadataRecord<'_>, before: Option<Previous>, image: &MetadataImage) -> Option<EventKind> {
    let of_broker = |broker: i32, change: &str| Some(EventKind::BrokerChanged { broker, change: change.to_owned() });
    match record {
        MetadataRecord::PartitionChange(r) => {
            let topic = image.topics.get(&r.topic_id)?.name.clone();
            let Previous::Partition(before) = before? else { return None };
            partition_change(topic, r.partition_id, &before, image.partition(r.topic_id, r.partition_id)?, image)
        }
        MetadataRecord::RegisterBroker(r) => {
            let lacks_one = |dirs: &[Uuid], of: &[Uuid]| of.iter().any(|dir| !dirs.contains(dir));
            let has_new_disk = matches!(&before, Some(Previous::LogDirs(old)) if lacks_one(&r.log_dirs, old) && lacks_one(old, &r.log_dirs));
            if has_new_disk {
                Some(EventKind::DiskReplaced { broker: r.broker_id })
            } else {
                of_broker(r.broker_id, "registered")
            }
        }
        MetadataRecord::UnregisterBroker(r) => of_broker(r.broker_id, "unregistered"),
        MetadataRecord::FenceBroker(r) => of_broker(r.id, "fenced"),
        MetadataRecord::UnfenceBroker(r) => of_broker(r.id, "unfenced"),
        MetadataRecord::BrokerRegistrationChange(r) => match (r.fenced, r.in_controlled_shutdown) {
            (1, _) => of_broker(r.broker_id, "fenced"),
            (-1, _) => of_broker(r.broker_id, "unfenced"),
            (_, 1) => of_broker(r.broker_id, "leaving"),
            _ => None,
        },
        MetadataRecord::Topic(r) => {
            Some(EventKind::TopicChanged { topic: r.name.clone().into_owned(), is_there: true })
        }
        MetadataRecord::Config(r) => {
            let name = r.resource_name.clone().into_owned();
            let (topic, broker) = match r.resource_type {
                ConfigResource::TOPIC => (name, String::new()),
                ConfigResource::BROKER => (String::new(), name),
                _ => return None,
            };
            // Broker settings may be passwords, so only the values of topic settings are recorded.
            let value = r.value.as_deref().filter(|_| !topic.is_empty()).unwrap_or_default().to_owned();
            Some(EventKind::ConfigChanged {
                topic,
                broker,
                key: r.name.clone().into_owned(),
                value,
                is_set: r.value.is_some(),
            })
        }
        _ => None,
    }
}

pub(super) fn removed(record: &MetadataRecord<'_>, image: &MetadataImage) -> Option<EventKind> {
    let MetadataRecord::RemoveTopic(r) = record else { return None };
    let topic = image.topics.get(&r.topic_id)?.name.clone();
    Some(EventKind::TopicChanged { topic, is_there: false })
}

fn partition_change(
    topic: String,
    partition: i32,
    before: &Partition,
    now: &Partition,
    image: &MetadataImage,
) -> Option<EventKind> {
    let is_same = before.leader == now.leader && before.isr == now.isr && before.replicas == now.replicas;
    if is_same {
        return None;
    }
    let others = before.isr.iter().chain(&before.elr).copied();
    let others = others.filter(|id| now.replicas.contains(id));
    let mut eligible: Vec<i32> =
        others.filter(|id| *id != before.leader && *id != now.leader && image.is_active_broker(*id)).collect();
    eligible.sort_unstable();
    eligible.dedup();
    Some(EventKind::PartitionChanged {
        topic,
        partition,
        partition_epoch: now.partition_epoch,
        leader_before: before.leader,
        leader: now.leader,
        isr_before: before.isr.clone(),
        isr: now.isr.clone(),
        replicas_before: before.replicas.clone(),
        replicas: now.replicas.clone(),
        eligible: if before.leader == now.leader { Vec::new() } else { eligible },
        unclean: now.is_recovering && now.has_leader() && (!before.is_recovering || before.has_forgotten_leadership()),
    })
}
