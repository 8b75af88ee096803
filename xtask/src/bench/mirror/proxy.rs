//! A TCP proxy on loopback that delays both directions. Unlike netem, it needs neither root nor a kernel module.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::sync_channel;
use std::thread;
use std::time::{Duration, Instant};

const CHUNK_BYTES: usize = 64 << 10;
const CHUNKS_IN_FLIGHT: usize = 4_096;

pub struct DelayProxy {
    port: u16,
    is_closed: Arc<AtomicBool>,
}

impl DelayProxy {
    pub fn start(port: u16, target: u16, delay: Duration) -> Result<DelayProxy, String> {
        let listener = TcpListener::bind(("127.0.0.1", port)).map_err(|e| format!("port {port}: {e}"))?;
        let proxy = DelayProxy { port, is_closed: Arc::default() };
        let is_closed = Arc::clone(&proxy.is_closed);
        thread::spawn(move || {
            for client in listener.incoming().map_while(Result::ok).take_while(|_| !is_closed.load(Ordering::SeqCst)) {
                // After an error the client sees a closed connection.
                let _ = TcpStream::connect(("127.0.0.1", target)).and_then(|server| {
                    forward(&client, &server, delay).and_then(|()| forward(&server, &client, delay))
                });
            }
        });
        Ok(proxy)
    }
}

impl Drop for DelayProxy {
    fn drop(&mut self) {
        self.is_closed.store(true, Ordering::SeqCst);
        // This connection wakes the accepting thread.
        let _ = TcpStream::connect(("127.0.0.1", self.port));
    }
}

fn forward(from: &TcpStream, to: &TcpStream, delay: Duration) -> io::Result<()> {
    let (mut from, mut to) = (from.try_clone()?, to.try_clone()?);
    to.set_nodelay(true)?;
    let (sender, chunks) = sync_channel(CHUNKS_IN_FLIGHT);
    thread::spawn(move || {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Ok(count @ 1..) = from.read(&mut buffer) {
            if sender.send((Instant::now() + delay, buffer[..count].to_vec())).is_err() {
                break;
            }
        }
    });
    thread::spawn(move || {
        let _ = chunks.iter().try_for_each(|(due, bytes)| {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            to.write_all(&bytes)
        });
        to.shutdown(Shutdown::Both)
    });
    Ok(())
}
