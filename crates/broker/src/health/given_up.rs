//! Follows the brokers that the cluster has given up, so that this node's requests stop waiting for them.
//!
//! An evacuation may be wrong, and an evacuated broker still leads the partitions that have no other replica in sync. Such a broker is
//! therefore [`Standing::Replaced`] only at the moments at which it loses leaderships, and the requests after that wait as long as ever.
//! A fenced broker is [`Standing::Gone`] only once, because it may run and have the records that a repair needs.

use std::collections::BTreeMap;

use metadata::MetadataImage;
use metadata::health::Scope;
use protocol::NodeId;

use super::PeerHealth;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Standing {
    /// The broker has just been evacuated, or has lost further leaderships since.
    Replaced { is_silent: bool },
    /// The broker has just been fenced, or it is evacuated, silent and leads nothing.
    Gone,
}

#[derive(Clone, Copy)]
struct Broker {
    epoch: i64,
    is_fenced: bool,
    leaderships: usize,
    /// It is evacuated, silent and leads nothing, or was so when it was fenced.
    is_deserted: bool,
    /// It has been deserted at some time during this evacuation.
    was_deserted: bool,
}

/// The other brokers that are fenced or within the hold time of an evacuation.
#[derive(Default)]
pub(super) struct GivenUp {
    brokers: BTreeMap<NodeId, Broker>,
}

pub(super) struct Changes {
    pub standings: Vec<(NodeId, Standing)>,
    /// A broker is deserted for the first time in its evacuation.
    pub has_new_desertion: bool,
}

impl GivenUp {
    pub fn poll(&mut self, local: NodeId, peers: &PeerHealth, image: &MetadataImage) -> Changes {
        let mut changes = Changes { standings: Vec::new(), has_new_desertion: false };
        let known = std::mem::take(&mut self.brokers);
        for registration in image.brokers.values().filter(|broker| broker.id != local) {
            let (id, epoch) = (registration.id, registration.epoch);
            // A broker that has asked to stop still answers.
            let is_fenced = registration.fenced && !registration.in_controlled_shutdown;
            let is_evacuated =
                peers.evacuated.iter().any(|(of, scope)| *of == id && !matches!(scope, Scope::Leader(_)));
            if !is_fenced && !is_evacuated {
                continue;
            }
            let (before, is_silent) = (known.get(&id).filter(|it| it.epoch == epoch), peers.silent.contains(&id));
            let leaderships = if is_fenced { 0 } else { count_leaderships(id, image) };
            // This node does not probe a fenced broker, so its last state stays.
            let is_deserted =
                if is_fenced { before.is_some_and(|it| it.is_deserted) } else { is_silent && leaderships == 0 };
            let standing = match is_fenced {
                true => before.is_none_or(|it| !it.is_fenced).then_some(Standing::Gone),
                false if is_deserted => Some(Standing::Gone),
                false => {
                    before.is_none_or(|it| leaderships < it.leaderships).then_some(Standing::Replaced { is_silent })
                }
            };
            changes.standings.extend(standing.map(|standing| (id, standing)));
            let was_deserted = before.is_some_and(|it| it.was_deserted);
            changes.has_new_desertion |= is_deserted && !was_deserted;
            let was_deserted = was_deserted || is_deserted;
            self.brokers.insert(id, Broker { epoch, is_fenced, leaderships, is_deserted, was_deserted });
        }
        changes
    }

    pub fn is_deserted(&self, broker: NodeId) -> bool {
        self.brokers.get(&broker).is_some_and(|broker| broker.is_deserted)
    }
}

fn count_leaderships(broker: NodeId, image: &MetadataImage) -> usize {
    image.topics.values().flat_map(|topic| topic.partitions.values()).filter(|p| p.leader == broker).count()
}
