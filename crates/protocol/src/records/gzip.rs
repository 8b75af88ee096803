//! Decodes a series of gzip members. Trailing bytes that do not begin a member are ignored, as in Java.

use flate2::bufread::GzDecoder;
use zlib_rs::{Inflate, InflateFlush, Status};

use super::RecordError;
use super::compression::{CODEC_SETUP_BYTES, EMPTY_STREAMS_MAX, Strictness, broken, check_limit, read_bounded, spend};

/// A member begins with two magic bytes and the number of the deflate method.
const MAGIC: [u8; 3] = [0x1f, 0x8b, 8];
/// The output buffer grows by this many bytes at a time.
const GROWTH: usize = 32 << 10;
const WINDOW_BITS: u8 = 15;

/// A strict decoding takes the work for its members and blocks from `allowance`.
pub(super) fn decode(
    mut rest: &[u8],
    strictness: Strictness,
    max: usize,
    allowance: &mut usize,
    out: &mut Vec<u8>,
) -> Result<(), RecordError> {
    let mut empty_members = 0;
    loop {
        match strictness {
            Strictness::Strict => empty_members += usize::from(strict_member(&mut rest, max, allowance, out)? == 0),
            Strictness::Lenient => lenient_member(&mut rest, max, out)?,
        }
        if empty_members > EMPTY_STREAMS_MAX {
            return Err(broken("the gzip stream has too many empty members"));
        }
        if !rest.starts_with(&MAGIC) {
            return Ok(());
        }
    }
}

/// zlib rejects a match that reaches back before the member's start. flate2, which is slower, reads zeros there.
fn lenient_member(rest: &mut &[u8], max: usize, out: &mut Vec<u8>) -> Result<(), RecordError> {
    let (member, start) = (*rest, out.len());
    if strict_member(rest, max, &mut { usize::MAX }, out).is_ok() {
        return Ok(());
    }
    *rest = member;
    out.truncate(start);
    read_bounded(GzDecoder::new(rest), max, out)
}

/// Appends one member to `out` and returns its length. It accepts what Java's zlib accepts.
fn strict_member(rest: &mut &[u8], max: usize, allowance: &mut usize, out: &mut Vec<u8>) -> Result<usize, RecordError> {
    match *rest {
        // Clients write this header, which has no optional fields.
        [0x1f, 0x8b, 8, 0, _, _, _, _, _, _, body @ ..] => *rest = body,
        _ => _ = GzDecoder::new(&mut *rest).header().ok_or_else(|| broken("the gzip header is invalid"))?,
    }
    let (start, mut len, mut state) = (out.len(), 0, Inflate::new(false, WINDOW_BITS));
    let mut was_stuck = false;
    loop {
        if out.len() == start + len {
            out.resize(start + len + GROWTH, 0);
        }
        // Each call ends with its block, and a dozen bytes can make a block build all its tables.
        spend(allowance, CODEC_SETUP_BYTES / 2)?;
        let before = (state.total_in(), state.total_out());
        let input = rest.get(state.total_in() as usize..).unwrap_or_default();
        let status = state.decompress(input, out.get_mut(start + len..).unwrap_or_default(), InflateFlush::Block);
        len = state.total_out() as usize;
        check_limit(start + len, max)?;
        // The end of one block can lie in bits that an earlier call has read.
        let is_stuck = before == (state.total_in(), state.total_out());
        match status {
            Ok(Status::StreamEnd) => break,
            Ok(_) if !(is_stuck && was_stuck) => was_stuck = is_stuck,
            _ => return Err(broken("the gzip data is malformed or cut off")),
        }
    }
    *rest = rest.get(state.total_in() as usize..).unwrap_or_default();
    out.truncate(start + len);
    let mut crc = flate2::Crc::new();
    crc.update(out.get(start..).unwrap_or_default());
    let trailer = [crc.sum(), len as u32].map(u32::to_le_bytes);
    *rest = rest.strip_prefix(trailer.as_flattened()).ok_or_else(|| broken("the gzip trailer is wrong or missing"))?;
    Ok(len)
}
