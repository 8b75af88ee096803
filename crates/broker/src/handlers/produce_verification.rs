//! Decides whether the batches of a transactional produce request need the coordinator's verification before they are appended.

use coordinator::Producer;
use protocol::PartitionKey;
use protocol::error::ErrorCode;
use protocol::messages::ProduceRequest;
use protocol::records::BatchHeader;

use super::Call;
use super::produce::ParsedProduce;
use crate::coordinators::{PendingWrite, TransactionSupport, VerificationRequest, VerificationResults};
use crate::replicas::Replicas;

/// Returns which partitions the producer's transaction may write to, or the verification that must come first.
pub(super) fn begin_verifications(
    call: &Call<'_>,
    transactional_id: &str,
    ParsedProduce { targets, pieces, .. }: &ParsedProduce,
    frame: &[u8],
    replicas: &Replicas,
) -> Result<VerificationResults, Box<VerificationRequest>> {
    let version = call.version();
    let support = TransactionSupport {
        adds: version >= ProduceRequest::TRANSACTION_V2_SINCE,
        knows_abortable: version >= ProduceRequest::TRANSACTION_ABORTABLE_SINCE,
    };
    let is_off = !call.world.config.transaction_partition_verification_enable;
    let mut verified = VerificationResults { is_off, ..Default::default() };
    let Some(conn) = call.cx.reply.to.conn().filter(|_| support.adds || !is_off) else { return Ok(verified) };
    let mut producer = None;
    let (mut keys, mut partitions) = (Vec::new(), Vec::new());
    for piece in pieces {
        let Some(target) = targets.get(piece.topic).filter(|target| target.error.is_none()) else { continue };
        let key = PartitionKey::new(target.id, piece.partition);
        let bytes = frame.get(piece.start..piece.start + piece.len).unwrap_or_default();
        // A malformed batch is rejected later.
        let Ok(header) = BatchHeader::parse(bytes) else { continue };
        if !header.is_transactional() {
            continue;
        }
        let of_batch = (header.producer_id, header.producer_epoch);
        if *producer.get_or_insert(of_batch) != of_batch {
            verified.partitions.insert(key, Err(ErrorCode::InvalidProducerIdMapping));
            continue;
        }
        let Some(mut partition) = replicas.visit(key) else { continue };
        if partition.access() != replication::Access::Writable {
            continue;
        }
        if replicas.producer_memory.delays(partition.log(), bytes, call.world.memory) {
            verified.partitions.insert(key, Err(ErrorCode::KafkaStorageError));
            continue;
        }
        let begun = partition.begin_verification(of_batch, header.base_sequence, support.adds, call.world.now);
        match begun {
            Ok(None) => {}
            Ok(Some(guard)) => {
                verified.partitions.insert(key, Ok(guard));
                keys.push(key);
                partitions.push((target.name.clone(), piece.partition));
            }
            Err(code) => {
                verified.partitions.insert(key, Err(code));
            }
        }
    }
    let Some((id, epoch)) = producer.filter(|_| !keys.is_empty()) else { return Ok(verified) };
    let question = VerificationRequest {
        conn,
        transactional_id: transactional_id.to_owned(),
        producer: Producer { id, epoch },
        support,
        partitions,
        write: PendingWrite::Produce { verified, keys },
        give_up_ms: call.world.now.mono_ms + call.world.config.add_partitions_to_txn_retry_backoff_max_ms,
    };
    Err(Box::new(question))
}
