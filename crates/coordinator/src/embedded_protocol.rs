//! The consumer protocol that clients embed in JoinGroup and SyncGroup. Classic groups read subscriptions to protect
//! offsets that are in use, and consumer groups read them to serve classic members.

use protocol::messages::ConsumerProtocolSubscription;

/// The protocol type of a classic group whose members are consumers.
pub(crate) const CONSUMER_PROTOCOL: &str = "consumer";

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
    let mut reader = protocol::wire::Reader::new(bytes.get(2..)?);
    let read = <ConsumerProtocolSubscription<'_> as protocol::codec::Decode>::decode(&mut reader, version.min(newest));
    Some((version, read.ok()?))
}
