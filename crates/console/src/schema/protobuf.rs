//! Protobuf's wire format as JSON, with the schema's field names. A field that the schema lacks appears under its number.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::proto_parser::{Definitions, Field, Label, Message, TypeIndex};
use super::{DEPTH_MAX, DecodeResult, Output, TOO_DEEP, take, take_array, varint, zigzag};

/// Registries do not list these imports among a schema's references.
const WELL_KNOWN: &str = "syntax = 'proto3'; package google.protobuf;
    message Timestamp { int64 seconds = 1; int32 nanos = 2; } message Duration { int64 seconds = 1; int32 nanos = 2; }
    message Any { string type_url = 1; bytes value = 2; } message Empty {} message FieldMask { repeated string paths = 1; }
    message DoubleValue { double value = 1; } message FloatValue { float value = 1; } message BoolValue { bool value = 1; }
    message Int64Value { int64 value = 1; } message UInt64Value { uint64 value = 1; } message Int32Value { int32 value = 1; }
    message UInt32Value { uint32 value = 1; } message StringValue { string value = 1; } message BytesValue { bytes value = 1; }
    message Struct { map<string, Value> fields = 1; } message ListValue { repeated Value values = 1; }
    enum NullValue { NULL_VALUE = 0; }
    message Value { oneof kind { NullValue null_value = 1; double number_value = 2; string string_value = 3;
        bool bool_value = 4; Struct struct_value = 5; ListValue list_value = 6; } }";
/// Each field on the wire costs this much of the budget, for its entry in a list.
const WIRE_FIELD_COST: usize = 16;

pub struct Schema {
    definitions: Definitions,
    top_level: Vec<usize>,
}

#[derive(Clone, Copy)]
pub enum WireValue<'a> {
    Varint(u64),
    Fixed64([u8; 8]),
    Bytes(&'a [u8]),
    Fixed32([u8; 4]),
}

/// A field's number and value.
type WireField<'a> = (u64, WireValue<'a>);

const VARINT: u64 = 0;
const FIXED64: u64 = 1;
const BYTES: u64 = 2;
const FIXED32: u64 = 5;

impl<'a> WireValue<'a> {
    pub fn read(wire_type: u64, input: &mut &'a [u8]) -> DecodeResult<WireValue<'a>> {
        Ok(match wire_type {
            VARINT => WireValue::Varint(varint(input)?),
            FIXED64 => WireValue::Fixed64(take_array(input)?),
            BYTES => WireValue::Bytes(varint(input).and_then(|len| take(input, len))?),
            FIXED32 => WireValue::Fixed32(take_array(input)?),
            _ => return Err("a field is a group or has an unknown wire type"),
        })
    }

    /// Writes a value whose type is unknown.
    fn write_untyped(self, out: &mut Output) -> DecodeResult {
        match self {
            WireValue::Varint(number) => out.number(number),
            WireValue::Fixed64(bytes) => out.hex(&bytes),
            WireValue::Bytes(bytes) => out.hex(bytes),
            WireValue::Fixed32(bytes) => out.hex(&bytes),
        }
    }
}

fn wire_type(field: &Field) -> u64 {
    match (field.type_name.as_str(), field.target) {
        ("int32" | "int64" | "uint32" | "uint64" | "sint32" | "sint64" | "bool", _) => VARINT,
        ("double" | "fixed64" | "sfixed64", _) => FIXED64,
        ("float" | "fixed32" | "sfixed32", _) => FIXED32,
        (_, Some(TypeIndex::Enum(_))) => VARINT,
        _ => BYTES,
    }
}

/// Every default value is encoded as zeros.
fn default_value(field: &Field) -> DecodeResult<WireValue<'static>> {
    WireValue::read(wire_type(field), &mut &[0u8; 8][..])
}

/// Returns a message's fields, sorted by number. Repeated fields keep their order.
fn read_fields<'a>(mut input: &'a [u8], out: &mut Output) -> DecodeResult<Vec<WireField<'a>>> {
    let mut fields = Vec::new();
    while !input.is_empty() {
        out.spend(WIRE_FIELD_COST)?;
        let tag = varint(&mut input)?;
        fields.push((tag >> 3, WireValue::read(tag & 7, &mut input)?));
    }
    fields.sort_by_key(|(number, _)| *number);
    Ok(fields)
}

