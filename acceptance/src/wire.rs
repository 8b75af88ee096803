//! A minimal Kafka client, written separately so that the stories do not depend on the code under test.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::time::Duration;

use rustix::net::{self, AddressFamily, SocketType};

pub struct Metadata {
    pub brokers: Vec<i32>,
    pub partitions: Vec<Partition>,
}

pub struct Partition {
    pub index: i32,
    pub leader: i32,
    pub replicas: Vec<i32>,
    pub isr: Vec<i32>,
}

/// Sends Metadata version 4 for one topic, without auto-creation.
pub fn metadata(port: u16, topic: &str) -> Result<Metadata, String> {
    let mut body = Vec::new();
    body.extend(1i32.to_be_bytes());
    string(&mut body, topic);
    body.push(0);
    let answer = request(port, 3, 4, &body)?;
    let mut r = Reader { bytes: &answer };
    r.i32()?;
    let mut brokers = Vec::new();
    for _ in 0..r.i32()? {
        brokers.push(r.i32()?);
        r.string()?;
        r.i32()?;
        r.string()?;
    }
    r.string()?;
    r.i32()?;
    let mut partitions = Vec::new();
    for _ in 0..r.i32()? {
        r.take(2)?;
        r.string()?;
        r.take(1)?;
        for _ in 0..r.i32()? {
            r.take(2)?;
            let (index, leader) = (r.i32()?, r.i32()?);
            partitions.push(Partition { index, leader, replicas: r.ids()?, isr: r.ids()? });
        }
    }
    partitions.sort_by_key(|p| p.index);
    Ok(Metadata { brokers, partitions })
}

/// Sends Produce version 8 with acks=all and one batch for partition 0. Returns the error code and the base offset.
pub fn produce(port: u16, topic: &str, records: &[u8]) -> Result<(i16, i64), String> {
    produced(&request(port, 0, 8, &produce_request(topic, 0, records))?)
}

pub fn produce_request(topic: &str, partition: i32, records: &[u8]) -> Vec<u8> {
    let mut body = Vec::new();
    body.extend((-1i16).to_be_bytes());
    body.extend((-1i16).to_be_bytes());
    body.extend(5_000i32.to_be_bytes());
    body.extend(1i32.to_be_bytes());
    string(&mut body, topic);
    body.extend(1i32.to_be_bytes());
    body.extend(partition.to_be_bytes());
    body.extend((records.len() as i32).to_be_bytes());
    body.extend(records);
    body
}

pub fn produced(answer: &[u8]) -> Result<(i16, i64), String> {
    let mut r = Reader { bytes: answer };
    r.i32()?;
    r.string()?;
    r.i32()?;
    r.i32()?;
    let error = i16::from_be_bytes(r.take(2)?.try_into().expect("two bytes"));
    let offset = i64::from_be_bytes(r.take(8)?.try_into().expect("eight bytes"));
    Ok((error, offset))
}

/// Sends ListOffsets version 1 and returns the end offset.
pub fn end_offset(port: u16, topic: &str, partition: i32) -> Result<i64, String> {
    let response = request(port, 2, 1, &end_offset_request(topic, partition))?;
    listed_offset(&response).map_err(|error| format!("{topic}-{partition}: {error}"))
}

/// The special timestamps of ListOffsets.
pub const LATEST: i64 = -1;
pub const EARLIEST: i64 = -2;
pub const EARLIEST_LOCAL: i64 = -4;
pub const LATEST_TIERED: i64 = -5;

/// Sends ListOffsets version 9, the first that knows all of these timestamps. The topic's name has at most 126 bytes.
pub fn list_offset(port: u16, topic: &str, partition: i32, timestamp: i64) -> Result<i64, String> {
    // In a flexible version, both headers end with an empty list of tags.
    let mut body = vec![0];
    body.extend((-1i32).to_be_bytes());
    body.extend([0, 2, topic.len() as u8 + 1]);
    body.extend(topic.as_bytes());
    body.push(2);
    body.extend(partition.to_be_bytes());
    body.extend((-1i32).to_be_bytes());
    body.extend(timestamp.to_be_bytes());
    body.extend([0, 0, 0]);
    let answer = request(port, 2, 9, &body)?;
    let mut r = Reader { bytes: &answer };
    // The tags, the throttle time, the topic and the partition's index come first.
    r.take(1 + 4 + 2 + topic.len() + 1 + 4)?;
    r.offset_result().map_err(|error| format!("{topic}-{partition}: {error}"))
}

pub fn end_offset_request(topic: &str, partition: i32) -> Vec<u8> {
    let mut body = Vec::new();
    body.extend((-1i32).to_be_bytes());
    body.extend(1i32.to_be_bytes());
    string(&mut body, topic);
    body.extend(1i32.to_be_bytes());
    body.extend(partition.to_be_bytes());
    body.extend((-1i64).to_be_bytes());
    body
}

pub fn listed_offset(answer: &[u8]) -> Result<i64, String> {
    let mut r = Reader { bytes: answer };
    r.i32()?;
    r.string()?;
    r.i32()?;
    r.i32()?;
    r.offset_result()
}

/// Sends Fetch version 4 and returns the records from an offset on, at least one batch.
pub fn fetch(port: u16, topic: &str, partition: i32, offset: i64) -> Result<Vec<u8>, String> {
    fetch_with(port, topic, partition, offset, 1_000, 1)
}

/// As [`fetch`], with the request's limits for time and size.
pub fn fetch_with(
    port: u16,
    topic: &str,
    partition: i32,
    offset: i64,
    max_wait_ms: i32,
    max_bytes: i32,
) -> Result<Vec<u8>, String> {
    let response = request(port, 1, 4, &fetch_request(topic, partition, offset, max_wait_ms, max_bytes))?;
    fetched(&response).map_err(|error| format!("{topic}-{partition}: {error}"))
}

