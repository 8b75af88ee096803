//! Modifies the responses between two nodes in transit. The input is
//! `([skip u8][kind u8][at u16][len u16][bytes])*`, and each entry modifies one response after
//! skipping `skip` others.

use crate::input::{Input, Output};
use crate::memory::Bound;
use crate::world::{formatted, prototype, start, world};

const BOUND: Bound = Bound { base: 64 << 20, per_byte: 4096 };
/// Most modifications leave the correlation id intact, so that the response still matches its
/// request.
const CORRELATION_LEN: usize = 4;

pub fn run(data: &[u8]) {
    let mut world = world();
    start(&mut world, 1, prototype().disk.copy(), "broker,controller").expect("a valid directory");
    BOUND.enforce(data.len(), || {
        let bytes = data.to_vec();
        let mut read = 0;
        let mut left = None;
        world.tamper = Some(Box::new(move |_, frame| {
            let mut input = Input::new(&bytes[read..]);
            if input.is_empty() {
                return;
            }
            let skip = left.unwrap_or_else(|| input.u8());
            if skip > 0 {
                if left.is_none() {
                    read += 1;
                }
                left = Some(skip - 1);
                return;
            }
            if left.take().is_none() {
                read += 1;
            }
            let mut input = Input::new(&bytes[read..]);
            let (kind, at) = (input.u8(), usize::from(input.u16()));
            let change = input.sized();
            read = (read + 5 + change.len()).min(bytes.len());
            apply(frame, kind, at, change);
        }));
        // Responses are modified from the second node's start on, which covers registration, the
        // quorum and replication.
        let started = start(&mut world, 2, formatted(2), "broker");
        started.expect("a valid directory");
        world.run(3_000);
    });
}

fn apply(frame: &mut Vec<u8>, kind: u8, at: usize, change: &[u8]) {
    let from = if kind & 0x80 != 0 { 0 } else { CORRELATION_LEN };
    let at = (from + at).min(frame.len());
    match kind % 5 {
        0 => {
            let end = (at + change.len()).min(frame.len());
            frame.splice(at..end, change.iter().copied());
        }
        1 => frame.truncate(at),
        2 => drop(frame.splice(at..at, change.iter().copied())),
        3 => {
            frame.truncate(from.min(frame.len()));
            frame.extend_from_slice(change);
        }
        _ => {
            for (byte, change) in frame.iter_mut().skip(at).zip(change) {
                *byte = byte.wrapping_add(*change);
            }
        }
    }
}

pub fn seeds() -> Vec<Vec<u8>> {
    let edges: [&[u8]; 5] = [&[0xff; 8], &[0; 8], &[0x7f, 0xff, 0xff, 0xff], &[1], &[0x80, 0, 0, 0, 0, 0, 0, 0]];
    let mut out = Vec::new();
    for skip in 0..24 {
        for (kind, edge) in edges.iter().enumerate() {
            let mut seed = Output::default();
            seed.u8(skip).u8(kind as u8).u16(u16::from(skip) * 7 % 40).sized(edge);
            out.push(seed.0);
        }
    }
    out
}
