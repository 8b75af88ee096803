//! Generates the group requests that do not need membership.

use super::{Conversation, Fault};

pub fn look(conversation: &mut Conversation<'_>, client: u64) -> Result<(), Fault> {
    let group = conversation.name.clone();
    let of_groups = |more: &str| format!("{{Groups:[{{GroupId:{group} {more}}}]}}");
    let (api, version, body) = match conversation.random(8) {
        0 => ("DescribeGroups", 5, format!("{{Groups:[{group}]}}")),
        1 => ("DescribeGroups", 6, format!("{{Groups:[{group}]}}")),
        2 => ("ConsumerGroupDescribe", 1, format!("{{GroupIds:[{group}]}}")),
        3 => ("ListGroups", 5, "{}".to_owned()),
        4 => ("OffsetFetch", 7, format!("{{GroupId:{group} Topics:null RequireStable:true}}")),
        5 => ("OffsetFetch", 5, format!("{{GroupId:{group} Topics:[{{Name:la PartitionIndexes:[0 1 2]}}]}}")),
        6 => ("OffsetFetch", 9, of_groups("MemberId:null MemberEpoch:-1 Topics:null")),
        _ => ("OffsetFetch", 10, of_groups("Topics:[{TopicId:#la PartitionIndexes:[0 2]}]")),
    };
    conversation.pair.ask(client, api, version, &body).map(drop)
}
