//! Avro's binary encoding as JSON. A union appears as its value, without the name of its branch.

use num_bigint::BigInt;

use super::avro_types::{Type, Types};
use super::frame::uuid_text;
use super::{DEPTH_MAX, DecodeResult, Output, TOO_DEEP, take, take_array, varint, zigzag};

/// The time to format a decimal grows with the square of its size. PostgreSQL declares at most 1,000 digits.
const DECIMAL_BYTES_MAX: usize = 512;
const SCALE_MAX: usize = 2_000;

pub struct Schema {
    types: Types,
}

impl Schema {
    pub fn parse(sources: &[String]) -> Result<Schema, String> {
        Types::parse(sources).map(|types| Schema { types })
    }

    pub(super) fn write_json(&self, mut input: &[u8], out: &mut Output) -> DecodeResult {
        // The serializers write a top-level `bytes` value without its length.
        if let Some(Type::Bytes { size: None, scale: None }) = self.types.list.get(self.types.root) {
            return out.hex(input);
        }
        self.value(self.types.root, &mut input, out, 0)?;
        if input.is_empty() { Ok(()) } else { Err("bytes follow the value") }
    }

    fn value(&self, index: usize, input: &mut &[u8], out: &mut Output, depth: usize) -> DecodeResult {
        if depth > DEPTH_MAX {
            return Err(TOO_DEEP);
        }
        match self.types.list.get(index).ok_or("the schema is empty")? {
            Type::Null => out.raw("null"),
            Type::Boolean => out.number(take_array(input)? != [0]),
            Type::Long => out.number(long(input)?),
            Type::Float => out.float(f32::from_le_bytes(take_array(input)?)),
            Type::Double => out.float(f64::from_le_bytes(take_array(input)?)),
            Type::String => out.utf8(sized(input)?),
            Type::Bytes { size, scale } => {
                let bytes = if let Some(size) = size { take(input, *size)? } else { sized(input)? };
                match scale {
                    Some(scale) => write_decimal(bytes, *scale as i64, out),
                    None => out.hex(bytes),
                }
            }
            Type::BigDecimal => {
                let inner = &mut sized(input)?;
                write_decimal(sized(inner)?, long(inner)?, out)
            }
            Type::Uuid => out.string(&uuid_text(&take_array(input)?)),
            Type::Enum(symbols) => out.string(choose(symbols, input)?),
            // A union adds no level, and the parser refuses one directly inside another.
            Type::Union(branches) => self.value(*choose(branches, input)?, input, out, depth),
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

/// Writes a big-endian two's complement integer, divided by 10 to the power of `scale`.
fn write_decimal(bytes: &[u8], scale: i64, out: &mut Output) -> DecodeResult {
    let places = scale.unsigned_abs() as usize;
    if bytes.len() > DECIMAL_BYTES_MAX || places > SCALE_MAX {
        out.gap = Some("a decimal has too many digits");
        return out.hex(bytes);
    }
    let number = BigInt::from_signed_bytes_be(bytes);
    if scale <= 0 {
        return out.number(number * BigInt::from(10).pow(places as u32));
    }
    let digits = format!("{:0>width$}", number.magnitude().to_string(), width = places + 1);
    let (whole, fraction) = digits.split_at(digits.len() - places);
    out.raw(&format!("{}{whole}.{fraction}", if number < BigInt::ZERO { "-" } else { "" }))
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
