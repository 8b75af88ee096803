//! Opens listening sockets and sets the options of connections.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use broker::LinkPurpose;
use metadata::config::{Listener, NodeConfig};
use mio::net::{TcpListener, TcpStream};
use socket2::{Domain, SockRef, Socket, Type};

use crate::ip_family::IpPreference;
use crate::listening::name_of;

/// Binds every listener of the configuration. The error is worded for the operator.
pub fn bind_listeners(config: &mut NodeConfig) -> Result<Vec<TcpListener>, String> {
    let mut bound = Vec::new();
    let mut order: Vec<usize> = (0..config.listeners.len()).collect();
    // 0.0.0.0 comes last, so that it leaves IPv6 to another listener on the same port (KIP-797).
    order.sort_by_key(|at| config.listeners[*at].host.as_deref() == Some("0.0.0.0"));
    for at in order {
        let opened = listen_at(&config.listeners[at], config.socket_listen_backlog_size)?;
        let port = opened.local_addr().map_err(|error| error.to_string())?.port();
        config.set_bound_port(at, port);
        bound.push((at, opened));
    }
    bound.sort_by_key(|(at, _)| *at);
    Ok(bound.into_iter().map(|(_, opened)| opened).collect())
}

/// The error is worded for the operator.
pub fn listen_at(listener: &Listener, backlog: i32) -> Result<TcpListener, String> {
    open_listener(listener, backlog).map_err(|error| {
        let remedy = match error.kind() {
            io::ErrorKind::AddrInUse => "; stop the other process, or change the port in listeners",
            io::ErrorKind::AddrNotAvailable => "; no interface of this machine has this address",
            io::ErrorKind::PermissionDenied => "; ports below 1024 need a privilege",
            _ => "",
        };
        format!("listener {} cannot listen: {error}{remedy}", name_of(listener))
    })
}

fn open_listener(listener: &Listener, backlog: i32) -> io::Result<TcpListener> {
    let preference = IpPreference::from_env();
    let addresses = preference.resolve((listener.host.as_deref().unwrap_or("0.0.0.0"), listener.port))?;
    let mut result = Err(io::Error::other("the host has no address"));
    for address in addresses {
        result = open(address, backlog, preference);
        // DIFFERS: Kafka does not start if the first address of a listener's name belongs to no local interface. Zwirn tries
        // the name's other addresses.
        if !result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable) {
            break;
        }
    }
    result
}

/// A listener at 0.0.0.0 accepts both families, as in a JVM. It falls back to IPv4 if IPv6 is missing or taken.
pub fn open(address: SocketAddr, backlog: i32, preference: IpPreference) -> io::Result<TcpListener> {
    if address.ip() == Ipv4Addr::UNSPECIFIED
        && preference != IpPreference::V4Stack
        && let Ok(listener) = open_exactly(SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), address.port()), backlog)
    {
        return Ok(listener);
    }
    open_exactly(address, backlog)
}

fn open_exactly(address: SocketAddr, backlog: i32) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.set_nonblocking(true)?;
    // A restarted node must not wait for the old connections to leave TIME_WAIT.
    socket.set_reuse_address(true)?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.bind(&address.into())?;
    socket.listen(backlog)?;
    Ok(TcpListener::from_std(socket.into()))
}

/// Sets a connection's options. An accepted one has no `purpose`. Buffer sizes change only if the file
/// sets them.
/// DIFFERS: Kafka's default buffers of 100 and 64 KiB turn off the kernel's auto-tuning, which serves fast and distant
/// peers better. Zwirn sets a size only if the file has one.
pub fn configure(stream: &TcpStream, config: &NodeConfig, purpose: Option<LinkPurpose>) -> io::Result<()> {
    let socket = SockRef::from(stream);
    socket.set_tcp_nodelay(true)?;
    // A peer whose machine has died sends nothing. Without keepalive its connection would stay open wherever idle ones
    // may.
    socket.set_keepalive(true)?;
    let set =
        |key: &str, size: i32| if config.properties.contains_key(key) { usize::try_from(size).ok() } else { None };
    if let Some(size) = set("socket.send.buffer.bytes", config.socket_send_buffer_bytes) {
        socket.set_send_buffer_size(size)?;
    }
    let receive = match purpose {
        // A size that suits the local network would starve a distant source.
        Some(purpose) if purpose.is_of_other_cluster() => None,
        Some(LinkPurpose::Replication(_)) => {
            set("replica.socket.receive.buffer.bytes", config.replica_socket_receive_buffer_bytes)
        }
        _ => set("socket.receive.buffer.bytes", config.socket_receive_buffer_bytes),
    };
    if let Some(size) = receive {
        socket.set_recv_buffer_size(size)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_have_the_size_that_the_file_says() {
        let text = "process.roles=broker\nnode.id=1\ncontroller.quorum.voters=2@h:9093\ncontroller.listener.names=C\n\
                    listeners=PLAINTEXT://:9092\nlog.dirs=/d\nlistener.security.protocol.map=C:PLAINTEXT,PLAINTEXT:PLAINTEXT\n\
                    socket.receive.buffer.bytes=20000\nreplica.socket.receive.buffer.bytes=30000\n";
        let (config, _) = NodeConfig::from_text(text, "f", &[]).expect("valid");
        let listener =
            open_exactly(SocketAddr::new(Ipv4Addr::LOCALHOST.into(), 0), 1).expect("a port of the system's choice");
        for (follows, bytes) in [(false, 20_000), (true, 30_000)] {
            let stream = TcpStream::connect(listener.local_addr().expect("bound")).expect("loopback");
            configure(&stream, &config, follows.then_some(LinkPurpose::Replication(0))).expect("an open socket");
            let size = SockRef::from(&stream).recv_buffer_size().expect("an open socket");
            // Linux doubles the size for its bookkeeping. macOS rounds it up to whole segments.
            assert!(if cfg!(target_os = "linux") { size == 2 * bytes } else { size >= bytes }, "{size}");
        }
    }

    #[test]
    fn the_ipv4_wildcard_accepts_both_families() {
        let ipv6 = std::net::TcpListener::bind((Ipv6Addr::LOCALHOST, 0));
        let any = |port, preference| open(SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), port), 4, preference);
        let listener = any(0, IpPreference::V4First).unwrap();
        let port = listener.local_addr().unwrap().port();
        assert!(std::net::TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_ok());
        assert_eq!(std::net::TcpStream::connect((Ipv6Addr::LOCALHOST, port)).is_ok(), ipv6.is_ok());
        assert_eq!(any(port, IpPreference::V4First).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        assert!(any(0, IpPreference::V4Stack).unwrap().local_addr().unwrap().is_ipv4());
    }
}
