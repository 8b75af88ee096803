//! Decodes keys and values that name a schema of the registry.
//!
//! The parsers and decoders run only in the decoder process (`crate::decoder`). Libraries parse the schemas. The decoders of
//! payloads are our own, because those of the libraries build a whole value tree. Ours limit their depth and write to an
//! [`Output`] whose budget bounds both memory and time, so that a bad value costs no restart.

mod avro;
mod avro_types;
mod frame;
mod proto_descriptor;
mod protobuf;
mod registry;

use std::collections::BTreeMap;
use std::fmt::Write;

pub use frame::{Frame, SchemaId, schema_header};
pub use registry::{Document, LOOKUPS_MAX, LookupBudget, LookupError, Registry, Source};

/// Values may nest this deeply.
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

/// A key or a value as text. For a schema, the text is JSON.
pub struct DecodedValue {
    pub format: &'static str,
    pub text: String,
    /// The reason why some of its fields appear in hexadecimal.
    pub gap: Option<&'static str>,
}

impl DecodedValue {
    pub fn new(format: &'static str, text: String) -> DecodedValue {
        DecodedValue { format, text, gap: None }
    }
}

/// The parsed schemas of one decoder process.
#[derive(Default)]
pub struct SchemaSet {
    schemas: BTreeMap<SchemaId, Schema>,
    /// The bytes of output so far, including that of failed attempts.
    pub spent: usize,
}

impl SchemaSet {
    /// `kind` is the registry's `schemaType`. Each source follows those that it refers to.
    pub fn add(&mut self, id: SchemaId, kind: &str, sources: &[String]) -> Result<(), String> {
        let parsed = match kind {
            "JSON" => Ok(Schema::Json),
            "AVRO" => avro::Schema::parse(sources).map(Schema::Avro),
            "PROTOBUF" => protobuf::Schema::parse(sources).map(Schema::Protobuf),
            _ => Err("it is not Avro, Protobuf or JSON Schema".to_owned()),
        };
        // A parser's message may quote any part of the schema.
        self.schemas.insert(id, parsed.map_err(|why| format!("schema {id} cannot be used: {why:.200}"))?);
        Ok(())
    }

    pub fn decode(&mut self, frame: &Frame<'_>) -> Result<DecodedValue, String> {
        let schema = self.schemas.get(&frame.id).ok_or("the schema is not loaded")?;
        let mut out = Output::for_payload(frame.payload);
        let format = schema.write_json(frame, &mut out);
        self.spent += out.spent;
        let format = format.map_err(|why| format!("schema {} does not decode the bytes: {why}", frame.id))?;
        Ok(DecodedValue { format, text: out.text, gap: out.gap })
    }
}

impl Schema {
    /// Returns the name of the format.
    fn write_json(&self, frame: &Frame<'_>, out: &mut Output) -> DecodeResult<&'static str> {
        match self {
            Schema::Avro(schema) => schema.write_json(frame.payload, out).map(|()| "Avro"),
            Schema::Protobuf(schema) => schema.write_json(frame, out).map(|()| "Protobuf"),
            Schema::Json => {
                let text = std::str::from_utf8(frame.payload).map_err(|_| "the text is not UTF-8")?;
                out.raw(text).map(|()| "JSON Schema")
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
    gap: Option<&'static str>,
}

impl Output {
    fn for_payload(payload: &[u8]) -> Output {
        let budget = (OUTPUT_BYTES_FREE + payload.len().saturating_mul(EXPANSION_MAX)).min(OUTPUT_BYTES_MAX);
        Output { text: String::new(), spent: 0, budget, gap: None }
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
