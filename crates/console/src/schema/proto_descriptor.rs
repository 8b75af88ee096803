//! Links the messages and enums of Protobuf files. Registries serve a file as text, or as the Base64 of its descriptor if a
//! serializer other than Java's has registered it. Nothing is validated, because the registry has done that.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use prost::Message as _;
use prost_types::field_descriptor_proto::{Label as DeclaredLabel, Type};
use prost_types::{DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorProto, MessageOptions};

use super::{DecodeResult, NAME_BYTES_MAX};

/// Registries have these files built in, so they are missing from a schema's references.
const BUILT_IN: [&str; 3] = [
    include_str!("builtin/google_protobuf.proto"),
    include_str!("builtin/google_type.proto"),
    include_str!("builtin/confluent_type.proto"),
];

#[derive(Default)]
pub struct Definitions {
    pub messages: Vec<Message>,
    /// The names of each enum's numbers.
    pub enums: Vec<BTreeMap<i32, String>>,
    /// The messages that the record's own file declares at its top level.
    pub top_level: Vec<usize>,
    names: BTreeMap<String, FieldType>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum FieldType {
    Scalar(Type),
    Message(usize),
    Enum(usize),
    /// No file declares the type.
    Unknown,
}

#[derive(Default)]
pub struct Message {
    pub name: String,
    pub fields: Vec<Field>,
    /// The messages that this one declares, in order. A record names its type by such positions.
    pub nested: Vec<usize>,
    pub is_map_entry: bool,
}

pub struct Field {
    pub name: String,
    pub number: u64,
    pub kind: FieldType,
    pub label: Label,
    type_name: String,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Label {
    /// A writer omits the field if it has its default value, as in proto3.
    Implicit,
    Optional,
    Repeated,
}

#[derive(Clone, Copy)]
struct FileStyle {
    is_proto3: bool,
    is_text: bool,
}

impl Definitions {
    /// The last source is the record's schema, and the others are its imports.
    pub fn parse(sources: &[String]) -> Result<Definitions, String> {
        let mut definitions = Definitions::default();
        for source in sources {
            definitions.top_level = definitions.add_file(source)?;
        }
        // Most schemas need none of the built-in files.
        if !definitions.link() {
            BUILT_IN.into_iter().try_for_each(|source| definitions.add_file(source).map(drop))?;
            definitions.link();
        }
        Ok(definitions)
    }

    /// Adds a file's types, and returns its top-level messages.
    fn add_file(&mut self, source: &str) -> Result<Vec<usize>, String> {
        // The text of a file has characters that Base64 lacks.
        let (file, is_text) = match STANDARD.decode(source.trim()) {
            Ok(bytes) => (FileDescriptorProto::decode(&bytes[..]).map_err(|error| error.to_string())?, false),
            Err(_) => (parse_text(source)?, true),
        };
        let (package, style) = (file.package(), FileStyle { is_proto3: file.syntax() == "proto3", is_text });
        file.enum_type.iter().try_for_each(|declared| self.add_enum(package, declared))?;
        file.message_type.iter().map(|message| Ok(self.add_message(package, message, style)?)).collect()
    }

    /// Registers a type and returns its full name.
    fn declare(&mut self, scope: &str, name: &str, kind: FieldType) -> DecodeResult<String> {
        if scope.len() + name.len() > NAME_BYTES_MAX {
            return Err("a name is too long");
        }
        let full = if scope.is_empty() { name.to_owned() } else { format!("{scope}.{name}") };
        self.names.insert(full.clone(), kind);
        Ok(full)
    }

    fn add_enum(&mut self, scope: &str, declared: &EnumDescriptorProto) -> DecodeResult {
        self.declare(scope, declared.name(), FieldType::Enum(self.enums.len()))?;
        // The first of a number's aliases counts.
        self.enums.push(declared.value.iter().rev().map(|value| (value.number(), value.name().to_owned())).collect());
        Ok(())
    }

