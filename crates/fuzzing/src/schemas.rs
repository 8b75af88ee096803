//! Fuzzes the parsers of the page's decoder process: registry responses, Avro and Protobuf schemas, their payloads, and the JSON of
//! a field search. A crash of that process cannot hurt the node, but it leaves records undecoded.

use crate::input::{Input, Output};
use crate::memory::Bound;

/// A value decodes to at most 16 MiB, whose buffer may be copied while it grows. JSON trees take the most for each byte.
const BOUND: Bound = Bound { base: 64 << 20, per_byte: 1024 };
const KINDS: [&str; 3] = ["AVRO", "PROTOBUF", "JSON"];

pub fn run(data: &[u8]) {
    decode(data);
}

fn decode(data: &[u8]) -> bool {
    let mut input = Input::new(data);
    let (kind, field, schema) = (KINDS[usize::from(input.u8()) % KINDS.len()], input.sized(), input.sized());
    BOUND.enforce(data.len(), || console::exercise_decoders(kind, schema, input.rest(), field))
}

const AVRO: &str = r#"{"type":"record","name":"a.R","fields":[{"name":"id","type":"long"},
    {"name":"sum","type":{"type":"bytes","logicalType":"decimal","scale":2}},
    {"name":"tags","type":{"type":"map","values":{"type":"array","items":{"type":"enum","name":"E","symbols":["X"]}}}},
    {"name":"hash","type":{"type":"fixed","name":"F","size":1}},{"name":"next","type":["null","R","string","double"]}]}"#;
const PROTO: &str = r#"syntax = "proto3"; package a; /* c */ message M { enum E { X = 0; } message N { sint64 n = 1; }
    int32 id = 1; repeated E e = 2 [packed = true]; map<int32, N> m = 3; oneof o { M next = 4; string s = 0x5; } }"#;
/// This is `message M { int32 id = 1; }` as a descriptor.
const DESCRIPTOR: &str = "Ig0KAU0SCAoCaWQYASgF";
const RESPONSE: &str = r#"{"schemaType":"AVRO","schema":"\"int\"","references":[{"subject":"s","version":1}]}"#;

pub fn seeds() -> Vec<Vec<u8>> {
    let seeds: [(u8, &str, &[u8]); 4] = [
        (0, AVRO, b"\x0e\x02\xce\x02\x02k\x02\x00\x00\x00\xff\x02\x02\x02\x01\x00\x00\x04\x02s"),
        (1, PROTO, b"\x00\x08\x07\x12\x02\x00\x01\x1a\x06\x08\x01\x12\x02\x08\x03\x22\x03\x2a\x01s"),
        (1, DESCRIPTOR, b"\x00\x08\x07"),
        (2, RESPONSE, br#"{"id":7.0,"items":[{"id":"\u0037"},null,true]}"#),
    ];
    let seed = |(kind, schema, payload): (u8, &str, &[u8])| {
        Output::default().u8(kind).sized(b"id=7").sized(schema.as_bytes()).raw(payload).0.clone()
    };
    seeds.map(seed).into()
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_seed_reaches_the_end_of_its_decoder() {
        assert_eq!(Vec::from_iter(super::seeds().iter().map(|seed| super::decode(seed))), [true; 4]);
    }
}
