//! What systemd hears of a service of type `notify`: that it serves, that it stops, and in between why it takes so long.

use std::io;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use crate::platform;

const EVERY: Duration = Duration::from_secs(5);
/// More than one message that is lost.
const EXTENDED_US: u32 = 30_000_000;

/// Without a supervisor it says nothing to nobody.
#[derive(Default)]
pub struct Supervisor(Option<Socket>);

struct Socket {
    to: SocketAddr,
    /// Dropped when the start is over.
    start: Option<Sender<()>>,
}

impl Supervisor {
    /// `address`: `NOTIFY_SOCKET`. From now on it hears that the start goes on, with what is done, for as long as that takes.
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
        self.say("READY=1\nSTATUS=serves\n");
    }

    pub fn stopping(&mut self) {
        self.say("STOPPING=1\nSTATUS=hands over what it leads, and closes its logs\n");
    }

    fn say(&mut self, text: &str) {
        if let Some(socket) = &mut self.0 {
            socket.start = None;
            if let Err(error) = send(&socket.to, text) {
                tracing::warn!(%error, "systemd does not hear how this service is");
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
    fn it_hears_the_start_and_the_end() {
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
