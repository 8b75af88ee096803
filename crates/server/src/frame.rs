//! Splits a byte stream into frames, each with a four-byte length prefix.
//!
//! A connection owns no memory between frames: the loop reads into a shared buffer and delivers complete frames in
//! place. The reader keeps only an incomplete frame, in a buffer that grows with the bytes received and takes the
//! announced length only for a response. A queued write may keep either buffer after the delivery.

use std::cmp::min;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use broker::{Memory, Use};
use storage::Payload;

/// The minimum size of a reader's own buffer once a frame needs a second read. A reader may always have this much.
pub const GROWTH_BYTES_MIN: usize = 4096;
/// The thread's other connections wait while it maps and clears this much.
const GROWTH_BYTES_MAX: usize = 2 << 20;
/// Buffers between 64 KiB and 2 MiB are reused, because their pages are already mapped.
const SPARE_BYTES_MIN: usize = 64 * 1024;
const SPARE_BYTES_MAX: usize = 2 * 1024 * 1024;
const SPARES_MAX: usize = 16;
/// See [`FrameReader::of_responses`].
const RESPONSE_STEP_BYTES: usize = 20 << 20;

/// The maximum frame size, and the configuration key that sets it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limit(pub usize, pub &'static str);

#[derive(Debug, PartialEq, Eq)]
pub enum FrameError {
    /// The length is negative, zero or above the limit. Its four bytes may reveal which protocol the peer speaks.
    BadLength { announced: i32, limit: Limit },
}

impl std::fmt::Display for FrameError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let FrameError::BadLength { announced, limit: Limit(limit, key) } = self;
        let guess = match announced.to_be_bytes() {
            [0x16, 0x03, _, _] => "; this looks like TLS, but the listener speaks plain text",
            [b'G', b'E', b'T', b' '] | [b'P', b'O', b'S', b'T'] | [b'H', b'E', b'A', b'D'] => {
                "; this looks like HTTP, see --http-listen"
            }
            _ => "",
        };
        write!(f, "a frame of {announced} bytes, but the range is 1 to {limit} ({key}){guess}")
    }
}

/// One thread's view of the memory that the incomplete frames of all threads hold.
pub struct Budget {
    memory: Arc<Memory>,
    /// From this size on, only frames with a reservation grow.
    pub scarce_from: usize,
    /// Queued writes may still use some of them.
    spares: Vec<Arc<Vec<u8>>>,
}

impl Budget {
    pub fn new(memory: Arc<Memory>, scarce_from: usize) -> Budget {
        Budget { memory, scarce_from, spares: Vec::new() }
    }

    pub fn used(&self) -> usize {
        self.memory.used(Use::Frames)
    }

    pub fn has_room(&self, bytes: usize) -> bool {
        self.used() + bytes <= self.scarce_from
    }

    /// Replaces `old` with a new or reused buffer of at least `len` bytes that starts with `filled`.
    fn grow(&mut self, old: Vec<u8>, filled: usize, len: usize) -> Vec<u8> {
        let before = old.len();
        // A spare can be larger than a frame's reservation.
        let spare = (len >= SPARE_BYTES_MIN && self.has_room(SPARE_BYTES_MAX))
            .then(|| self.spares.iter().position(|s| s.len() >= len && Arc::strong_count(s) == 1))
            .flatten();
        let new = match spare {
            Some(at) => {
                let mut spare = Arc::unwrap_or_clone(self.spares.swap_remove(at));
                spare[..filled].copy_from_slice(&old[..filled]);
                spare
            }
            // The pages of a new buffer take no memory before their bytes arrive.
            None if len > 2 * old.len().max(SPARE_BYTES_MAX) => {
                let mut new = vec![0; len];
                new[..filled].copy_from_slice(&old[..filled]);
                new
            }
            None => {
                let mut old = old;
                old.resize(len, 0);
                old
            }
        };
        self.memory.counter(Use::Frames).fetch_add(new.len() - before, Relaxed);
        new
    }

    fn release(&mut self, buffer: Arc<Vec<u8>>) {
        self.memory.counter(Use::Frames).fetch_sub(buffer.len(), Relaxed);
        if (SPARE_BYTES_MIN..=SPARE_BYTES_MAX).contains(&buffer.len()) && self.spares.len() < SPARES_MAX {
            self.spares.push(buffer);
        }
    }
}

/// The result of passing a frame to its receiver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// It took the frame. A frame that may hold a password is overwritten afterwards.
    Taken { is_secret: bool, wants_more: bool },
    /// It did not take the frame, which is offered again.
    Retry,
}

