//! Administrative requests. Each is repeated at one node after another until it succeeds, and a late duplicate of it
//! does no harm. Other clients send single requests with [`Admin::call_node`].

use std::io::Write;
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

use super::{NODES, PATIENCE, connect};
use crate::conversations::codec::{Names, Schema, Value};
use crate::conversations::conversation::{find, read_frame};
use crate::conversations::script::parse_body;
use crate::env::wait_until;

const TIMEOUT: Duration = Duration::from_secs(4);
const TOPIC_ALREADY_EXISTS: &str = "36";
const ELECTION_NOT_NEEDED: &str = "84";
const UNKNOWN_TOPIC_ID: &str = "100";
const PREFERRED_LEADER_NOT_AVAILABLE: &str = "80";

#[derive(Clone)]
pub struct Admin {
    schema: Arc<Schema>,
}

impl Admin {
    pub fn new(root: &std::path::Path) -> Result<Admin, String> {
        Ok(Admin { schema: Arc::new(crate::conversations::schema(root)?) })
    }

    /// `assignment` has the replicas of each partition.
    pub fn create_topic(&self, name: &str, assignment: &[[i32; 3]], configs: &[(&str, u32)]) -> Result<(), String> {
        let partition =
            |(index, [a, b, c]): (usize, &[i32; 3])| format!("{{PartitionIndex:{index} BrokerIds:[{a} {b} {c}]}} ");
        let partitions: String = assignment.iter().enumerate().map(partition).collect();
        let configs: String = configs.iter().map(|(key, value)| format!("{{Name:{key} Value:{value}}} ")).collect();
        let topic =
            format!("Name:{name} NumPartitions:-1 ReplicationFactor:-1 Assignments:[{partitions}] Configs:[{configs}]");
        let fields = format!("Topics:[{{{topic}}}] timeoutMs:3000");
        self.call("CreateTopics", 4, &fields, &Names::default(), &[TOPIC_ALREADY_EXISTS]).map(drop)
    }

    /// The first search for a coordinator creates `__consumer_offsets` or `__transaction_state`.
    pub fn create_coordinator_topics(&self) -> Result<(), String> {
        let search = |fields| self.call("FindCoordinator", 2, fields, &Names::default(), &[]).map(drop);
        ["Key:any KeyType:0", "Key:any KeyType:1"].into_iter().try_for_each(search)
    }

    pub fn topic_id(&self, name: &str) -> Result<[u8; 16], String> {
        let fields = format!("Topics:[{{Name:{name}}}] AllowAutoTopicCreation:false");
        match first_field(&self.call("Metadata", 12, &fields, &Names::default(), &[])?, "TopicId") {
            Some(Value::Uuid(id)) => Ok(*id),
            _ => Err(format!("the metadata have no id for {name}")),
        }
    }

    pub fn delete_topic(&self, id: [u8; 16]) -> Result<(), String> {
        let names = Names { topic_ids: [("it".to_owned(), id)].into(), ..Names::default() };
        let fields = "Topics:[{Name:null TopicId:#it}] TimeoutMs:3000";
        self.call("DeleteTopics", 6, fields, &names, &[UNKNOWN_TOPIC_ID]).map(drop)
    }

    pub fn reassign(&self, topic: &str, partition: i32, [a, b, c]: [i32; 3]) -> Result<(), String> {
        let topic = format!("Name:{topic} Partitions:[{{PartitionIndex:{partition} Replicas:[{a} {b} {c}]}}]");
        let fields = format!("TimeoutMs:3000 Topics:[{{{topic}}}]");
        self.call("AlterPartitionReassignments", 0, &fields, &Names::default(), &[]).map(drop)
    }

    /// Partitions whose preferred replica is not in sync keep their leaders.
    pub fn elect_preferred_leaders(&self) -> Result<(), String> {
        let accepted = [ELECTION_NOT_NEEDED, PREFERRED_LEADER_NOT_AVAILABLE];
        self.call("ElectLeaders", 2, "TopicPartitions:null TimeoutMs:3000", &Names::default(), &accepted).map(drop)
    }

    pub fn active_controller(&self) -> Result<i32, String> {
        let fields = "Topics:[{TopicName:__cluster_metadata Partitions:[{PartitionIndex:0}]}]";
        let response = self.call("DescribeQuorum", 0, fields, &Names::default(), &[])?;
        let leader = find(&response, "Topics[0].Partitions[0].LeaderId").and_then(|id| id.parse().ok());
        leader.ok_or_else(|| "the quorum has no leader".to_owned())
    }

    /// Sends a request once. `fields` has the notation of the conversations. Any error code in the response is an error.
    pub fn call_node(&self, node: i32, api: &str, version: i16, fields: &str) -> Result<Value, String> {
        self.call_on(&mut connect(node, TIMEOUT)?, api, version, fields)
            .map_err(|error| format!("node {node}: {error}"))
    }

    /// As [`Admin::call_node`], on a connection to any cluster.
    pub fn call_on(&self, stream: &mut TcpStream, api: &str, version: i16, fields: &str) -> Result<Value, String> {
        let frame = self.schema.request(api, version, 0, &parse_body(&format!("{{{fields}}}"))?, &Names::default())?;
        self.exchange(stream, api, version, &frame, &[])
    }

    fn call(&self, api: &str, version: i16, fields: &str, names: &Names, accepted: &[&str]) -> Result<Value, String> {
        let frame = self.schema.request(api, version, 0, &parse_body(&format!("{{{fields}}}"))?, names)?;
        let (mut nodes, mut response) = (NODES.into_iter().cycle(), Value::Null);
        let mut attempt = || {
            let node = nodes.next().expect("the cycle has no end");
            let result = self.exchange(&mut connect(node, TIMEOUT)?, api, version, &frame, accepted);
            result.map(|value| response = value).map_err(|error| format!("node {node}: {error}"))
        };
        wait_until(PATIENCE, api, || attempt().inspect_err(|_| std::thread::sleep(Duration::from_millis(200))))?;
        Ok(response)
    }

    fn exchange(
        &self,
        stream: &mut TcpStream,
        api: &str,
        version: i16,
        frame: &[u8],
        accepted: &[&str],
    ) -> Result<Value, String> {
        let sent = stream.write_all(&[&(frame.len() as i32).to_be_bytes()[..], frame].concat());
        let bytes = sent.and_then(|()| read_frame(stream)).map_err(|e| e.to_string())?;
        let response = self.schema.response(api, version, &bytes)?;
        match first_error(&response, accepted) {
            Some(part) => Err(format!("{part:?}")),
            None => Ok(response),
        }
    }
}

/// Returns the first field of this name, at any depth.
pub fn first_field<'a>(value: &'a Value, name: &str) -> Option<&'a Value> {
    match value {
        Value::Struct(fields) => {
            fields.iter().find_map(|(key, field)| if key == name { Some(field) } else { first_field(field, name) })
        }
        Value::List(items) => items.iter().find_map(|item| first_field(item, name)),
        _ => None,
    }
}

/// Returns the first part of a response that has another error code than the accepted ones.
fn first_error<'a>(value: &'a Value, accepted: &[&str]) -> Option<&'a Value> {
    match value {
        _ if find(value, "ErrorCode").is_some_and(|code| code != "0" && !accepted.contains(&&*code)) => Some(value),
        Value::Struct(fields) => fields.iter().find_map(|(_, field)| first_error(field, accepted)),
        Value::List(items) => items.iter().find_map(|item| first_error(item, accepted)),
        _ => None,
    }
}
