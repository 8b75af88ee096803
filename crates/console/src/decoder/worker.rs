//! The decoder process. It answers requests in order until the node closes the socket.

use std::borrow::Cow;
use std::io::{self, BufReader, BufWriter, Read, Write};

use serde_json::Value;

use super::format::{Format, Part};
use super::message::{self, Field, Fields, operation};
use crate::schema::{SchemaId, SchemaSet};
use crate::search::{Content, Filter};

type Reply = Result<Vec<Option<Cow<'static, str>>>, String>;

/// This is the main function of the process that a [`Launcher`](super::Launcher) starts.
pub fn serve_decoder(input: impl Read, output: impl Write) -> io::Result<()> {
    let (mut input, mut output, mut schemas) = (BufReader::new(input), BufWriter::new(output), SchemaSet::default());
    while let Ok(len) = message::read_len(&mut input) {
        let spent = schemas.spent;
        let reply = answer(&message::read_body(&mut input, len)?, &mut schemas);
        let work = (schemas.spent - spent).to_string();
        let mut fields = vec![reply.as_ref().err().map(String::as_bytes), Some(work.as_bytes())];
        fields.extend(reply.iter().flatten().map(|field| field.as_deref().map(str::as_bytes)));
        message::write(&mut output, &fields)?;
    }
    Ok(())
}

fn answer(request: &[u8], schemas: &mut SchemaSet) -> Reply {
    let mut fields = Fields(request);
    match fields.bytes().unwrap_or_default() {
        operation::DOCUMENT => document(fields.bytes().unwrap_or_default()),
        operation::SCHEMA => {
            let (id, kind) = (fields.bytes().and_then(SchemaId::read).ok_or("the id is not valid")?.0, fields.text());
            let texts: Vec<String> = std::iter::from_fn(|| fields.text().map(str::to_owned)).collect();
            schemas.add(id, kind.unwrap_or_default(), &texts).map(|()| Vec::new())
        }
        operation::DECODE => {
            let decoded = fields.part().and_then(|part| part.decode(schemas)).ok_or("the bytes have no decoder")??;
            Ok(vec![Some(decoded.format.into()), Some(decoded.text.into()), decoded.gap.map(Into::into)])
        }
        operation::MATCH => {
            let mut filter = Filter::with([(); 3].map(|()| fields.text()))?;
            let verdict = |record: Field<'_>| {
                let mut parts = Fields(record.unwrap_or_default());
                let content = Content { key: parts.part(), value: parts.part(), headers: parts.flatten() };
                filter
                    .matches(content, schemas)
                    .map_or_else(|why| Some(why.into()), |is_match| is_match.then(Cow::default))
            };
            Ok(fields.map(verdict).collect())
        }
        _ => Err("the decoder does not know the request".to_owned()),
    }
}

fn document(json: &[u8]) -> Reply {
    let document: Value = serde_json::from_slice(json).map_err(|_| "the schema registry's response is not JSON")?;
    let owned = |text: &str| Cow::Owned(text.to_owned());
    let kind = document["schemaType"].as_str().unwrap_or("AVRO");
    let mut reply = vec![Some(owned(kind)), document["schema"].as_str().map(owned)];
    // A JSON Schema payload is shown without its schema.
    for reference in document["references"].as_array().filter(|_| kind != "JSON").into_iter().flatten() {
        let named = reference["subject"].as_str().zip(reference["version"].as_i64());
        let (subject, version) = named.ok_or("a schema's reference has no subject or version")?;
        reply.extend([Some(owned(subject)), Some(version.to_string().into())]);
    }
    Ok(reply)
}

/// Runs every parser of the decoder process in the calling thread, for fuzzing. `payload` follows the schema id in a value,
/// and `field` is a search's field condition. Returns whether the payload decodes.
pub fn exercise_decoders(kind: &str, schema: &[u8], payload: &[u8], field: &[u8]) -> bool {
    let encode = |fields: &[Field<'_>]| {
        let mut bytes = Vec::new();
        message::write_fields(&mut bytes, fields.iter().copied()).expect("a vector takes all bytes");
        bytes
    };
    let (mut schemas, value) = (SchemaSet::default(), [&[0, 0, 0, 0, 1], payload].concat());
    let mut ask = |fields: &[Field<'_>]| answer(&encode(fields), &mut schemas).is_ok();
    ask(&[Some(operation::DOCUMENT), Some(schema)]);
    ask(&[Some(operation::SCHEMA), Some(&value[..5]), Some(kind.as_bytes()), Some(schema)]);
    let key = Part { bytes: payload, ..Part::default() };
    let value = Part { bytes: &value, format: Format::Schema, ..Part::default() };
    let [key, value] = [&key, &value].map(|part| message::part_fields(Some(part)));
    ask(&[Some(operation::MATCH), None, Some(field), Some(field), Some(&encode(&[key, value].concat()))]);
    ask(&[&[Some(operation::DECODE)][..], &value].concat())
}
