//! Sentences about evacuations (docs/self-healing.md).

use crate::event::EventKind;
use crate::merge::MergedEvent;
use crate::text::{duration, list};

/// The cause in the `Decided` event of an evacuation's records. The `Evacuated` event follows it directly.
pub const CAUSE: &str = "evacuation";

/// Whether this is an event of self-healing that concerns the broker. `node` has recorded it.
pub(crate) fn is_about(node: i32, what: &EventKind, id: i32) -> bool {
    match what {
        EventKind::Evacuated { broker, peer, .. } | EventKind::EvacuationWithheld { broker, peer, .. } => {
            [*broker, *peer].contains(&id)
        }
        EventKind::EvacuationEnded { broker, .. } => *broker == id,
        EventKind::ClientsReleased { .. } => node == id,
        _ => false,
    }
}

/// Returns `None` for other events, and for the later steps of an evacuation, which the partitions' sentences explain.
pub fn sentence(node: i32, what: &EventKind) -> Option<String> {
    Some(match what {
        EventKind::Evacuated { hold_ms: ..0, .. } => return None,
        EventKind::Evacuated { broker, hold_ms, leaderships, evictions, .. } => format!(
            "the controller evacuated broker {broker}: {}. It lost {} and left {}, and may return once it has been well for {}.",
            evidence(what)?,
            count(*leaderships, "leadership"),
            count(*evictions, "ISR"),
            duration(*hold_ms)
        ),
        EventKind::EvacuationWithheld { broker, symptom, restraint, .. } => {
            let why = match (restraint.as_str(), symptom.as_str()) {
                ("report", _) => "zwirn.evacuation.mode is report.",
                ("budget", _) => {
                    "Too many brokers are evacuated or were in the last minute. Check what they have in common."
                }
                (_, "disk") => {
                    "The disks of those brokers are slow too. Reduce the load or check the storage that they share."
                }
                _ => "Those brokers have lost most of their other peers too. Check the network.",
            };
            format!("the controller did not evacuate broker {broker}, although {}. {why}", evidence(what)?)
        }
        EventKind::EvacuationEnded { broker, well_ms } => {
            format!("broker {broker} has been well for {} and may join ISRs again.", duration(*well_ms))
        }
        EventKind::ClientsReleased { .. } => {
            format!(
                "broker {node} was cut off or evacuated, and closed the connections of the clients that waited on it."
            )
        }
        _ => return None,
    })
}

/// Explains the `Decided` event at index `decision` if it belongs to an evacuation. Returns a clause and its evidence.
pub(crate) fn explain_decision(all: &[MergedEvent], decision: usize) -> Option<(String, Vec<usize>)> {
    let decided = all.get(decision)?;
    matches!(&decided.event.kind, EventKind::Decided { cause, .. } if cause == CAUSE).then_some(())?;
    let is_next = |entry: &MergedEvent| entry.node == decided.node && entry.event.seq > decided.event.seq;
    let (at, next) = all.iter().enumerate().skip(decision).find(|(_, entry)| is_next(entry))?;
    Some((format!("was evacuated: {}", evidence(&next.event.kind)?), vec![decision, at]))
}

fn evidence(what: &EventKind) -> Option<String> {
    let (EventKind::Evacuated { symptom, peer, ms, witnesses, .. }
    | EventKind::EvacuationWithheld { symptom, peer, ms, witnesses, .. }) = what
    else {
        return None;
    };
    let (ms, witnesses) = (duration(*ms), format!("broker{} {}", plural(witnesses.len() as i64), list(witnesses)));
    Some(match symptom.as_str() {
        "disk" => format!("{witnesses} saw a write wait {ms} for its disk"),
        "link" => format!("it had not reached broker {peer} for {ms}, while both reached the other brokers"),
        _ => format!("{witnesses} had lost contact with it for {ms}"),
    })
}

fn count(number: i64, noun: &str) -> String {
    format!("{number} {noun}{}", plural(number))
}

fn plural(number: i64) -> &'static str {
    if number == 1 { "" } else { "s" }
}
