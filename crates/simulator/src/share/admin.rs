//! The operator of the share group. It configures the group and the quotas, and asks for its lag while the cluster recovers.

use std::collections::BTreeMap;

use protocol::api::ApiKey;
use protocol::enums::config_resource_type;
use protocol::messages::alter_client_quotas_request::{EntityData, EntryData, OpData};
use protocol::messages::describe_share_group_offsets_request::{
    DescribeShareGroupOffsetsRequestGroup, DescribeShareGroupOffsetsRequestTopic,
};
use protocol::messages::incremental_alter_configs_request::{AlterConfigsResource, AlterableConfig};
use protocol::messages::{AlterClientQuotasRequest, DescribeShareGroupOffsetsRequest, IncrementalAlterConfigsRequest};
use protocol::time::Now;

use super::{BACKLOG, DEAD_LETTERS, GROUP};
use crate::client::{ClientRequest, PARTITIONS, Reply, TOPIC, To, accept, decoded, frame};

/// All requests use this version.
const VERSION: i16 = 1;
const PERIOD_MS: i64 = 200;
const CONFIGS: [(&str, &str); 3] = [
    ("share.auto.offset.reset", "earliest"),
    ("errors.deadletterqueue.topic.name", DEAD_LETTERS),
    ("errors.deadletterqueue.copy.record.enable", "true"),
];
/// The fetch quotas in bytes per second, by client id.
const QUOTAS: [(&str, f64); 2] = [(GROUP, 3_000.0), (BACKLOG, 400.0)];

#[derive(Default)]
pub struct Admin {
    wants_quotas: bool,
    has_quotas: bool,
    is_configured: bool,
    next_at_ms: i64,
    is_draining: bool,
    /// The latest lag of each partition.
    pub lags: BTreeMap<i32, i64>,
}

impl Admin {
    pub fn new(wants_quotas: bool) -> Self {
        Admin { wants_quotas, ..Default::default() }
    }

    /// The consumers catch up without their quotas.
    pub fn drain(&mut self) {
        (self.is_draining, self.wants_quotas) = (true, false);
    }

    fn quota_request(&self) -> ClientRequest {
        let entry = |(client_id, value): (&'static str, f64)| {
            let entity = EntityData {
                entity_type: "client-id".into(),
                entity_name: Some(client_id.into()),
                ..Default::default()
            };
            let op = OpData { key: "consumer_byte_rate".into(), value, remove: self.has_quotas, ..Default::default() };
            EntryData { entity: vec![entity], ops: vec![op], ..Default::default() }
        };
        let request = AlterClientQuotasRequest { entries: QUOTAS.map(entry).into(), ..Default::default() };
        ClientRequest::new(To::AnyNode, ApiKey::AlterClientQuotas, frame(ApiKey::AlterClientQuotas, VERSION, &request))
    }

    pub fn next_request(&mut self, now: Now) -> Result<ClientRequest, i64> {
        if self.wants_quotas != self.has_quotas {
            return Ok(self.quota_request());
        }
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
        if reply.key == ApiKey::AlterClientQuotas {
            let response = decoded::<AlterClientQuotasRequest<'_>>(reply.frame, VERSION)?;
            accept(response.entries.first().map_or(-1, |entry| entry.error_code))?;
            self.has_quotas = !self.has_quotas;
            return Ok(());
        }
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
