//! A socket's output queue. Frames leave in order: their bytes in few vectored writes, and their file regions by
//! sendfile. Output that fits one packet leaves in one call, with its regions copied. Records that a worker has loaded leave in
//! slices, whose size the caller decides.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, IoSlice, Write};
use std::os::fd::AsFd;
use std::sync::Arc;

use broker::{Frame, Region};
use rustix::net::SendAncillaryBuffer;
use storage::FileRef;
use tls::Session;

use crate::platform::{send_flags, sendfile};

/// The slices in one call. Linux allows 1024, and few responses need more than two.
const SLICES_MAX: usize = 64;
/// Queued bytes are merged into one buffer up to this size.
const GATHER_BYTES_MAX: usize = 16 * 1024;
/// The kernel passes this much through its network stack as one packet. sendfile would split a response into two or three,
/// and each of them wakes the reader. That costs more than a copy.
const PACKET_BYTES: usize = 64 * 1024;
/// One connection's share of a turn, so that a fast reader does not delay others.
pub const TURN_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The share is smaller with TLS, because encryption takes longer.
const TURN_ENCRYPTED_BYTES_MAX: usize = 1024 * 1024;
/// This is four full TLS records.
const ENCRYPT_BYTES: usize = 64 * 1024;
/// Plaintext lies here in the [`Staging`] buffer, half a page from where large allocations begin. rustls copies it to 5 bytes
/// behind the start of such an allocation. AMD's Zen 4 copies 20 times slower if the destination's position within its page
/// is just behind that of the source.
const PLAINTEXT_AT: usize = PACKET_BYTES + 2048;
/// The size of one read when sendfile is not available.
const COPY_BYTES: usize = 64 * 1024;

enum Piece {
    Bytes { bytes: Vec<u8>, at: usize, is_loaded: bool },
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

/// A thread's buffer for one round of writes. It keeps the file regions of the last short output, so that the followers and
/// consumers of the same records share one read. A log may be truncated and written again between two rounds.
pub struct Staging<'a> {
    regions: Vec<(FileRef, u64, usize)>,
    bytes: &'a mut [u8],
}

impl Staging<'_> {
    pub const BYTES: usize = PLAINTEXT_AT + ENCRYPT_BYTES;

    /// File regions and TLS need [`Staging::BYTES`]; other output needs none.
    pub fn new(bytes: &mut [u8]) -> Staging<'_> {
        Staging { regions: Vec::new(), bytes }
    }

    /// Returns the bytes of all regions among `pieces`, in order. They must fit [`PACKET_BYTES`].
    fn load(&mut self, pieces: &VecDeque<Piece>) -> io::Result<&[u8]> {
        let wanted = pieces.iter().filter_map(|piece| match piece {
            Piece::Region { file, at, left } => Some((file, *at, *left)),
            Piece::Bytes { .. } => None,
        });
        let identity = |(file, at, len): (&FileRef, u64, usize)| (Arc::as_ptr(file).addr(), at, len);
        let loaded = self.regions.iter().map(|(file, at, len)| identity((file, *at, *len)));
        if !loaded.eq(wanted.clone().map(identity)) {
            self.regions.clear();
            let mut filled = 0;
            for (file, at, len) in wanted {
                if file.read_at(&mut self.bytes[filled..filled + len], at)? < len {
                    return Err(ended_early());
                }
                self.regions.push((file.clone(), at, len));
                filled += len;
            }
        }
        Ok(self.bytes)
    }
}

#[derive(Default)]
pub struct Output {
    pieces: VecDeque<Piece>,
    /// This includes file regions.
    bytes: usize,
    /// The buffers' sizes. A buffer counts until all of it is sent.
    memory: usize,
}

