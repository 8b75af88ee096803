//! Finds out whether ACLs can hide topics or groups from the user.

use std::collections::BTreeSet;

use protocol::error::ErrorCode;
use security::acl::{AclFilter, PatternType, ResourceType, WILDCARD};

use super::{Client, ClientError, Topics};
use crate::random::random_uuid;

/// Brokers leave hidden topics and groups out of their responses without an error.
pub struct Visibility {
    pub has_all_groups: bool,
    pub has_all_topics: bool,
}

impl Visibility {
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
        // A broker checks the permission before the topic's existence. A random name stands for the topics that no ACL names, and
        // a random suffix for those that only a prefix covers.
        let other = random_uuid().to_string();
        let mut names = BTreeSet::from([other.clone()]);
        for acl in acls.iter().filter(|acl| acl.resource_name != WILDCARD) {
            names.insert(acl.resource_name.clone());
            names.extend(
                (acl.pattern_type == PatternType::Prefixed as i8).then(|| format!("{}{other}", acl.resource_name)),
            );
        }
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        client.refresh("describeTopics", Topics::Named(&names), false)?;
        let is_hidden = client.metadata.topics.values().any(|topic| topic.error == ErrorCode::TopicAuthorizationFailed);
        Ok(Visibility { has_all_groups: true, has_all_topics: !is_hidden })
    }
}
