//! The consumer protocol that clients embed in JoinGroup and SyncGroup. Classic groups read subscriptions to protect
//! offsets that are in use, and consumer groups read them to serve classic members.

use protocol::messages::ConsumerProtocolSubscription;

/// The protocol type of a classic group whose members are consumers.
pub(crate) const CONSUMER_PROTOCOL: &str = "consumer";

/// The memory of a decoded subscription. It allows for more than 100,000 topics with their partitions.
const DECODED_BYTES_MAX: usize = 8 << 20;

/// Returns the version that prefixes an embedded message.
pub(crate) fn protocol_version(bytes: &[u8]) -> i16 {
    bytes.first_chunk::<2>().map_or(0, |version| i16::from_be_bytes(*version))
}

/// A version newer than all known ones is read as the newest known one.
pub(crate) fn read_subscription(bytes: &[u8]) -> Option<(i16, ConsumerProtocolSubscription<'_>)> {
    let version = i16::from_be_bytes(*bytes.first_chunk::<2>()?);
    let newest = *<ConsumerProtocolSubscription<'_> as protocol::codec::Message>::VERSIONS.end();
    if version < 0 {
        return None;
    }
    let mut reader = protocol::wire::Reader::with_budget(bytes.get(2..)?, DECODED_BYTES_MAX);
    let read = <ConsumerProtocolSubscription<'_> as protocol::codec::Decode>::decode(&mut reader, version.min(newest));
    Some((version, read.ok()?))
}