/// The condition that must hold before a reader can take more bytes.
#[derive(Debug, PartialEq, Eq)]
pub enum Room {
    /// The reader holds no bytes. The caller reads into the shared buffer and calls `feed`.
    Shared,
    /// The caller reads into `spare()` and calls `advance`.
    Own,
    /// The buffer cannot grow without a reservation.
    Exhausted,
}

#[derive(Debug)]
pub struct FrameReader {
    /// The whole buffer is initialised, and `start..filled` holds received bytes.
    own: Vec<u8>,
    start: usize,
    filled: usize,
    limit: Limit,
    has_responses: bool,
}

impl FrameReader {
    /// `limit` bounds one frame, excluding its length prefix.
    pub fn new(limit: Limit) -> FrameReader {
        FrameReader { own: Vec::new(), start: 0, filled: 0, limit, has_responses: false }
    }

    /// The node has asked for these frames. While memory is plentiful, each gets its whole buffer at once and is not copied as it grows.
    pub fn of_responses(limit: Limit) -> FrameReader {
        FrameReader { has_responses: true, ..FrameReader::new(limit) }
    }

    /// The new limit applies from the next frame.
    pub fn set_limit(&mut self, limit: Limit) {
        self.limit = limit;
    }

    /// The number of buffered bytes, of incomplete frames and of frames not yet taken.
    pub fn kept(&self) -> usize {
        self.filled - self.start
    }

    /// The length of the first buffered frame, or 0 if it is not known yet.
    pub fn announced(&self) -> usize {
        length(self.own()).and_then(|announced| usize::try_from(announced).ok()).unwrap_or(0)
    }

    /// Whether a complete frame is buffered for `pump` to deliver.
    pub fn has_frame(&self) -> bool {
        let kept = self.own();
        length(kept).is_some_and(|announced| kept.len() - 4 >= usize::try_from(announced).unwrap_or(0))
    }

    /// The buffered bytes.
    pub fn own(&self) -> &[u8] {
        &self.own[self.start..self.filled]
    }

    /// Delivers the buffered frames until `take` wants no more.
    pub fn pump(
        &mut self,
        budget: &mut Budget,
        take: &mut impl FnMut(Payload<'_>) -> Delivery,
    ) -> Result<(), FrameError> {
        if self.filled == self.start {
            return Ok(());
        }
        let mut buffer = Arc::new(std::mem::take(&mut self.own));
        let used = deliver(&mut buffer, self.start..self.filled, self.limit, take);
        self.start += used.as_ref().unwrap_or(&0);
        if self.start < self.filled && Arc::strong_count(&buffer) == 1 {
            self.own = Arc::unwrap_or_clone(buffer);
        } else {
            self.keep(&buffer[self.start..self.filled], budget);
            budget.release(buffer);
        }
        used.map(drop)
    }

    fn keep(&mut self, rest: &[u8], budget: &mut Budget) {
        (self.own, self.start, self.filled) = (rest.to_vec(), 0, rest.len());
        if !rest.is_empty() {
            budget.memory.counter(Use::Frames).fetch_add(rest.len(), Relaxed);
        }
    }

    /// Delivers the frames in a part of `input` and buffers the rest. The reader's own buffer must be empty.
    pub fn feed(
        &mut self,
        (input, part): (&mut Arc<Vec<u8>>, Range<usize>),
        budget: &mut Budget,
        take: &mut impl FnMut(Payload<'_>) -> Delivery,
    ) -> Result<(), FrameError> {
        debug_assert_eq!(self.kept(), 0);
        let used = deliver(input, part.clone(), self.limit, take)?;
        self.keep(&input[part][used..], budget);
        Ok(())
    }

    /// Makes room for the incomplete frame.
    pub fn make_room(&mut self, budget: &mut Budget, has_reservation: bool) -> Room {
        if self.filled == self.start {
            return Room::Shared;
        }
        if self.start > 0 {
            self.own.copy_within(self.start..self.filled, 0);
            self.filled -= self.start;
            self.start = 0;
        }
        let wanted = match length(&self.own[..self.filled]) {
            Some(announced) => (announced.max(0) as usize).saturating_add(4).max(self.filled),
            None => GROWTH_BYTES_MIN,
        };
        if self.filled < self.own.len() {
            return Room::Own;
        }
        let step = if has_reservation { GROWTH_BYTES_MAX } else { self.filled.min(GROWTH_BYTES_MAX) };
        let mut len = min(wanted, (self.filled + step).max(GROWTH_BYTES_MIN)).max(self.filled + 1);
        if self.has_responses && wanted <= RESPONSE_STEP_BYTES && budget.has_room(2 * wanted) {
            // A rounded size also fits the next responses.
            len = len.max(if wanted < SPARE_BYTES_MAX { wanted.next_power_of_two() } else { wanted });
        }
        if len > GROWTH_BYTES_MIN && !has_reservation && !budget.has_room(len - self.own.len()) {
            return Room::Exhausted;
        }
        // The rest of a large frame is only address space until its bytes arrive, and no later step copies it.
        if len > SPARE_BYTES_MAX && len < wanted {
            self.own.reserve_exact(wanted.min(self.limit.0 + 4).saturating_sub(self.own.len()));
        }
        self.own = budget.grow(std::mem::take(&mut self.own), self.filled, len);
        Room::Own
    }

    /// The space for the next read, after `make_room` has returned `Own`. It ends with the current frame if that
    /// frame's length is known.
    pub fn spare(&mut self) -> &mut [u8] {
        let end = match length(&self.own[self.start..self.filled]) {
            Some(announced) => {
                let frame_end = self.start.saturating_add(4).saturating_add(announced.max(0) as usize);
                min(self.own.len(), frame_end.max(self.filled))
            }
            None => self.own.len(),
        };
        &mut self.own[self.filled..end]
    }

    pub fn advance(&mut self, read: usize) {
        self.filled = min(self.filled + read, self.own.len());
    }

    /// Returns the buffer to the budget when the connection closes.
    pub fn discard(&mut self, budget: &mut Budget) {
        self.start = 0;
        self.filled = 0;
        budget.release(Arc::new(std::mem::take(&mut self.own)));
    }
}

fn length(bytes: &[u8]) -> Option<i32> {
    bytes.first_chunk::<4>().map(|bytes| i32::from_be_bytes(*bytes))
}

/// The complete frames at the front of `bytes`, up to the first invalid length.
pub fn frames(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let len = usize::try_from(length(bytes)?).ok().filter(|len| *len > 0)?;
        let frame = bytes.get(4..)?.get(..len)?;
        bytes = &bytes[4 + len..];
        Some(frame)
    })
}

