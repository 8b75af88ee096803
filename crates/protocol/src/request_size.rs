//! Measures a request without decoding it, so that a node can refuse one that would cost too much. The walk follows the
//! schema's layout, allocates nothing, and stops as soon as the request has too many elements.

use std::ops::Range;

use crate::api::ApiKey;
use crate::codec::Message;
use crate::layout::{self, Field, Kind};
use crate::messages::ProduceRequest;
use crate::messages::produce_request::TopicProduceData;
use crate::wire::{DecodeError, Reader, Writer};

/// Each slice of a [`RequestList`] repeats the fields beside the list. Real requests have a few bytes there.
const OTHER_FIELDS_BYTES_MAX: usize = 4 << 10;

/// The size of a request, without its record batches. It bounds the handler's work and memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequestSize {
    /// The elements of all arrays, and for each struct the square of its unknown tagged fields.
    pub elements: usize,
    /// The elements that consist only of numbers, and so are cheap to handle.
    pub numbers: usize,
    /// The bytes of all strings and byte fields. A string counts again for each element below it, because handlers
    /// copy a topic's name for each of its partitions, and a group's id for each of its offsets.
    pub expanded_bytes: usize,
}

#[derive(Clone, Copy, Debug)]
pub struct ElementLimits {
    pub all: usize,
    /// This limit does not count [`RequestSize::numbers`].
    pub without_numbers: usize,
}

impl ElementLimits {
    pub fn of_all(all: usize) -> ElementLimits {
        ElementLimits { all, without_numbers: all }
    }
}

impl RequestSize {
    /// If the request has more than `elements_max` elements, the result covers only its beginning.
    pub fn of(key: ApiKey, version: i16, body: &[u8], elements_max: usize) -> Result<RequestSize, DecodeError> {
        Self::within(key, version, body, ElementLimits::of_all(elements_max))
    }

    /// If the request exceeds one of the limits, the result covers only its beginning.
    pub fn within(key: ApiKey, version: i16, body: &[u8], limits: ElementLimits) -> Result<RequestSize, DecodeError> {
        let shortcut = (key == ApiKey::Produce).then(|| of_plain_produce(version, body, limits.all));
        shortcut.flatten().map_or_else(|| Self::walk(key, version, body, limits), Ok)
    }

    /// Returns the limit that the request exceeds.
    pub fn exceeds(&self, limits: ElementLimits) -> Option<usize> {
        match self.elements {
            all if all > limits.all => Some(limits.all),
            all => (all - self.numbers > limits.without_numbers).then_some(limits.without_numbers),
        }
    }

    fn walk(key: ApiKey, version: i16, body: &[u8], limits: ElementLimits) -> Result<RequestSize, DecodeError> {
        let layout = layout::of_request(key);
        if !layout.has_version(version) {
            return Err(DecodeError::UnsupportedVersion { message: layout.name, version });
        }
        let mut walk = Walk { version, flexible: version >= layout.flexible_from, limits, size: Self::default() };
        match walk.fields(layout.fields, &mut Reader::new(body)) {
            Ok(_) | Err(DecodeError::TooLarge) => Ok(walk.size),
            Err(error) => Err(error),
        }
    }
}

/// The items of a request's first list that are still unanswered. A handler that answers them in slices gets a short request for each
/// slice, so that it does not decode the whole list each time.
pub struct RequestList {
    walk: Walk,
    kind: Kind,
    /// The positions in the body of the fields before the list, of the remaining items, and of the fields after the list.
    before: Range<usize>,
    items: Range<usize>,
    after: Range<usize>,
    /// The number of all items, and the elements of the largest.
    pub len: usize,
    pub item_elements_max: usize,
}

impl RequestList {
    pub fn of(key: ApiKey, version: i16, body: &[u8]) -> Result<RequestList, DecodeError> {
        let (layout, r) = (layout::of_request(key), &mut Reader::new(body));
        let flexible = version >= layout.flexible_from;
        let mut walk =
            Walk { version, flexible, limits: ElementLimits::of_all(usize::MAX), size: RequestSize::default() };
        for (at, field) in layout.fields.iter().enumerate().filter(|(_, f)| f.tag.is_none() && f.is_in(version)) {
            let before = 0..r.position();
            if !field.is_array {
                walk.field(field, r)?;
                continue;
            }
            let (len, start) = (r.array_len(flexible, 1, 0)?.unwrap_or(0), r.position());
            let mut item_elements_max = 0;
            for _ in 0..len {
                walk.value(field.kind, r)?;
                item_elements_max = item_elements_max.max(std::mem::take(&mut walk.size).elements);
            }
            let end = r.position();
            walk.fields(&layout.fields[at + 1..], r)?;
            let (items, after) = (start..end, end..r.position());
            if before.len() + after.len() > OTHER_FIELDS_BYTES_MAX {
                return Err(DecodeError::TooLarge);
            }
            return Ok(RequestList { walk, kind: field.kind, before, items, after, len, item_elements_max });
        }
        Err(DecodeError::UnsupportedVersion { message: layout.name, version })
    }

    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// The length of the body, without the bytes that may follow the request.
    pub fn end(&self) -> usize {
        self.after.end
    }

