//! The consumer protocol that clients embed in JoinGroup and SyncGroup. Classic groups read subscriptions to protect
//! offsets that are in use, and consumer groups read them to serve classic members.

use protocol::codec::{Decode, Message};
use protocol::messages::{ConsumerProtocolAssignment, ConsumerProtocolSubscription};
use protocol::wire::Reader;

/// The protocol type of a classic group whose members are consumers.
pub(crate) const CONSUMER_PROTOCOL: &str = "consumer";

/// The memory of a decoded subscription or assignment. It allows for more than 100,000 topics with their partitions.
const DECODED_BYTES_MAX: usize = 8 << 20;

/// Returns the version that prefixes an embedded message.
pub(crate) fn protocol_version(bytes: &[u8]) -> i16 {
    bytes.first_chunk::<2>().map_or(0, |version| i16::from_be_bytes(*version))
}

/// Returns the version too.
pub(crate) fn read_subscription(bytes: &[u8]) -> Option<(i16, ConsumerProtocolSubscription<'_>)> {
    read(bytes)
}

pub(crate) fn read_assignment(bytes: &[u8]) -> Option<ConsumerProtocolAssignment<'_>> {
    read(bytes).map(|(_, assignment)| assignment)
}

/// A version newer than all known ones is read as the newest known one.
fn read<'a, M: Message + Decode<'a>>(bytes: &'a [u8]) -> Option<(i16, M)> {
    let version = Some(i16::from_be_bytes(*bytes.first_chunk::<2>()?)).filter(|version| *version >= 0)?;
    let mut reader = Reader::with_budget(bytes.get(2..)?, DECODED_BYTES_MAX);
    Some((version, M::decode(&mut reader, version.min(*M::VERSIONS.end())).ok()?))
}
