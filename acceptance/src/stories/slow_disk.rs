//! Blocks an fsync and checks that work which needs no fsync continues.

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
    let mut cluster = gates::start_cluster(env, "slow-disk")?;
    let servers = cluster.bootstrap();
    let create = |line: &str| {
        env.line(&format!("topics --bootstrap-server {servers} --create --topic {line}"))?.good().map(drop)
    };
    create("usual --replica-assignment 2:1:3")?;
    create("flushed --replica-assignment 2 --config flush.messages=1")?;
    for topic in ["usual", "flushed"] {
        wait_until(SOON, &format!("node 2 to lead {topic}"), || {
            let leader = cluster.leader(topic)?;
            expect(leader == 2, || format!("{leader} leads"))
        })?;
        cluster.wait_until_served(topic)?;
    }
    let port = cluster.node(2).port;
    let produce = move |topic: &str| wire::produce(port, topic, &batches::with_value(b"x"));

    let gate = Gate::close(&cluster, "fsync")?;
    create("many --partitions 300 --replication-factor 2")?;
    env.line(&format!("topics --bootstrap-server {servers} --delete --topic many"))?.good()?;
    let flushed = std::thread::spawn(move || produce("flushed"));
    for offset in 0..50 {
        let answer = produce("usual")?;
        expect(answer == (0, offset), || format!("record {offset} while the disk is busy: {answer:?}"))?;
    }
    // The node records an fsync that takes a second or more.
    std::thread::sleep(Duration::from_millis(1_500));
    expect(!flushed.is_finished(), || "a record is acknowledged that is not on the disk".to_owned())?;
    gate.open()?;
    let answer = flushed.join().map_err(|_| "the producer panicked")??;
    expect(answer == (0, 0), || format!("once the disk is back: {answer:?}"))?;
    cluster.wait_for_isr("usual", 3, SOON)?;
    env.line(&format!("why --broker 2 --bootstrap-server {servers}"))?.good()?.has("node 2's disk took")?;
    notes.push("50 records acknowledged during one fsync, and none that waited for it".to_owned());
    cluster.stop_all(SOON)?;
    cluster.done();
    Ok(())
}
