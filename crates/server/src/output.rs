//! A socket's output queue. Frames leave in order: their bytes in few vectored writes, and their file regions by
//! sendfile.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, IoSlice, Write};
use std::os::fd::AsFd;

use broker::Frame;
use rustix::net::SendAncillaryBuffer;
use storage::FileRef;
use tls::Session;

use crate::platform::{send_flags, sendfile};

/// The slices in one call. Linux allows 1024, and few responses need more than two.
const SLICES_MAX: usize = 64;
/// Queued bytes are merged into one buffer up to this size.
const GATHER_BYTES_MAX: usize = 16 * 1024;
/// One connection's share of a turn, so that a fast reader does not delay others.
const TURN_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The share is smaller with TLS, because encryption takes longer.
const TURN_ENCRYPTED_BYTES_MAX: usize = 1024 * 1024;
/// This is four full TLS records.
const ENCRYPT_BYTES: usize = 64 * 1024;
/// The size of one read when sendfile is not available.
const COPY_BYTES: usize = 64 * 1024;

enum Piece {
    Bytes { bytes: Vec<u8>, at: usize },
    Region { file: FileRef, at: u64, left: usize },
}

#[derive(Debug, PartialEq, Eq)]
pub enum Progress {
    /// Nothing is left.
    Empty,
    /// The socket is full, and a writable event will follow.
    Blocked,
    /// The turn's share is used up, but the socket would take more.
    More,
}

#[derive(Default)]
pub struct Output {
    pieces: VecDeque<Piece>,
    /// This includes file regions.
    bytes: usize,
}

impl Output {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn is_empty(&self) -> bool {
        self.pieces.is_empty()
    }

    pub fn push_bytes(&mut self, bytes: Vec<u8>) {
        self.bytes += bytes.len();
        match self.pieces.back_mut() {
            // Merging small responses saves memory and slices.
            Some(Piece::Bytes { bytes: last, .. }) if last.len() + bytes.len() <= GATHER_BYTES_MAX => {
                last.extend_from_slice(&bytes);
            }
            _ if bytes.is_empty() => {}
            _ => self.pieces.push_back(Piece::Bytes { bytes, at: 0 }),
        }
    }

    pub fn push(&mut self, frame: Frame) {
        let Frame { mut bytes, splices, regions } = frame;
        // Splitting from the back copies each part only once.
        let mut tail = Vec::with_capacity(2 * regions.len());
        for (splice, region) in splices.iter().zip(regions).rev() {
            let after = bytes.split_off(splice.at.min(bytes.len()));
            if !after.is_empty() {
                tail.push(Piece::Bytes { bytes: after, at: 0 });
            }
            if region.len > 0 {
                tail.push(Piece::Region { file: region.file, at: region.at, left: region.len as usize });
            }
        }
        self.push_bytes(bytes);
        for piece in tail.into_iter().rev() {
            self.bytes += match &piece {
                Piece::Bytes { bytes, .. } => bytes.len(),
                Piece::Region { left, .. } => *left,
            };
            self.pieces.push_back(piece);
        }
    }

