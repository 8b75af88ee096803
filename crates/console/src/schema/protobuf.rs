//! Protobuf's wire format as JSON, with the schema's field names. A field that the schema lacks appears under its number.

use prost_types::field_descriptor_proto::Type;

use super::proto_descriptor::{Definitions, Field, FieldType, Label, Message};
use super::{DEPTH_MAX, DecodeResult, Frame, Output, TOO_DEEP, take, take_array, varint, zigzag};

/// Each field on the wire costs this much of the budget, for its entry in a list.
const WIRE_FIELD_COST: usize = 16;

pub struct Schema {
    definitions: Definitions,
}

#[derive(Clone, Copy)]
enum WireValue<'a> {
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
    fn read(wire_type: u64, input: &mut &'a [u8]) -> DecodeResult<WireValue<'a>> {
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
    use Type::{
        Bool, Double, Fixed32, Fixed64, Float, Int32, Int64, Sfixed32, Sfixed64, Sint32, Sint64, Uint32, Uint64,
    };
    match field.kind {
        FieldType::Scalar(Int32 | Int64 | Uint32 | Uint64 | Sint32 | Sint64 | Bool) | FieldType::Enum(_) => VARINT,
        FieldType::Scalar(Double | Fixed64 | Sfixed64) => FIXED64,
        FieldType::Scalar(Float | Fixed32 | Sfixed32) => FIXED32,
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
    pub fn parse(sources: &[String]) -> Result<Schema, String> {
        Definitions::parse(sources).map(|definitions| Schema { definitions })
    }

    pub(super) fn write_json(&self, frame: &Frame<'_>, out: &mut Output) -> DecodeResult {
        let mut input = frame.payload;
        let message = match frame.header_rest {
            Some([]) => return Err("the header does not name the message type"),
            Some(mut indexes) => self.read_message_type(&mut indexes)?,
            None => self.read_message_type(&mut input)?,
        };
        self.message(message, input, out, 0)
    }

    /// Reads the path to a message type in the file. An empty path means the first message.
    fn read_message_type(&self, input: &mut &[u8]) -> DecodeResult<&Message> {
        const MISSING: &str = "the schema lacks the record's message type";
        let mut choices = &self.definitions.top_level;
        let mut message = &self.definitions.messages[*choices.first().ok_or(MISSING)?];
        for _ in 0..zigzag(varint(input)?) {
            let index = usize::try_from(zigzag(varint(input)?)).ok().and_then(|index| choices.get(index));
            message = &self.definitions.messages[*index.ok_or(MISSING)?];
            choices = &message.nested;
        }
        Ok(message)
    }

    fn message(&self, message: &Message, input: &[u8], out: &mut Output, depth: usize) -> DecodeResult {
        if depth > DEPTH_MAX {
            return Err(TOO_DEEP);
        }
        if message.name == "google.protobuf.Any" {
            out.gap = Some("the content of a google.protobuf.Any is not decoded");
        }
        out.spend(message.fields.len())?;
        let found = read_fields(input, out)?;
        let mut is_known = vec![false; found.len()];
        out.raw("{")?;
        for field in &message.fields {
            let range = occurrences(&found, field.number);
            out.spend(range.len())?;
            is_known[range.clone()].fill(true);
            let has_default = matches!(field.kind, FieldType::Scalar(_) | FieldType::Enum(_));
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

    /// The last occurrence of a field counts, but those of a message are merged.
    fn singular(&self, field: &Field, found: &[WireField<'_>], out: &mut Output, depth: usize) -> DecodeResult {
        if let (FieldType::Message(_), [_, _, ..]) = (field.kind, found) {
            let mut merged = Vec::new();
            for (_, value) in found {
                let WireValue::Bytes(bytes) = value else {
                    return Err("a message is not encoded as its type requires");
                };
                out.spend(bytes.len())?;
                merged.extend_from_slice(bytes);
            }
            return self.value(field, WireValue::Bytes(&merged), out, depth);
        }
        let value = found.last().map_or_else(|| default_value(field), |(_, value)| Ok(*value))?;
        self.value(field, value, out, depth)
    }

    fn repeated(&self, field: &Field, found: &[WireField<'_>], out: &mut Output, depth: usize) -> DecodeResult {
        if let FieldType::Message(index) = field.kind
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
        use FieldType::Scalar;
        use WireValue::{Bytes, Fixed32, Fixed64, Varint};
        match (field.kind, value) {
            (Scalar(Type::Int32), Varint(number)) => out.number(number as i32),
            (Scalar(Type::Int64), Varint(number)) => out.number(number as i64),
            (Scalar(Type::Uint32 | Type::Uint64), Varint(number)) => out.number(number),
            (Scalar(Type::Sint32 | Type::Sint64), Varint(number)) => out.number(zigzag(number)),
            (Scalar(Type::Bool), Varint(number)) => out.number(number != 0),
            (Scalar(Type::Double), Fixed64(bytes)) => out.float(f64::from_le_bytes(bytes)),
            (Scalar(Type::Fixed64), Fixed64(bytes)) => out.number(u64::from_le_bytes(bytes)),
            (Scalar(Type::Sfixed64), Fixed64(bytes)) => out.number(i64::from_le_bytes(bytes)),
            (Scalar(Type::Float), Fixed32(bytes)) => out.float(f32::from_le_bytes(bytes)),
            (Scalar(Type::Fixed32), Fixed32(bytes)) => out.number(u32::from_le_bytes(bytes)),
            (Scalar(Type::Sfixed32), Fixed32(bytes)) => out.number(i32::from_le_bytes(bytes)),
            (Scalar(Type::String), Bytes(bytes)) => out.utf8(bytes),
            (Scalar(Type::Bytes), Bytes(bytes)) => out.hex(bytes),
            (FieldType::Enum(index), Varint(number)) => match self.definitions.enums[index].get(&(number as i32)) {
                Some(name) => out.string(name),
                None => out.number(number as i32),
            },
            (FieldType::Message(index), Bytes(bytes)) => {
                self.message(&self.definitions.messages[index], bytes, out, depth + 1)
            }
            (kind, _) => {
                out.gap = Some(match kind {
                    FieldType::Unknown => "a field has a type that neither the schema nor its references define",
                    _ => "a field is not encoded as its type requires",
                });
                value.write_untyped(out)
            }
        }
    }
}
