//! One host for each node, on a bridge. A host has its own network namespace and its own shared memory.
//!
//! A filter at the receiver drops packets, so the sender gets no error and no reset. The filter is a classic BPF program,
//! which needs neither netem nor a firewall.

use std::io::Read;
use std::net::Ipv4Addr;
use std::process::{Command, Stdio};
use std::sync::Mutex;

use super::{NODES, lock};
use crate::process::{Running, output};

/// The id of the host on which this process and all clients run.
pub const CLIENTS: i32 = 100;
const MOUNT_SHARED_MEMORY: &str = "mount -t tmpfs tmpfs /dev/shm";

pub fn address(host: i32) -> Ipv4Addr {
    Ipv4Addr::new(192, 0, 2, host as u8)
}

#[derive(Clone, Copy, PartialEq)]
struct Rule {
    from: i32,
    to: i32,
    percent: u32,
}

pub struct Network {
    /// Each of these processes holds the namespaces of one host.
    hosts: Vec<Running>,
    rules: Mutex<Vec<Rule>>,
}

/// Packets are dropped until [`PacketLoss::end`] is called.
#[must_use]
pub struct PacketLoss<'a> {
    network: &'a Network,
    rules: Vec<Rule>,
}

impl Network {
    /// The hosts see the mounts that exist at the time of this call.
    pub fn create() -> Result<Network, String> {
        let mut network = Network { hosts: Vec::new(), rules: Mutex::default() };
        let configure = |host| {
            let address = address(host);
            format!(
                "ip link set lo up; ip addr add {address}/24 dev eth0; ip link set eth0 up; tc qdisc add dev eth0 clsact"
            )
        };
        // Without its own MAC address, a bridge changes it when a port is added.
        network.shell(
            CLIENTS,
            &format!("ip link add eth0 address 02:00:00:00:00:64 type bridge; {}", configure(CLIENTS)),
        )?;
        for host in NODES {
            let holder = start_holder()?;
            let pid = holder.0.id();
            network.hosts.push(holder);
            let link = format!("ip link add port{host} type veth peer name eth0 netns {pid}");
            network.shell(CLIENTS, &format!("{link}; ip link set port{host} master eth0 up"))?;
            network.shell(host, &configure(host))?;
        }
        Ok(network)
    }

    /// Returns a command that executes its arguments on a host, under the same process id.
    pub fn enter(&self, host: i32) -> Command {
        if host == CLIENTS {
            return Command::new("env");
        }
        let mut command = Command::new("nsenter");
        command.args(["--net", "--mount", "--target", &self.hosts[host as usize - 1].0.id().to_string(), "--"]);
        command
    }

    fn shell(&self, host: i32, script: &str) -> Result<(), String> {
        let mut command = self.enter(host);
        command.args(["sh", "-ec", script]);
        output(command).map(drop)
    }

    /// Empties a host's shared memory, as a reboot does.
    pub fn reboot(&self, host: i32) -> Result<(), String> {
        self.shell(host, &format!("umount /dev/shm; {MOUNT_SHARED_MEMORY}"))
    }

    /// Drops a share of the packets on each path, which is a sender and a receiver.
    pub fn drop_packets(&self, paths: &[(i32, i32)], percent: u32) -> Result<PacketLoss<'_>, String> {
        let rules: Vec<Rule> = paths.iter().map(|&(from, to)| Rule { from, to, percent }).collect();
        let mut active = lock(&self.rules);
        active.extend(&rules);
        self.install(&active, &rules)?;
        Ok(PacketLoss { network: self, rules })
    }

    /// Drops all packets to and from a host.
    pub fn isolate(&self, host: i32) -> Result<PacketLoss<'_>, String> {
        let others: Vec<i32> = NODES.into_iter().chain([CLIENTS]).filter(|other| *other != host).collect();
        self.drop_packets(&both_ways(host, &others), 100)
    }

    fn install(&self, active: &[Rule], changed: &[Rule]) -> Result<(), String> {
        for host in NODES.into_iter().chain([CLIENTS]).filter(|host| changed.iter().any(|rule| rule.to == *host)) {
            let mut command = self.enter(host);
            command.args("tc filter replace dev eth0 ingress protocol ip pref 1 handle 1 bpf da bytecode".split(' '));
            command.arg(bytecode(active.iter().filter(|rule| rule.to == host)));
            output(command)?;
        }
        Ok(())
    }
}

impl PacketLoss<'_> {
    pub fn end(self) -> Result<(), String> {
        let mut active = lock(&self.network.rules);
        for rule in &self.rules {
            if let Some(index) = active.iter().position(|other| other == rule) {
                active.remove(index);
            }
        }
        self.network.install(&active, &self.rules)
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        // The kernel removes a namespace's interfaces in the background, but the next network needs their names.
        let ports = NODES.map(|host| format!("ip link del port{host} || true")).join("; ");
        let _ = self.shell(CLIENTS, &format!("{ports}; ip link del eth0"));
    }
}

pub fn both_ways(host: i32, peers: &[i32]) -> Vec<(i32, i32)> {
    peers.iter().flat_map(|&peer| [(host, peer), (peer, host)]).collect()
}

fn start_holder() -> Result<Running, String> {
    let mut command = Command::new("unshare");
    command.args(["--net", "--mount", "sh", "-ec", &format!("{MOUNT_SHARED_MEMORY}; echo; exec sleep infinity")]);
    let spawned = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn();
    let mut holder = Running(spawned.map_err(|e| format!("unshare: {e}"))?);
    let ready = holder.0.stdout.take().expect("piped").read_exact(&mut [0]);
    ready.map(|()| holder).map_err(|e| format!("a host's namespaces were not created: {e}"))
}

/// Returns the program in tc's notation: the count, then `opcode jump-if-true jump-if-false operand` for each instruction.
fn bytecode<'a>(rules: impl Iterator<Item = &'a Rule>) -> String {
    const LOAD: u8 = 0x20;
    const JUMP_IF_EQUAL: u8 = 0x15;
    const JUMP_IF_GREATER: u8 = 0x25;
    const RETURN: u8 = 0x06;
    const SOURCE_ADDRESS: u32 = 26;
    const SKF_AD_RANDOM: u32 = 0xffff_f038;
    const TC_ACT_OK: u32 = 0;
    const TC_ACT_SHOT: u32 = 2;
    let mut program = Vec::new();
    for rule in rules {
        let threshold = u64::from(u32::MAX) * u64::from(rule.percent) / 100;
        program.extend([
            format!("{LOAD} 0 0 {SOURCE_ADDRESS}"),
            format!("{JUMP_IF_EQUAL} 0 3 {}", address(rule.from).to_bits()),
            format!("{LOAD} 0 0 {SKF_AD_RANDOM}"),
            format!("{JUMP_IF_GREATER} 1 0 {threshold}"),
            format!("{RETURN} 0 0 {TC_ACT_SHOT}"),
        ]);
    }
    program.push(format!("{RETURN} 0 0 {TC_ACT_OK}"));
    format!("{},{}", program.len(), program.join(","))
}
