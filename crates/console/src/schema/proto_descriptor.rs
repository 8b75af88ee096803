//! Reads the messages and enums of an encoded `FileDescriptorProto`. Serializers other than Java's register a schema in
//! this form, in Base64, and some registries serve it as they received it. The numbers are those of `descriptor.proto`.

use std::collections::BTreeMap;

use super::proto_parser::{Definitions, Field, Label, Message, TypeIndex};
use super::protobuf::WireValue;
use super::{DecodeResult, varint};

/// The scalar types by their number, which starts at 1. The others are named by the field's `type_name`.
const TYPES: [&str; 18] = [
    "double", "float", "int64", "uint64", "int32", "fixed64", "fixed32", "bool", "string", "", "", "bytes", "uint32",
    "", "sfixed32", "sfixed64", "sint32", "sint64",
];
const LABEL_REPEATED: u64 = 3;

/// The fields of one encoded message.
struct Descriptor<'a>(Vec<(u64, WireValue<'a>)>);

impl<'a> Descriptor<'a> {
    fn read(mut input: &'a [u8]) -> DecodeResult<Descriptor<'a>> {
        let mut fields = Vec::new();
        while !input.is_empty() {
            let tag = varint(&mut input)?;
            fields.push((tag >> 3, WireValue::read(tag & 7, &mut input)?));
        }
        Ok(Descriptor(fields))
    }

    fn bytes(&self, wanted: u64) -> impl Iterator<Item = &'a [u8]> {
        self.0.iter().filter_map(move |field| match *field {
            (number, WireValue::Bytes(bytes)) if number == wanted => Some(bytes),
            _ => None,
        })
    }

    fn children(&self, wanted: u64) -> impl Iterator<Item = DecodeResult<Descriptor<'a>>> {
        self.bytes(wanted).map(Descriptor::read)
    }

    fn text(&self, wanted: u64) -> DecodeResult<&'a str> {
        std::str::from_utf8(self.bytes(wanted).last().unwrap_or_default()).map_err(|_| "a name is not UTF-8")
    }

    fn number(&self, wanted: u64) -> Option<u64> {
        self.0.iter().rev().find_map(|field| match *field {
            (number, WireValue::Varint(value)) if number == wanted => Some(value),
            _ => None,
        })
    }
}

impl Definitions {
    /// Adds a file's types, and returns its top-level messages.
    pub fn add_descriptor(&mut self, bytes: &[u8]) -> DecodeResult<Vec<usize>> {
        let file = Descriptor::read(bytes)?;
        let (package, is_proto3) = (file.text(2)?, file.text(12)? == "proto3");
        file.children(5).try_for_each(|enumeration| self.add_enum(package, &enumeration?))?;
        file.children(4).map(|message| self.add_message(package, &message?, is_proto3)).collect()
    }

    fn add_enum(&mut self, scope: &str, enumeration: &Descriptor<'_>) -> DecodeResult {
        self.declare(scope, enumeration.text(1)?, TypeIndex::Enum(self.enums.len()))?;
        let mut values = BTreeMap::new();
        for value in enumeration.children(2) {
            let value = value?;
            values.entry(value.number(2).unwrap_or(0) as i32).or_insert(value.text(1)?.to_owned());
        }
        self.enums.push(values);
        Ok(())
    }

    /// The limit on the parts of a name bounds the recursion.
    fn add_message(&mut self, scope: &str, message: &Descriptor<'_>, is_proto3: bool) -> DecodeResult<usize> {
        let index = self.messages.len();
        self.messages.push(Message::default());
        let name = self.declare(scope, message.text(1)?, TypeIndex::Message(index))?;
        message.children(4).try_for_each(|enumeration| self.add_enum(&name, &enumeration?))?;
        let nested = message.children(3).map(|nested| self.add_message(&name, &nested?, is_proto3));
        let nested = nested.collect::<DecodeResult<_>>()?;
        let fields: Vec<Field> =
            message.children(2).map(|field| self.read_field(&field?, is_proto3)).collect::<DecodeResult<_>>()?;
        let options = message.children(7).next().transpose()?;
        let is_map_entry = fields.len() == 2 && options.is_some_and(|options| options.number(7) == Some(1));
        self.messages[index] = Message { name, fields, nested, is_map_entry };
        Ok(index)
    }

    fn read_field(&mut self, field: &Descriptor<'_>, is_proto3: bool) -> DecodeResult<Field> {
        let scalar = field.number(5).and_then(|number| TYPES.get(usize::try_from(number).ok()?.checked_sub(1)?));
        let type_name = scalar.copied().filter(|name| !name.is_empty()).unwrap_or(field.text(6)?);
        // An optional field of proto3 is the only member of a oneof.
        let label = match (field.number(4), field.number(9)) {
            (Some(LABEL_REPEATED), _) => Label::Repeated,
            (_, None) if is_proto3 => Label::Implicit,
            _ => Label::Optional,
        };
        self.new_field(field.text(1)?, field.number(3).unwrap_or(0), type_name, label)
    }
}
