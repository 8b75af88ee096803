//! Reads the messages and enums of `.proto` files, which is the usual form in which registries serve Protobuf schemas. It skips
//! options, services and extensions, and does not validate: the registry has done that.

use std::collections::BTreeMap;

use super::{DecodeResult, NAME_BYTES_MAX};

/// A message's full name has at most this many parts, which also bounds the nesting.
const NAME_PARTS_MAX: usize = 32;
const FIELDS_MAX: usize = 20_000;
const INCOMPLETE: &str = "a declaration is incomplete";

#[derive(Default)]
pub struct Definitions {
    pub messages: Vec<Message>,
    /// The names of each enum's numbers.
    pub enums: Vec<BTreeMap<i32, String>>,
    /// The types by their full names.
    pub names: BTreeMap<String, TypeIndex>,
    field_count: usize,
}

#[derive(Clone, Copy)]
pub enum TypeIndex {
    Message(usize),
    Enum(usize),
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
    pub type_name: String,
    /// The message or enum that `type_name` names, once all files are read.
    pub target: Option<TypeIndex>,
    pub label: Label,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Label {
    /// A writer omits the field if it has its default value, as in proto3.
    Implicit,
    Optional,
    Repeated,
}

struct Parser<'a> {
    rest: &'a str,
    definitions: &'a mut Definitions,
    is_proto3: bool,
}

impl Definitions {
    /// Adds a file's types, and returns its top-level messages.
    pub fn add_file(&mut self, source: &str) -> DecodeResult<Vec<usize>> {
        let mut parser = Parser { rest: source, definitions: self, is_proto3: false };
        let (mut package, mut messages) = ("", Vec::new());
        while let Ok(token) = parser.token() {
            match token {
                "syntax" => parser.is_proto3 = parser.after("=")?.contains("proto3"),
                "package" => package = parser.token()?,
                "message" => messages.push(parser.message(package)?),
                "enum" => parser.enumeration(package)?,
                ";" => {}
                _ => parser.skip_statement()?,
            }
        }
        Ok(messages)
    }

    /// Registers a type and returns its full name.
    pub fn declare(&mut self, scope: &str, name: &str, index: TypeIndex) -> DecodeResult<String> {
        let full = if scope.is_empty() { name.to_owned() } else { format!("{scope}.{name}") };
        if name.is_empty() || full.len() > NAME_BYTES_MAX || full.split('.').count() > NAME_PARTS_MAX {
            return Err("a name is empty or too long, or the messages nest too deeply");
        }
        self.names.insert(full.clone(), index);
        Ok(full)
    }

    pub fn new_field(&mut self, name: &str, number: u64, type_name: &str, label: Label) -> DecodeResult<Field> {
        self.field_count += 1;
        if self.field_count > FIELDS_MAX || type_name.len() > NAME_BYTES_MAX {
            return Err("it has too many fields, or a name is too long");
        }
        Ok(Field { name: name.to_owned(), number, type_name: type_name.to_owned(), target: None, label })
    }

    /// Resolves each field's type, from the innermost scope outwards.
    pub fn link(&mut self) {
        for message in &mut self.messages {
            for field in &mut message.fields {
                let scopes = std::iter::successors(Some(message.name.as_str()), |name| Some(name.rsplit_once('.')?.0));
                let mut inner = scopes.filter_map(|scope| self.names.get(&format!("{scope}.{}", field.type_name)));
                let outermost = || self.names.get(field.type_name.trim_start_matches('.'));
                field.target = field.target.or_else(|| inner.next().or_else(outermost).copied());
            }
        }
    }
}