impl Output {
    pub fn memory(&self) -> usize {
        self.memory
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn is_empty(&self) -> bool {
        self.pieces.is_empty()
    }

    /// Whether the output has records that a worker has loaded.
    #[inline]
    pub fn has_loaded_records(&self) -> bool {
        self.memory > PACKET_BYTES && self.pieces.iter().any(|of| matches!(of, Piece::Bytes { is_loaded: true, .. }))
    }

    pub fn loaded_bytes(&self) -> usize {
        let loaded =
            |piece: &Piece| if let Piece::Bytes { bytes, is_loaded: true, .. } = piece { bytes.len() } else { 0 };
        self.pieces.iter().map(loaded).sum()
    }

    pub fn push_bytes(&mut self, bytes: Vec<u8>) {
        self.bytes += bytes.len();
        self.memory += bytes.len();
        match self.pieces.back_mut() {
            // Merging small responses saves memory and slices.
            Some(Piece::Bytes { bytes: last, .. }) if last.len() + bytes.len() <= GATHER_BYTES_MAX => {
                last.extend_from_slice(&bytes);
            }
            _ if bytes.is_empty() => {}
            _ => self.pieces.push_back(Piece::Bytes { bytes, at: 0, is_loaded: false }),
        }
    }

    pub fn push(&mut self, frame: Frame) {
        let Frame { mut bytes, splices, regions, .. } = frame;
        // Splitting from the back copies each part only once.
        let mut tail = Vec::with_capacity(2 * regions.len());
        for (splice, region) in splices.iter().zip(regions).rev() {
            let after = bytes.split_off(splice.at.min(bytes.len()));
            self.memory += after.len();
            if !after.is_empty() {
                tail.push(Piece::Bytes { bytes: after, at: 0, is_loaded: false });
            }
            match region {
                Region::File { len: 0, .. } => {}
                Region::File { file, at, len } => tail.push(Piece::Region { file, at, left: len as usize }),
                Region::Loaded(bytes) => {
                    self.memory += bytes.len();
                    tail.push(Piece::Bytes { bytes, at: 0, is_loaded: true });
                }
            }
        }
        if !tail.is_empty() {
            bytes.shrink_to(PACKET_BYTES);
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

    /// Writes as much as the socket takes, up to about `share`, and returns the number of bytes. An error ends the connection.
    pub fn write(
        &mut self,
        socket: impl AsFd,
        staging: &mut Staging<'_>,
        share: usize,
    ) -> io::Result<(usize, Progress)> {
        let mut written = 0;
        while written < share {
            let sent = match self.pieces.front() {
                None => return Ok((written, Progress::Empty)),
                Some(_) if self.is_one_packet() => {
                    staging.load(&self.pieces).and_then(|copied| self.send(&socket, copied))
                }
                Some(Piece::Bytes { bytes, at, is_loaded: true }) => {
                    let slice = &bytes[*at..bytes.len().min(at + share - written)];
                    rustix::net::send(&socket, slice, send_flags(slice.len() < self.bytes)).map_err(io::Error::from)
                }
                Some(Piece::Bytes { .. }) => self.send(&socket, &[]),
                Some(Piece::Region { file, at, left }) => send_region(&socket, file, *at, *left, share - written),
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
        staging: &mut Staging<'_>,
        share: usize,
    ) -> io::Result<(usize, Progress)> {
        let (plaintext, mut written) = (&mut staging.bytes[PLAINTEXT_AT..Staging::BYTES], 0);
        loop {
            match session.flush(socket) {
                Ok(()) => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok((written, Progress::Blocked)),
                Err(error) => return Err(error),
            }
            if self.pieces.is_empty() {
                return Ok((written, Progress::Empty));
            }
            if written >= share.min(TURN_ENCRYPTED_BYTES_MAX) {
                return Ok((written, Progress::More));
            }
            let n = self.gather(plaintext)?;
            session.write(&plaintext[..n])?;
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
                Some(Piece::Bytes { bytes, at, .. }) => {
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

    /// Whether the output has several pieces, and one call can send all of them in one packet.
    fn is_one_packet(&self) -> bool {
        (2..=SLICES_MAX).contains(&self.pieces.len()) && self.bytes <= PACKET_BYTES
    }

    /// Sends the pieces in front of the first loaded records, or of the first region that `copied` does not hold.
    fn send(&self, socket: &impl AsFd, mut copied: &[u8]) -> io::Result<usize> {
        let mut parts = self.pieces.iter().take(SLICES_MAX).map_while(|piece| match piece {
            Piece::Bytes { is_loaded: true, .. } if self.bytes > PACKET_BYTES => None,
            Piece::Bytes { bytes, at, .. } => Some(&bytes[*at..]),
            Piece::Region { left, .. } => copied.split_off(..*left),
        });
        // A further piece should share a packet with these.
        let flags = |count: usize| send_flags(count < self.pieces.len());
        let first = parts.next().expect("the first piece is in memory");
        let sent = match parts.next() {
            // Most sends have one piece, and the kernel has less to do for `send` than for `sendmsg`.
            None => rustix::net::send(socket, first, flags(1))?,
            Some(second) => {
                let mut slices = Vec::with_capacity(self.pieces.len().min(SLICES_MAX));
                slices.extend([first, second].into_iter().chain(parts).map(IoSlice::new));
                rustix::net::sendmsg(socket, &slices, &mut SendAncillaryBuffer::default(), flags(slices.len()))?
            }
        };
        if sent == 0 { Err(ErrorKind::WriteZero.into()) } else { Ok(sent) }
    }

    fn consume(&mut self, mut n: usize) {
        self.bytes -= n;
        while n > 0 {
            let Some(front) = self.pieces.front_mut() else { return };
            let done = match front {
                Piece::Bytes { bytes, at, .. } => {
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
            if done && let Some(Piece::Bytes { bytes, .. }) = self.pieces.pop_front() {
                self.memory -= bytes.len();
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

fn ended_early() -> io::Error {
    io::Error::new(ErrorKind::UnexpectedEof, "a segment ended before the end of the response")
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use protocol::wire::Splice;
    use storage::mem::MemDisk;
    use storage::{Disk, OpenMode};

    use super::*;

    #[test]
    fn bytes_and_regions_leave_in_order() {
        let dir = std::env::temp_dir().join(format!("zwirn-output-{}", std::process::id()));
        let real = storage::real::RealDisk::default();
        let memory = MemDisk::default();
        let disks: [(&dyn Disk, _, _); 3] =
            [(&real, dir.clone(), false), (&real, dir.clone(), true), (&memory, "/x".into(), false)];
        for (disk, dir, is_sendfile_refused) in disks {
            disk.create_dir_all(&dir).expect("a directory");
            let file = disk
                .open(&dir.join("segment"), OpenMode::Truncate(storage::disposal::TEST_PERMIT))
                .expect("a new file");
            file.write_at(&mut [IoSlice::new(b"0123456789")], 0).expect("room");
            let region = |at, len| Region::File { file: file.clone(), at, len };
            // The long tail keeps the second output from being sent as one packet.
            for tail in [String::new(), "x".repeat(PACKET_BYTES)] {
                let mut output = Output::default();
                output.push(Frame { bytes: b"first".to_vec(), ..Frame::default() });
                output.push(Frame {
                    bytes: b"abcdef".to_vec(),
                    splices: vec![
                        Splice { at: 2, len: 3, id: 0 },
                        Splice { at: 2, len: 1, id: 1 },
                        Splice { at: 6, len: 2, id: 2 },
                    ],
                    regions: vec![region(4, 3), region(0, 1), region(8, 2)],
                    ..Frame::default()
                });
                assert_eq!(output.bytes(), 17);
                output.push_bytes(tail.clone().into_bytes());
                let (ours, theirs) = UnixStream::pair().expect("a pair");
                if is_sendfile_refused {
                    // Linux answers EINVAL if the destination of sendfile has this flag.
                    rustix::fs::fcntl_setfl(&ours, rustix::fs::OFlags::APPEND).expect("an open socket");
                    assert!(sendfile(&ours, &file, 0, 1).is_none());
                }
                let reader = std::thread::spawn(|| io::read_to_string(theirs).expect("read"));
                let written = output
                    .write(&ours, &mut Staging::new(&mut vec![0; Staging::BYTES]), TURN_BYTES_MAX)
                    .expect("written");
                assert_eq!(written, (17 + tail.len(), Progress::Empty));
                drop(ours);
                assert_eq!(reader.join().expect("no panic"), format!("firstab4560cdef89{tail}"));
            }
        }
        std::fs::remove_dir_all(dir).expect("ours");
    }

    #[test]
    fn loaded_records_leave_in_slices_and_count_as_memory() {
        let records = "0123456789".repeat(PACKET_BYTES / 4);
        let splices = vec![Splice { at: 1, len: records.len() as u32, id: 0 }];
        let frame = Frame {
            bytes: b"<>".to_vec(),
            splices,
            regions: vec![Region::Loaded(records.clone().into())],
            ..Frame::default()
        };
        let (mut output, memory, (ours, theirs)) = (Output::default(), frame.memory(), UnixStream::pair().unwrap());
        output.push(frame);
        assert!(output.has_loaded_records() && [output.memory(), memory] == [records.len() + 2; 2]);
        let reader = std::thread::spawn(|| io::read_to_string(theirs).unwrap());
        let slices = [(); 3].map(|()| output.write(&ours, &mut Staging::new(&mut []), PACKET_BYTES).unwrap());
        let (whole, last) = (|| (PACKET_BYTES, Progress::More), (memory - 2 * PACKET_BYTES, Progress::Empty));
        assert_eq!((slices, output.memory()), ([whole(), whole(), last], 0));
        drop(ours);
        assert_eq!(reader.join().unwrap(), format!("<{records}>"));
    }

    #[test]
    fn a_copy_serves_only_its_own_regions_and_its_own_round() {
        let (disk, mut buffer) = (MemDisk::default(), vec![0; Staging::BYTES]);
        let mut copy = Staging::new(&mut buffer);
        disk.create_dir_all("/x".as_ref()).unwrap();
        let [a, b] = ["/x/a", "/x/b"].map(|path| disk.open(path.as_ref(), OpenMode::Create).unwrap());
        let put = |file: &FileRef, text: &str| file.write_at(&mut [IoSlice::new(text.as_bytes())], 0).unwrap();
        let sent = |copy: &mut Staging<'_>, file: &FileRef, at, len| {
            let (mut output, (ours, theirs)) = (Output::default(), UnixStream::pair().unwrap());
            let (splices, regions) =
                (vec![Splice { at: 1, len, id: 0 }], vec![Region::File { file: file.clone(), at, len }]);
            output.push(Frame { bytes: b"<>".to_vec(), splices, regions, ..Frame::default() });
            output
                .write(ours, copy, TURN_BYTES_MAX)
                .and_then(|_| io::read_to_string(theirs))
                .map_err(|error| error.kind())
        };
        put(&a, "0123");
        put(&b, "abcd");
        for (file, at, len, text) in [(&a, 0, 2, "<01>"), (&a, 1, 2, "<12>"), (&a, 1, 3, "<123>"), (&b, 1, 3, "<bcd>")]
        {
            assert_eq!(sent(&mut copy, file, at, len).unwrap(), text);
        }
        put(&b, "ABCD");
        assert_eq!(sent(&mut copy, &b, 1, 3).unwrap(), "<bcd>");
        let mut copy = Staging::new(&mut buffer);
        assert_eq!(sent(&mut copy, &b, 1, 3).unwrap(), "<BCD>");
        assert_eq!(sent(&mut copy, &b, 2, 3), Err(ErrorKind::UnexpectedEof));
    }
}
