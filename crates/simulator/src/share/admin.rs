//! The operator of the share group. It configures the group, and asks for its lag while the cluster recovers.

use std::collections::BTreeMap;

use protocol::api::ApiKey;
use protocol::enums::config_resource_type;
use protocol::messages::describe_share_group_offsets_request::{
    DescribeShareGroupOffsetsRequestGroup, DescribeShareGroupOffsetsRequestTopic,
};
use protocol::messages::incremental_alter_configs_request::{AlterConfigsResource, AlterableConfig};
use protocol::messages::{DescribeShareGroupOffsetsRequest, IncrementalAlterConfigsRequest};
use protocol::time::Now;

use super::{DEAD_LETTERS, GROUP};
use crate::client::{ClientRequest, PARTITIONS, Reply, TOPIC, To, accept, decoded, frame};

/// Both requests use this version.
const VERSION: i16 = 1;
const PERIOD_MS: i64 = 200;
const CONFIGS: [(&str, &str); 3] = [
    ("share.auto.offset.reset", "earliest"),
    ("errors.deadletterqueue.topic.name", DEAD_LETTERS),
    ("errors.deadletterqueue.copy.record.enable", "true"),
];

#[derive(Default)]
pub struct Admin {
    is_configured: bool,
    next_at_ms: i64,
    pub is_draining: bool,
    /// The latest lag of each partition.
    pub lags: BTreeMap<i32, i64>,
}

impl Admin {
    pub fn next_request(&mut self, now: Now) -> Result<ClientRequest, i64> {
        if !self.is_configured {
            let config = |(name, value): (&'static str, &'static str)| AlterableConfig {
                name: name.into(),
                value: Some(value.into()),
                ..Default::default()
            };
            let resource = AlterConfigsResource {
                resource_type: config_resource_type::GROUP,
                resource_name: GROUP.into(),
                configs: CONFIGS.map(config).into(),
                ..Default::default()
            };
            let request = IncrementalAlterConfigsRequest { resources: vec![resource], ..Default::default() };
            let key = ApiKey::IncrementalAlterConfigs;
            return Ok(ClientRequest::new(To::AnyNode, key, frame(key, VERSION, &request)));
        }
        if !self.is_draining || now.mono_ms < self.next_at_ms {
            return Err(if self.is_draining { self.next_at_ms } else { now.mono_ms + 1_000 });
        }
        let (topic_name, partitions) = (TOPIC.into(), (0..PARTITIONS).collect());
        let topics = Some(vec![DescribeShareGroupOffsetsRequestTopic { topic_name, partitions, ..Default::default() }]);
        let group = DescribeShareGroupOffsetsRequestGroup { group_id: GROUP.into(), topics, ..Default::default() };
        let request = DescribeShareGroupOffsetsRequest { groups: vec![group], ..Default::default() };
        let key = ApiKey::DescribeShareGroupOffsets;
        Ok(ClientRequest::new(To::AnyNode, key, frame(key, VERSION, &request)))
    }

    pub fn on_response(&mut self, reply: &Reply<'_>) -> Result<(), String> {
        if reply.key == ApiKey::IncrementalAlterConfigs {
            let response = decoded::<IncrementalAlterConfigsRequest<'_>>(reply.frame, VERSION)?;
            accept(response.responses.first().map_or(-1, |resource| resource.error_code))?;
            self.is_configured = true;
            return Ok(());
        }
        let response = decoded::<DescribeShareGroupOffsetsRequest<'_>>(reply.frame, VERSION)?;
        let partitions = response.groups.iter().flat_map(|group| &group.topics).flat_map(|topic| &topic.partitions);
        self.lags = partitions.map(|partition| (partition.partition_index, partition.lag)).collect();
        self.next_at_ms = reply.now.mono_ms + PERIOD_MS;
        Ok(())
    }
}
