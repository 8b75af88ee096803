//! A single-threaded floor node. Each turn reads all available input and then writes all pending output.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use crc_fast::{CrcAlgorithm, checksum};
use floor::{APPEND, APPEND_ALONE, FOLLOW, HEAD, Inbox, READ, request, u32_at};
use mio::net::{TcpListener, TcpStream};
use mio::{Events, Interest, Poll, Token};

use crate::readers::{Part, Reader};

const LISTENER: Token = Token(usize::MAX);
const PARTITIONS_MAX: u32 = 100_000;
/// File ranges below this size are cheaper to copy than to send with sendfile.
const COPIED_MAX: u64 = 32 * 1024;
const START_MAX: Duration = Duration::from_secs(10);
/// The positions of a batch's length, its CRC, and the first byte that the CRC covers.
const LENGTH_AT: usize = 8;
const CRC_AT: usize = 17;
const CHECKED_AT: usize = 21;

struct Partition {
    file: File,
    end: u64,
    /// The replicated length on each other node, by node number.
    copied: Vec<u64>,
    /// The connections to acknowledge, each with the length that all nodes must reach first.
    waiting: VecDeque<(u64, usize)>,
}

enum Piece {
    Bytes(Vec<u8>),
    File(Part),
}

struct Conn {
    stream: TcpStream,
    inbox: Inbox,
    out: VecDeque<Piece>,
    /// The bytes of the first piece that have been written.
    written: usize,
    /// The leader that this connection fetches from.
    leader: Option<usize>,
}

pub struct Node {
    number: usize,
    nodes: usize,
    dir: PathBuf,
    poll: Poll,
    listener: TcpListener,
    conns: Vec<Option<Conn>>,
    partitions: Vec<Option<Partition>>,
    /// The file and length of each partition that another node leads.
    copies: BTreeMap<(usize, u32), (File, u64)>,
    readers: Vec<Reader>,
    /// The connections that received output during this turn.
    talking: Vec<usize>,
}

impl Node {
    pub fn start(number: usize, dir: PathBuf, addresses: &[String]) -> Result<Node, String> {
        std::fs::create_dir_all(&dir).map_err(|e| format!("{}: {e}", dir.display()))?;
        let own = addresses.get(number).ok_or("there is no address of that number")?;
        let address = own.parse().map_err(|e| format!("{own}: {e}"))?;
        let mut listener = TcpListener::bind(address).map_err(|e| format!("{own}: {e}"))?;
        let poll = Poll::new().map_err(|e| e.to_string())?;
        poll.registry().register(&mut listener, LISTENER, Interest::READABLE).map_err(|e| e.to_string())?;
        let mut node = Node {
            number,
            nodes: addresses.len(),
            dir,
            poll,
            listener,
            conns: Vec::new(),
            partitions: Vec::new(),
            copies: BTreeMap::new(),
            readers: Vec::new(),
            talking: Vec::new(),
        };
        for (leader, address) in addresses.iter().enumerate().filter(|(leader, _)| *leader != number) {
            let stream = dial(address)?;
            let conn = node.add(stream, Some(leader))?;
            node.say(conn, request(FOLLOW, number as u32, &[]));
        }
        Ok(node)
    }

    pub fn run(&mut self) -> Result<(), String> {
        let mut events = Events::with_capacity(1024);
        loop {
            for conn in std::mem::take(&mut self.talking) {
                self.write(conn);
            }
            match self.poll.poll(&mut events, None) {
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                result => result.map_err(|e| e.to_string())?,
            }
            for event in &events {
                if event.token() == LISTENER {
                    self.accept()?;
                    continue;
                }
                if event.is_readable() {
                    self.read(event.token().0)?;
                }
                if event.is_writable() {
                    self.write(event.token().0);
                }
            }
            self.serve()?;
        }
    }

