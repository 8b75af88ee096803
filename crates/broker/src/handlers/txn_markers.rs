//! WriteTxnMarkers: the transaction coordinator writes commit or abort markers to the partitions that this broker
//! leads.

use coordinator::Producer;
use protocol::error::ErrorCode;
use protocol::messages::write_txn_markers_response::{
    WritableTxnMarkerPartitionResult, WritableTxnMarkerResult, WritableTxnMarkerTopicResult,
};
use protocol::messages::{WriteTxnMarkersRequest, WriteTxnMarkersResponse};

use super::{Call, Handled};
use crate::coordinators::{Coordinators, EndMarker};
use crate::gateway::Reply;
use crate::replicas::{AwaitedOffset, MarkerWait, Replicas, ResponsePosition};

pub(crate) fn handle(
    call: &Call<'_>,
    body: &[u8],
    replicas: &mut Replicas,
    coordinators: &mut Coordinators,
) -> Handled {
    let request: WriteTxnMarkersRequest<'_> = call.decode(body)?;
    let mut response = WriteTxnMarkersResponse::default();
    let mut waiting = Vec::new();
    for (index, marker) in request.markers.iter().enumerate() {
        let end = EndMarker {
            producer: Producer { id: marker.producer_id, epoch: marker.producer_epoch },
            commit: marker.transaction_result,
            coordinator_epoch: marker.coordinator_epoch,
            transaction_version: i16::from(marker.transaction_version),
        };
        let mut topics = Vec::with_capacity(marker.topics.len());
        let mut place = 0;
        for topic in &marker.topics {
            let mut partitions = Vec::with_capacity(topic.partition_indexes.len());
            for partition in &topic.partition_indexes {
                let place_in = (topic.name.as_ref(), *partition);
                let world = call.world;
                let ended = coordinators.end_transaction(place_in, &end, replicas, &world);
                let code = match ended {
                    Ok((key, end_offset)) => {
                        waiting.push(AwaitedOffset {
                            key,
                            at: ResponsePosition { outer: index, inner: place },
                            offset: end_offset,
                        });
                        ErrorCode::None
                    }
                    Err(code) => code,
                };
                place += 1;
                partitions.push(WritableTxnMarkerPartitionResult {
                    partition_index: *partition,
                    error_code: code.into(),
                    ..Default::default()
                });
            }
            let name = topic.name.clone().into_owned().into();
            topics.push(WritableTxnMarkerTopicResult { name, partitions, ..Default::default() });
        }
        response.markers.push(WritableTxnMarkerResult {
            producer_id: marker.producer_id,
            topics,
            ..Default::default()
        });
    }
    let deadline_ms = call.world.now.mono_ms + call.world.config.request_timeout_ms;
    let wait = MarkerWait { reply: call.cx.reply, response };
    let done = replicas.wait_for_marked(wait, waiting, deadline_ms);
    Ok(done.map_or(Reply::Later, |done| call.respond(&done.response)))
}
