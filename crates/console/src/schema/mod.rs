//! Decodes keys and values in the schema registry's wire format: a zero byte, a four-byte schema id, and the payload.
//!
//! The parsers and decoders run only in the decoder process (`crate::decoder`). Each one still limits its depth and writes to an
//! [`Output`] whose budget bounds both memory and time, so that a bad value costs no restart. They are our own, because the Avro
//! and Protobuf libraries build a whole value tree without such a budget, and would add dozens of crates to every build.

mod avro;
mod proto_descriptor;
mod proto_parser;
mod protobuf;
mod registry;

use std::collections::BTreeMap;
use std::fmt::Write;

pub use registry::{Document, LOOKUPS_MAX, LookupBudget, Registry, Source};

/// Values and schemas may nest this deeply.
const DEPTH_MAX: usize = 64;
/// The limit of a type's name with its namespace.
const NAME_BYTES_MAX: usize = 512;
/// A payload may expand to this many bytes for each of its own, plus [`OUTPUT_BYTES_FREE`].
const EXPANSION_MAX: usize = 256;
const OUTPUT_BYTES_FREE: usize = 64 << 10;
const OUTPUT_BYTES_MAX: usize = 16 << 20;

pub enum Schema {
    Avro(avro::Schema),
    Protobuf(protobuf::Schema),
    Json,
}

/// A payload as JSON text.
pub struct DecodedValue {
    pub format: &'static str,
    pub json: String,
}

/// Returns the schema id and the payload of bytes in the registry's format. Ids start at 1, so small big-endian integers
/// do not qualify.
pub fn split(bytes: &[u8]) -> Option<(i32, &[u8])> {
    let (id, payload) = bytes.strip_prefix(&[0])?.split_first_chunk()?;
    Some((i32::from_be_bytes(*id), payload)).filter(|(id, _)| *id > 0)
}

/// The parsed schemas of one decoder process.
#[derive(Default)]
pub struct SchemaSet {
    schemas: BTreeMap<i32, Schema>,
    /// The bytes of output so far, including that of failed attempts.
    pub spent: usize,
}

impl SchemaSet {
    /// `kind` is the registry's `schemaType`. Each source follows those that it refers to.
    pub fn add(&mut self, id: i32, kind: &str, sources: &[String]) -> Result<(), String> {
        let parsed = match kind {
            "JSON" => Ok(Schema::Json),
            "AVRO" => avro::Schema::parse(sources).map(Schema::Avro),
            "PROTOBUF" => protobuf::Schema::parse(sources).map(Schema::Protobuf),
            _ => Err("it is not Avro, Protobuf or JSON Schema"),
        };
        self.schemas.insert(id, parsed.map_err(|why| format!("schema {id} cannot be used: {why}"))?);
        Ok(())
    }

    /// Returns `None` unless the bytes name one of these schemas.
    pub fn decode(&mut self, bytes: &[u8]) -> Option<Result<DecodedValue, String>> {
        let (id, payload) = split(bytes)?;
        let schema = self.schemas.get(&id)?;
        let mut out = Output::for_payload(payload);
        let format = schema.write_json(payload, &mut out);
        self.spent += out.spent;
        let format = format.map_err(|why| format!("schema {id} does not decode the bytes: {why}"));
        Some(format.map(|format| DecodedValue { format, json: out.text }))
    }
}

impl Schema {
    /// Returns the name of the format.
    fn write_json(&self, payload: &[u8], out: &mut Output) -> Result<&'static str, &'static str> {
        match self {
            Schema::Avro(schema) => schema.write_json(payload, out).map(|()| "Avro"),
            Schema::Protobuf(schema) => schema.write_json(payload, out).map(|()| "Protobuf"),
            Schema::Json => {
                out.raw(std::str::from_utf8(payload).map_err(|_| "the text is not UTF-8")?).map(|()| "JSON Schema")
            }
        }
    }
}

type DecodeResult<T = ()> = Result<T, &'static str>;

const TRUNCATED: &str = "the value ends too early";
const TOO_DEEP: &str = "the value nests too deeply";

/// JSON text with a budget. Every step of a decoder spends some of it.
struct Output {
    text: String,
    spent: usize,
    budget: usize,
}

impl Output {
    fn for_payload(payload: &[u8]) -> Output {
        let budget = (OUTPUT_BYTES_FREE + payload.len().saturating_mul(EXPANSION_MAX)).min(OUTPUT_BYTES_MAX);
        Output { text: String::new(), spent: 0, budget }
    }

    fn spend(&mut self, amount: usize) -> DecodeResult {
        self.spent += amount.min(self.budget + 1);
        if self.spent > self.budget { Err("the decoded value is too large") } else { Ok(()) }
    }

    fn raw(&mut self, text: &str) -> DecodeResult {
        self.spend(text.len())?;
        self.text.push_str(text);
        Ok(())
    }

    /// Writes a comma unless an object or array has just begun.
    fn separator(&mut self) -> DecodeResult {
        if self.text.ends_with(['{', '[']) { Ok(()) } else { self.raw(",") }
    }

    fn key(&mut self, name: &str) -> DecodeResult {
        self.separator()?;
        self.string(name)?;
        self.raw(":")
    }

    fn string(&mut self, text: &str) -> DecodeResult {
        if text.len() > self.budget {
            return self.spend(text.len());
        }
        self.raw(&protocol::json::quoted(text))
    }

    fn utf8(&mut self, bytes: &[u8]) -> DecodeResult {
        self.string(std::str::from_utf8(bytes).map_err(|_| "a string is not UTF-8")?)
    }

    fn hex(&mut self, bytes: &[u8]) -> DecodeResult {
        self.spend(2 * bytes.len() + 2)?;
        let _ = write!(self.text, "\"{}\"", hex(bytes));
        Ok(())
    }

    fn number(&mut self, number: impl ToString) -> DecodeResult {
        self.raw(&number.to_string())
    }

    /// JSON has no NaN and no infinity, so these become strings.
    fn float<F: Into<f64> + Copy + std::fmt::Debug>(&mut self, number: F) -> DecodeResult {
        let text = format!("{number:?}");
        if number.into().is_finite() { self.raw(&text) } else { self.string(&text) }
    }
}

pub fn hex(bytes: &[u8]) -> String {
    let digit = |nibble: u8| char::from(b"0123456789abcdef"[usize::from(nibble)]);
    let mut text = String::with_capacity(2 * bytes.len());
    text.extend(bytes.iter().flat_map(|byte| [digit(byte >> 4), digit(byte & 15)]));
    text
}

fn take<'a>(input: &mut &'a [u8], len: u64) -> DecodeResult<&'a [u8]> {
    usize::try_from(len).ok().and_then(|len| input.split_off(..len)).ok_or(TRUNCATED)
}

fn take_array<const N: usize>(input: &mut &[u8]) -> DecodeResult<[u8; N]> {
    take(input, N as u64)?.try_into().map_err(|_| TRUNCATED)
}

fn varint(input: &mut &[u8]) -> DecodeResult<u64> {
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let [byte] = take_array(input)?;
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Ok(value);
        }
    }
    Err("an integer is too long")
}

fn zigzag(value: u64) -> i64 {
    (value >> 1) as i64 ^ -((value & 1) as i64)
}

#[cfg(test)]
mod tests;