    fn accept(&mut self) -> Result<(), String> {
        loop {
            match self.listener.accept() {
                Ok((stream, _)) => self.add(stream, None).map(drop)?,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error.to_string()),
            }
        }
    }

    fn add(&mut self, mut stream: TcpStream, leader: Option<usize>) -> Result<usize, String> {
        let (conn, interest) = (self.conns.len(), Interest::READABLE | Interest::WRITABLE);
        stream.set_nodelay(true).map_err(|e| e.to_string())?;
        self.poll.registry().register(&mut stream, Token(conn), interest).map_err(|e| e.to_string())?;
        self.conns.push(Some(Conn { stream, inbox: Inbox::default(), out: VecDeque::new(), written: 0, leader }));
        Ok(conn)
    }

    fn say(&mut self, conn: usize, bytes: Vec<u8>) {
        let Some(Some(to)) = self.conns.get_mut(conn) else { return };
        if to.out.is_empty() {
            self.talking.push(conn);
        }
        match to.out.back_mut() {
            Some(Piece::Bytes(last)) => last.extend_from_slice(&bytes),
            _ => to.out.push_back(Piece::Bytes(bytes)),
        }
    }

    fn read(&mut self, at: usize) -> Result<(), String> {
        let Some(mut conn) = self.conns[at].take() else { return Ok(()) };
        let mut inbox = std::mem::take(&mut conn.inbox);
        let leader = conn.leader;
        self.conns[at] = Some(conn);
        loop {
            let Some(Some(conn)) = self.conns.get_mut(at) else { return Ok(()) };
            let has_more = match inbox.fill(&mut conn.stream) {
                Ok(has_more) => has_more,
                Err(error) if error.kind() == ErrorKind::InvalidData => return Err(error.to_string()),
                Err(_) => {
                    // The peer has closed the connection.
                    self.conns[at] = None;
                    self.readers.retain(|reader| reader.conn != at);
                    return Ok(());
                }
            };
            while let Some(frame) = inbox.frame() {
                match leader {
                    Some(leader) => self.copy(at, leader, frame)?,
                    None => self.take(at, frame)?,
                }
            }
            if !has_more {
                break;
            }
        }
        if let Some(Some(conn)) = self.conns.get_mut(at) {
            conn.inbox = inbox;
        }
        Ok(())
    }

    /// Handles a request.
    fn take(&mut self, conn: usize, frame: &[u8]) -> Result<(), String> {
        let (Some(kind), Some(number)) = (frame.first(), u32_at(frame, 1)) else { return Err("a short frame".into()) };
        match *kind {
            APPEND | APPEND_ALONE if number < PARTITIONS_MAX => self.append(conn, *kind, number, &frame[HEAD..]),
            FOLLOW | READ if number < self.nodes as u32 => {
                let at = match self.readers.iter().position(|reader| reader.conn == conn) {
                    Some(at) => at,
                    None => {
                        let ends = self.partitions.iter().map(|p| p.as_ref().map_or(0, |p| p.end)).collect();
                        self.readers.push(Reader::new(conn, *kind, number, ends));
                        self.readers.len() - 1
                    }
                };
                let (copied, follower) = (self.readers[at].ask(), self.readers[at].follower);
                if let Some(follower) = follower {
                    copied.into_iter().for_each(|(partition, end)| self.copied(follower, partition, end));
                }
                Ok(())
            }
            _ => Err(format!("a request of kind {kind}, number {number}")),
        }
    }

    fn append(&mut self, conn: usize, kind: u8, number: u32, batches: &[u8]) -> Result<(), String> {
        check(batches)?;
        let at = number as usize;
        if self.partitions.len() <= at {
            self.partitions.resize_with(at + 1, || None);
        }
        if self.partitions[at].is_none() {
            let file = self.create(&format!("{number}"))?;
            let (copied, waiting) = (vec![0; self.nodes], VecDeque::new());
            self.partitions[at] = Some(Partition { file, end: 0, copied, waiting });
        }
        let partition = self.partitions[at].as_mut().ok_or("it has just been made")?;
        partition.file.write_all_at(batches, partition.end).map_err(|e| e.to_string())?;
        let (from, is_alone) = (partition.end, kind == APPEND_ALONE);
        partition.end += batches.len() as u64;
        if !is_alone {
            partition.waiting.push_back((partition.end, conn));
        }
        for reader in &mut self.readers {
            match is_alone && reader.follower.is_some() {
                true => reader.skip(number, from, partition.end),
                false => reader.appended(number),
            }
        }
        if is_alone {
            self.say(conn, answer(number));
        }
        Ok(())
    }

    /// Records a follower's progress and acknowledges the appends that are now fully replicated.
    fn copied(&mut self, follower: usize, number: u32, end: u64) {
        let Some(Some(partition)) = self.partitions.get_mut(number as usize) else { return };
        partition.copied[follower] = end;
        let others = partition.copied.iter().enumerate().filter(|(node, _)| *node != self.number);
        let least = others.map(|(_, end)| *end).min().unwrap_or(u64::MAX);
        let ready = partition.waiting.iter().take_while(|(end, _)| *end <= least).count();
        let ready: Vec<usize> = partition.waiting.drain(..ready).map(|(_, conn)| conn).collect();
        ready.into_iter().for_each(|conn| self.say(conn, answer(number)));
    }

    /// Appends a leader's response, in which each part is prefixed with its partition and length.
    fn copy(&mut self, conn: usize, leader: usize, mut parts: &[u8]) -> Result<(), String> {
        while let (Some(number), Some(length)) = (u32_at(parts, 0), u32_at(parts, 4)) {
            let (batches, rest) = parts[8..].split_at_checked(length as usize).ok_or("a part is cut off")?;
            check(batches)?;
            if !self.copies.contains_key(&(leader, number)) {
                let file = self.create(&format!("{number}-of-{leader}"))?;
                self.copies.insert((leader, number), (file, 0));
            }
            let (file, end) = self.copies.get_mut(&(leader, number)).ok_or("it has just been made")?;
            file.write_all_at(batches, *end).map_err(|e| e.to_string())?;
            *end += batches.len() as u64;
            parts = rest;
        }
        self.say(conn, request(FOLLOW, self.number as u32, &[]));
        Ok(())
    }

    fn create(&self, name: &str) -> Result<File, String> {
        let path = self.dir.join(name);
        let file = File::options().create(true).truncate(true).read(true).write(true).open(&path);
        file.map_err(|e| format!("{}: {e}", path.display()))
    }

    /// Sends new data to the waiting readers.
    fn serve(&mut self) -> Result<(), String> {
        for at in 0..self.readers.len() {
            let partitions = &self.partitions;
            let end = |number: u32| partitions[number as usize].as_ref().map_or(0, |partition| partition.end);
            let parts = self.readers[at].next(end);
            if parts.is_empty() {
                continue;
            }
            let conn = self.readers[at].conn;
            let length: u64 = parts.iter().map(|part| 8 + part.to - part.from).sum();
            let mut bytes = (length as u32).to_be_bytes().to_vec();
            for part in parts {
                let length = part.to - part.from;
                bytes.extend_from_slice(&part.partition.to_be_bytes());
                bytes.extend_from_slice(&(length as u32).to_be_bytes());
                if length > COPIED_MAX {
                    self.say(conn, std::mem::take(&mut bytes));
                    if let Some(Some(conn)) = self.conns.get_mut(conn) {
                        conn.out.push_back(Piece::File(part));
                    }
                    continue;
                }
                let from = bytes.len();
                bytes.resize(from + length as usize, 0);
                let partition = self.partitions[part.partition as usize].as_ref().ok_or("it has been read")?;
                partition.file.read_exact_at(&mut bytes[from..], part.from).map_err(|e| e.to_string())?;
            }
            if !bytes.is_empty() {
                self.say(conn, bytes);
            }
        }
        Ok(())
    }

    /// Writes until the socket would block.
    fn write(&mut self, at: usize) {
        let Some(Some(conn)) = self.conns.get_mut(at) else { return };
        while let Some(piece) = conn.out.front_mut() {
            let (sent, length) = match piece {
                Piece::Bytes(bytes) => (conn.stream.write(&bytes[conn.written..]), bytes.len()),
                Piece::File(part) => {
                    let Some(Some(partition)) = self.partitions.get(part.partition as usize) else { return };
                    let (mut from, length) = (part.from + conn.written as u64, (part.to - part.from) as usize);
                    let left = length - conn.written;
                    let sent = rustix::fs::sendfile(&conn.stream, &partition.file, Some(&mut from), left);
                    (sent.map_err(std::io::Error::from), length)
                }
            };
            match sent {
                Ok(n) => conn.written += n,
                // The next read detects a closed connection.
                Err(_) => return,
            }
            if conn.written == length {
                conn.written = 0;
                conn.out.pop_front();
            }
        }
    }
}

fn answer(number: u32) -> Vec<u8> {
    [4u32.to_be_bytes(), number.to_be_bytes()].concat()
}

/// Verifies the checksum of every batch.
fn check(mut batches: &[u8]) -> Result<(), String> {
    while let Some(length) = u32_at(batches, LENGTH_AT) {
        let end = LENGTH_AT + 4 + length as usize;
        let checked = batches.get(CHECKED_AT..end).ok_or("a batch is cut off")?;
        if u32_at(batches, CRC_AT) != Some(checksum(CrcAlgorithm::Crc32Iscsi, checked) as u32) {
            return Err("a batch is damaged".to_owned());
        }
        batches = &batches[end..];
    }
    Ok(())
}

/// Retries, because the other node may not be listening yet.
fn dial(address: &str) -> Result<TcpStream, String> {
    let start = Instant::now();
    loop {
        match std::net::TcpStream::connect(address) {
            Ok(stream) => {
                stream.set_nonblocking(true).map_err(|e| e.to_string())?;
                return Ok(TcpStream::from_std(stream));
            }
            Err(error) if start.elapsed() > START_MAX => return Err(format!("{address}: {error}")),
            Err(_) => std::thread::sleep(Duration::from_millis(10)),
        }
    }
}
