//! Keeps new replicas off a broker that is being drained (KIP-1066), and restores its earlier cordon afterwards.

use protocol::NodeId;
use protocol::enums::config_source::DYNAMIC_BROKER;

use crate::client::{Client, ClientError, Resource};

const CORDON: &str = "cordoned.log.dirs";
const ALL_DIRS: &str = "*";
/// The request that cordons all directories saves here those that were cordoned before.
const PREVIOUS: &str = "zwirn.drain.previous.cordon";
/// Only Zwirn's brokers get this value. On Apache Kafka's, the key's absence means the same.
const NO_DIRS: &str = "-";

/// A broker's dynamic values. Apache Kafka hides the value of a key that it does not know.
struct Cordons {
    current: Option<String>,
    previous: Option<Option<String>>,
}

fn resource(broker: NodeId) -> Resource {
    Resource { kind: Resource::BROKER, name: broker.to_string() }
}

fn read(client: &mut Client, broker: NodeId) -> Result<Cordons, ClientError> {
    let configs = client.describe_configs(&resource(broker))?;
    let value =
        |key: &str| configs.iter().find(|c| c.name == key && c.source == DYNAMIC_BROKER).map(|c| c.value.clone());
    Ok(Cordons { current: value(CORDON).flatten(), previous: value(PREVIOUS) })
}

/// Returns the line that reports the cordon.
pub fn set(client: &mut Client, broker: NodeId, is_zwirn: bool) -> Result<String, ClientError> {
    let Cordons { current, previous } = read(client, broker)?;
    if current.as_deref() == Some(ALL_DIRS) && (previous.is_some() || !is_zwirn) {
        return Ok(format!("Broker {broker} is cordoned already ({CORDON}={ALL_DIRS})."));
    }
    let before = current.filter(|dirs| !dirs.is_empty());
    let saved = before.clone().or(is_zwirn.then(|| NO_DIRS.to_owned())).map(|dirs| (PREVIOUS.to_owned(), dirs));
    let outdated = (previous.is_some() && saved.is_none()).then(|| PREVIOUS.to_owned());
    let changes: Vec<_> = saved.into_iter().chain([(CORDON.to_owned(), ALL_DIRS.to_owned())]).collect();
    client.alter_configs(&resource(broker), outdated.as_slice(), &changes)?;
    let before = before.filter(|dirs| dirs != ALL_DIRS);
    let before = before.map(|dirs| format!(", instead of {}", dirs.escape_debug())).unwrap_or_default();
    Ok(format!("Broker {broker} is cordoned ({CORDON}={ALL_DIRS}{before})."))
}

/// Returns the line that reports the result, or `None` if the broker has no drain's cordon.
pub fn lift(client: &mut Client, broker: NodeId, is_zwirn: bool) -> Result<Option<String>, ClientError> {
    let Cordons { current, previous } = read(client, broker)?;
    Ok(Some(match previous.as_ref().map(Option::as_deref) {
        _ if current.as_deref() != Some(ALL_DIRS) => return Ok(None),
        Some(Some(ALL_DIRS)) => format!("Broker {broker} stays cordoned, as it was before the drain."),
        None if is_zwirn => format!(
            "Broker {broker} stays cordoned, because no drain is known to have cordoned it. `zwirn configs --alter --broker {broker} \
             --delete-config {CORDON}` lifts the cordon."
        ),
        None | Some(Some(NO_DIRS)) => {
            client.alter_configs(&resource(broker), &[CORDON.to_owned(), PREVIOUS.to_owned()], &[])?;
            format!("Broker {broker} takes new replicas again.")
        }
        Some(Some(dirs)) => {
            client.alter_configs(&resource(broker), &[PREVIOUS.to_owned()], &[(CORDON.to_owned(), dirs.to_owned())])?;
            format!("Broker {broker} takes new replicas again, except in {}, as before the drain.", dirs.escape_debug())
        }
        Some(None) => format!(
            "Broker {broker} stays cordoned: it does not show which directories were cordoned before the drain. Set {CORDON} \
             yourself."
        ),
    }))
}
