//! Logs the steps of evacuations and turns them into events for the recorder.

use chronicle::EventKind;
use metadata::controller::{EvacuationStep, Finding, Restraint};
use metadata::health::Scope;
use protocol::NodeId;

/// The symptom's name in events, and the leader at the other end of a broken link or −1.
fn symptom(finding: &Finding) -> (String, i32) {
    match finding.scope {
        Scope::All => ("unreachable".to_owned(), -1),
        Scope::Directory(_) => ("disk".to_owned(), -1),
        Scope::Leader(leader) => ("link".to_owned(), leader.0),
    }
}

pub(super) fn event(step: &EvacuationStep) -> Option<EventKind> {
    let event = match step {
        EvacuationStep::Move { finding, hold_ms, leaderships, evictions, .. } => {
            let (symptom, peer) = symptom(finding);
            EventKind::Evacuated {
                broker: finding.broker.0,
                symptom,
                peer,
                ms: finding.for_ms,
                witnesses: NodeId::to_wire(&finding.witnesses),
                hold_ms: hold_ms.unwrap_or(-1),
                leaderships: *leaderships as i64,
                evictions: *evictions as i64,
            }
        }
        EvacuationStep::Withhold { finding, restraint } => {
            let (symptom, peer) = symptom(finding);
            let restraint = match restraint {
                Restraint::ReportMode => "report",
                Restraint::OthersNoBetter => "no-better",
                Restraint::Budget => "budget",
            };
            EventKind::EvacuationWithheld {
                broker: finding.broker.0,
                symptom,
                peer,
                ms: finding.for_ms,
                witnesses: NodeId::to_wire(&finding.witnesses),
                restraint: restraint.to_owned(),
            }
        }
        EvacuationStep::Release { broker, well_ms } => {
            EventKind::EvacuationEnded { broker: broker.0, well_ms: *well_ms }
        }
        EvacuationStep::Restore { .. } => return None,
    };
    match (chronicle::evacuation::sentence(-1, &event), step) {
        (None, _) => {}
        (Some(text), EvacuationStep::Release { .. }) => tracing::info!("{text}"),
        (Some(text), _) => tracing::warn!("{text}"),
    }
    Some(event)
}
