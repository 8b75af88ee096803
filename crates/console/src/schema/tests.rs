//! The payloads of `AVRO` and `PROTO` were written by fastavro and by Google's Protobuf library for Python.

use super::*;

const AVRO: &str = r#"{"type": "record", "name": "Order", "namespace": "shop", "fields": [
    {"name": "id", "type": "long"}, {"name": "note", "type": ["null", "string"]}, {"name": "state", "type": "State"},
    {"name": "total", "type": {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 3}},
    {"name": "tags", "type": {"type": "map", "values": {"type": "array", "items": "float"}}},
    {"name": "hash", "type": {"type": "fixed", "name": "Hash", "size": 2}},
    {"name": "parent", "type": ["null", "Order"]}, {"name": "ok", "type": "boolean"}]}"#;
const AVRO_REFERENCE: &str = r#"{"type": "enum", "name": "shop.State", "symbols": ["NEW", "PAID"]}"#;
const AVRO_PAYLOAD: &str = "82808080808080200206c3bc220202ce02026104cdcccc3d0000807f000000ff020100000430d4006162000001";

const PROTO: &str = r#"syntax = "proto3";
package shop;
import "money.proto";
import "google/protobuf/timestamp.proto";
option java_package = "a;b}\"";
message Other { int32 x = 1; }
/* The second message { has the record's type. */
message Envelope {
  message Order {
    enum State { option allow_alias = true; NEW = 0; PAID = 1; SETTLED = 1; LOST = -2 [deprecated = true]; }
    reserved 20 to 25; // A comment;
    int64 id = 1; State state = 2; common.Money total = 3; repeated int32 sizes = 4 [packed = true];
    map<int32, Order> parts = 5; oneof payer { string card = 6; uint64 account = 7; }
    google.protobuf.Timestamp at = 8; float weight = 9; bytes tag = 0xA; optional bool gift = 11;
  }
}
service Shop { rpc Get (Other) returns (Other) { option deprecated = true; } }
"#;
const PROTO_IMPORT: &str =
    r#"syntax = "proto3"; package shop.common; message Money { string currency = 1; sint64 cents = 2; }"#;
/// The first three bytes name the first message inside the second.
const PROTO_PAYLOAD: &str = "04020008818080808080801010feffffffffffffffff011a070a03e282ac1009220b01ffffffffffffffffff012a070807120332017638ffffffffffffffffff01420208034dcdcccc3d520200ff";

