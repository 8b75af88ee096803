//! Reports a produce request that was refused or throttled, for `zwirn why`. Other requests never come here.

use chronicle::{EventKind, Repeats};
use protocol::PartitionKey;
use protocol::error::ErrorCode;
use protocol::header::decode_request_header;
use protocol::messages::{ProduceRequest, ProduceResponse};
use protocol::records::BatchHeader;
use protocol::wire::Reader;

use super::Call;
use crate::gateway::Gateway;
use crate::replicas::Replicas;

/// At most this many partitions of one request are reported.
const PARTITIONS_MAX: usize = 12;

#[cold]
pub(super) fn report(
    call: &Call<'_>,
    frame: &[u8],
    response: &ProduceResponse<'_>,
    replicas: &Replicas,
    gateway: &Gateway,
) {
    gateway.name_throttled_topics(call.cx.client.as_deref(), response.responses.iter().map(|topic| &*topic.name));
    let parts =
        response.responses.iter().flat_map(|topic| topic.partition_responses.iter().map(move |part| (topic, part)));
    let refusals = parts.filter_map(|(topic, part)| {
        let code = ErrorCode::from_i16(part.error_code);
        let partition = replicas.get(PartitionKey::new(topic.topic_id, part.index))?;
        let detail = match code {
            // A failed verification of a transaction has this code too.
            ErrorCode::NotEnoughReplicas if partition.is_under_min_isr() => {
                let (min_isr, in_sync) = (partition.effective_min_isr(), partition.state().isr.len());
                format!("min.insync.replicas is {min_isr}, but the ISR had only {in_sync}")
            }
            ErrorCode::MessageTooLarge
            | ErrorCode::InvalidRecord
            | ErrorCode::InvalidTimestamp
            | ErrorCode::PolicyViolation => {
                let of_record = part.record_errors.first().and_then(|fault| fault.batch_index_error_message.as_deref());
                of_record.or(part.error_message.as_deref())?.to_owned()
            }
            ErrorCode::RecordListTooLarge | ErrorCode::InvalidProducerEpoch | ErrorCode::ProducerFenced => {
                String::new()
            }
            _ => return None,
        };
        Some((topic, part.index, code, detail))
    });
    for (topic, partition, code, detail) in refusals.take(PARTITIONS_MAX) {
        let (client, producer_id, epoch) = sender(call, frame).unwrap_or_default();
        gateway.report(EventKind::WriteRefused {
            topic: topic.name.to_string(),
            partitions: vec![partition],
            error: code.name().to_owned(),
            detail,
            client,
            host: call.cx.peer.to_string(),
            producer_id,
            epoch,
            repeats: Repeats::ONCE,
        });
    }
}

/// Returns the client id, and the producer id and epoch of the request's first batch.
fn sender(call: &Call<'_>, frame: &[u8]) -> Option<(String, i64, i32)> {
    let mut reader = Reader::new(frame);
    let client = decode_request_header(&mut reader).ok()?.client_id.unwrap_or_default().into_owned();
    let request: ProduceRequest<'_> = call.decode(frame.get(reader.position()..)?).ok()?;
    let records =
        request.topic_data.iter().flat_map(|topic| &topic.partition_data).find_map(|part| part.records.as_ref());
    let header = records.and_then(|records| BatchHeader::parse(records.bytes()).ok());
    let (producer_id, epoch) = header.map_or((-1, -1), |header| (header.producer_id, header.producer_epoch.into()));
    Some((client, producer_id, epoch))
}