pub fn fetch_request(topic: &str, partition: i32, offset: i64, max_wait_ms: i32, max_bytes: i32) -> Vec<u8> {
    let mut body = Vec::new();
    for number in [-1i32, max_wait_ms, 1, max_bytes] {
        body.extend(number.to_be_bytes());
    }
    body.push(0);
    body.extend(1i32.to_be_bytes());
    string(&mut body, topic);
    body.extend(1i32.to_be_bytes());
    body.extend(partition.to_be_bytes());
    body.extend(offset.to_be_bytes());
    body.extend(max_bytes.to_be_bytes());
    body
}

pub fn fetched(answer: &[u8]) -> Result<Vec<u8>, String> {
    let mut r = Reader { bytes: answer };
    r.take(8)?;
    r.string()?;
    r.take(8)?;
    let error = i16::from_be_bytes(r.take(2)?.try_into().expect("two bytes"));
    r.take(16)?;
    let aborted = r.i32()?.max(0) as usize;
    r.take(16 * aborted)?;
    let len = r.i32()?.max(0) as usize;
    if error == 0 { Ok(r.take(len)?.to_vec()) } else { Err(format!("error {error}")) }
}

/// Sends a request with header version 1 and returns the response's body.
pub fn request(port: u16, api: i16, version: i16, body: &[u8]) -> Result<Vec<u8>, String> {
    let mut stream = connect(port)?;
    send(&mut stream, api, version, body).and_then(|()| receive(&mut stream)).map_err(|e| format!("port {port}: {e}"))
}

pub fn send(stream: &mut TcpStream, api: i16, version: i16, body: &[u8]) -> Result<(), String> {
    let mut frame = Vec::new();
    frame.extend(api.to_be_bytes());
    frame.extend(version.to_be_bytes());
    frame.extend(7i32.to_be_bytes());
    string(&mut frame, "stories");
    frame.extend(body);
    let mut bytes = (frame.len() as i32).to_be_bytes().to_vec();
    bytes.extend(frame);
    stream.write_all(&bytes).map_err(|e| e.to_string())
}

/// Returns the body of the next response.
pub fn receive(stream: &mut TcpStream) -> Result<Vec<u8>, String> {
    let mut length = [0; 4];
    stream.read_exact(&mut length).map_err(|e| e.to_string())?;
    let length = i32::from_be_bytes(length);
    if !(4..=10_000_000).contains(&length) {
        return Err(format!("an answer of {length} bytes"));
    }
    let mut answer = vec![0; length as usize];
    stream.read_exact(&mut answer).map_err(|e| e.to_string())?;
    if answer[..4] != 7i32.to_be_bytes() {
        return Err("the answer is to another request".to_owned());
    }
    Ok(answer.split_off(4))
}

pub fn connect(port: u16) -> Result<TcpStream, String> {
    let address = SocketAddr::from(([127, 0, 0, 1], port));
    let stream =
        TcpStream::connect_timeout(&address, Duration::from_secs(2)).map_err(|e| format!("port {port}: {e}"))?;
    let limit = Some(Duration::from_secs(5));
    stream.set_read_timeout(limit).and_then(|()| stream.set_write_timeout(limit)).map_err(|e| e.to_string())?;
    Ok(stream)
}

/// Connects from another loopback address, which has its own ports. Dropping the connection resets it, so that its port is free at once.
pub fn connect_from(source: Ipv4Addr, port: u16) -> Result<TcpStream, String> {
    let connect = || -> std::io::Result<TcpStream> {
        let stream = TcpStream::from(net::socket(AddressFamily::INET, SocketType::STREAM, None)?);
        let limit = Some(Duration::from_secs(30));
        stream.set_read_timeout(limit).and_then(|()| stream.set_write_timeout(limit))?;
        net::sockopt::set_socket_linger(&stream, Some(Duration::ZERO))?;
        net::bind(&stream, &SocketAddr::from((source, 0)))?;
        net::connect(&stream, &SocketAddr::from((Ipv4Addr::LOCALHOST, port)))?;
        Ok(stream)
    };
    connect().map_err(|e| format!("port {port}: {e}"))
}

fn string(out: &mut Vec<u8>, text: &str) {
    out.extend((text.len() as i16).to_be_bytes());
    out.extend(text.as_bytes());
}

pub(crate) struct Reader<'a> {
    pub bytes: &'a [u8],
}

impl<'a> Reader<'a> {
    pub fn take(&mut self, n: usize) -> Result<&'a [u8], String> {
        let (head, tail) = self.bytes.split_at_checked(n).ok_or("the answer ends early")?;
        self.bytes = tail;
        Ok(head)
    }

    pub fn i32(&mut self) -> Result<i32, String> {
        Ok(i32::from_be_bytes(self.take(4)?.try_into().expect("four bytes")))
    }

    pub fn string(&mut self) -> Result<String, String> {
        let length = i16::from_be_bytes(self.take(2)?.try_into().expect("two bytes"));
        self.take(length.max(0) as usize).map(|bytes| String::from_utf8_lossy(bytes).into_owned())
    }

    /// Reads the error code, the timestamp and the offset of a ListOffsets response.
    fn offset_result(&mut self) -> Result<i64, String> {
        let error = i16::from_be_bytes(self.take(2)?.try_into().expect("two bytes"));
        self.take(8)?;
        let offset = i64::from_be_bytes(self.take(8)?.try_into().expect("eight bytes"));
        if error == 0 { Ok(offset) } else { Err(format!("error {error}")) }
    }

    pub fn ids(&mut self) -> Result<Vec<i32>, String> {
        (0..self.i32()?).map(|_| self.i32()).collect()
    }
}