fn bytes(hex: &str) -> Vec<u8> {
    (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect()
}

fn avro(sources: &[&str]) -> Result<Schema, String> {
    avro::Schema::parse(&sources.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>()).map(Schema::Avro)
}

fn proto(sources: &[&str]) -> Result<Schema, String> {
    protobuf::Schema::parse(&sources.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>()).map(Schema::Protobuf)
}

fn decode(schema: &Schema, payload: &[u8]) -> DecodeResult<String> {
    let mut out = Output::for_payload(payload);
    schema.write_json(&Frame { id: SchemaId::Number(1), header_rest: None, payload }, &mut out).map(|_| out.text)
}

#[test]
fn avro_becomes_json_with_exact_numbers() {
    let expected = concat!(
        r#"{"id":9007199254740993,"note":"ü\"","state":"PAID","total":-0.050,"tags":{"a":[0.1,"inf"]},"hash":"00ff","#,
        r#""parent":{"id":-1,"note":null,"state":"NEW","total":12.500,"tags":{},"hash":"6162","parent":null,"ok":false},"#,
        r#""ok":true}"#
    );
    assert_eq!(decode(&avro(&[AVRO_REFERENCE, AVRO]).unwrap(), &bytes(AVRO_PAYLOAD)).as_deref(), Ok(expected));
}

#[test]
fn protobuf_becomes_json_with_defaults_and_unknown_fields() {
    let expected = concat!(
        r#"{"id":9007199254740993,"state":"LOST","total":{"currency":"€","cents":-5},"sizes":[1,-1],"#,
        r#""parts":{"7":{"id":0,"state":"NEW","card":"v","weight":0.0,"tag":""}},"account":18446744073709551615,"#,
        r#""at":{"seconds":3,"nanos":0},"weight":0.1,"tag":"00ff"}"#
    );
    let schema = proto(&[PROTO_IMPORT, PROTO]).unwrap();
    assert_eq!(decode(&schema, &bytes(PROTO_PAYLOAD)).as_deref(), Ok(expected));
    assert_eq!(decode(&schema, &bytes("0008057807")).as_deref(), Ok(r#"{"x":5,"15":7}"#));
}

/// `protoc` made this descriptor of `message O { message L { sint32 q = 1; } enum T { NO = 0; GOLD = 1; } repeated L l = 1;
/// map<string, T> m = 2; int32 n = 3; optional bool b = 4; }`.
const DESCRIPTOR: &str = "Cgd0LnByb3RvEgFzIqgBCgFPEhEKAWwYASADKAsyBi5zLk8uTBIWCgFtGAIgAygLMgsucy5PLk1FbnRyeRIJCgFuGAMgASgFEg4KAWIY\
    BCABKAhIAIgBARoOCgFMEgkKAXEYASABKBEaMAoGTUVudHJ5EgsKA2tleRgBIAEoCRIVCgV2YWx1ZRgCIAEoDjIGLnMuTy5UOgI4ASIVCgFUEgYKAk5PEAAS\
    CAoER09MRBABQgQKAl9iYgZwcm90bzM=";

#[test]
fn a_protobuf_schema_may_be_a_descriptor() {
    let schema = proto(&[DESCRIPTOR]).unwrap();
    let decoded = decode(&schema, &bytes("000a02080312050a016b1001"));
    assert_eq!(decoded.as_deref(), Ok(r#"{"l":[{"q":-2}],"m":{"k":"GOLD"},"n":0}"#));
    assert_eq!(decode(&schema, &bytes("0400000803")).as_deref(), Ok(r#"{"q":-2}"#));
}

#[test]
fn avro_has_wide_decimals_and_optional_fields_add_no_depth() {
    let wide = r#"{"type": "fixed", "name": "F", "size": 17, "logicalType": "decimal", "precision": 40, "scale": 2}"#;
    let pair = format!(
        r#"{{"type": "record", "name": "R", "fields": [{{"name": "a", "type": {wide}}}, {{"name": "b", "type": "F"}}]}}"#
    );
    let payload = [vec![0; 16], vec![125, 0xfe], vec![0; 16]].concat();
    let expected = r#"{"a":1.25,"b":-6805647338418769269267492148635364229.12}"#;
    assert_eq!(decode(&avro(&[&pair]).unwrap(), &payload).as_deref(), Ok(expected));
    let list =
        avro(&[r#"{"type": "record", "name": "R", "fields": [{"name": "next", "type": ["null", "R"]}]}"#]).unwrap();
    assert_eq!([63, 64].map(|links| decode(&list, &[vec![2; links], vec![0]].concat()).is_ok()), [true, false]);
}

#[test]
fn avro_schemas_that_only_java_accepts_are_read() {
    let reference = r#"{"type": "enum", "name": "State", "symbols": ["größer"], "default": "none"}"#;
    let schema = r#"{"type": "error", "name": "Value", "namespace": "db-1.shop", "doc": 1, "fields": [
        {"name": "a-b", "type": ["null", "State"], "default": "null"}, {"name": "c", "type": "int", "default": null}]}"#;
    assert_eq!(decode(&avro(&[reference, schema]).unwrap(), &[2, 0, 2]).as_deref(), Ok(r#"{"a-b":"größer","c":1}"#));
}

#[test]
fn protobuf_knows_built_in_types_explicit_map_entries_and_editions() {
    let text = r#"syntax = "proto3"; import "google/type/money.proto"; import "confluent/meta.proto";
        message O { google.type.Money price = 1 [(confluent.field_meta) = { params: [{ key: "a" }] }]; repeated .O.E m = 2;
        message E { option map_entry = true; string key = 1; string value = 2; } }"#;
    let expected = r#"{"price":{"currency_code":"EUR","units":0,"nanos":0},"m":{"k":"v"}}"#;
    assert_eq!(
        decode(&proto(&[text]).unwrap(), b"\0\x0a\x05\x0a\x03EUR\x12\x06\x0a\x01k\x12\x01v").as_deref(),
        Ok(expected)
    );
    let edition = proto(&[r#"edition = "2023"; message M { int32 a = 1; int32 b = 2; }"#]).unwrap();
    assert_eq!(decode(&edition, b"\0\x08\x07").as_deref(), Ok(r#"{"a":7}"#));
}

#[test]
fn a_header_selects_the_message_and_an_unknown_type_is_a_gap() {
    let (mut schemas, id) = (SchemaSet::default(), SchemaId::Guid([7; 16]));
    let text = "syntax = 'proto3'; message A {} message B { other.C c = 1; }";
    schemas.add(id, "PROTOBUF", &[text.to_owned()]).unwrap();
    let header = [id.to_bytes(), vec![2, 2]].concat();
    let decoded = schemas.decode(&Frame::of(b"\x0a\x01\xff", Some(&header)).unwrap()).unwrap();
    assert_eq!((decoded.text.as_str(), decoded.gap.is_some()), (r#"{"c":"ff"}"#, true));
}

#[test]
fn depth_and_size_are_bounded() {
    let endless = avro(&[r#"{"type": "record", "name": "A", "fields": [{"name": "a", "type": "A"}]}"#]).unwrap();
    assert_eq!(decode(&endless, b""), Err(TOO_DEEP));
    let nulls = avro(&[r#"{"type": "array", "items": "null"}"#]).unwrap();
    assert_eq!(decode(&nulls, &bytes("feffffffffffffff7f00")), Err("the decoded value is too large"));
    let nested = (0..100).fold(Vec::new(), |inner: Vec<u8>, _| {
        [&[0x0a, inner.len() as u8 | 0x80, (inner.len() >> 7) as u8][..], &inner].concat()
    });
    assert_eq!(
        decode(&proto(&["message A { optional A a = 1; }"]).unwrap(), &[&[0], &nested[..]].concat()),
        Err(TOO_DEEP)
    );
    assert!(proto(&[&"message A { ".repeat(100_000)]).is_err());
    assert!(avro(&[&"[".repeat(100_000)]).is_err());
}

#[test]
fn damaged_schemas_and_payloads_give_an_error_or_valid_json() {
    type Parse = fn(&[&str]) -> Result<Schema, String>;
    let formats: [(Parse, _, _, _); 2] =
        [(avro, AVRO_REFERENCE, AVRO, AVRO_PAYLOAD), (proto, PROTO_IMPORT, PROTO, PROTO_PAYLOAD)];
    for (parse, import, source, payload) in formats {
        let (schema, payload) = (parse(&[import, source]).unwrap(), bytes(payload));
        let check = |schema: &Schema, payload: &[u8]| {
            if let Ok(json) = decode(schema, payload) {
                assert!(serde_json::from_str::<serde_json::Value>(&json).is_ok(), "{json}");
            }
        };
        for at in 0..payload.len() {
            check(&schema, &payload[..at]);
            for byte in [0, 1, 2, 0x0a, 0x7f, 0x80, 0xff] {
                check(&schema, &[&payload[..at], &[byte], &payload[at + 1..]].concat());
            }
        }
        for at in 0..source.len() {
            let damaged = format!("{}{}{}", &source[..at], ["", "ü", "}", "\""][at % 4], &source[at + 1..]);
            parse(&[import, &damaged]).iter().for_each(|schema| check(schema, &payload));
        }
    }
}
