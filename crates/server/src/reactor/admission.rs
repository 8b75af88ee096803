//! Decides whether a connection that a listener has accepted may stay.

use std::net::IpAddr;
use std::os::fd::AsRawFd;

use mio::net::TcpStream;

use super::Reactor;
use crate::connection_limits::DescriptorReserve;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Admission {
    Anybody,
    /// There is no room for a client, but the peer may be one of the cluster's nodes.
    NodesOnly,
    /// The text names the limit.
    Refused(&'static str),
}

impl Reactor {
    /// `at` is the listener's index among the open listeners.
    pub(super) fn admission(&mut self, at: usize, stream: &TcpStream, peer: IpAddr) -> Admission {
        let (open, config) = (&self.listening.open[at], &self.config);
        if open.is_full(config) {
            return Admission::Refused("listener.name.<listener>.max.connections");
        }
        let from_peer = self.per_ip.get(&peer).copied().unwrap_or(0);
        if from_peer >= self.per_ip_max.get(&peer).copied().unwrap_or(config.max_connections_per_ip) {
            return Admission::Refused("max.connections.per.ip");
        }
        let is_controller = open.listener.kind_is_controller;
        let is_inter_broker = open.listener.name == config.inter_broker_listener_name;
        let no_room = |limit| if is_inter_broker { Admission::NodesOnly } else { Admission::Refused(limit) };
        let (reserve, descriptor) = (DescriptorReserve::current(), stream.as_raw_fd());
        if !reserve.allows_client(descriptor) {
            self.report_if_out_of_descriptors(&rustix::io::Errno::MFILE.into(), "accept connections");
            return match reserve.allows_node(descriptor) {
                true if is_controller => Admission::Anybody,
                true => no_room("ulimit -n"),
                false => Admission::Refused("ulimit -n"),
            };
        }
        let is_full = self.listening.broker_connections() >= config.max_connections.max(0) as usize;
        if is_full && !self.listening.is_protected(at, config) {
            no_room("max.connections")
        } else {
            Admission::Anybody
        }
    }
}
