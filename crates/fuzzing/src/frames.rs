//! Sends requests to a running node, as clients, brokers and controllers do. The input is
//! `([listener and flags u8][api u8][version u8][len u16][body])*`. With `RAW`, the body includes
//! the request header.

use protocol::api::ApiKey;
use protocol::codec::{Message, encode_all};
use protocol::header::decode_request_header;
use protocol::messages::RequestHeader;
use protocol::wire::Reader;

use crate::golden;
use crate::input::{Input, Output};
use crate::memory::Bound;
use crate::world::{prototype, run_until_ready, start, world};

/// A request may create ten thousand partitions with their logs, and a batch may decompress to 100
/// MB. The node's own memory and one Metadata response per request are small in comparison.
const BOUND: Bound = Bound { base: 512 << 20, per_byte: 1024 };
/// The bound for inputs that cannot create topics or contain compressed batches.
const SMALL: Bound = Bound { base: 16 << 20, per_byte: 1024 };

const CONTROLLER: u8 = 1;
const RAW: u8 = 2;
/// Some time passes before the next request.
const WAIT: u8 = 4;
const FRAMES_MAX: usize = 16;

pub fn run(data: &[u8]) {
    let disk = prototype().disk.copy();
    let is_large = |(_, frame): &(u8, Vec<u8>)| match frame.get(..2) {
        Some([0, key]) => [ApiKey::Produce, ApiKey::CreateTopics, ApiKey::CreatePartitions, ApiKey::Envelope]
            .contains(&ApiKey::try_from(i16::from(*key)).unwrap_or(ApiKey::Produce)),
        _ => false,
    };
    let frames = parse(data);
    let bound = if frames.iter().any(is_large) { BOUND } else { SMALL };
    let mut world = world();
    start(&mut world, 1, disk, "broker,controller").expect("a valid directory");
    assert!(run_until_ready(&mut world), "the node becomes ready");
    bound.enforce(data.len(), || {
        for (flags, frame) in frames {
            let conn = world.connect(1, usize::from(flags & CONTROLLER));
            world.send_frame(1, conn, frame);
            world.settle();
            if flags & WAIT != 0 {
                world.run(700);
            }
        }
        world.run(2_000);
        world.answers.clear();
    });
    assert_eq!(world.fatal, Some(Vec::new()), "a request stopped the node");
}

fn parse(data: &[u8]) -> Vec<(u8, Vec<u8>)> {
    let mut input = Input::new(data);
    let mut out = Vec::new();
    while !input.is_empty() && out.len() < FRAMES_MAX {
        let (flags, key, version) = (input.u8(), i16::from(input.u8()), i16::from(input.u8()));
        let body = input.sized();
        if flags & RAW != 0 {
            out.push((flags, body.to_vec()));
            continue;
        }
        let header = RequestHeader {
            request_api_key: key,
            request_api_version: version,
            correlation_id: 1,
            client_id: Some("fuzz".into()),
            ..Default::default()
        };
        let header_version = ApiKey::try_from(key).map_or(1, |key| key.request_header_version(version));
        let mut frame = encode_all(&header, header_version).expect("a small header");
        frame.extend_from_slice(body);
        out.push((flags, frame));
    }
    out
}

pub fn seeds() -> Vec<Vec<u8>> {
    let mut out = Vec::new();
    for request in golden::requests(prototype().topic_id) {
        let mut reader = Reader::new(&request.bytes);
        let Ok(header) = decode_request_header(&mut reader) else { continue };
        let body = request.bytes.get(reader.position()..).unwrap_or_default();
        for flags in [0, CONTROLLER] {
            let mut seed = Output::default();
            seed.u8(flags).u8(header.request_api_key as u8).u8(header.request_api_version as u8).sized(body);
            out.push(seed.0);
        }
    }
    out.push(join_and_sync());
    out
}

/// A seed that creates a group with one member, for later requests to use.
fn join_and_sync() -> Vec<u8> {
    use protocol::messages::{JoinGroupRequest, join_group_request::JoinGroupRequestProtocol};
    let join = JoinGroupRequest {
        group_id: "g".into(),
        session_timeout_ms: 6_000,
        rebalance_timeout_ms: 6_000,
        member_id: "".into(),
        group_instance_id: Some("i".into()),
        protocol_type: "consumer".into(),
        protocols: vec![JoinGroupRequestProtocol { name: "range".into(), ..Default::default() }],
        ..Default::default()
    };
    let version = *JoinGroupRequest::VERSIONS.end();
    let body = encode_all(&join, version).expect("a small request");
    let mut seed = Output::default();
    seed.u8(WAIT).u8(ApiKey::JoinGroup as u8).u8(version as u8).sized(&body);
    seed.0
}