impl<'a> Parser<'a> {
    /// Returns a word, a quoted string or one other character.
    fn token(&mut self) -> DecodeResult<&'a str> {
        loop {
            self.rest = self.rest.trim_start();
            let end = match self.rest.get(..2) {
                Some("//") => "\n",
                Some("/*") => "*/",
                _ => break,
            };
            self.rest = self.rest[2..].split_once(end).map_or("", |(_, rest)| rest);
        }
        let is_word = |c: char| c.is_ascii_alphanumeric() || "_.-".contains(c);
        let len = match self.rest.chars().next().ok_or(INCOMPLETE)? {
            quote @ ('"' | '\'') => {
                let mut is_escaped = false;
                let is_end = |c: char| {
                    !std::mem::take(&mut is_escaped) && {
                        is_escaped = c == '\\';
                        c == quote
                    }
                };
                self.rest[1..].find(is_end).ok_or(INCOMPLETE)? + 2
            }
            first if is_word(first) => self.rest.find(|c| !is_word(c)).unwrap_or(self.rest.len()),
            other => other.len_utf8(),
        };
        let (token, rest) = self.rest.split_at(len);
        self.rest = rest;
        Ok(token)
    }

    fn expect(&mut self, wanted: &str) -> DecodeResult {
        if self.token()? == wanted { Ok(()) } else { Err("a declaration has an unknown form") }
    }

    /// Returns the token that follows `wanted`.
    fn after(&mut self, wanted: &str) -> DecodeResult<&'a str> {
        self.expect(wanted).and_then(|()| self.token())
    }

    /// Skips to the end of a statement or of its block.
    fn skip_statement(&mut self) -> DecodeResult {
        let mut depth = 0usize;
        loop {
            let token = self.token()?;
            match token {
                "{" | "[" => depth += 1,
                "}" | "]" => depth = depth.checked_sub(1).ok_or(INCOMPLETE)?,
                _ => {}
            }
            if depth == 0 && matches!(token, ";" | "}") {
                return Ok(());
            }
        }
    }

    /// Reads a type's name and its opening brace, and returns the full name.
    fn declare(&mut self, scope: &str, index: TypeIndex) -> DecodeResult<String> {
        let name = self.token()?;
        let name = self.definitions.declare(scope, name, index)?;
        self.expect("{").map(|()| name)
    }

    fn enumeration(&mut self, scope: &str) -> DecodeResult {
        self.declare(scope, TypeIndex::Enum(self.definitions.enums.len()))?;
        let mut values = BTreeMap::new();
        loop {
            match self.token()? {
                "}" => break,
                ";" => continue,
                "option" | "reserved" => {}
                name => drop(values.entry(number(self.after("=")?)? as i32).or_insert_with(|| name.to_owned())),
            }
            self.skip_statement()?;
        }
        self.definitions.enums.push(values);
        Ok(())
    }

    fn message(&mut self, scope: &str) -> DecodeResult<usize> {
        let index = self.definitions.messages.len();
        self.definitions.messages.push(Message::default());
        let mut message = Message { name: self.declare(scope, TypeIndex::Message(index))?, ..Default::default() };
        let mut is_in_oneof = false;
        loop {
            match self.token()? {
                "}" if is_in_oneof => is_in_oneof = false,
                "}" => break,
                ";" => {}
                "message" => message.nested.push(self.message(&message.name)?),
                "enum" => self.enumeration(&message.name)?,
                "option" | "reserved" | "extensions" | "extend" => self.skip_statement()?,
                "oneof" => {
                    self.token().and_then(|_| self.expect("{"))?;
                    is_in_oneof = true;
                }
                "map" => message.fields.push(self.map_field(&message.name)?),
                label @ ("repeated" | "optional" | "required") => {
                    let label = if label == "repeated" { Label::Repeated } else { Label::Optional };
                    message.fields.push(self.token().and_then(|type_name| self.field(type_name, label))?);
                }
                type_name => {
                    let label = if self.is_proto3 && !is_in_oneof { Label::Implicit } else { Label::Optional };
                    message.fields.push(self.field(type_name, label)?);
                }
            }
        }
        self.definitions.messages[index] = message;
        Ok(index)
    }

    /// Reads a field from its name on.
    fn field(&mut self, type_name: &str, label: Label) -> DecodeResult<Field> {
        let (name, number) = (self.token()?, number(self.after("=")?)?);
        self.skip_statement()?;
        self.definitions.new_field(name, number as u64, type_name, label)
    }

    /// On the wire, a map is a repeated message with a key and a value.
    fn map_field(&mut self, scope: &str) -> DecodeResult<Field> {
        let (key, value) = (self.after("<")?, self.after(",")?);
        self.expect(">")?;
        let fields = vec![
            self.definitions.new_field("key", 1, key, Label::Implicit)?,
            self.definitions.new_field("value", 2, value, Label::Implicit)?,
        ];
        let target = Some(TypeIndex::Message(self.definitions.messages.len()));
        let entry = Message { name: scope.to_owned(), fields, nested: Vec::new(), is_map_entry: true };
        self.definitions.messages.push(entry);
        Ok(Field { target, ..self.field("map", Label::Repeated)? })
    }
}

fn number(token: &str) -> DecodeResult<i64> {
    let digits = token.trim_start_matches('-');
    let magnitude = match digits.strip_prefix("0x").or(digits.strip_prefix("0X")) {
        Some(hex) => u32::from_str_radix(hex, 16),
        None => u32::from_str_radix(digits, if digits.starts_with('0') { 8 } else { 10 }),
    };
    let magnitude = i64::from(magnitude.map_err(|_| "a number is not valid")?);
    Ok(if token.starts_with('-') { -magnitude } else { magnitude })
}
