//! Fuzzes a comparison of replicas with the digests that other brokers send.

use protocol::records::{Batch, BatchBuilder, BatchSpec, Scratch, set_base_offset};
use protocol::{NodeId, Offset};
use storage::compare::{Comparison, ComparisonPlan, Digest, DigestBuilder, DigestQuery, DigestRequest, Granularity};

use crate::input::{Input, Output};
use crate::memory::Bound;

const BOUND: Bound = Bound { base: 1 << 20, per_byte: 256 };
const END_OFFSET: Offset = Offset(8);

/// The first byte says whether the topic is compacted, and the responses follow.
pub fn run(data: &[u8]) {
    BOUND.enforce(data.len(), || {
        DigestRequest::decode(data);
        let mut input = Input::new(data);
        let is_compacted = input.u8() % 2 == 1;
        let plan = ComparisonPlan {
            brokers: vec![NodeId(1), NodeId(2)],
            offsets: Offset::ZERO..END_OFFSET,
            is_compacted,
            keys_max: 8,
        };
        let mut comparison = Comparison::new(plan);
        while let Some((_, query)) = comparison.next_query() {
            match Digest::decode_response(input.sized()).ok().filter(|digest| digest.answers(&query)) {
                Some(digest) => comparison.on_digest(digest),
                None => comparison.on_unreadable(None, ""),
            }
            comparison.advance();
        }
        comparison.into_report().differences.iter().for_each(|difference| drop(difference.to_string()));
    });
}

/// The response of a replica that lacks one offset.
fn response(granularity: Granularity, missing: i64) -> Vec<u8> {
    let mut digest = DigestBuilder::new(
        DigestQuery { granularity, from: Offset::ZERO, until: END_OFFSET },
        Offset::ZERO,
        END_OFFSET,
    );
    for offset in (0..END_OFFSET.0).filter(|offset| *offset != missing) {
        let mut batch = BatchBuilder::new(BatchSpec::default());
        batch.append(0, Some(&[offset as u8 % 3]), (offset != 5).then_some(b"value"), &[]);
        let mut bytes = batch.build();
        set_base_offset(&mut bytes, Offset(offset));
        digest.add(&Batch::parse(&bytes).expect("built above"), &mut Scratch::default()).expect("built above");
    }
    Digest::encode_response(&Ok(digest.finish()))
}

pub fn seeds() -> Vec<Vec<u8>> {
    let seed = |is_compacted: bool| {
        let mut seed = Output::default();
        seed.u8(is_compacted.into());
        let passes = [Granularity::Batch, Granularity::Record, Granularity::Record];
        for granularity in &passes[usize::from(is_compacted)..] {
            seed.sized(&response(*granularity, 1)).sized(&response(*granularity, 5));
        }
        seed.0
    };
    vec![seed(false), seed(true)]
}
