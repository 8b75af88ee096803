//! The interfaces to an object store and to the keys that encrypt its objects.

use std::fmt;
use std::io::{BufReader, Read};
use std::ops::Range;
use std::sync::Arc;

use crate::PlainStream;

/// A store that asks for less at a time is served from a buffer. Larger reads go straight into the store's own.
const READ_BYTES_MIN: u32 = 64 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    NotFound,
    /// The credentials are wrong or lack a permission.
    Denied,
    Full,
    /// The store has not answered in time, or has failed. A write or a deletion may still have happened.
    Unavailable,
    /// An object is not what its segment's metadata describe.
    Damaged,
    /// This node's settings cannot read an object: a key pair is missing, or the manifest has a newer version.
    Unsupported,
    /// The local segment could not be read, or is damaged.
    Source,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreError {
    pub kind: ErrorKind,
    /// A sentence for an operator, with the remedy if one is known. It has no secret.
    pub message: String,
}

impl StoreError {
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> StoreError {
        StoreError { kind, message: message.into() }
    }

    pub(crate) fn damaged(message: impl Into<String>) -> StoreError {
        StoreError::new(ErrorKind::Damaged, message)
    }

    /// Names what the error concerns.
    pub(crate) fn about(self, subject: impl fmt::Display) -> StoreError {
        StoreError::new(self.kind, format!("{subject}: {}", self.message))
    }
}

impl fmt::Display for StoreError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for StoreError {}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectInfo {
    pub key: String,
    pub len: u64,
}

/// Every call blocks, and ends within a time limit.
pub trait ObjectStore: Send + Sync {
    /// Stores all of `source`. The object appears completely or not at all, and is durable when the call returns. An error of
    /// `source` has the kind [`ErrorKind::Source`].
    fn put(&self, key: &str, source: &mut dyn Read) -> Result<(), StoreError>;
    /// Like [`ObjectStore::put`], for a store that can take the bytes from their file.
    fn put_plain(&self, key: &str, source: &mut PlainStream<'_>) -> Result<(), StoreError> {
        self.put(key, &mut BufReader::with_capacity(source.remaining().min(READ_BYTES_MIN) as usize, source))
    }
    /// Returns the bytes of a range that is not empty. They are fewer if the object ends earlier.
    fn get(&self, key: &str, range: Range<u64>) -> Result<Vec<u8>, StoreError>;
    /// The size of the ranges in which a long object is read best. Large requests to a cloud cost less CPU and less money for each byte.
    fn range_bytes(&self) -> u64 {
        8 << 20
    }
    /// A missing object is not an error.
    fn delete(&self, keys: &[String]) -> Result<(), StoreError>;
    /// Returns up to `count_max` objects below a prefix that is empty or ends with a slash.
    fn list(&self, prefix: &str, count_max: usize) -> Result<Vec<ObjectInfo>, StoreError>;
}

/// The key pairs that protect the segments' data keys.
pub trait KeyRing: Send + Sync {
    /// Returns a cipher with a new data key, and the manifest's `dataKey` and `aad` for it.
    fn generate(&self) -> Result<(Arc<dyn Cipher>, String, Vec<u8>), StoreError>;
    fn open(&self, data_key: &str, aad: &[u8]) -> Result<Arc<dyn Cipher>, StoreError>;
}

/// One segment's AES-256-GCM key. Encryption adds 28 bytes.
pub trait Cipher: Send + Sync {
    fn encrypt(&self, plain: &[u8]) -> Result<Vec<u8>, StoreError>;
    fn decrypt(&self, encrypted: Vec<u8>) -> Result<Vec<u8>, StoreError>;
}
