//! The keys of a segment's objects, and the custom metadata that can record them.

use std::fmt;

use protocol::PartitionKey;
use protocol::wire::{DecodeError, Reader, Writer};

use crate::{ErrorKind, RemoteSegment, StoreError};

const REMOTE_SIZE: u32 = 0;
const OBJECT_PREFIX: u32 = 1;
const OBJECT_KEY: u32 = 2;

#[derive(Clone, Copy)]
pub(crate) enum Object {
    Log,
    Indexes,
    Manifest,
}

impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Object::Log => "log",
            Object::Indexes => "indexes",
            Object::Manifest => "rsm-manifest",
        })
    }
}

#[derive(Clone)]
pub(crate) struct ObjectKeys {
    prefix: String,
    path: String,
}

pub(crate) fn partition_folder(topic: &str, key: PartitionKey) -> String {
    format!("{topic}-{}/{}/", key.topic_id, key.partition)
}

impl ObjectKeys {
    /// The keys under which a segment is uploaded.
    pub fn new(prefix: &str, segment: &RemoteSegment) -> ObjectKeys {
        let folder = partition_folder(&segment.topic, segment.key);
        ObjectKeys { prefix: prefix.to_owned(), path: format!("{folder}{:020}-{}", segment.start.0, segment.id) }
    }

    /// The keys of an existing segment. Its custom metadata take precedence over the configured prefix.
    // DIFFERS: Aiven's plugin ignores the custom metadata when it reads a manifest or deletes a segment, so it loses the
    // older segments when `key.prefix` changes.
    pub fn of(prefix: &str, segment: &RemoteSegment) -> Result<ObjectKeys, StoreError> {
        let mut keys = ObjectKeys::new(prefix, segment);
        if let Some(custom) = segment.custom.as_deref().filter(|custom| !custom.is_empty()) {
            keys.apply(custom).map_err(|error| {
                let message = format!("the custom metadata are not those of Aiven's plugin ({error})");
                StoreError::new(ErrorKind::Unsupported, message).about(keys.name(Object::Manifest))
            })?;
        }
        Ok(keys)
    }

    fn apply(&mut self, custom: &[u8]) -> Result<(), DecodeError> {
        let mut reader = Reader::new(custom);
        for _ in 0..reader.uvarint()? {
            let (tag, len) = (reader.uvarint()?, reader.uvarint()?);
            let mut value = Reader::new(reader.take(len as usize)?);
            match tag {
                OBJECT_PREFIX => self.prefix = value.string(true)?.into_owned(),
                OBJECT_KEY => self.path = value.string(true)?.into_owned(),
                _ => {}
            }
        }
        reader.finish()
    }

    pub fn key(&self, object: Object) -> String {
        format!("{}{}.{object}", self.prefix, self.path)
    }

    /// The object's name in messages, without the store's prefix.
    pub fn name(&self, object: Object) -> String {
        format!("{}.{object}", self.path)
    }

    pub fn heap_bytes(&self) -> usize {
        self.prefix.len() + self.path.len()
    }

    /// `remote_size` is the size of all three objects.
    pub fn custom_metadata(&self, fields: &[u32], remote_size: u64) -> Result<Option<Vec<u8>>, StoreError> {
        let tags: Vec<u32> =
            [REMOTE_SIZE, OBJECT_PREFIX, OBJECT_KEY].into_iter().filter(|tag| fields.contains(tag)).collect();
        if tags.is_empty() {
            return Ok(None);
        }
        let mut writer = Writer::new();
        writer.uvarint(tags.len() as u32);
        for tag in tags {
            writer.tag(tag, |value| match tag {
                REMOTE_SIZE => value.varlong(remote_size as i64),
                OBJECT_PREFIX => value.string(true, &self.prefix),
                _ => value.string(true, &self.path),
            });
        }
        let failed = |error| format!("the key does not fit into custom metadata ({error}); shorten key.prefix");
        writer.finish_inline().map(Some).map_err(|error| StoreError::new(ErrorKind::Unsupported, failed(error)))
    }
}
