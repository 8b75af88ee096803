//! Requests of `zwirn why` for the recorder's events.
//!
//! The tool asks in a tagged field, [`chronicle::TAG`], of standard requests. Each node answers DescribeCluster itself, and brokers
//! forward DescribeQuorum to the active controller. So one broker's address and the tool's usual login suffice, wherever the
//! controllers listen. No API is advertised for it, and Apache Kafka ignores the field. The HTTP endpoint would not do: it is off
//! by default, usually listens on loopback, and has no login.

use protocol::wire::UnknownTags;
use security::acl::Operation;

use super::Call;
use crate::recorder::Recorder;

/// Returns the response's tagged fields. The request's field names a topic or is empty. A client that may not describe the
/// cluster gets an empty field.
pub(super) fn requested(call: &Call<'_>, tags: &UnknownTags, recorder: &Recorder) -> UnknownTags {
    let Some((_, topic)) = tags.iter().find(|(tag, _)| *tag == chronicle::TAG) else { return UnknownTags::default() };
    if !call.authorize_cluster(Operation::Describe) {
        return UnknownTags::one(chronicle::TAG, &[]);
    }
    let topic = std::str::from_utf8(topic).ok().filter(|topic| !topic.is_empty());
    let mut value = call.world.config.node_id.to_be_bytes().to_vec();
    value.extend(recorder.events(topic));
    UnknownTags::one(chronicle::TAG, &value)
}
