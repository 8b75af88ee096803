//! Stalls a node's event loop, first in a write and then elsewhere, and checks what its clients see.

use std::io::{ErrorKind, Read};
use std::time::Duration;

use super::gates::{self, Gate};
use super::{Env, batches, expect, wait_until, wire};
use crate::missing::require;

const SOON: Duration = Duration::from_secs(30);

pub fn story(env: &Env, notes: &mut Vec<String>) -> Result<(), String> {
    if let Err(missing) = require(&["cc"]) {
        env.skip_story(missing);
        return Ok(());
    }
    let mut cluster = gates::start_cluster(env, "watchdog")?;
    let servers = cluster.bootstrap();
    env.line(&format!("topics --bootstrap-server {servers} --create --topic held --replica-assignment 1:2"))?.good()?;
    cluster.wait_until_served("held")?;
    let [leader, follower] = [1, 2].map(|id| cluster.node(id).port);

    let gate = Gate::close(&cluster, "append")?;
    let producer = std::thread::spawn(move || wire::produce(leader, "held", &batches::with_value(b"x")));
    gate.wait_until_reached(SOON)?;
    wire::metadata(follower, "held").map_err(|why| format!("a stalled write has stopped node 2: {why}"))?;
    gate.open()?;
    let answer = producer.join().map_err(|_| "the producer panicked")??;
    expect(answer == (0, 0), || format!("once the write has returned: {answer:?}"))?;

    let mut client = wire::connect(follower)?;
    let gate = Gate::close(&cluster, "poll")?;
    client.set_read_timeout(Some(SOON)).map_err(|e| e.to_string())?;
    let end = client.read(&mut [0]).map_err(|e| e.kind());
    expect(matches!(end, Ok(0) | Err(ErrorKind::ConnectionReset)), || {
        format!("a client of the stalled node: {end:?}")
    })?;
    gate.open()?;
    wait_until(SOON, "node 2 to report the stall and its end", || {
        let log = cluster.output_of(2);
        expect(log.contains("an event loop has not run for 3s") && log.contains("all event loops run again"), || log)
    })?;
    wire::metadata(follower, "held")?;
    cluster.wait_for_isr("held", 2, SOON)?;
    notes.push("a stalled write delayed no other request; a stalled loop sent its client away".to_owned());
    cluster.stop_all(SOON)?;
    cluster.done();
    Ok(())
}
