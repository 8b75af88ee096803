//! Tests of error responses to whole requests. `cargo xtask oracle` compares them with Apache Kafka's.

mod support;

use std::collections::BTreeMap;

use protocol::api::ApiKey;
use protocol::error::ErrorCode;
use protocol::messages::write_txn_markers_request::{WritableTxnMarker, WritableTxnMarkerTopic};
use protocol::messages::{ProduceRequest, WriteTxnMarkersRequest};
use protocol::refusal::{Refusal, RefusalParams, Refuse, refuse};
use support::bodies;

const CODE: ErrorCode = ErrorCode::ClusterAuthorizationFailed;

#[test]
fn every_recorded_request_can_be_refused() {
    let mut told_in: BTreeMap<(&str, i16), bool> = BTreeMap::new();
    for body in bodies().iter().filter(|body| body.entry.kind == "request") {
        let name = format!("{} v{} {}", body.entry.name, body.version, body.variant);
        let api = body.entry.name.strip_suffix("Request").expect("a request's name");
        let key = *ApiKey::ALL.iter().find(|key| key.name() == api).expect("a request of an API");
        let params = RefusalParams {
            version: body.version,
            correlation_id: 7,
            code: CODE,
            message: Some("why"),
            is_partial: false,
        };
        let frame = match refuse(key, &body.bytes, params).unwrap_or_else(|e| panic!("{name}: {e}")) {
            Refusal::Response(frame) => frame,
            Refusal::NoResponse if key == ApiKey::Produce => continue,
            other => panic!("{name}: {other:?}"),
        };
        let response = registry::find(&format!("{api}Response")).expect("every request has a response");
        let body_at = 8 + usize::from(key.response_header_version(body.version) > 0);
        let shown = response.debug(&frame[body_at..], body.version).unwrap_or_else(|e| panic!("{name}: {e}"));
        *told_in.entry((api, body.version)).or_default() |= shown.contains("error_code: 31");
    }
    // Before version 3 this response has no error field.
    let never: Vec<_> = told_in.into_iter().filter(|(_, is_told)| !is_told).map(|(at, _)| at).collect();
    assert_eq!(never, [("DescribeLogDirs", 1), ("DescribeLogDirs", 2)]);
}

#[test]
fn each_requested_item_has_the_error_code() {
    let marker = |producer_id, topics: &[(&'static str, &[i32])]| WritableTxnMarker {
        producer_id,
        topics: topics
            .iter()
            .map(|(name, partitions)| WritableTxnMarkerTopic {
                name: (*name).into(),
                partition_indexes: partitions.to_vec(),
                ..Default::default()
            })
            .collect(),
        ..Default::default()
    };
    let markers = vec![marker(1, &[("a", &[0, 2]), ("b", &[1])]), marker(2, &[("a", &[5])])];
    let request = WriteTxnMarkersRequest { markers, ..Default::default() };
    let response = request.refusal(1, CODE, None);
    let mut parts = Vec::new();
    for marker in &response.markers {
        for topic in &marker.topics {
            for p in &topic.partitions {
                parts.push((marker.producer_id, topic.name.as_ref(), p.partition_index, p.error_code));
            }
        }
    }
    assert_eq!(parts, [(1, "a", 0, 31), (1, "a", 2, 31), (1, "b", 1, 31), (2, "a", 5, 31)]);
}

#[test]
fn a_produce_request_with_acks_0_gets_no_response() {
    let request = ProduceRequest { acks: 0, ..Default::default() };
    let body = protocol::codec::encode_all(&request, 9).expect("encodes");
    let params = RefusalParams { version: 9, correlation_id: 7, code: CODE, message: None, is_partial: false };
    assert_eq!(refuse(ApiKey::Produce, &body, params), Ok(Refusal::NoResponse));
}
