//! The values with which a generated request passes validation and reaches the expensive part of its handler.

use protocol::api::ApiKey::{self, *};
use protocol::layout::{Field, Kind};

use crate::TOPIC;

/// Whether the field can tell the elements of an array apart.
pub fn identifies(field: &Field) -> bool {
    let is_index = ["index", "partition", "partitionIndex", "producerId", "firstOffset"].contains(&field.name);
    !field.is_array && (is_index || matches!(field.kind, Kind::String | Kind::Uuid))
}

/// These versions have both a name and an id, and accept only one of them.
pub fn is_named_by_id(key: ApiKey, version: i16) -> bool {
    !matches!((key, version), (Metadata, _) | (DeleteTopics, 6..))
}

/// `None` is a null array, which usually asks for everything.
pub fn array_len(key: ApiKey, field: &Field, is_nullable: bool) -> Option<usize> {
    match (key, field.name) {
        (ConsumerGroupHeartbeat, "topicPartitions") | (_, "activeTasks" | "standbyTasks" | "warmupTasks") => Some(0),
        (_, "subscribedTopicNames") => Some(1),
        _ if is_nullable => None,
        (StreamsGroupHeartbeat, name) => Some(usize::from(["subtopologies", "sourceTopics"].contains(&name))),
        (CreateTopics, "assignments") | (_, "forgottenTopicsData" | "acknowledgementBatches" | "deletions") => Some(0),
        (ListTransactions | ListGroups, _) => Some(0),
        _ => Some(1),
    }
}

pub fn is_null(key: ApiKey, field: &Field) -> bool {
    let nulls =
        ["groupInstanceId", "instanceId", "serverAssignor", "subscribedTopicRegex", "transactionalId", "clusterId"];
    nulls.contains(&field.name) || field.name.ends_with("Filter") || (key, field.name) == (OffsetFetch, "memberId")
}

pub fn text(key: ApiKey, field: &Field) -> &'static str {
    match (key, field.name) {
        (JoinGroup | SyncGroup | LeaveGroup, "groupId") | (DescribeGroups, _) => "classic",
        (ConsumerGroupHeartbeat, "groupId") | (ConsumerGroupDescribe, _) => "consumer",
        (StreamsGroupHeartbeat, "groupId") | (StreamsGroupDescribe, _) => "streams",
        (ShareGroupHeartbeat | DescribeShareGroupOffsets, "groupId") | (ShareGroupDescribe, _) => "share",
        (AlterShareGroupOffsets | DeleteShareGroupOffsets, "groupId") => "idle-share",
        (JoinGroup | OffsetCommit | TxnOffsetCommit, "memberId") => "",
        (AlterConfigs | IncrementalAlterConfigs, "name") => "retention.ms",
        (CreateTopics | AlterConfigs | IncrementalAlterConfigs, "value") => "100000000",
        (_, "principal") => "User:other",
        (_, "principalType" | "ownerPrincipalType") => "User",
        (_, "host") => "*",
        (_, "entityType") => "client-id",
        (AlterClientQuotas, "key") => "producer_byte_rate",
        _ => TOPIC,
    }
}

pub fn number(key: ApiKey, field: &Field) -> i64 {
    match field.name {
        "validateOnly" => i64::from(matches!(key, CreateTopics | CreatePartitions)),
        "acks" | "numPartitions" | "replicationFactor" | "mechanism" | "brokerIds" | "replicas"
        | "acknowledgeTypes" => 1,
        "includeAuthorizedOperations" | "includeSynonyms" | "includeDocumentation" => 1,
        "resourceTypeFilter" | "patternTypeFilter" => 1,
        "operation" | "permissionType" if key != CreateAcls => 1,
        "resourceType" | "resourceTypes" => 2,
        "resourcePatternType" | "operation" | "permissionType" => 3,
        "count" | "maxRecords" | "batchSize" | "responsePartitionLimit" => 200,
        "iterations" => 4096,
        "timeoutMs" | "sessionTimeoutMs" => 6_000,
        "rebalanceTimeoutMs" => 100,
        "maxBytes" | "partitionMaxBytes" => 1 << 20,
        "replicaId" | "currentLeaderEpoch" | "lastFetchedEpoch" | "committedLeaderEpoch" | "retentionTimeMs" => -1,
        "generationId" | "generationIdOrMemberEpoch" | "durationFilter" | "maxLifetimeMs" => -1,
        "memberEpoch" if key == OffsetFetch => -1,
        _ => 0,
    }
}
