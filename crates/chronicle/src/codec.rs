//! The encoding of events in a node's file and in its responses. Each event has a length prefix, so that a reader can
//! skip kinds from a newer release.

use std::fmt::Write as _;

use protocol::json::quoted;
use protocol::wire::{DecodeError, Reader, Writer};

use crate::event::{Event, EventKind};
use crate::repeats::Repeats;

/// A larger length prefix is treated as corruption.
const EVENT_BYTES_MAX: usize = 16 << 10;
/// Strings are truncated to this length, because user, client and directory names are unbounded.
pub(crate) const TEXT_CHARS_MAX: usize = 300;
pub(crate) const LIST_MAX: usize = 200;
/// The limit on a list of topics.
pub const NAMES_MAX: usize = 12;

pub(crate) type Values<'a> = Vec<(&'static str, &'a dyn Value)>;

pub(crate) trait Value {
    fn write(&self, w: &mut Writer);
    fn json(&self) -> String;
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError>
    where
        Self: Sized;
}

impl Value for i32 {
    fn write(&self, w: &mut Writer) {
        w.varint(*self);
    }
    fn json(&self) -> String {
        self.to_string()
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        r.varint()
    }
}

impl Value for i64 {
    fn write(&self, w: &mut Writer) {
        w.varlong(*self);
    }
    fn json(&self) -> String {
        self.to_string()
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        r.varlong()
    }
}

impl Value for bool {
    fn write(&self, w: &mut Writer) {
        w.bool(*self);
    }
    fn json(&self) -> String {
        self.to_string()
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        r.bool()
    }
}

impl Value for String {
    fn write(&self, w: &mut Writer) {
        match self.char_indices().nth(TEXT_CHARS_MAX) {
            None => w.string(true, self),
            Some((at, _)) => w.string(true, &format!("{}…", &self[..at])),
        }
    }
    fn json(&self) -> String {
        quoted(self)
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(r.string(true)?.into_owned())
    }
}

macro_rules! lists_of_numbers {
    ($($number:ty),*) => {
        $(impl Value for Vec<$number> {
            fn write(&self, w: &mut Writer) {
                let items = &self[..self.len().min(LIST_MAX)];
                w.length(true, Some(items.len()));
                items.iter().for_each(|item| Value::write(item, w));
            }
            fn json(&self) -> String {
                let items: Vec<String> = self.iter().map(ToString::to_string).collect();
                format!("[{}]", items.join(","))
            }
            fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
                r.array(true, 1, <$number as Value>::read)
            }
        })*
    };
}

lists_of_numbers!(i32, i64);

impl Value for Vec<String> {
    fn write(&self, w: &mut Writer) {
        let items = &self[..self.len().min(NAMES_MAX)];
        w.length(true, Some(items.len()));
        items.iter().for_each(|item| Value::write(item, w));
    }
    fn json(&self) -> String {
        let items: Vec<String> = self.iter().map(|item| quoted(item)).collect();
        format!("[{}]", items.join(","))
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        r.array(true, 1, <String as Value>::read)
    }
}

/// An encoded event inside another.
impl Value for Vec<u8> {
    fn write(&self, w: &mut Writer) {
        w.bytes(true, self);
    }
    fn json(&self) -> String {
        "null".to_owned()
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(r.bytes(true)?.into_owned())
    }
}

impl Value for Repeats {
    fn write(&self, w: &mut Writer) {
        w.varlong(self.count);
        w.varlong(self.span_ms);
    }
    fn json(&self) -> String {
        format!("{{\"count\":{},\"span_ms\":{}}}", self.count, self.span_ms)
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Repeats { count: r.varlong()?, span_ms: r.varlong()? })
    }
}

impl Event {
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut w = Writer::new();
        w.varlong(self.seq);
        w.varlong(self.at_ms);
        w.varlong(self.offset);
        w.i8(self.kind.id() as i8);
        for (_, value) in self.kind.values() {
            value.write(&mut w);
        }
        w.finish_inline().expect("strings are truncated")
    }

    /// Returns `None` for an unknown kind of event.
    pub fn from_bytes(bytes: &[u8]) -> Result<Option<Event>, DecodeError> {
        let mut r = Reader::new(bytes);
        let (seq, at_ms, offset) = (r.varlong()?, r.varlong()?, r.varlong()?);
        let what = EventKind::read(r.i8()? as u8, &mut r)?;
        Ok(what.map(|what| Event { seq, at_ms, offset, kind: what }))
    }

    /// Formats the event as a JSON object.
    pub fn to_json(&self) -> String {
        let mut out = format!("{{\"kind\":\"{}\",\"metadata_offset\":{}", self.kind.name(), self.offset);
        for (name, value) in self.kind.values() {
            let _ = write!(out, ",\"{name}\":{}", value.json());
        }
        out.push('}');
        out
    }
}

/// Concatenates encoded events, each with its length prefix.
pub fn encode<'a>(events: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut out = Vec::new();
    for event in events {
        out.extend_from_slice(&(event.len() as u32).to_be_bytes());
        out.extend_from_slice(event);
    }
    out
}

/// Decodes events up to the first malformed one. A file may be damaged, and responses are not trusted.
pub fn decode(mut bytes: &[u8]) -> Vec<Event> {
    let mut out = Vec::new();
    while let Some((len, rest)) = bytes.split_first_chunk::<4>() {
        let len = u32::from_be_bytes(*len) as usize;
        if len > EVENT_BYTES_MAX || len > rest.len() {
            break;
        }
        let (event, rest) = rest.split_at(len);
        match Event::from_bytes(event) {
            Ok(event) => out.extend(event),
            Err(_) => break,
        }
        bytes = rest;
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_round_trip_and_decoding_stops_at_damage() {
        let event = |seq: i64| Event {
            seq,
            at_ms: 1_795_410_169_032,
            offset: 7,
            kind: EventKind::Rebalanced {
                group: "g".repeat(400),
                generation: -1,
                member: String::new(),
                client: "Straße \"1\"\n".to_owned(),
                host: "10.0.0.1".to_owned(),
                cause: "joined".to_owned(),
                poll_interval_ms: 1,
            },
        };
        let encoded = [event(1).to_bytes(), event(2).to_bytes()];
        let mut bytes = encode(encoded.iter().map(Vec::as_slice));
        // This event has a kind from a future release.
        let mut unknown = event(3).to_bytes();
        unknown[8] = 0x7f;
        // This event was written before its last two fields were added.
        let older = event(4).to_bytes();
        let older = &older[..older.len() - "joined".len() - 2];
        let at = bytes.len();
        bytes.extend(encode([&unknown[..], older].into_iter()));
        let read = decode(&bytes);
        assert_eq!(read.iter().map(|event| event.seq).collect::<Vec<_>>(), [1, 2, 4]);
        assert!(
            matches!(&read[2].kind, EventKind::Rebalanced { host, cause, .. } if host == "10.0.0.1" && cause.is_empty())
        );
        let EventKind::Rebalanced { group, client, .. } = &read[0].kind else { panic!("{:?}", read[0]) };
        assert_eq!((group.chars().count(), client.as_str()), (TEXT_CHARS_MAX + 1, "Straße \"1\"\n"));
        assert!(read[0].to_json().contains(r#""client":"Straße \"1\"\n""#), "{}", read[0].to_json());
        assert_eq!(decode(&bytes[..at - 1]).len(), 1);
        assert!(decode(&[0xff; 64]).is_empty());
    }
}
