//! Live views: repeats a query while the client is connected, and sends each changed result as a server-sent event.

use std::io::Write;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::HEADERS;
use crate::api::{self, Session};
use crate::request::Request;

const PAUSE: Duration = Duration::from_millis(1_000);
/// With many partitions a query costs the node time, so the pause is this multiple of the query's duration, up to
/// [`PAUSE_MAX`]. The fastest query counts, because slower ones may have waited for a node that is down.
const PAUSE_FACTOR: u32 = 20;
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// After this long without a change, a comment keeps the stream alive and detects a client that has left.
const KEEP_ALIVE: Duration = Duration::from_secs(5);

pub fn stream(stream: &TcpStream, session: &mut Session, route: &str, request: &Request) -> std::io::Result<()> {
    let mut out = stream;
    // nginx holds events back in its buffer unless the response has X-Accel-Buffering: no.
    let head = format!("HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nX-Accel-Buffering: no\r\n{HEADERS}\r\n");
    out.write_all(head.as_bytes())?;
    if request.method == "HEAD" {
        return Ok(());
    }
    let (mut last, mut last_write, mut fastest) = (Value::Null, Instant::now(), Duration::MAX);
    loop {
        let began = Instant::now();
        let value = match api::query(session, route, request) {
            Ok(Some(value)) => value,
            Ok(None) => return out.write_all(b"event: end\ndata: {}\n\n"),
            // The queried node may have died. The next query goes to another.
            Err(why) => json!({ "error": why }),
        };
        fastest = fastest.min(began.elapsed());
        if value != last {
            // Compact JSON has no line breaks, so it fits one data line.
            out.write_all(format!("data: {value}\n\n").as_bytes())?;
            (last, last_write) = (value, Instant::now());
        } else if last_write.elapsed() >= KEEP_ALIVE {
            out.write_all(b": still here\n\n")?;
            last_write = Instant::now();
        }
        std::thread::sleep((fastest * PAUSE_FACTOR).clamp(PAUSE, PAUSE_MAX));
    }
}
