//! Generates the most expensive requests of every API from the schema, for the test and the benchmark of the node's limits. An
//! API or an array that is added to the schema is covered without a change here.

mod preparation;
mod values;

use std::fmt;

use protocol::api::ApiKey;
use protocol::codec::Message;
use protocol::layout::{self, Field, Kind};
use protocol::messages::RequestHeader;
use protocol::request_size::RequestSize;
use protocol::wire::{Uuid, Writer};

pub use preparation::{TOPIC, batch, create_topic, preparation};

/// With [`Shape::LongNames`], each name above the array is this many bytes long, divided by the array's elements.
const NAME_BYTES_TIMES_ELEMENTS: usize = 3 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    /// The elements name different things, most of which do not exist.
    Distinct,
    /// All elements name the same thing, which exists and has a large answer.
    Repeated,
    /// The elements differ, and the names above them are long.
    LongNames,
    /// Each name occurs twice, so the list of duplicates is long.
    Pairs,
}

/// A request in which one array is large.
#[derive(Clone)]
pub struct Extreme {
    pub key: ApiKey,
    pub version: i16,
    pub shape: Shape,
    /// The fields that lead to the array, which is the last of them.
    path: Vec<&'static Field>,
}

impl fmt::Display for Extreme {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path: Vec<&str> = self.path.iter().map(|field| field.name).collect();
        write!(f, "{} v{} {} {:?}", self.key.name(), self.version, path.join("."), self.shape)
    }
}

/// Each array of each API in its first and its last version, in every shape. DeleteTopics comes last, because it deletes [`TOPIC`].
pub fn all() -> Vec<Extreme> {
    let mut all = Vec::new();
    for &key in ApiKey::ALL {
        for path in arrays(layout::of_request(key).fields) {
            let mut versions = key.versions().filter(|version| path.iter().all(|field| field.is_in(*version)));
            for version in versions.next().into_iter().chain(versions.next_back()) {
                let shapes = [Shape::Distinct, Shape::Repeated, Shape::LongNames];
                all.extend(shapes.map(|shape| Extreme { key, version, shape, path: path.clone() }));
            }
            all.extend(all.last().map(|last: &Extreme| Extreme { shape: Shape::Pairs, ..last.clone() }));
        }
    }
    all.sort_by_key(|extreme| extreme.key == ApiKey::DeleteTopics);
    all
}

fn arrays(fields: &'static [Field]) -> Vec<Vec<&'static Field>> {
    let mut paths = Vec::new();
    for field in fields.iter().filter(|field| field.tag.is_none()) {
        paths.extend(field.is_array.then(|| vec![field]));
        if let Kind::Struct(inner) = field.kind {
            paths.extend(arrays(inner).into_iter().map(|path| [&[field], &path[..]].concat()));
        }
    }
    paths
}

impl Extreme {
    /// Returns the request without its length prefix. It has at most `elements` elements, counting those of all its arrays.
    /// `topic` is the id of [`TOPIC`].
    pub fn frame(&self, elements: usize, topic: Uuid) -> Vec<u8> {
        let count = |len: usize| {
            let body = Generator { extreme: self, len, topic, w: Writer::new() }.body();
            RequestSize::of(self.key, self.version, &body, usize::MAX).expect("the request follows the schema").elements
        };
        let len = (elements - count(0)) / (count(1) - count(0));
        let header = RequestHeader {
            request_api_key: self.key as i16,
            request_api_version: self.version,
            client_id: Some("extremes".into()),
            ..Default::default()
        };
        let mut w = Writer::new();
        header.encode(&mut w, self.key.request_header_version(self.version));
        Generator { extreme: self, len, topic, w }.body()
    }
}

struct Generator<'a> {
    extreme: &'a Extreme,
    /// The length of the large array.
    len: usize,
    topic: Uuid,
    w: Writer,
}

/// Where a value lies relative to the large array.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    /// It belongs to the struct at this depth of the path.
    Above(usize),
    /// It identifies the element with this number.
    Element(usize),
    Elsewhere,
}

