//! The encoding of the mirrors' messages. A struct has a length prefix, so a later release may append fields.

use std::collections::BTreeMap;

use protocol::wire::{DecodeError, Reader, UnknownTags, Uuid, Writer};
use protocol::{LeaderEpoch, NodeId, Offset, PartitionKey};
use security::acl::Host;

/// The tagged field of CreateTopics and DescribeCluster that carries a message. Apache Kafka answers without it.
const TAG: u32 = 0x5a57 + 20;

pub trait Wire: Sized {
    fn write(&self, w: &mut Writer);
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError>;

    fn to_tags(&self) -> UnknownTags {
        let mut w = Writer::new();
        self.write(&mut w);
        // Only an oversized string fails, and the receiver refuses an empty message.
        UnknownTags::one(TAG, &w.finish_inline().unwrap_or_default())
    }

    fn is_in(tags: &UnknownTags) -> bool {
        tags.contains(TAG)
    }

    /// Returns `None` if the field is missing or malformed.
    fn from_tags(tags: &UnknownTags) -> Option<Self> {
        Self::read(&mut Reader::new(tags.get(TAG)?)).ok()
    }
}

macro_rules! scalars {
    ($($type:ty: $method:ident $(as $wrapper:ident . $field:tt)?),*) => {$(
        impl Wire for $type {
            fn write(&self, w: &mut Writer) {
                w.$method((*self)$(.$field)?);
            }
            fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
                r.$method()$(.map($wrapper))?
            }
        }
    )*};
}

scalars!(bool: bool, i8: i8, i16: i16, i32: varint, i64: varlong, Uuid: uuid);
scalars!(Offset: varlong as Offset.0, LeaderEpoch: varint as LeaderEpoch.0, NodeId: varint as NodeId.0);

impl Wire for String {
    fn write(&self, w: &mut Writer) {
        w.string(true, self);
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(r.string(true)?.into_owned())
    }
}

impl Wire for Host {
    fn write(&self, w: &mut Writer) {
        w.string(true, self.as_str());
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Host::new(&r.string(true)?))
    }
}

impl<T: Wire> Wire for Option<T> {
    fn write(&self, w: &mut Writer) {
        w.bool(self.is_some());
        self.iter().for_each(|value| value.write(w));
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        r.bool()?.then(|| T::read(r)).transpose()
    }
}

impl<T: Wire> Wire for Vec<T> {
    fn write(&self, w: &mut Writer) {
        w.length(true, Some(self.len()));
        self.iter().for_each(|value| value.write(w));
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        r.array(true, 1, T::read)
    }
}

impl<K: Wire + Ord, V: Wire> Wire for BTreeMap<K, V> {
    fn write(&self, w: &mut Writer) {
        w.length(true, Some(self.len()));
        for (key, value) in self {
            key.write(w);
            value.write(w);
        }
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(r.array(true, 2, |r| Ok((K::read(r)?, V::read(r)?)))?.into_iter().collect())
    }
}

/// Implements [`Wire`] for a struct with these fields, in this order.
macro_rules! wire_struct {
    ($name:ident { $($field:ident),* }) => {
        impl $crate::mirror::Wire for $name {
            fn write(&self, w: &mut protocol::wire::Writer) {
                let at = w.len();
                w.i32(0);
                $($crate::mirror::Wire::write(&self.$field, w);)*
                w.patch_i32(at, (w.len() - at - 4) as i32);
            }
            fn read(r: &mut protocol::wire::Reader<'_>) -> Result<Self, protocol::wire::DecodeError> {
                let end = r.u32()? as usize + r.position();
                let value = $name { $($field: $crate::mirror::Wire::read(r)?),* };
                r.take(end.saturating_sub(r.position()))?;
                Ok(value)
            }
        }
    };
}

/// Implements [`Wire`] for an enum whose variants have these numbers and at most one field.
macro_rules! wire_enum {
    ($name:ident { $($number:literal => $variant:ident $(($field:ident))?),* $(,)? }) => {
        impl $crate::mirror::Wire for $name {
            fn write(&self, w: &mut protocol::wire::Writer) {
                match self {
                    $($name::$variant $(($field))? => {
                        w.i8($number);
                        $($crate::mirror::Wire::write($field, w);)?
                    })*
                }
            }
            fn read(r: &mut protocol::wire::Reader<'_>) -> Result<Self, protocol::wire::DecodeError> {
                match r.i8()? {
                    $($number => {
                        $(let $field = $crate::mirror::Wire::read(r)?;)?
                        Ok($name::$variant $(($field))?)
                    })*
                    other => Err(protocol::wire::DecodeError::BadLength(other.into())),
                }
            }
        }
    };
}

pub(super) use {wire_enum, wire_struct};

wire_struct!(PartitionKey { topic_id, partition });
