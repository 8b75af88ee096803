//! Parses an Avro schema and its references into a flat list of types.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Once;

use apache_avro::schema::{DecimalSchema, InnerDecimalSchema, Name, UuidSchema};
use apache_avro::validator::{self, EnumSymbolNameValidator, RecordFieldNameValidator};
use apache_avro::validator::{SchemaNameValidator, SchemaNamespaceValidator};
use apache_avro::{AvroResult, Schema};
use serde_json::{Value, json};

use super::{DecodeResult, NAME_BYTES_MAX};

/// Types refer to each other by their index in [`Types::list`], because records can be recursive.
pub enum Type {
    Null,
    Boolean,
    Long,
    Float,
    Double,
    String,
    /// `bytes`, or `fixed` with its size. A decimal has a scale.
    Bytes {
        size: Option<u64>,
        scale: Option<usize>,
    },
    BigDecimal,
    Uuid,
    Enum(Vec<String>),
    Array(usize),
    Map(usize),
    Union(Vec<usize>),
    Record(Vec<(String, usize)>),
}

#[derive(Default)]
pub struct Types {
    pub list: Vec<Type>,
    /// The type of the record's key or value.
    pub root: usize,
    names: BTreeMap<String, usize>,
}

impl Types {
    /// Each source follows those that it refers to. The last one is the record's schema.
    pub fn parse(sources: &[String]) -> Result<Types, String> {
        AnyName::install();
        let (mut fields, mut defined) = (Vec::new(), BTreeSet::new());
        for (index, source) in sources.iter().enumerate() {
            // serde_json refuses more than 128 levels, which bounds every recursion below.
            let mut json = serde_json::from_str(source).map_err(|_| "it is not JSON, or nests too deeply")?;
            normalize(&mut json, "", &mut defined)?;
            fields.push(json!({ "name": index.to_string(), "type": json }));
        }
        // As the fields of one record, the sources are parsed in order and see all earlier names.
        let all = json!({ "type": "record", "name": "(sources)", "fields": fields });
        let mut types = Types::default();
        if let Schema::Record(all) = Schema::parse(all).map_err(|error| error.to_string())? {
            for source in &all.fields {
                types.root = types.add(&source.schema)?;
            }
        }
        Ok(types)
    }

    fn add(&mut self, schema: &Schema) -> DecodeResult<usize> {
        if let Schema::Ref { name } = schema {
            return self.names.get(&name.fullname(None)).copied().ok_or("a type is not defined");
        }
        let index = self.list.len();
        self.list.push(Type::Null);
        self.names.extend(defined_name(schema).map(|name| (name.fullname(None), index)));
        self.list[index] = match schema {
            Schema::Null | Schema::Ref { .. } => Type::Null,
            Schema::Boolean => Type::Boolean,
            Schema::Float => Type::Float,
            Schema::Double => Type::Double,
            Schema::String | Schema::Uuid(UuidSchema::String) => Type::String,
            Schema::Bytes | Schema::Uuid(UuidSchema::Bytes) => Type::Bytes { size: None, scale: None },
            Schema::Uuid(UuidSchema::Fixed(_)) => Type::Uuid,
            Schema::Fixed(fixed) | Schema::Duration(fixed) => {
                Type::Bytes { size: Some(fixed.size as u64), scale: None }
            }
            Schema::Decimal(DecimalSchema { scale, inner, .. }) => match inner {
                InnerDecimalSchema::Bytes => Type::Bytes { size: None, scale: Some(*scale) },
                InnerDecimalSchema::Fixed(fixed) => Type::Bytes { size: Some(fixed.size as u64), scale: Some(*scale) },
            },
            Schema::BigDecimal => Type::BigDecimal,
            Schema::Enum(declared) => Type::Enum(declared.symbols.clone()),
            Schema::Array(array) => Type::Array(self.add(&array.items)?),
            Schema::Map(map) => Type::Map(self.add(&map.types)?),
            Schema::Union(union) => {
                Type::Union(union.variants().iter().map(|branch| self.add(branch)).collect::<DecodeResult<_>>()?)
            }
            Schema::Record(record) => {
                let fields = record.fields.iter().map(|field| Ok((field.name.clone(), self.add(&field.schema)?)));
                Type::Record(fields.collect::<DecodeResult<_>>()?)
            }
            // Integers, dates and times have the same encoding.
            _ => Type::Long,
        };
        Ok(index)
    }
}