fn occurrences(fields: &[WireField<'_>], number: u64) -> std::ops::Range<usize> {
    fields.partition_point(|field| field.0 < number)..fields.partition_point(|field| field.0 <= number)
}

impl Schema {
    /// The last source is the record's schema, and the others are its imports.
    pub fn parse(sources: &[String]) -> DecodeResult<Schema> {
        let mut definitions = Definitions::default();
        let mut top_level = definitions.add_file(WELL_KNOWN)?;
        for source in sources {
            // The text of a file has characters that Base64 lacks.
            top_level = match STANDARD.decode(source) {
                Ok(descriptor) => definitions.add_descriptor(&descriptor)?,
                Err(_) => definitions.add_file(source)?,
            };
        }
        definitions.link();
        Ok(Schema { definitions, top_level })
    }

    /// The payload begins with the path to its message type in the file. An empty path means the first message.
    pub(super) fn write_json(&self, mut input: &[u8], out: &mut Output) -> DecodeResult {
        const MISSING: &str = "the schema lacks the record's message type";
        let mut message = &self.definitions.messages[*self.top_level.first().ok_or(MISSING)?];
        let mut choices = &self.top_level;
        for _ in 0..zigzag(varint(&mut input)?) {
            let index = usize::try_from(zigzag(varint(&mut input)?)).ok().and_then(|index| choices.get(index));
            message = &self.definitions.messages[*index.ok_or(MISSING)?];
            choices = &message.nested;
        }
        self.message(message, input, out, 0)
    }

    fn message(&self, message: &Message, input: &[u8], out: &mut Output, depth: usize) -> DecodeResult {
        if depth > DEPTH_MAX {
            return Err(TOO_DEEP);
        }
        out.spend(message.fields.len())?;
        let found = read_fields(input, out)?;
        let mut is_known = vec![false; found.len()];
        out.raw("{")?;
        for field in &message.fields {
            let range = occurrences(&found, field.number);
            out.spend(range.len())?;
            is_known[range.clone()].fill(true);
            let has_default = wire_type(field) != BYTES || matches!(field.type_name.as_str(), "string" | "bytes");
            if range.is_empty() && !(field.label == Label::Implicit && has_default) {
                continue;
            }
            out.key(&field.name)?;
            match field.label {
                Label::Repeated => self.repeated(field, &found[range], out, depth)?,
                _ => self.singular(field, &found[range], out, depth)?,
            }
        }
        for ((number, value), _) in found.iter().zip(is_known).filter(|(_, is_known)| !is_known) {
            out.key(&number.to_string())?;
            value.write_untyped(out)?;
        }
        out.raw("}")
    }

    /// The last occurrence of a field counts.
    fn singular(&self, field: &Field, found: &[WireField<'_>], out: &mut Output, depth: usize) -> DecodeResult {
        let value = found.last().map_or_else(|| default_value(field), |(_, value)| Ok(*value))?;
        self.value(field, value, out, depth)
    }

    fn repeated(&self, field: &Field, found: &[WireField<'_>], out: &mut Output, depth: usize) -> DecodeResult {
        if let Some(TypeIndex::Message(index)) = field.target
            && let Message { is_map_entry: true, fields, .. } = &self.definitions.messages[index]
        {
            return self.map(&fields[0], &fields[1], found, out, depth);
        }
        out.raw("[")?;
        for (_, value) in found {
            match *value {
                WireValue::Bytes(mut packed) if wire_type(field) != BYTES => {
                    while !packed.is_empty() {
                        out.separator()?;
                        self.value(field, WireValue::read(wire_type(field), &mut packed)?, out, depth)?;
                    }
                }
                value => out.separator().and_then(|()| self.value(field, value, out, depth))?,
            }
        }
        out.raw("]")
    }

    fn map(&self, key: &Field, value: &Field, found: &[WireField<'_>], out: &mut Output, depth: usize) -> DecodeResult {
        out.raw("{")?;
        for (_, entry) in found {
            let WireValue::Bytes(entry) = entry else { return Err("a map has the wrong wire type") };
            let entry = read_fields(entry, out)?;
            out.separator()?;
            let start = out.text.len();
            self.singular(key, &entry[occurrences(&entry, 1)], out, depth)?;
            // JSON has no numbers as keys.
            if !out.text.ends_with('"') {
                let number = out.text.split_off(start);
                out.string(&number)?;
            }
            out.raw(":")?;
            self.singular(value, &entry[occurrences(&entry, 2)], out, depth)?;
        }
        out.raw("}")
    }

    fn value(&self, field: &Field, value: WireValue<'_>, out: &mut Output, depth: usize) -> DecodeResult {
        use WireValue::{Bytes, Fixed32, Fixed64, Varint};
        match (field.type_name.as_str(), value, field.target) {
            ("int32", Varint(number), _) => out.number(number as i32),
            ("int64", Varint(number), _) => out.number(number as i64),
            ("sint32" | "sint64", Varint(number), _) => out.number(zigzag(number)),
            ("bool", Varint(number), _) => out.number(number != 0),
            ("double", Fixed64(bytes), _) => out.float(f64::from_le_bytes(bytes)),
            ("fixed64", Fixed64(bytes), _) => out.number(u64::from_le_bytes(bytes)),
            ("sfixed64", Fixed64(bytes), _) => out.number(i64::from_le_bytes(bytes)),
            ("float", Fixed32(bytes), _) => out.float(f32::from_le_bytes(bytes)),
            ("fixed32", Fixed32(bytes), _) => out.number(u32::from_le_bytes(bytes)),
            ("sfixed32", Fixed32(bytes), _) => out.number(i32::from_le_bytes(bytes)),
            ("string", Bytes(bytes), _) => out.utf8(bytes),
            (_, Varint(number), Some(TypeIndex::Enum(index))) => {
                match self.definitions.enums[index].get(&(number as i32)) {
                    Some(name) => out.string(name),
                    None => out.number(number as i32),
                }
            }
            (_, Bytes(bytes), Some(TypeIndex::Message(index))) => {
                self.message(&self.definitions.messages[index], bytes, out, depth + 1)
            }
            // This covers unsigned integers, bytes, and types from imports that the registry does not have.
            _ => value.write_untyped(out),
        }
    }
}
