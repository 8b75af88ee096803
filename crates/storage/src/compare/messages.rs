//! The request for a digest and its response. They travel between brokers in a tagged field of DescribeCluster. Decoders
//! ignore trailing bytes, so a later release may append fields.

use protocol::wire::{DecodeError, Reader, Uuid, Writer};
use protocol::{LeaderEpoch, Offset};

use super::digest::{Digest, DigestQuery, FINGERPRINTS_MAX, Fingerprint, Granularity};

const HAS_KEY: i8 = 1;
const IS_TOMBSTONE: i8 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DigestRequest {
    pub topic_id: Uuid,
    pub partition: i32,
    pub leader_epoch: LeaderEpoch,
    /// A broker whose scrub is disabled serves only the comparison that follows a repair.
    pub is_after_repair: bool,
    pub query: DigestQuery,
}

/// The reason why a replica gives no digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DigestRefusal {
    /// The replica lags, is in another leader epoch, or has rewritten the segments during the read.
    NotReady = 1,
    /// The replica knows of damage, or the read has failed.
    Damaged = 2,
    /// The broker does not know the request, does not permit it, or has disabled its scrub.
    Unsupported = 3,
}

impl DigestRequest {
    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new();
        w.i8(i8::from(self.query.granularity == Granularity::Record));
        w.uuid(self.topic_id);
        w.i32(self.partition);
        w.i32(self.leader_epoch.0);
        w.bool(self.is_after_repair);
        w.i64(self.query.from.0);
        w.i64(self.query.until.0);
        w.finish_inline().unwrap_or_default()
    }

    /// Returns `None` for a malformed or unknown request.
    pub fn decode(bytes: &[u8]) -> Option<DigestRequest> {
        let mut r = Reader::new(bytes);
        let granularity = *[Granularity::Batch, Granularity::Record].get(usize::try_from(r.i8().ok()?).ok()?)?;
        let request = DigestRequest {
            topic_id: r.uuid().ok()?,
            partition: r.i32().ok()?,
            leader_epoch: LeaderEpoch(r.i32().ok()?),
            is_after_repair: r.bool().ok()?,
            query: DigestQuery { granularity, from: Offset(r.i64().ok()?), until: Offset(r.i64().ok()?) },
        };
        (Offset::ZERO..request.query.until).contains(&request.query.from).then_some(request)
    }
}

impl Digest {
    pub fn encode_response(response: &Result<Digest, DigestRefusal>) -> Vec<u8> {
        let digest = match response {
            Ok(digest) => digest,
            Err(refusal) => return vec![*refusal as u8],
        };
        let mut w = Writer::new();
        w.i8(0);
        for number in [digest.log_start.0, digest.last_stable_offset.0, digest.next_offset.0, digest.bytes as i64] {
            w.i64(number);
        }
        w.i32(digest.fingerprints.len() as i32);
        let mut previous = Offset::ZERO;
        for f in &digest.fingerprints {
            w.i8(if f.key.is_some() { HAS_KEY } else { 0 } | if f.is_tombstone { IS_TOMBSTONE } else { 0 });
            w.varlong(f.last_offset - std::mem::replace(&mut previous, f.last_offset));
            w.varlong(f.last_offset - f.first_offset);
            [Some(f.hash), f.key].into_iter().flatten().for_each(|hash| w.i64(hash as i64));
        }
        w.bool(digest.was_cleaned);
        w.finish_inline().unwrap_or_default()
    }

    /// A malformed or unknown response counts as [`DigestRefusal::Unsupported`].
    pub fn decode_response(bytes: &[u8]) -> Result<Digest, DigestRefusal> {
        match bytes.split_first() {
            Some((0, rest)) => read_digest(&mut Reader::new(rest)).ok().flatten().ok_or(DigestRefusal::Unsupported),
            Some((1, _)) => Err(DigestRefusal::NotReady),
            Some((2, _)) => Err(DigestRefusal::Damaged),
            _ => Err(DigestRefusal::Unsupported),
        }
    }
}

fn read_digest(r: &mut Reader<'_>) -> Result<Option<Digest>, DecodeError> {
    let (log_start, last_stable_offset, next_offset) = (Offset(r.i64()?), Offset(r.i64()?), Offset(r.i64()?));
    let bytes = r.i64()?.clamp(0, i64::from(i32::MAX)) as u64;
    let Some(count) = usize::try_from(r.i32()?).ok().filter(|count| *count <= FINGERPRINTS_MAX) else {
        return Ok(None);
    };
    let (mut fingerprints, mut last_offset) = (Vec::new(), Offset::ZERO);
    for _ in 0..count {
        let flags = r.i8()?;
        last_offset = last_offset.saturating_add(r.varlong()?);
        let (first_offset, hash) = (last_offset.saturating_sub(r.varlong()?).max(Offset::ZERO), r.i64()? as u64);
        let key = if flags & HAS_KEY != 0 { Some(r.i64()? as u64) } else { None };
        fingerprints.push(Fingerprint {
            first_offset,
            last_offset,
            hash,
            key,
            is_tombstone: flags & IS_TOMBSTONE != 0,
        });
    }
    let was_cleaned = r.bool().unwrap_or(false);
    Ok(Some(Digest { log_start, last_stable_offset, next_offset, bytes, fingerprints, was_cleaned }))
}
