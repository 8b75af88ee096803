//! Reports the steps of an automatic replacement to the log and to the recorder.

use chronicle::EventKind;
use metadata::controller::ReplacementNotice;
use metadata::planner::Obstacle;
use protocol::NodeId;

/// Logs a notice and returns its event.
pub(super) fn report(notice: ReplacementNotice) -> EventKind {
    let event = match notice {
        ReplacementNotice::Started { broker, gone_ms, replicas } => {
            EventKind::ReplacementStarted { broker: broker.0, gone_ms, replicas: replicas as i64 }
        }
        ReplacementNotice::HealingStarted { broker, offline_ms, replicas } => {
            EventKind::OfflineReplicasReplaced { broker: broker.0, offline_ms, replicas: replicas as i64 }
        }
        ReplacementNotice::Blocked { broker, obstacle, partitions, example } => {
            let obstacle = match obstacle {
                Obstacle::NoLeader => "no-leader",
                Obstacle::Reassigning => "reassigning",
                Obstacle::Unregistered(_) => "unregistered",
                Obstacle::NoBroker => "no-broker",
                Obstacle::NoRack => "no-rack",
                Obstacle::NoRoom => "no-room",
            };
            EventKind::ReplacementBlocked {
                broker: broker.0,
                obstacle: obstacle.to_owned(),
                partitions: partitions as i64,
                example,
            }
        }
        ReplacementNotice::Suspended { gone, brokers_max } => {
            EventKind::ReplacementSuspended { gone: NodeId::to_wire(&gone), brokers_max: brokers_max as i64 }
        }
        ReplacementNotice::Returned { broker } => EventKind::ReplacementEnded { broker: broker.0, has_returned: true },
        ReplacementNotice::Finished { broker } => EventKind::ReplacementEnded { broker: broker.0, has_returned: false },
    };
    if let Some(sentence) = chronicle::moves::replacement_sentence(&event) {
        tracing::warn!("{sentence}");
    }
    event
}