    /// Both parsers limit the nesting of messages.
    fn add_message(&mut self, scope: &str, message: &DescriptorProto, style: FileStyle) -> DecodeResult<usize> {
        let (index, mut nested) = (self.messages.len(), Vec::new());
        self.messages.push(Message::default());
        let name = self.declare(scope, message.name(), FieldType::Message(index))?;
        message.enum_type.iter().try_for_each(|declared| self.add_enum(&name, declared))?;
        for inner in &message.nested_type {
            let inner_index = self.add_message(&name, inner, style)?;
            // The parser generates an entry type for each map. Message indexes count only the types that the text declares.
            let is_generated = style.is_text && inner.options.as_ref().is_some_and(MessageOptions::map_entry);
            nested.extend((!is_generated).then_some(inner_index));
        }
        let mut fields: Vec<Field> =
            message.field.iter().map(|field| Field::of(field, style)).collect::<DecodeResult<_>>()?;
        let is_map_entry = fields.len() == 2 && message.options.as_ref().is_some_and(declares_map_entry);
        if is_map_entry {
            fields.sort_by_key(|field| field.number);
        }
        self.messages[index] = Message { name, fields, nested, is_map_entry };
        Ok(index)
    }

    /// Resolves each field's type, from the innermost scope outwards. Returns whether all types are known.
    fn link(&mut self) -> bool {
        for message in &mut self.messages {
            for field in message.fields.iter_mut().filter(|field| field.kind == FieldType::Unknown) {
                let scopes = std::iter::successors(Some(message.name.as_str()), |name| Some(name.rsplit_once('.')?.0));
                let mut inner = scopes.filter_map(|scope| self.names.get(&format!("{scope}.{}", field.type_name)));
                let outermost = || self.names.get(field.type_name.trim_start_matches('.'));
                field.kind = inner.next().or_else(outermost).copied().unwrap_or(FieldType::Unknown);
            }
        }
        self.messages.iter().flat_map(|message| &message.fields).all(|field| field.kind != FieldType::Unknown)
    }
}

impl Field {
    fn of(field: &FieldDescriptorProto, style: FileStyle) -> DecodeResult<Field> {
        let (name, type_name) = (field.name().to_owned(), field.type_name().to_owned());
        if type_name.len() > NAME_BYTES_MAX {
            return Err("a name is too long");
        }
        let label = match field.label() {
            DeclaredLabel::Repeated => Label::Repeated,
            _ if style.is_proto3 && field.oneof_index.is_none() && !field.proto3_optional() => Label::Implicit,
            _ => Label::Optional,
        };
        let kind = if type_name.is_empty() { FieldType::Scalar(field.r#type()) } else { FieldType::Unknown };
        Ok(Field { name, number: field.number() as u64, kind, label, type_name })
    }
}

/// The parser does not know editions. Their fields are declared as in proto3, and are absent unless they were set.
fn parse_text(source: &str) -> Result<FileDescriptorProto, String> {
    let parse = |text: &str| protox_parse::parse("schema.proto", text).map_err(|error| error.to_string());
    parse(source).or_else(|why| {
        let (before, rest) = source.split_once("edition").ok_or(why.clone())?;
        let is_statement = |(value, _): &(&str, &str)| value.trim_start().starts_with('=') && value.contains("20");
        let (_, after) = rest.split_once(';').filter(is_statement).ok_or(why)?;
        Ok(FileDescriptorProto { syntax: None, ..parse(&format!("{before}syntax = 'proto3';{after}"))? })
    })
}

/// A registry that prints a descriptor as text may write a map's entry type with `option map_entry = true`.
fn declares_map_entry(options: &MessageOptions) -> bool {
    options.map_entry()
        || options.uninterpreted_option.iter().any(|option| {
            matches!(&option.name[..], [name] if name.name_part == "map_entry") && option.identifier_value() == "true"
        })
}
