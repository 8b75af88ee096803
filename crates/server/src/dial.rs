//! Outgoing connection attempts: resolves the peer's name and tries its addresses one after another.

use std::collections::{HashMap, VecDeque};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use broker::LinkId;
use mio::net::TcpStream;
use rustix::io::Errno;

use crate::name_cache::NameCache;

/// An address that was given less time than this has not failed: the node merely stopped needing the link.
const ATTEMPT_MIN_MS: i64 = 100;

pub struct Target {
    /// The name of the peer's listener.
    pub listener: String,
    pub host: String,
    pub port: u16,
}

/// A link that is not up yet.
struct Dial {
    target: Target,
    /// The address being tried and the start of that attempt. It is `None` while the dial waits for a lookup.
    attempt: Option<(SocketAddr, i64)>,
    untried: VecDeque<SocketAddr>,
    deadline_ms: i64,
    /// Every address so far has refused the connection.
    all_refused: bool,
    has_ipv4: bool,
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
        self.all_refused &= error.kind() == ErrorKind::ConnectionRefused || (lacks_ipv6 && self.has_ipv4);
    }
}

#[derive(Default)]
pub struct Dials {
    open: HashMap<LinkId, Dial>,
    names: NameCache,
    /// Hosts whose lookup the caller has yet to start.
    lookups: Vec<String>,
    /// The time of the last call that had one.
    now_ms: i64,
    /// The last error of opening a socket, until the caller takes it.
    pub socket_error: Option<io::Error>,
}

/// The caller's next step for a link.
pub enum DialStep {
    /// It waits for the socket to become writable.
    Connecting(TcpStream),
    Failed {
        refused: bool,
    },
    /// The link waits for a lookup, or is no longer wanted.
    Nothing,
}

impl Dials {
    /// The caller then starts the lookups of [`Dials::take_lookups`].
    pub fn begin(&mut self, link: LinkId, target: Target, now_ms: i64, deadline_ms: i64) -> DialStep {
        self.now_ms = now_ms;
        let (host, port) = (target.host.clone(), target.port);
        let untried = VecDeque::new();
        self.open
            .insert(link, Dial { target, attempt: None, untried, deadline_ms, all_refused: true, has_ipv4: false });
        if let Ok(ip) = host.parse::<IpAddr>() {
            return self.try_addresses(link, vec![SocketAddr::new(ip, port)]);
        }
        if host == "localhost" {
            return self
                .try_addresses(link, vec![(Ipv4Addr::LOCALHOST, port).into(), (Ipv6Addr::LOCALHOST, port).into()]);
        }
        if self.names.begin_lookup(&host, now_ms) {
            self.lookups.push(host.clone());
        }
        if self.names.should_skip_lookup(&host, now_ms) { self.try_name(link) } else { DialStep::Nothing }
    }

    pub fn take_lookups(&mut self) -> Vec<String> {
        std::mem::take(&mut self.lookups)
    }

    /// Continues the links that wait for this host. `addresses` is empty if the lookup failed.
    pub fn resolved(&mut self, host: &str, addresses: Vec<SocketAddr>, now_ms: i64) -> Vec<(LinkId, DialStep)> {
        self.now_ms = now_ms;
        self.names.end_lookup(host, addresses, now_ms);
        let waiting = self.open.iter().filter(|(_, dial)| dial.attempt.is_none() && dial.target.host == host);
        let waiting: Vec<LinkId> = waiting.map(|(link, _)| *link).collect();
        waiting.into_iter().map(|link| (link, self.try_name(link))).collect()
    }

    /// The current address has failed, and the link moves on to the next.
    pub fn failed(&mut self, link: LinkId, error: &io::Error) -> DialStep {
        let Some(dial) = self.open.get_mut(&link) else { return DialStep::Nothing };
        dial.all_refused &= error.kind() == ErrorKind::ConnectionRefused;
        self.try_next(link)
    }

    fn try_name(&mut self, link: LinkId) -> DialStep {
        let Some(Dial { target, .. }) = self.open.get(&link) else { return DialStep::Nothing };
        self.try_addresses(link, self.names.addresses(&target.host, target.port, self.now_ms))
    }

    fn try_addresses(&mut self, link: LinkId, addresses: Vec<SocketAddr>) -> DialStep {
        let Some(dial) = self.open.get_mut(&link) else { return DialStep::Nothing };
        dial.all_refused = !addresses.is_empty();
        dial.has_ipv4 = addresses.iter().any(SocketAddr::is_ipv4);
        dial.untried = addresses.into();
        self.try_next(link)
    }

    fn try_next(&mut self, link: LinkId) -> DialStep {
        let Some(dial) = self.open.get_mut(&link) else { return DialStep::Nothing };
        while let Some(address) = dial.untried.pop_front() {
            dial.attempt = Some((address, self.now_ms));
            match TcpStream::connect(address) {
                Ok(stream) => return DialStep::Connecting(stream),
                Err(error) => {
                    dial.connect_failed(address, &error);
                    self.socket_error = Some(error);
                }
            }
        }
        let refused = dial.all_refused;
        self.open.remove(&link);
        DialStep::Failed { refused }
    }

