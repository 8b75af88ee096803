//! Connections that this node opens: from a name to addresses, from an address to a socket, one address after another.

use std::collections::{HashMap, VecDeque};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use broker::LinkId;
use mio::net::TcpStream;
use rustix::io::Errno;

/// A link that is not up yet.
struct Dial {
    /// Whom it is to reach: a listener of this name, at this host.
    target: (String, String),
    addresses: VecDeque<SocketAddr>,
    deadline_ms: i64,
    /// So far every address said that nobody listens there.
    all_refused: bool,
    has_tried_ipv4: bool,
}

impl Dial {
    /// Records that `connect` failed at once. On a machine without IPv6, the name's IPv4 addresses alone decide whether the
    /// peer has refused.
    fn connect_failed(&mut self, address: SocketAddr, error: &io::Error) {
        let lacks_ipv6 = address.is_ipv6()
            && matches!(
                Errno::from_io_error(error),
                Some(Errno::ADDRNOTAVAIL | Errno::AFNOSUPPORT | Errno::NETUNREACH)
            );
        self.all_refused &= error.kind() == ErrorKind::ConnectionRefused || (lacks_ipv6 && self.has_tried_ipv4);
    }
}

#[derive(Default)]
pub struct Dials {
    open: HashMap<LinkId, Dial>,
}

/// What to do next for a link.
pub enum Next {
    /// Wait for the socket to become writable.
    Connecting(TcpStream),
    /// Ask the resolver.
    Resolve,
    Failed {
        refused: bool,
    },
    /// Nobody waits for this link any more.
    Nothing,
}

impl Dials {
    /// `host` as the node knows it: an address, or a name that is looked up again at each dial, because names move.
    pub fn begin(&mut self, link: LinkId, listener: String, host: &str, port: u16, deadline_ms: i64) -> Next {
        let addresses: VecDeque<SocketAddr> = match host.parse::<IpAddr>() {
            Ok(ip) => VecDeque::from([SocketAddr::new(ip, port)]),
            Err(_) if host == "localhost" => VecDeque::from([
                SocketAddr::new(Ipv4Addr::LOCALHOST.into(), port),
                SocketAddr::new(Ipv6Addr::LOCALHOST.into(), port),
            ]),
            Err(_) => VecDeque::new(),
        };
        let is_known = !addresses.is_empty();
        self.open.insert(
            link,
            Dial {
                target: (listener, host.to_owned()),
                addresses,
                deadline_ms,
                all_refused: true,
                has_tried_ipv4: false,
            },
        );
        if is_known { self.next(link) } else { Next::Resolve }
    }

    pub fn resolved(&mut self, link: LinkId, addresses: io::Result<Vec<SocketAddr>>) -> Next {
        let Some(dial) = self.open.get_mut(&link) else { return Next::Nothing };
        match addresses {
            Ok(addresses) if !addresses.is_empty() => {
                dial.addresses = addresses.into();
                self.next(link)
            }
            _ => {
                self.open.remove(&link);
                Next::Failed { refused: false }
            }
        }
    }

    /// One address failed; the next may not.
    pub fn failed(&mut self, link: LinkId, error: &io::Error) -> Next {
        let Some(dial) = self.open.get_mut(&link) else { return Next::Nothing };
        dial.all_refused &= error.kind() == ErrorKind::ConnectionRefused;
        self.next(link)
    }

    fn next(&mut self, link: LinkId) -> Next {
        let Some(dial) = self.open.get_mut(&link) else { return Next::Nothing };
        while let Some(address) = dial.addresses.pop_front() {
            dial.has_tried_ipv4 |= address.is_ipv4();
            match TcpStream::connect(address) {
                Ok(stream) => return Next::Connecting(stream),
                Err(error) => dial.connect_failed(address, &error),
            }
        }
        let refused = dial.all_refused;
        self.open.remove(&link);
        Next::Failed { refused }
    }

    /// The listener and the host that a link is to reach, until it is up.
    pub fn target(&self, link: LinkId) -> Option<(&str, &str)> {
        self.open.get(&link).map(|dial| (dial.target.0.as_str(), dial.target.1.as_str()))
    }

    /// The link is up, or nobody wants it any more.
    pub fn end(&mut self, link: LinkId) {
        self.open.remove(&link);
    }

    pub fn overdue(&self, now_ms: i64) -> Vec<LinkId> {
        self.open.iter().filter(|(_, dial)| dial.deadline_ms <= now_ms).map(|(link, _)| *link).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_ipv6_neither_hides_a_refusal_nor_counts_as_one() {
        for errno in [Errno::ADDRNOTAVAIL, Errno::AFNOSUPPORT, Errno::NETUNREACH] {
            for (has_tried_ipv4, address, refused) in
                [(true, "[::1]:1", true), (false, "[::1]:1", false), (true, "127.0.0.1:1", false)]
            {
                let (target, addresses) = Default::default();
                let mut dial = Dial { target, addresses, deadline_ms: 0, all_refused: true, has_tried_ipv4 };
                dial.connect_failed(address.parse().unwrap(), &errno.into());
                assert_eq!(dial.all_refused, refused, "{errno} at {address}");
            }
        }
    }
}
