//! Sends requests that cover many topics at once, in the notation of the conversations.

use std::collections::BTreeMap;
use std::io::Write;
use std::time::Duration;

use super::CONTROLLER;
use crate::cluster::Cluster;
use crate::conversations::codec::{Names, Schema, Value};
use crate::conversations::conversation::{find, read_frame};
use crate::conversations::script::parse_body;
use crate::env::expect;
use crate::wire;

/// This limit ends only a run that hangs.
pub const TIMEOUT: Duration = Duration::from_secs(60);

pub struct Client<'a> {
    schema: &'a Schema,
    ports: BTreeMap<i32, u16>,
}

#[derive(PartialEq)]
pub struct PartitionState {
    pub leader: i32,
    pub replicas: usize,
    pub in_sync: usize,
}

impl<'a> Client<'a> {
    pub fn new(schema: &'a Schema, cluster: &Cluster) -> Client<'a> {
        Client { schema, ports: cluster.nodes.iter().map(|node| (node.id, node.port)).collect() }
    }

    pub fn port(&self, node: i32) -> Result<u16, String> {
        self.ports.get(&node).copied().ok_or_else(|| "the partition has no leader".to_owned())
    }

    pub fn send(&self, node: i32, api: &str, version: i16, fields: &str) -> Result<Value, String> {
        let frame = self.schema.request(api, version, 0, &parse_body(&format!("{{{fields}}}"))?, &Names::default())?;
        let failed = |error| format!("{api} to node {node}: {error}");
        let mut stream = wire::connect(self.port(node)?)?;
        stream.set_read_timeout(Some(TIMEOUT)).map_err(failed)?;
        stream.write_all(&[&(frame.len() as i32).to_be_bytes()[..], &frame].concat()).map_err(failed)?;
        self.schema.response(api, version, &read_frame(&mut stream).map_err(failed)?)
    }

    /// Fails if the response has an error code at any level.
    pub fn call(&self, node: i32, api: &str, version: i16, fields: &str) -> Result<Value, String> {
        let response = self.send(node, api, version, fields)?;
        let error = first_error(&response);
        expect(error.is_none(), || format!("{api} to node {node} failed: {error:?}"))?;
        Ok(response)
    }

    /// Returns the only partition of each topic.
    pub fn partitions(&self) -> Result<BTreeMap<String, PartitionState>, String> {
        let response = self.send(CONTROLLER, "Metadata", 4, "Topics:null")?;
        let state = |topic: &Value| {
            let partition = list(topic, "Partitions").first()?;
            let leader = find(partition, "LeaderId")?.parse().ok()?;
            let (replicas, in_sync) = (list(partition, "ReplicaNodes").len(), list(partition, "IsrNodes").len());
            Some((find(topic, "Name")?, PartitionState { leader, replicas, in_sync }))
        };
        Ok(list(&response, "Topics").iter().filter_map(state).collect())
    }
}

pub fn list<'a>(value: &'a Value, field: &str) -> &'a [Value] {
    let Value::Struct(fields) = value else { return &[] };
    match fields.iter().find(|(name, _)| name == field) {
        Some((_, Value::List(items))) => items,
        _ => &[],
    }
}

pub fn join<T>(items: impl IntoIterator<Item = T>, format: impl FnMut(T) -> String) -> String {
    items.into_iter().map(format).collect::<Vec<_>>().join(" ")
}

fn first_error(value: &Value) -> Option<&Value> {
    match value {
        _ if find(value, "ErrorCode").is_some_and(|code| code != "0") => Some(value),
        Value::Struct(fields) => fields.iter().find_map(|(_, field)| first_error(field)),
        Value::List(items) => items.iter().find_map(first_error),
        _ => None,
    }
}
