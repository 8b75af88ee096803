//! Finds out whether ACLs can hide topics or groups from the user.

use std::collections::BTreeSet;

use chronicle::load::{Gaps, LoadReport, TAG, WITH_GAPS};
use protocol::error::ErrorCode;
use protocol::messages::DescribeClusterRequest;
use protocol::wire::UnknownTags;
use security::acl::{AclFilter, PatternType, ResourceType, WILDCARD};

use super::{Client, ClientError, Target, Topics};

/// Brokers leave hidden topics and groups out of their responses without an error.
pub struct Visibility {
    pub has_all_groups: bool,
    pub has_all_topics: bool,
}

impl Visibility {
    /// Returns a warning for a result that is meant to cover all topics.
    pub fn caveat(client: &mut Client) -> Option<&'static str> {
        let has_all = Visibility::ask(client).is_ok_and(|visibility| visibility.has_all_topics);
        (!has_all)
            .then_some("Warning: this covers only the topics that this user may describe, and ACLs may hide others.")
    }

    /// Returns whether a topic may exist that the user cannot see. The brokers' lists of their replicas cannot rule that out,
    /// because they omit offline ones. Zwirn tells whether such a topic exists, and Apache Kafka only whether ACLs would hide one.
    pub fn may_miss_topics(client: &mut Client) -> Result<bool, ClientError> {
        if Visibility::ask(client)?.has_all_topics {
            return Ok(false);
        }
        Ok(ask_gaps(client)?.is_none_or(|gaps| gaps.has_hidden_topics))
    }

    pub fn ask(client: &mut Client) -> Result<Visibility, ClientError> {
        let filter = AclFilter { resource_type: ResourceType::Topic as i8, ..AclFilter::ALL };
        let acls = match client.describe_acls(&filter) {
            Err(error) if error.code() == Some(ErrorCode::SecurityDisabled) => {
                return Ok(Visibility { has_all_groups: true, has_all_topics: true });
            }
            // The same permission shows the ACLs and lists all groups.
            Err(ClientError::Server { .. } | ClientError::Unsupported(_)) => {
                return Ok(Visibility { has_all_groups: false, has_all_topics: false });
            }
            acls => acls?,
        };
        // A broker checks the permission before the topic's existence. One more name for each prefix, including the empty one,
        // stands for the topics that no longer pattern covers.
        let named: BTreeSet<&str> =
            acls.iter().map(|acl| acl.resource_name.as_str()).filter(|name| *name != WILDCARD).collect();
        let prefixes = acls.iter().filter(|acl| acl.pattern_type == PatternType::Prefixed as i8);
        let prefixes: BTreeSet<&str> = prefixes.map(|acl| acl.resource_name.as_str()).chain([""]).collect();
        let others: Vec<String> = prefixes.into_iter().filter_map(|prefix| unnamed_topic(prefix, &named)).collect();
        let names: Vec<&str> = named.iter().copied().chain(others.iter().map(String::as_str)).collect();
        client.refresh("describeTopics", Topics::Named(&names), false)?;
        let is_hidden = client.metadata.topics.values().any(|topic| topic.error == ErrorCode::TopicAuthorizationFailed);
        Ok(Visibility { has_all_groups: true, has_all_topics: !is_hidden })
    }
}

/// Asks a broker what its responses omit for this user. Apache Kafka does not report that.
pub(super) fn ask_gaps(client: &mut Client) -> Result<Option<Gaps>, ClientError> {
    let build =
        |_: i16| DescribeClusterRequest { unknown_tags: UnknownTags::one(TAG, &[WITH_GAPS]), ..Default::default() };
    let answer = client.call("describeCluster", Target::Any, build, |_| ErrorCode::None)?;
    Ok(answer.get()?.unknown_tags.get(TAG).and_then(|report| LoadReport::decode(report).ok()?.gaps))
}

/// Extends `prefix` by a character with which none of `named` continues.
fn unnamed_topic(prefix: &str, named: &BTreeSet<&str>) -> Option<String> {
    let legal = ('a'..='z').chain('A'..='Z').chain('0'..='9').chain(['_', '-', '.']);
    let is_unnamed = |name: &String| named.range(name.as_str()..).next().is_none_or(|next| !next.starts_with(name));
    // If all are taken, a name that no topic can have still shows the rights of the prefix.
    legal.chain(['~']).map(|next| format!("{prefix}{next}")).find(is_unnamed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_longer_pattern_covers_a_probe() {
        let named = BTreeSet::from(["a", "bb", "orders", "ordersa"]);
        assert_eq!(["", "orders"].map(|prefix| unnamed_topic(prefix, &named).unwrap()), ["c", "ordersb"]);
    }
}
