//! The wire protocol of the floor. A request consists of a length, a kind, a number and the data to append. A response
//! consists of a length and the requested data. Lengths and numbers are four bytes, big-endian.

use std::io::{Error, ErrorKind, Read};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Appends to the partition with that number and responds once all nodes have the data.
pub const APPEND: u8 = 0;
/// Appends without replication and responds immediately.
pub const APPEND_ALONE: u8 = 1;
/// Fetches new data for the follower with that number, and acknowledges that it has written the last response.
pub const FOLLOW: u8 = 2;
/// Fetches the data appended since the last response.
pub const READ: u8 = 3;
/// The size of the kind and the number.
pub const HEAD: usize = 5;

const ROOM: usize = 256 * 1024;
/// The maximum frame size.
const FRAME_MAX: usize = 64 << 20;

pub fn request(kind: u8, number: u32, body: &[u8]) -> Vec<u8> {
    let length = (HEAD + body.len()) as u32;
    [&length.to_be_bytes()[..], &[kind], &number.to_be_bytes(), body].concat()
}

pub fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_be_bytes(bytes.get(at..at + 4)?.try_into().ok()?))
}

/// Each connection and each partition is an open file.
pub fn raise_file_limit() -> Result<(), Error> {
    let maximum = getrlimit(Resource::Nofile).maximum;
    Ok(setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?)
}

/// A connection's receive buffer of length-prefixed frames. The last frame may be incomplete.
#[derive(Default)]
pub struct Inbox {
    bytes: Vec<u8>,
    from: usize,
    to: usize,
}

impl Inbox {
    /// Reads once. Returns whether there may be more.
    pub fn fill(&mut self, stream: &mut impl Read) -> Result<bool, Error> {
        let length = u32_at(&self.bytes[self.from..self.to], 0).unwrap_or(0) as usize;
        if length > FRAME_MAX {
            return Err(Error::new(ErrorKind::InvalidData, format!("a frame of {length} bytes")));
        }
        if self.from > 0 && (self.from == self.to || self.bytes.len() - self.from < ROOM.max(4 + length)) {
            self.bytes.copy_within(self.from..self.to, 0);
            (self.from, self.to) = (0, self.to - self.from);
        }
        if self.bytes.len() < ROOM.max(4 + length) {
            self.bytes.resize(ROOM.max(4 + length), 0);
        }
        match stream.read(&mut self.bytes[self.to..]) {
            Ok(0) => Err(ErrorKind::UnexpectedEof.into()),
            Ok(n) => {
                self.to += n;
                Ok(self.to == self.bytes.len())
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// The next whole frame, without its length.
    pub fn frame(&mut self) -> Option<&[u8]> {
        let length = u32_at(&self.bytes[self.from..self.to], 0)? as usize;
        let at = self.from + 4;
        if self.to - at < length {
            return None;
        }
        self.from = at + length;
        Some(&self.bytes[at..at + length])
    }
}