    /// Writes as much as the socket takes, and returns the number of bytes. An error ends the connection.
    pub fn write(&mut self, socket: impl AsFd) -> io::Result<(usize, Progress)> {
        let mut written = 0;
        while written < TURN_BYTES_MAX {
            let sent = match self.pieces.front() {
                None => return Ok((written, Progress::Empty)),
                Some(Piece::Bytes { .. }) => self.send_bytes(&socket),
                Some(Piece::Region { file, at, left }) => {
                    send_region(&socket, file, *at, *left, TURN_BYTES_MAX - written)
                }
            };
            match sent {
                Ok(n) => {
                    written += n;
                    self.consume(n);
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok((written, Progress::Blocked)),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok((written, if self.pieces.is_empty() { Progress::Empty } else { Progress::More }))
    }

    /// Writes through TLS. This reads file regions, and merges pieces into long records.
    pub fn write_encrypted(
        &mut self,
        socket: &mut (impl AsFd + Write),
        session: &mut Session,
        wire: &mut [u8],
    ) -> io::Result<(usize, Progress)> {
        let mut written = 0;
        loop {
            match session.flush(socket) {
                Ok(()) => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok((written, Progress::Blocked)),
                Err(error) => return Err(error),
            }
            if self.pieces.is_empty() {
                return Ok((written, Progress::Empty));
            }
            if written >= TURN_ENCRYPTED_BYTES_MAX {
                return Ok((written, Progress::More));
            }
            let n = self.gather(&mut wire[..ENCRYPT_BYTES])?;
            session.write(&wire[..n])?;
            written += n;
        }
    }

    /// Moves as many bytes as fit from the front of the queue into `room`.
    fn gather(&mut self, room: &mut [u8]) -> io::Result<usize> {
        let mut filled = 0;
        while filled < room.len() {
            let place = &mut room[filled..];
            let n = match self.pieces.front() {
                None => break,
                Some(Piece::Bytes { bytes, at }) => {
                    let n = place.len().min(bytes.len() - at);
                    place[..n].copy_from_slice(&bytes[*at..at + n]);
                    n
                }
                Some(Piece::Region { file, at, left }) => {
                    let most = place.len().min(*left);
                    match file.read_at(&mut place[..most], *at)? {
                        0 => return Err(ended_early()),
                        n => n,
                    }
                }
            };
            filled += n;
            self.consume(n);
        }
        Ok(filled)
    }

    fn send_bytes(&self, socket: &impl AsFd) -> io::Result<usize> {
        // Most sends have one piece, and the kernel has less to do for `send` than for `sendmsg`.
        if let (Some(Piece::Bytes { bytes, at }), next @ (None | Some(Piece::Region { .. }))) =
            (self.pieces.front(), self.pieces.get(1))
        {
            return progress(rustix::net::send(socket, &bytes[*at..], send_flags(next.is_some()))?);
        }
        let mut slices: Vec<IoSlice<'_>> = Vec::with_capacity(self.pieces.len().min(SLICES_MAX));
        let mut has_more = false;
        for piece in &self.pieces {
            match piece {
                Piece::Bytes { bytes, at } if slices.len() < SLICES_MAX => slices.push(IoSlice::new(&bytes[*at..])),
                // The next piece should share a packet with these bytes.
                _ => {
                    has_more = true;
                    break;
                }
            }
        }
        progress(rustix::net::sendmsg(socket, &slices, &mut SendAncillaryBuffer::default(), send_flags(has_more))?)
    }

    fn consume(&mut self, mut n: usize) {
        self.bytes -= n;
        while n > 0 {
            let Some(front) = self.pieces.front_mut() else { return };
            let done = match front {
                Piece::Bytes { bytes, at } => {
                    let step = n.min(bytes.len() - *at);
                    *at += step;
                    n -= step;
                    *at == bytes.len()
                }
                Piece::Region { at, left, .. } => {
                    let step = n.min(*left);
                    *at += step as u64;
                    *left -= step;
                    n -= step;
                    *left == 0
                }
            };
            if done {
                self.pieces.pop_front();
            }
        }
    }
}

/// The frame's length has been sent already, so a file that ends early ends the connection.
fn send_region(socket: &impl AsFd, file: &FileRef, at: u64, left: usize, most: usize) -> io::Result<usize> {
    let len = left.min(most);
    let sent = match sendfile(socket, file, at, len) {
        Some(sent) => sent?,
        None => {
            let mut copy = vec![0; len.min(COPY_BYTES)];
            let read = file.read_at(&mut copy, at)?;
            match read {
                0 => 0,
                _ => rustix::net::send(socket, &copy[..read], send_flags(false))?,
            }
        }
    };
    if sent == 0 {
        return Err(ended_early());
    }
    Ok(sent)
}

fn progress(sent: usize) -> io::Result<usize> {
    if sent == 0 { Err(ErrorKind::WriteZero.into()) } else { Ok(sent) }
}

fn ended_early() -> io::Error {
    io::Error::new(ErrorKind::UnexpectedEof, "a segment ended before the end of the response")
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::unix::net::UnixStream;

    use broker::Region;
    use protocol::wire::Splice;
    use storage::mem::MemDisk;
    use storage::{Disk, OpenMode};

    use super::*;

    #[test]
    fn bytes_and_regions_leave_in_order() {
        let dir = std::env::temp_dir().join(format!("zwirn-output-{}", std::process::id()));
        let real = storage::real::RealDisk;
        let memory = MemDisk::default();
        let disks: [(&dyn Disk, _, _); 3] =
            [(&real, dir.clone(), false), (&real, dir.clone(), true), (&memory, "/x".into(), false)];
        for (disk, dir, is_sendfile_refused) in disks {
            disk.create_dir_all(&dir).expect("a directory");
            let file = disk
                .open(&dir.join("segment"), OpenMode::Truncate(storage::disposal::TEST_PERMIT))
                .expect("a new file");
            file.write_at(&mut [IoSlice::new(b"0123456789")], 0).expect("room");
            let mut output = Output::default();
            output.push(Frame { bytes: b"first".to_vec(), ..Frame::default() });
            let region = |at, len| Region { file: file.clone(), at, len };
            output.push(Frame {
                bytes: b"abcdef".to_vec(),
                splices: vec![
                    Splice { at: 2, len: 3, id: 0 },
                    Splice { at: 2, len: 1, id: 1 },
                    Splice { at: 6, len: 2, id: 2 },
                ],
                regions: vec![region(4, 3), region(0, 1), region(8, 2)],
            });
            assert_eq!(output.bytes(), 17);
            let (ours, mut theirs) = UnixStream::pair().expect("a pair");
            if is_sendfile_refused {
                // Linux answers EINVAL if the destination of sendfile has this flag.
                rustix::fs::fcntl_setfl(&ours, rustix::fs::OFlags::APPEND).expect("an open socket");
                assert!(sendfile(&ours, &file, 0, 1).is_none());
            }
            assert_eq!(output.write(&ours).expect("written"), (17, Progress::Empty));
            drop(ours);
            let mut read = String::new();
            theirs.read_to_string(&mut read).expect("read");
            assert_eq!(read, "firstab4560cdef89");
        }
        std::fs::remove_dir_all(dir).expect("ours");
    }
}
