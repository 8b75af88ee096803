//! Avro schemas, and Avro's binary encoding as JSON. A union appears as its value, without the name of its branch.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{DEPTH_MAX, DecodeResult, NAME_BYTES_MAX, Output, TOO_DEEP, take, take_array, varint, zigzag};

/// An `i128` has this many digits.
const SCALE_MAX: u64 = 38;

/// Types refer to each other by their index in [`Schema::types`], because records can be recursive.
enum Type {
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
    Enum(Vec<String>),
    Array(usize),
    Map(usize),
    Union(Vec<usize>),
    Record(Vec<(String, usize)>),
}

#[derive(Default)]
pub struct Schema {
    types: Vec<Type>,
    names: BTreeMap<String, usize>,
    root: usize,
}

impl Schema {
    /// Each source follows those that it refers to. The last one is the record's schema.
    pub fn parse(sources: &[String]) -> DecodeResult<Schema> {
        let mut schema = Schema::default();
        for source in sources {
            // serde_json refuses more than 128 levels, which bounds the recursion of `add`.
            let json = serde_json::from_str(source).map_err(|_| "it is not JSON, or nests too deeply")?;
            schema.root = schema.add(&json, "")?;
        }
        Ok(schema)
    }

    fn push(&mut self, new: Type) -> usize {
        self.types.push(new);
        self.types.len() - 1
    }

    fn add(&mut self, json: &Value, namespace: &str) -> DecodeResult<usize> {
        if let Some(branches) = json.as_array() {
            let branches = branches.iter().map(|branch| self.add(branch, namespace)).collect::<Result<_, _>>()?;
            return Ok(self.push(Type::Union(branches)));
        }
        let name = match json.get("type").unwrap_or(json) {
            Value::String(name) => name.as_str(),
            _ => return self.add(json.get("type").ok_or("a type is missing")?, namespace),
        };
        let new = match name {
            "null" => Type::Null,
            "boolean" => Type::Boolean,
            "int" | "long" => Type::Long,
            "float" => Type::Float,
            "double" => Type::Double,
            "string" => Type::String,
            "bytes" => Type::Bytes { size: None, scale: decimal_scale(json) },
            "array" => Type::Array(self.add(&json["items"], namespace)?),
            "map" => Type::Map(self.add(&json["values"], namespace)?),
            "record" | "error" | "enum" | "fixed" if json.is_object() => return self.add_named(name, json, namespace),
            _ => {
                let found = self.names.get(&full_name(name, namespace)?).or_else(|| self.names.get(name));
                return found.copied().ok_or("a type is not defined");
            }
        };
        Ok(self.push(new))
    }

    fn add_named(&mut self, kind: &str, json: &Value, namespace: &str) -> DecodeResult<usize> {
        let name = json["name"].as_str().ok_or("a type has no name")?;
        let name = full_name(name, json["namespace"].as_str().unwrap_or(namespace))?;
        let namespace = name.rsplit_once('.').map_or("", |(namespace, _)| namespace);
        let index = self.push(Type::Null);
        self.names.insert(name.clone(), index);
        self.types[index] = match kind {
            "fixed" => {
                let size = json["size"].as_u64().ok_or("a fixed type has no size")?;
                Type::Bytes { size: Some(size), scale: decimal_scale(json) }
            }
            "enum" => {
                let symbols = json["symbols"].as_array().ok_or("an enum has no symbols")?;
                Type::Enum(symbols.iter().map(|symbol| symbol.as_str().unwrap_or_default().to_owned()).collect())
            }
            _ => {
                let mut fields = Vec::new();
                for field in json["fields"].as_array().ok_or("a record has no fields")? {
                    let name = field["name"].as_str().ok_or("a field has no name")?;
                    fields.push((name.to_owned(), self.add(&field["type"], namespace)?));
                }
                Type::Record(fields)
            }
        };
        Ok(index)
    }

    pub(super) fn write_json(&self, mut input: &[u8], out: &mut Output) -> DecodeResult {
        // The serializers write a top-level `bytes` value without its length.
        if let Some(Type::Bytes { size: None, scale: None }) = self.types.get(self.root) {
            return out.hex(input);
        }
        self.value(self.root, &mut input, out, 0)?;
        if input.is_empty() { Ok(()) } else { Err("bytes follow the value") }
    }