    /// The listener and the host that a link connects to, until it is up.
    pub fn target(&self, link: LinkId) -> Option<(&str, &str)> {
        self.open.get(&link).map(|dial| (dial.target.listener.as_str(), dial.target.host.as_str()))
    }

    pub fn established(&mut self, link: LinkId) {
        if let Some(Dial { target, attempt: Some((address, _)), .. }) = self.open.remove(&link) {
            self.names.record_attempt(&target.host, address, true);
        }
    }

    /// The link timed out or is no longer wanted. The next dial tries a silent address last.
    pub fn abandon(&mut self, link: LinkId, now_ms: i64) {
        if let Some(Dial { target, attempt: Some((address, since_ms)), .. }) = self.open.remove(&link)
            && now_ms - since_ms >= ATTEMPT_MIN_MS
        {
            self.names.record_attempt(&target.host, address, false);
        }
    }

    /// Returns the links whose deadline has passed, and drops unused names.
    pub fn expire(&mut self, now_ms: i64) -> Vec<LinkId> {
        self.names.remove_unused(now_ms);
        self.open.iter().filter(|(_, dial)| dial.deadline_ms <= now_ms).map(|(link, _)| *link).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOST: &str = "controller.test";

    /// The tests never look at the sockets: they decide themselves whether an attempt is silent.
    struct Fixture {
        dials: Dials,
        listener: std::net::TcpListener,
    }

    impl Fixture {
        fn new() -> Fixture {
            Fixture { dials: Dials::default(), listener: std::net::TcpListener::bind("127.0.0.1:0").unwrap() }
        }

        fn begin(&mut self, link: u64, now_ms: i64) -> Option<u8> {
            let port = self.listener.local_addr().unwrap().port();
            let target = Target { listener: "C".to_owned(), host: HOST.to_owned(), port };
            self.dials.begin(LinkId(link), target, now_ms, i64::MAX);
            self.tries(link)
        }

        /// The addresses are 127.0.0.x.
        fn answer(&mut self, last_bytes: &[u8], now_ms: i64) -> Vec<(LinkId, DialStep)> {
            self.dials.resolved(HOST, last_bytes.iter().map(|x| ([127, 0, 0, *x], 0).into()).collect(), now_ms)
        }

        fn tries(&self, link: u64) -> Option<u8> {
            match self.dials.open.get(&LinkId(link))?.attempt?.0 {
                SocketAddr::V4(address) => Some(address.ip().octets()[3]),
                SocketAddr::V6(_) => None,
            }
        }
    }

    #[test]
    fn a_late_answer_serves_the_next_attempt() {
        let mut test = Fixture::new();
        for (link, now_ms) in [(1, 0), (2, 2_000)] {
            assert_eq!(test.begin(link, now_ms), None);
            test.dials.abandon(LinkId(link), now_ms + 2_000);
        }
        assert_eq!(test.dials.take_lookups(), [HOST], "the attempts share one lookup");
        assert!(test.answer(&[1], 5_000).is_empty());
        assert_eq!(test.begin(3, 5_100), Some(1));
        assert_eq!(test.dials.take_lookups(), [HOST], "the answer is renewed in the background");
        test.answer(&[], 15_000);
        assert_eq!(test.begin(4, 15_000), Some(1), "a name server's timeout keeps the answer");
        assert_eq!(test.begin(5, 35_000), None, "the answer has expired");
    }

    #[test]
    fn a_fast_name_server_is_asked_for_every_attempt() {
        let mut test = Fixture::new();
        for (link, address) in [(1, 1), (2, 2)] {
            assert_eq!(test.begin(link, 10), None);
            test.answer(&[address], 10);
            assert_eq!(test.tries(link), Some(address));
        }
        test.begin(3, 20);
        assert!(matches!(test.answer(&[], 21)[..], [(LinkId(3), DialStep::Failed { refused: false })]));
    }

    #[test]
    fn attempts_move_on_from_a_silent_address_and_stay_with_a_good_one() {
        let mut test = Fixture::new();
        let mut tried = Vec::new();
        for (link, is_silent) in (1..).zip([true, true, true, true, false, false]) {
            let now_ms = link as i64 * 2_000;
            test.begin(link, now_ms);
            test.answer(&[1, 2, 3], now_ms);
            tried.extend(test.tries(link));
            match is_silent {
                true => test.dials.abandon(LinkId(link), now_ms + 2_000),
                false => test.dials.established(LinkId(link)),
            }
        }
        assert_eq!(tried, [1, 2, 3, 1, 2, 2]);
    }

    #[test]
    fn missing_ipv6_neither_hides_a_refusal_nor_counts_as_one() {
        for errno in [Errno::ADDRNOTAVAIL, Errno::AFNOSUPPORT, Errno::NETUNREACH] {
            for (has_ipv4, address, refused) in
                [(true, "[::1]:1", true), (false, "[::1]:1", false), (true, "127.0.0.1:1", false)]
            {
                let target = Target { listener: String::new(), host: String::new(), port: 1 };
                let untried = VecDeque::new();
                let mut dial = Dial { target, attempt: None, untried, deadline_ms: 0, all_refused: true, has_ipv4 };
                dial.connect_failed(address.parse().unwrap(), &errno.into());
                assert_eq!(dial.all_refused, refused, "{errno} at {address}");
            }
        }
    }
}
