//! Builds the record batches that scripts describe, and shows the batches of responses field by field.

use super::codec::{Value, number};
use super::script::{Node, hex};
use crate::batch::{Batch, crc, record};

/// Returns the bytes of `batch{…}`, of a list of batches, or of a hexadecimal word.
pub fn records(node: &Node, resolve: &dyn Fn(&str) -> Result<String, String>) -> Result<Vec<u8>, String> {
    match node {
        Node::Word(word) => hex(word),
        Node::List(items) => Ok(items.iter().map(|i| records(i, resolve)).collect::<Result<Vec<_>, _>>()?.concat()),
        Node::Struct(fields) => batch(fields, resolve),
        Node::Null => Ok(Vec::new()),
    }
}

/// Each of `values` becomes a record, with the matching entry of `keys` if there is one. `step` is the time between two
/// records, and `cut` the number of bytes to remove from the end. The other names are header fields.
fn batch(fields: &[(String, Node)], resolve: &dyn Fn(&str) -> Result<String, String>) -> Result<Vec<u8>, String> {
    let find = |name: &str| fields.iter().find(|(n, _)| n == name).map(|(_, v)| v);
    let words = |name: &str| match find(name) {
        Some(Node::List(items)) => items.iter().map(text).collect::<Vec<_>>(),
        Some(item) => vec![text(item)],
        None => Vec::new(),
    };
    let int = |name: &str| match find(name) {
        Some(Node::Word(word)) => number(&resolve(word)?).map(Some),
        Some(other) => Err(format!("{name}: {other:?}")),
        None => Ok(None),
    };
    let mut batch = Batch::good();
    let keys = words("keys");
    let values = if find("values").is_some() { words("values") } else { vec![Some("value".to_owned())] };
    let step = int("step")?.unwrap_or(0);
    let mut payload = Vec::new();
    for (i, value) in values.iter().enumerate() {
        let key = keys.get(i).and_then(|k| k.as_deref()).map(str::as_bytes);
        payload.extend(record(i as i32, step * i as i64, key, value.as_deref().map(str::as_bytes)));
    }
    batch.count = values.len() as i32;
    batch.last_offset_delta = batch.count - 1;
    batch.base_timestamp = int("time")?.unwrap_or(batch.base_timestamp);
    batch.max_timestamp = batch.base_timestamp.wrapping_add(step * i64::from(batch.last_offset_delta.max(0)));
    if let Some(Node::Word(codec)) = find("codec") {
        (payload, batch.attributes) = compressed(codec, &payload)?;
    }
    batch.records = payload;
    if let Some(size) = int("size")? {
        batch.records = record(0, 0, None, Some(&vec![b'x'; size as usize]));
    }
    if let Some(Node::Word(word)) = find("payload") {
        batch.records = hex(word)?;
    }
    let cut = set_header(&mut batch, fields, &int);
    if let Some((name, _)) = fields.iter().find(|(n, _)| !KNOWN.contains(&n.as_str())) {
        return Err(format!("a batch has no {name}"));
    }
    let mut bytes = batch.bytes();
    bytes.truncate(bytes.len() - cut);
    Ok(bytes)
}

const KNOWN: &[&str] = &[
    "values",
    "keys",
    "step",
    "time",
    "codec",
    "size",
    "payload",
    "base",
    "magic",
    "attributes",
    "delta",
    "max",
    "pid",
    "epoch",
    "seq",
    "count",
    "length",
    "crc",
    "cut",
];

/// Sets the given header fields and returns the number of bytes to cut off.
fn set_header(
    batch: &mut Batch,
    fields: &[(String, Node)],
    int: &dyn Fn(&str) -> Result<Option<i64>, String>,
) -> usize {
    let mut cut = 0;
    for (name, _) in fields {
        let Some(value) = int(name).ok().flatten() else { continue };
        match name.as_str() {
            "base" => batch.base_offset = value,
            "magic" => batch.magic = value as u8,
            "attributes" => batch.attributes |= value as i16,
            "delta" => batch.last_offset_delta = value as i32,
            "max" => batch.max_timestamp = value,
            "pid" => batch.producer_id = value,
            "epoch" => batch.producer_epoch = value as i16,
            "seq" => batch.base_sequence = value as i32,
            "count" => batch.count = value as i32,
            "length" => batch.length_error = value as i32,
            "crc" => batch.crc_error = value as u32,
            "cut" => cut = value as usize,
            _ => {}
        }
    }
    cut
}

