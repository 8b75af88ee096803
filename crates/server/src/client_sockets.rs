//! The sockets of the broker listeners and their connections, for the watchdog. It reaches them without any event loop.

use std::collections::HashMap;
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::platform;

#[derive(Clone, Copy)]
pub enum SocketKind {
    Listener,
    Connection,
}

/// Invariant: each descriptor is open, because its [`Registration`] is dropped before its socket.
#[derive(Default)]
pub struct ClientSockets(Mutex<HashMap<RawFd, SocketKind>>);

/// This must be declared before the socket in a struct, so that it is dropped first.
pub struct Registration {
    sockets: Arc<ClientSockets>,
    fd: RawFd,
}

impl ClientSockets {
    pub fn register(self: &Arc<Self>, socket: &impl AsFd, kind: SocketKind) -> Registration {
        let fd = socket.as_fd().as_raw_fd();
        self.0.lock().insert(fd, kind);
        Registration { sockets: self.clone(), fd }
    }

    /// Ends all connections, also those that wait to be accepted.
    pub fn close_all(&self) {
        self.0.lock().retain(|fd, kind| {
            platform::with_descriptor(*fd, |socket| match kind {
                SocketKind::Listener => {
                    std::iter::from_fn(|| rustix::net::accept(socket).ok()).take(ACCEPTS_MAX).for_each(drop);
                    true
                }
                SocketKind::Connection => {
                    // The peer may have closed the connection already.
                    let _ = rustix::net::shutdown(socket, rustix::net::Shutdown::Both);
                    false
                }
            })
        });
    }
}

/// One call refuses at most this many waiting connections of a listener.
const ACCEPTS_MAX: usize = 1024;

impl Drop for Registration {
    fn drop(&mut self) {
        self.sockets.0.lock().remove(&self.fd);
    }
}