fn defined_name(schema: &Schema) -> Option<&Name> {
    match schema {
        Schema::Decimal(DecimalSchema { inner: InnerDecimalSchema::Fixed(fixed), .. }) => Some(&fixed.name),
        _ => schema.name(),
    }
}

/// Registries accept what Java's parser accepts, which is more than the specification allows. This removes the attributes that
/// a reader does not need, such as invalid defaults, and lets a name fall back to the type without a namespace.
fn normalize(json: &mut Value, namespace: &str, defined: &mut BTreeSet<String>) -> DecodeResult {
    const NEEDED: [&str; 10] =
        ["type", "name", "namespace", "fields", "items", "values", "symbols", "size", "logicalType", "scale"];
    match json {
        Value::String(name) if name.len() > NAME_BYTES_MAX => return Err("a name is too long"),
        Value::String(name) if !name.contains('.') && defined.contains(&format!(".{name}")) => {
            if !defined.contains(&format!("{namespace}.{name}")) {
                name.insert(0, '.');
            }
        }
        Value::Array(items) => items.iter_mut().try_for_each(|item| normalize(item, namespace, defined))?,
        Value::Object(object) => {
            object.retain(|key, value| NEEDED.contains(&key.as_str()) && !value.is_null());
            object.insert("precision".to_owned(), u32::MAX.into());
            if object.get("type").is_some_and(|kind| kind == "error") && object.contains_key("fields") {
                object.insert("type".to_owned(), "record".into());
            }
            let text = |key: &str| object.get(key).and_then(Value::as_str);
            let mut namespace = namespace.to_owned();
            if let (Some("record" | "enum" | "fixed"), Some(name)) = (text("type"), text("name")) {
                let (space, name) = name.rsplit_once('.').unwrap_or((text("namespace").unwrap_or(&namespace), name));
                if space.len() + name.len() > NAME_BYTES_MAX {
                    return Err("a name is too long");
                }
                defined.insert(format!("{space}.{name}"));
                namespace = space.to_owned();
            }
            for (key, inner) in object {
                if matches!(key.as_str(), "type" | "fields" | "items" | "values") {
                    normalize(inner, &namespace, defined)?;
                }
            }
        }
        _ => {}
    }
    Ok(())
}

/// Accepts every name. Connectors derive names from those of tables and topics, with hyphens and letters outside ASCII.
struct AnyName;

impl AnyName {
    fn install() {
        static ONCE: Once = Once::new();
        ONCE.call_once(|| {
            let _ = validator::set_schema_name_validator(Box::new(AnyName));
            let _ = validator::set_schema_namespace_validator(Box::new(AnyName));
            let _ = validator::set_enum_symbol_name_validator(Box::new(AnyName));
            let _ = validator::set_record_field_name_validator(Box::new(AnyName));
        });
    }
}

impl SchemaNameValidator for AnyName {
    /// Returns the length of the namespace with its dot.
    fn validate(&self, name: &str) -> AvroResult<usize> {
        Ok(name.rfind('.').map_or(0, |dot| dot + 1))
    }
}

impl SchemaNamespaceValidator for AnyName {
    fn validate(&self, _: &str) -> AvroResult<()> {
        Ok(())
    }
}

impl EnumSymbolNameValidator for AnyName {
    fn validate(&self, _: &str) -> AvroResult<()> {
        Ok(())
    }
}

impl RecordFieldNameValidator for AnyName {
    fn validate(&self, _: &str) -> AvroResult<()> {
        Ok(())
    }
}