fn text(node: &Node) -> Option<String> {
    match node {
        Node::Word(word) => Some(word.clone()),
        _ => None,
    }
}

/// Wraps the payload in each codec's uncompressed block format, which needs no library.
fn compressed(codec: &str, payload: &[u8]) -> Result<(Vec<u8>, i16), String> {
    let length = u16::try_from(payload.len()).map_err(|_| "only small batches are compressed")?;
    let mut out = Vec::new();
    let codec = match codec {
        "none" => return Ok((payload.to_vec(), 0)),
        "gzip" => {
            out.extend([0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff, 1]);
            out.extend(length.to_le_bytes());
            out.extend((!length).to_le_bytes());
            out.extend(payload);
            out.extend(crc(payload, 0xedb8_8320).to_le_bytes());
            out.extend(u32::from(length).to_le_bytes());
            1
        }
        "snappy" => {
            out.push(payload.len() as u8 & 0x7f | 0x80);
            out.push((payload.len() >> 7) as u8);
            out.extend([61 << 2, (length - 1) as u8, ((length - 1) >> 8) as u8]);
            out.extend(payload);
            2
        }
        "lz4" => {
            // The frame has independent blocks of 64 KB and no checksums, except for that of its two header bytes.
            out.extend([0x04, 0x22, 0x4d, 0x18, 0x60, 0x40, 0x82]);
            out.extend((u32::from(length) | 0x8000_0000).to_le_bytes());
            out.extend(payload);
            out.extend([0; 4]);
            3
        }
        "zstd" => {
            out.extend([0x28, 0xb5, 0x2f, 0xfd, 0x00, 0x58]);
            out.extend(&((u32::from(length) << 3) | 1).to_le_bytes()[..3]);
            out.extend(payload);
            4
        }
        other => return Err(format!("{other} is no codec")),
    };
    Ok((out, codec))
}

/// Shows a response's batches field by field. An incomplete last batch is shown by its size.
pub fn shown(mut bytes: &[u8]) -> Value {
    let mut batches = Vec::new();
    while !bytes.is_empty() {
        let int = |at: usize, size: usize| {
            let negative = bytes[at] >= 0x80;
            bytes[at..at + size].iter().fold(if negative { -1i64 } else { 0 }, |n, b| (n << 8) | i64::from(*b))
        };
        let size = if bytes.len() >= 61 { int(8, 4) + 12 } else { i64::MAX };
        if size < 61 || size > bytes.len() as i64 {
            batches.push(Value::Word(format!("{} bytes of a batch", bytes.len())));
            break;
        }
        const FIELDS: &[(&str, usize, usize)] = &[
            ("BaseOffset", 0, 8),
            ("Length", 8, 4),
            ("LeaderEpoch", 12, 4),
            ("Magic", 16, 1),
            ("Crc", 17, 4),
            ("Attributes", 21, 2),
            ("LastOffsetDelta", 23, 4),
            ("BaseTimestamp", 27, 8),
            ("MaxTimestamp", 35, 8),
            ("ProducerId", 43, 8),
            ("ProducerEpoch", 51, 2),
            ("BaseSequence", 53, 4),
            ("Count", 57, 4),
        ];
        let mut fields: Vec<(String, Value)> =
            FIELDS.iter().map(|(n, at, size)| ((*n).to_owned(), Value::Word(int(*at, *size).to_string()))).collect();
        let (batch, rest) = bytes.split_at(size as usize);
        let data: String = batch[61..].iter().flat_map(|b| b.escape_ascii()).map(char::from).take(300).collect();
        fields.push(("Data".to_owned(), Value::Text(data)));
        batches.push(Value::Struct(fields));
        bytes = rest;
    }
    Value::List(batches)
}
