//! Bytes on their way from a socket to a segment file.

use std::ops::{Deref, Range};
use std::sync::Arc;

/// Borrowed bytes. If they lie in a shared buffer, a queued write keeps that buffer instead of copying them.
#[derive(Clone, Copy)]
pub struct Payload<'a> {
    bytes: &'a [u8],
    buffer: Option<&'a Arc<Vec<u8>>>,
}

impl<'a> Payload<'a> {
    pub fn shared(buffer: &'a Arc<Vec<u8>>) -> Self {
        Payload { bytes: buffer, buffer: Some(buffer) }
    }

    pub fn bytes(self) -> &'a [u8] {
        self.bytes
    }

    /// A range beyond the end is empty.
    pub fn slice(self, range: Range<usize>) -> Self {
        self.narrowed_to(self.bytes.get(range).unwrap_or_default())
    }

    /// The payload of bytes that were decoded from this one. Bytes from elsewhere will be copied.
    pub fn narrowed_to(self, bytes: &'a [u8]) -> Self {
        Payload { bytes, ..self }
    }

    /// The shared buffer, and the place of the bytes in it.
    pub fn place(self) -> Option<(&'a Arc<Vec<u8>>, Range<usize>)> {
        let buffer = self.buffer?;
        let start = self.bytes.as_ptr().addr().checked_sub(buffer.as_ptr().addr())?;
        (start + self.bytes.len() <= buffer.len()).then(|| (buffer, start..start + self.bytes.len()))
    }
}

impl Deref for Payload<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        self.bytes
    }
}

impl<'a, T: AsRef<[u8]> + ?Sized> From<&'a T> for Payload<'a> {
    fn from(bytes: &'a T) -> Self {
        Payload { bytes: bytes.as_ref(), buffer: None }
    }
}

impl<'a, T: AsRef<[u8]> + ?Sized> From<&'a mut T> for Payload<'a> {
    fn from(bytes: &'a mut T) -> Self {
        Payload::from(&*bytes)
    }
}

/// Bytes that outlive their caller, without a copy if they fill most of a shared buffer.
pub struct OwnedPayload {
    buffer: Arc<Vec<u8>>,
    place: Range<usize>,
}

impl OwnedPayload {
    pub fn of(payload: Payload<'_>) -> Self {
        // A small frame must not keep a large receive buffer.
        match payload.place().filter(|(buffer, place)| 2 * place.len() >= buffer.len()) {
            Some((buffer, place)) => OwnedPayload { buffer: buffer.clone(), place },
            None => OwnedPayload { buffer: Arc::new(payload.to_vec()), place: 0..payload.len() },
        }
    }

    pub fn payload(&self) -> Payload<'_> {
        Payload::shared(&self.buffer).slice(self.place.clone())
    }
}
