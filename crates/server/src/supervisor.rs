//! Notifies systemd about a service of type `notify`: its start-up progress, its readiness and its shutdown.

use std::io;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use crate::platform;

const EVERY: Duration = Duration::from_secs(5);
/// The extension outlasts several lost messages.
const EXTENDED_US: u32 = 30_000_000;

/// This does nothing unless systemd has started the node.
#[derive(Default)]
pub struct Supervisor(Option<Socket>);

struct Socket {
    to: SocketAddr,
    /// Dropping this ends the progress messages.
    start: Option<Sender<()>>,
}

impl Supervisor {
    /// `address` is the value of `NOTIFY_SOCKET`. Until the node is ready, a thread reports `doing` and extends the
    /// start timeout.
    pub fn new(address: Option<&str>, doing: String) -> Supervisor {
        let to = address.and_then(|address| platform::unix_address(address).ok());
        let Some(to) = to else { return Supervisor::default() };
        let (start, ended) = channel();
        let since = Instant::now();
        let address = to.clone();
        let tell = move || {
            while ended.recv_timeout(EVERY) == Err(RecvTimeoutError::Timeout) {
                let seconds = since.elapsed().as_secs();
                let _ =
                    send(&address, &format!("EXTEND_TIMEOUT_USEC={EXTENDED_US}\nSTATUS={doing}, for {seconds} s\n"));
            }
        };
        let is_told = std::thread::Builder::new().name("supervisor".to_owned()).spawn(tell).is_ok();
        Supervisor(Some(Socket { to, start: is_told.then_some(start) }))
    }

    pub fn ready(&mut self) {
        self.say("READY=1\nSTATUS=serving\n");
    }

    pub fn stopping(&mut self) {
        self.say("STOPPING=1\nSTATUS=moving leaders away and closing logs\n");
    }

    fn say(&mut self, text: &str) {
        if let Some(socket) = &mut self.0 {
            socket.start = None;
            if let Err(error) = send(&socket.to, text) {
                tracing::warn!(%error, "the node cannot notify systemd");
            }
        }
    }
}

fn send(to: &SocketAddr, text: &str) -> io::Result<()> {
    UnixDatagram::unbound()?.send_to_addr(text.as_bytes(), to).map(drop)
}

#[cfg(target_os = "linux")]
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn systemd_is_notified_of_readiness_and_shutdown() {
        let name = format!("@zwirn-test-{}", std::process::id());
        let address = platform::unix_address(&name).unwrap();
        let socket = UnixDatagram::bind_addr(&address).unwrap();
        let mut supervisor = Supervisor::new(Some(&name), "starts".to_owned());
        supervisor.ready();
        supervisor.stopping();
        let heard = || {
            let mut bytes = [0; 100];
            let len = socket.recv(&mut bytes).unwrap();
            String::from_utf8_lossy(&bytes[..len]).into_owned()
        };
        assert!(heard().starts_with("READY=1\n"));
        assert!(heard().starts_with("STOPPING=1\n"));
    }
}