/// Delivers the complete frames at the front of a part of `buffer`, and returns their total size.
fn deliver(
    buffer: &mut Arc<Vec<u8>>,
    part: Range<usize>,
    limit: Limit,
    take: &mut impl FnMut(Payload<'_>) -> Delivery,
) -> Result<usize, FrameError> {
    let mut at = part.start;
    while let Some(announced) = length(&buffer[at..part.end]) {
        let len = usize::try_from(announced).unwrap_or(0);
        if len == 0 || len > limit.0 {
            return Err(FrameError::BadLength { announced, limit });
        }
        let frame = at + 4..at + 4 + len;
        if frame.end > part.end {
            break;
        }
        let Delivery::Taken { is_secret, wants_more } = take(Payload::shared(buffer).slice(frame.clone())) else {
            break;
        };
        at = frame.end;
        if is_secret && let Some(bytes) = Arc::get_mut(buffer) {
            bytes[frame].fill(0);
        }
        if !wants_more {
            break;
        }
    }
    Ok(at - part.start)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn budget(scarce_from: usize) -> Budget {
        let text =
            "process.roles=broker\nnode.id=1\ncontroller.listener.names=CONTROLLER\ncontroller.quorum.voters=9@h:1";
        let config = metadata::config::NodeConfig::from_text(text, "test", &[]).expect("a valid configuration").0;
        Budget::new(Arc::new(Memory::new(&config)), scarce_from)
    }

    const CONTINUE: Delivery = Delivery::Taken { is_secret: false, wants_more: true };

    fn feed(
        reader: &mut FrameReader,
        bytes: &[u8],
        budget: &mut Budget,
        take: &mut impl FnMut(Payload<'_>) -> Delivery,
    ) -> Result<(), FrameError> {
        reader.feed((&mut Arc::new(bytes.to_vec()), 0..bytes.len()), budget, take)
    }

    /// Simulates a socket that delivers `step` bytes at a time into a shared buffer of 64 bytes.
    fn read_all(
        reader: &mut FrameReader,
        budget: &mut Budget,
        mut bytes: &[u8],
        step: usize,
    ) -> Result<Vec<Vec<u8>>, FrameError> {
        let mut frames = Vec::new();
        let mut take = |frame: Payload<'_>| {
            frames.push(frame.to_vec());
            CONTINUE
        };
        while !bytes.is_empty() {
            let mut shared = [0; 64];
            let room = match reader.make_room(budget, false) {
                Room::Shared => &mut shared[..],
                Room::Own => reader.spare(),
                Room::Exhausted => panic!("the budget suffices"),
            };
            let n = step.min(bytes.len()).min(room.len());
            room[..n].copy_from_slice(&bytes[..n]);
            bytes = &bytes[n..];
            if reader.kept() == 0 {
                feed(reader, &shared[..n], budget, &mut take)?;
            } else {
                reader.advance(n);
                reader.pump(budget, &mut take)?;
            }
        }
        Ok(frames)
    }

    fn framed(bodies: &[Vec<u8>]) -> Vec<u8> {
        bodies.iter().flat_map(|body| [&(body.len() as i32).to_be_bytes()[..], body].concat()).collect()
    }

    #[test]
    fn frames_come_out_whole_however_they_were_cut() {
        let bodies: Vec<Vec<u8>> =
            [1, 3, 70, 200_000, 2, 5000].iter().map(|&n| (0..n).map(|i| i as u8).collect()).collect();
        let bytes = framed(&bodies);
        for step in [1, 2, 3, 5, 63, 64, 1000, usize::MAX] {
            let mut budget = budget(1 << 20);
            let mut reader = FrameReader::new(Limit(1 << 20, "a.key"));
            assert_eq!(read_all(&mut reader, &mut budget, &bytes, step).expect("valid"), bodies, "step {step}");
            assert_eq!((reader.kept(), budget.used()), (0, 0), "step {step}");
        }
    }

    #[test]
    fn a_promise_costs_nothing() {
        let mut budget = budget(1 << 20);
        let mut reader = FrameReader::new(Limit(100 << 20, "a.key"));
        let mut bytes = (50_i32 << 20).to_be_bytes().to_vec();
        bytes.extend([7; 6]);
        assert_eq!(read_all(&mut reader, &mut budget, &bytes, usize::MAX), Ok(vec![]));
        assert_eq!(reader.kept(), 10);
        assert_eq!(budget.used(), 10);
        assert_eq!(reader.make_room(&mut budget, false), Room::Own);
        assert!(budget.used() <= GROWTH_BYTES_MIN);
        reader.discard(&mut budget);
        assert_eq!(budget.used(), 0);
    }

    #[test]
    fn oversized_and_negative_lengths_are_refused_at_once() {
        for announced in [-1, 0, 1001, i32::MAX, i32::MIN, i32::from_be_bytes(*b"GET ")] {
            let mut reader = FrameReader::new(Limit(1000, "a.key"));
            let read = read_all(&mut reader, &mut budget(1 << 20), &announced.to_be_bytes(), 2);
            assert_eq!(read, Err(FrameError::BadLength { announced, limit: Limit(1000, "a.key") }));
        }
    }

    #[test]
    fn a_reader_that_is_told_to_stop_keeps_the_rest() {
        let bodies = [vec![1; 3], vec![2; 3], vec![3; 3]];
        let mut budget = budget(1 << 20);
        let mut reader = FrameReader::new(Limit(1000, "a.key"));
        let mut seen = 0;
        let mut one = |_: Payload<'_>| {
            seen += 1;
            Delivery::Taken { is_secret: false, wants_more: false }
        };
        feed(&mut reader, &framed(&bodies), &mut budget, &mut one).expect("valid");
        assert_eq!(reader.kept(), 14);
        reader.pump(&mut budget, &mut |_| Delivery::Retry).expect("valid");
        assert_eq!(reader.kept(), 14);
        reader.pump(&mut budget, &mut one).expect("valid");
        reader.pump(&mut budget, &mut one).expect("valid");
        assert_eq!((seen, reader.kept(), budget.used()), (3, 0, 0));
    }

    #[test]
    fn while_memory_is_scarce_only_a_small_frame_grows_without_a_reservation() {
        for (announced, without) in [(4_000_i32, Room::Own), (100_000, Room::Exhausted)] {
            let mut budget = budget(64);
            let mut reader = FrameReader::new(Limit(1 << 20, "a.key"));
            let bytes = [&announced.to_be_bytes()[..], &[1; 3_000]].concat();
            feed(&mut reader, &bytes, &mut budget, &mut |_| CONTINUE).expect("valid");
            assert_eq!(reader.make_room(&mut budget, false), without);
            assert_eq!(reader.make_room(&mut budget, true), Room::Own);
        }
    }
}
