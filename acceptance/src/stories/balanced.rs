//! Freezes a leader behind the load balancer of `deploy/haproxy`, which has to free that broker's clients and leave the others alone.

use std::io::{ErrorKind, Read};
use std::net::TcpStream;
use std::time::Duration;

use super::cluster::Cluster;
use super::{Env, expect, wait_until, wire};
use crate::load_balancer::{self, Backend};
use crate::missing::require;
use crate::ports::free_ports;

const SOON: Duration = Duration::from_secs(30);
const API_VERSIONS: i16 = 18;

pub fn story(env: &Env, notes: &mut Vec<String>) -> Result<(), String> {
    if let Err(missing) = require(&["haproxy"]) {
        env.skip_story(missing);
        return Ok(());
    }
    let ports = free_ports(10)?;
    let (bootstrap, at) = (ports[9], |port: u16| format!("127.0.0.1:{port}"));
    let [front, back, http] = [0, 3, 6].map(|first| &ports[first..first + 3]);
    let mut cluster = Cluster::prepare_as(env, "load-balancer", &|plan| {
        let (own, controller) = (at(plan.client_port()), at(plan.controller_port(plan.id)));
        let [front, back, http] = [front, back, http].map(|ports| at(ports[plan.id - 1]));
        format!(
            "process.roles=broker,controller\n{}listeners=PLAINTEXT://{own},CLIENTS://{back},CONTROLLER://{controller}\n\
             advertised.listeners=PLAINTEXT://{own},CLIENTS://{front}\ninter.broker.listener.name=PLAINTEXT\n\
             listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CLIENTS:PLAINTEXT,CONTROLLER:PLAINTEXT\nzwirn.http.listen={http}\n",
            plan.static_voters(3)
        )
    })?;
    (1..=3).try_for_each(|id| cluster.format(env, id, &[]).and_then(|()| cluster.start_node(id)))?;
    cluster.wait_for_brokers(3)?;
    let brokers = [0, 1, 2].map(|i| Backend { bind: at(front[i]), address: at(back[i]), http_port: http[i] });
    let haproxy = load_balancer::start(&cluster.dir, &at(bootstrap), &brokers)?;
    let is_served = |port: u16| wire::request(port, API_VERSIONS, 0, &[]).map(drop);
    wait_until(SOON, "HAProxy to pass requests on", || front.iter().copied().try_for_each(is_served))?;
    let run = |line: &str, input: &str| {
        let line = format!("{line} --bootstrap-server {}", at(bootstrap));
        env.zwirn_with_input(&Vec::from_iter(line.split(' ')), input)?.good()
    };
    run("topics --create --topic t --replica-assignment 3:1:2", "")?;
    run("produce t", "before\n")?;

    let ask = |client: &mut TcpStream| wire::send(client, API_VERSIONS, 0, &[]).and_then(|()| wire::receive(client));
    let (mut spared, mut waiting) = (wire::connect(front[0])?, wire::connect(front[2])?);
    [&mut spared, &mut waiting].into_iter().try_for_each(|client| ask(client).map(drop))?;
    cluster.freeze(3, true)?;
    wire::send(&mut waiting, API_VERSIONS, 0, &[])?;
    expect_close(waiting, "a waiting client of the frozen broker")?;
    expect_close(wire::connect(front[2])?, "a new client of the frozen broker")?;
    ask(&mut spared).map_err(|why| format!("a client of a healthy broker: {why}"))?;
    wait_until(SOON, "the bootstrap port to avoid the frozen broker", || {
        (0..3).try_for_each(|_| is_served(bootstrap))
    })?;
    wait_until(SOON, "a new leader", || {
        let metadata = wire::metadata(bootstrap, "t")?;
        expect(metadata.partitions.iter().any(|it| [1, 2].contains(&it.leader)), || "broker 3 leads".to_owned())
    })?;
    run("produce t", "after\n")?;
    run("consume t --from-beginning -e", "")?.has("before")?.has("after")?;

    cluster.freeze(3, false)?;
    wait_until(SOON, "HAProxy to take the broker back", || is_served(front[2]))?;
    notes.push("HAProxy closed only the frozen broker's connections, and took it back".to_owned());
    drop(haproxy);
    cluster.done();
    Ok(())
}

fn expect_close(mut client: TcpStream, who: &str) -> Result<(), String> {
    client.set_read_timeout(Some(SOON)).map_err(|e| e.to_string())?;
    let end = client.read(&mut [0]).map_err(|e| e.kind());
    expect(matches!(end, Ok(0) | Err(ErrorKind::ConnectionReset)), || format!("{who} stays connected: {end:?}"))
}