impl Generator<'_> {
    fn body(mut self) -> Vec<u8> {
        self.fields(layout::of_request(self.extreme.key).fields, Place::Above(0));
        self.w.finish_inline().expect("the values fit their fields")
    }

    fn is_flexible(&self) -> bool {
        self.extreme.key.is_flexible(self.extreme.version)
    }

    fn fields(&mut self, fields: &'static [Field], place: Place) {
        let version = self.extreme.version;
        let present = || fields.iter().filter(|field| field.tag.is_none() && field.is_in(version));
        let identifying = present().find(|field| values::identifies(field));
        for field in present() {
            let is_same = |other: &&Field| std::ptr::eq(*other, field);
            match place {
                Place::Above(depth) if is_same(&self.extreme.path[depth]) => self.on_path(field, depth + 1),
                Place::Element(_) if !identifying.is_some_and(|it| is_same(&it)) => self.field(field, Place::Elsewhere),
                _ => self.field(field, place),
            }
        }
        if self.is_flexible() {
            self.w.uvarint(0);
        }
    }

    fn on_path(&mut self, field: &'static Field, depth: usize) {
        let is_large = depth == self.extreme.path.len();
        if field.is_array {
            self.w.length(self.is_flexible(), Some(if is_large { self.len } else { 1 }));
        } else if field.is_nullable(self.extreme.version) {
            self.w.i8(1);
        }
        if !is_large {
            return self.value(field, Place::Above(depth));
        }
        if self.extreme.shape != Shape::Repeated {
            let times = if self.extreme.shape == Shape::Pairs { 2 } else { 1 };
            return (0..self.len).for_each(|number| self.value(field, Place::Element(number / times)));
        }
        let mut one = Generator { w: Writer::new(), ..*self };
        one.value(field, Place::Elsewhere);
        self.w.raw(&one.w.finish_inline().expect("the values fit their fields").repeat(self.len));
    }

    fn field(&mut self, field: &'static Field, place: Place) {
        let is_nullable = field.is_nullable(self.extreme.version);
        let place = if field.is_array || matches!(field.kind, Kind::Struct(_)) { Place::Elsewhere } else { place };
        if field.is_array {
            let len = values::array_len(self.extreme.key, field, is_nullable);
            self.w.length(self.is_flexible(), len);
            return (0..len.unwrap_or(0)).for_each(|_| self.value(field, place));
        }
        match field.kind {
            Kind::String if is_nullable && values::is_null(self.extreme.key, field) => {
                self.w.nullable_string(self.is_flexible(), None)
            }
            Kind::Struct(_) if is_nullable => {
                self.w.i8(1);
                self.value(field, place);
            }
            _ => self.value(field, place),
        }
    }

    fn value(&mut self, field: &'static Field, place: Place) {
        let (key, flexible) = (self.extreme.key, self.is_flexible());
        let number = if let Place::Element(number) = place { number as i64 } else { values::number(key, field) };
        match field.kind {
            Kind::Bool | Kind::Int8 => self.w.i8(number as i8),
            Kind::Int16 | Kind::UInt16 => self.w.i16(number as i16),
            Kind::Int32 | Kind::UInt32 => self.w.i32(number as i32),
            Kind::Int64 => self.w.i64(number),
            Kind::Float64 => self.w.f64(1e9),
            Kind::Uuid if matches!(place, Place::Element(1..)) => {
                self.w.uuid(Uuid((number as u128 + 100).to_be_bytes()))
            }
            Kind::Uuid if values::is_named_by_id(key, self.extreme.version) => self.w.uuid(self.topic),
            Kind::Uuid => self.w.uuid(Uuid::ZERO),
            Kind::Bytes => self.w.bytes(flexible, &[0; 8]),
            Kind::Records => self.w.bytes(flexible, &batch(-1)),
            Kind::Struct(fields) => self.fields(fields, place),
            Kind::String => {
                let text = values::text(key, field);
                match place {
                    Place::Element(1..) => self.w.string(flexible, &format!("{text}{number}")),
                    Place::Above(_) if self.extreme.shape == Shape::LongNames && !text.is_empty() => {
                        self.w.string(flexible, &"x".repeat((NAME_BYTES_TIMES_ELEMENTS / self.len.max(1)).min(32_000)));
                    }
                    _ => self.w.string(flexible, text),
                }
            }
        }
    }
}