    /// Drops the first `count` items.
    pub fn advance(&mut self, body: &[u8], count: usize) -> Result<(), DecodeError> {
        let r = &mut Reader::new(&body[self.items.clone()]);
        (0..count).try_for_each(|_| self.walk.value(self.kind, r).map(drop))?;
        self.items.start += r.position();
        Ok(())
    }

    /// Returns the body of the same request with only the next items. The last of them reaches `bytes`.
    pub fn next_body(&mut self, body: &[u8], bytes: usize) -> Result<Vec<u8>, DecodeError> {
        let (items, mut count) = (&body[self.items.clone()], 0);
        let r = &mut Reader::new(items);
        while r.position() < bytes && r.left() > 0 {
            self.walk.value(self.kind, r)?;
            count += 1;
        }
        let mut len = Writer::new();
        len.length(self.walk.flexible, Some(count));
        let len = len.finish_inline().map_err(|_| DecodeError::TooLarge)?;
        Ok([&body[self.before.clone()], &len, &items[..r.position()], &body[self.after.clone()]].concat())
    }
}

/// Most large requests are produce requests, and this takes a tenth of the walk's instructions for them. It returns `None` for
/// anything unusual, such as tagged fields.
fn of_plain_produce(version: i16, body: &[u8], elements_max: usize) -> Option<RequestSize> {
    let (r, flexible) = (&mut Reader::new(body), version >= ProduceRequest::FLEXIBLE_FROM);
    let name = |r: &mut Reader<'_>| {
        let len = r.string_len(flexible).ok()?.unwrap_or(0);
        r.take(len).ok()?.is_ascii().then_some(len)
    };
    let id_bytes = name(r)?;
    let _acks_and_timeout = r.chunk::<6>()?;
    let topics = r.long_len(flexible).ok()??;
    let mut size = RequestSize { elements: topics, ..Default::default() };
    for _ in 0..topics {
        let name_bytes =
            if version >= TopicProduceData::TOPIC_ID_SINCE { r.chunk::<16>().map(|_| 0)? } else { name(r)? };
        let partitions = r.long_len(flexible).ok()??;
        size.elements = Some(size.elements + partitions).filter(|elements| *elements <= elements_max)?;
        size.expanded_bytes += name_bytes * (1 + partitions);
        for _ in 0..partitions {
            let _index = r.chunk::<4>()?;
            let records = r.long_len(flexible).ok()?.unwrap_or(0);
            r.take(records).ok().filter(|_| !flexible || r.skip_zero())?;
        }
        (!flexible || r.skip_zero()).then_some(())?;
    }
    size.expanded_bytes += id_bytes * (1 + size.elements);
    (!flexible || r.skip_zero()).then_some(size)
}

fn has_only_numbers(kind: Kind) -> bool {
    let is_number = |kind| matches!(kind, Kind::Int8 | Kind::Int16 | Kind::Int32 | Kind::Int64);
    match kind {
        // A struct of several lists, such as a copartition group, costs as much as one with names.
        Kind::Struct(fields) if fields.iter().filter(|field| field.is_array).count() > 1 => false,
        Kind::Struct(fields) => fields.iter().all(|field| is_number(field.kind)),
        kind => is_number(kind),
    }
}

/// Each method returns the bytes of the strings that it has passed outside of arrays.
struct Walk {
    version: i16,
    flexible: bool,
    limits: ElementLimits,
    size: RequestSize,
}

impl Walk {
    fn count(&mut self, elements: usize) -> Result<(), DecodeError> {
        self.size.elements = self.size.elements.saturating_add(elements);
        if self.size.exceeds(self.limits).is_some() { Err(DecodeError::TooLarge) } else { Ok(()) }
    }

    fn add_bytes(&mut self, bytes: usize, times: usize) {
        self.size.expanded_bytes = self.size.expanded_bytes.saturating_add(bytes.saturating_mul(times));
    }

    fn fields(&mut self, fields: &'static [Field], r: &mut Reader<'_>) -> Result<usize, DecodeError> {
        let (before, mut names) = (self.size.elements, 0);
        for field in fields {
            if field.tag.is_none() && field.is_in(self.version) {
                names += self.field(field, r)?;
            }
        }
        let tags = if self.flexible { r.uvarint()? as usize } else { 0 };
        if tags > r.left() {
            return Err(DecodeError::BadLength(tags as i64));
        }
        // The fields that the schema defines are part of their struct.
        if tags > 0 {
            let unknown = tags.saturating_sub(fields.iter().filter(|field| field.tag.is_some()).count());
            // A handler may search them once for each of its items.
            self.count(unknown.saturating_mul(unknown))?;
        }
        for _ in 0..tags {
            let (tag, len) = (r.uvarint()?, r.uvarint()? as usize);
            let bytes = r.take(len)?;
            match fields.iter().find(|field| field.tag == Some(tag) && field.is_in(self.version)) {
                Some(field) => names += self.field(field, &mut Reader::new(bytes))?,
                None => self.add_bytes(len, 1),
            }
        }
        self.add_bytes(names, self.size.elements - before);
        Ok(names)
    }