    fn value(&self, index: usize, input: &mut &[u8], out: &mut Output, depth: usize) -> DecodeResult {
        if depth > DEPTH_MAX {
            return Err(TOO_DEEP);
        }
        match self.types.get(index).ok_or("the schema is empty")? {
            Type::Null => out.raw("null"),
            Type::Boolean => out.number(take_array(input)? != [0]),
            Type::Long => out.number(long(input)?),
            Type::Float => out.float(f32::from_le_bytes(take_array(input)?)),
            Type::Double => out.float(f64::from_le_bytes(take_array(input)?)),
            Type::String => out.utf8(sized(input)?),
            Type::Bytes { size, scale } => {
                let bytes = if let Some(size) = size { take(input, *size)? } else { sized(input)? };
                match scale.and_then(|scale| decimal(bytes, scale)) {
                    Some(number) => out.raw(&number),
                    None => out.hex(bytes),
                }
            }
            Type::Enum(symbols) => out.string(choose(symbols, input)?),
            Type::Union(branches) => self.value(*choose(branches, input)?, input, out, depth + 1),
            Type::Array(items) => {
                out.raw("[")?;
                each_item(input, |input| out.separator().and_then(|()| self.value(*items, input, out, depth + 1)))?;
                out.raw("]")
            }
            Type::Map(values) => {
                out.raw("{")?;
                each_item(input, |input| {
                    out.key(std::str::from_utf8(sized(input)?).map_err(|_| "a key is not UTF-8")?)?;
                    self.value(*values, input, out, depth + 1)
                })?;
                out.raw("}")
            }
            Type::Record(fields) => {
                out.raw("{")?;
                for (name, field) in fields {
                    out.key(name)?;
                    self.value(*field, input, out, depth + 1)?;
                }
                out.raw("}")
            }
        }
    }
}

fn full_name(name: &str, namespace: &str) -> DecodeResult<String> {
    if name.len() + namespace.len() > NAME_BYTES_MAX {
        return Err("a name is too long");
    }
    Ok(if name.contains('.') || namespace.is_empty() { name.to_owned() } else { format!("{namespace}.{name}") })
}

fn decimal_scale(json: &Value) -> Option<usize> {
    let scale = json["scale"].as_u64().unwrap_or(0);
    (json["logicalType"] == "decimal" && scale <= SCALE_MAX).then_some(scale as usize)
}

/// Formats a big-endian two's complement integer of up to 16 bytes.
fn decimal(bytes: &[u8], scale: usize) -> Option<String> {
    let mut wide = [if *bytes.first()? >= 0x80 { 0xff } else { 0 }; 16];
    wide[16usize.checked_sub(bytes.len())?..].copy_from_slice(bytes);
    let number = i128::from_be_bytes(wide);
    let digits = format!("{:0width$}", number.unsigned_abs(), width = scale + 1);
    let (whole, fraction) = digits.split_at(digits.len() - scale);
    Some(format!("{}{whole}{}{fraction}", if number < 0 { "-" } else { "" }, if scale > 0 { "." } else { "" }))
}

fn long(input: &mut &[u8]) -> DecodeResult<i64> {
    varint(input).map(zigzag)
}

fn sized<'a>(input: &mut &'a [u8]) -> DecodeResult<&'a [u8]> {
    let len = long(input)?;
    take(input, len as u64)
}

fn choose<'a, T>(choices: &'a [T], input: &mut &[u8]) -> DecodeResult<&'a T> {
    usize::try_from(long(input)?).ok().and_then(|index| choices.get(index)).ok_or("an index is out of range")
}

/// Reads the blocks of an array or map. A false count ends with the input or with the output's budget.
fn each_item(input: &mut &[u8], mut item: impl FnMut(&mut &[u8]) -> DecodeResult) -> DecodeResult {
    loop {
        let count = long(input)?;
        match count {
            0 => return Ok(()),
            // The block's size follows a negative count.
            ..0 => drop(long(input)?),
            _ => {}
        }
        (0..count.unsigned_abs()).try_for_each(|_| item(input))?;
    }
}