    #[inline(always)]
    fn field(&mut self, field: &'static Field, r: &mut Reader<'_>) -> Result<usize, DecodeError> {
        if field.is_array {
            let len = r.array_len(self.flexible, 1, 0)?.unwrap_or(0);
            return if len == 0 { Ok(0) } else { self.items(field.kind, len, r).map(|()| 0) };
        }
        let is_null = match field.kind {
            Kind::Struct(_) if field.is_nullable(self.version) && field.tag.is_some() => r.uvarint()? == 0,
            Kind::Struct(_) if field.is_nullable(self.version) => r.i8()? < 0,
            _ => false,
        };
        if is_null { Ok(0) } else { self.value(field.kind, r) }
    }

    fn items(&mut self, kind: Kind, len: usize, r: &mut Reader<'_>) -> Result<(), DecodeError> {
        self.size.numbers += if has_only_numbers(kind) { len } else { 0 };
        self.count(len)?;
        (0..len).try_for_each(|_| self.value(kind, r).map(drop))
    }

    #[inline(always)]
    fn value(&mut self, kind: Kind, r: &mut Reader<'_>) -> Result<usize, DecodeError> {
        let len = match kind {
            Kind::Bool | Kind::Int8 => 1,
            Kind::Int16 | Kind::UInt16 => 2,
            Kind::Int32 | Kind::UInt32 => 4,
            Kind::Int64 | Kind::Float64 => 8,
            Kind::Uuid => 16,
            Kind::Records => r.long_len(self.flexible)?.unwrap_or(0),
            Kind::Bytes => {
                let len = r.long_len(self.flexible)?.unwrap_or(0);
                self.add_bytes(len, 1);
                len
            }
            Kind::String => {
                let len = r.string_len(self.flexible)?.unwrap_or(0);
                // The decoder replaces each invalid byte with three.
                let bytes = r.take(len)?;
                let decoded = if bytes.is_ascii() || std::str::from_utf8(bytes).is_ok() { len } else { 3 * len };
                self.add_bytes(decoded, 1);
                return Ok(decoded);
            }
            Kind::Struct(fields) => return self.fields(fields, r),
        };
        r.take(len).map(|_| 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::encode_all;
    use crate::messages::OffsetDeleteRequest;
    use crate::messages::offset_delete_request::OffsetDeleteRequestTopic;

    #[test]
    fn the_shortcut_for_produce_requests_agrees_with_the_walk() {
        for version in ProduceRequest::VERSIONS {
            let topic = |name: &'static str, partitions| TopicProduceData {
                name: name.into(),
                partition_data: vec![Default::default(); partitions],
                ..Default::default()
            };
            let topic_data = vec![topic("one", 1), topic("three", 3)];
            let request = ProduceRequest { transactional_id: Some("id".into()), topic_data, ..Default::default() };
            let body = encode_all(&request, version).unwrap();
            assert_eq!(
                of_plain_produce(version, &body, 6),
                Some(RequestSize::walk(ApiKey::Produce, version, &body, ElementLimits::of_all(6)).unwrap())
            );
            assert_eq!(of_plain_produce(version, &body, 5), None);
        }
    }

    #[test]
    fn the_short_requests_of_a_list_have_each_item_once_and_all_other_fields() {
        let topics = (0..5).map(|n| OffsetDeleteRequestTopic { name: format!("t{n}").into(), ..Default::default() });
        let request = OffsetDeleteRequest { group_id: "g".into(), topics: topics.collect() };
        let body = [encode_all(&request, 0).unwrap(), b"padding".to_vec()].concat();
        let mut list = RequestList::of(ApiKey::OffsetDelete, 0, &body).unwrap();
        for (answered, next) in [(0, 0..2), (1, 1..3), (3, 4..5)] {
            list.advance(&body, answered).unwrap();
            let expected = OffsetDeleteRequest { topics: request.topics[next].to_vec(), ..request.clone() };
            assert_eq!(list.next_body(&body, 9).unwrap(), encode_all(&expected, 0).unwrap());
        }
        assert!(!list.is_empty() && list.advance(&body, 1).is_ok() && list.is_empty());
    }

    #[test]
    fn a_name_counts_for_each_element_below_it() {
        let partitions = vec![Default::default(); 4];
        let topic = OffsetDeleteRequestTopic { name: "t".repeat(100).into(), partitions };
        let body = encode_all(&OffsetDeleteRequest { group_id: "g".into(), topics: vec![topic; 2] }, 0).unwrap();
        let size = |elements_max| RequestSize::of(ApiKey::OffsetDelete, 0, &body, elements_max);
        assert_eq!(size(10), Ok(RequestSize { elements: 10, numbers: 8, expanded_bytes: 11 + 2 * 5 * 100 }));
        assert_eq!(size(5).map(|size| size.elements), Ok(6), "the walk stops in the first topic");
        assert!(RequestSize::of(ApiKey::OffsetDelete, 0, &body[..50], 10).is_err());
    }
}
