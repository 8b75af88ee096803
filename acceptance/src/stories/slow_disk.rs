//! Blocks an fsync and checks that work which needs no fsync continues.

use std::fs;
use std::process::Command;
use std::time::Duration;

use super::cluster::Cluster;
use super::{Env, batches, expect, wait_until, wire};
use crate::missing::require;
use crate::process::output;

const SOON: Duration = Duration::from_secs(30);
/// These wrappers of C library calls block as long as a gate file exists.
const GATE: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdlib.h>
#include <unistd.h>
#define GATED(name) int name(int fd) { \
    static int (*next)(int); \
    if (!next) next = dlsym(RTLD_NEXT, #name); \
    while (access(getenv("STORY_GATE"), F_OK) == 0) usleep(1000); \
    return next(fd); }
GATED(fsync)
GATED(fdatasync)
"#;

pub fn story(env: &Env, notes: &mut Vec<String>) -> Result<(), String> {
    if let Err(missing) = require(&["cc"]) {
        env.skip_story(missing);
        return Ok(());
    }
    let mut cluster = Cluster::prepare(env, "slow-disk", "")?;
    let (source, library, gate) = (cluster.dir.join("gate.c"), cluster.dir.join("gate.so"), cluster.dir.join("gate"));
    fs::write(&source, GATE).map_err(|e| e.to_string())?;
    let mut cc = Command::new("cc");
    cc.args(["-shared", "-fPIC", "-o"]).args([&library, &source]).arg("-ldl");
    output(cc)?;
    for id in 1..=3 {
        cluster.format(env, id, &[])?;
        let mut server = Command::new(&env.binary);
        server.arg("server");
        if id == 2 {
            server.env("LD_PRELOAD", &library).env("STORY_GATE", &gate);
        }
        cluster.start_command(id, server)?;
    }
    cluster.wait_for_brokers(3)?;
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

    fs::write(&gate, "").map_err(|e| e.to_string())?;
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
    fs::remove_file(&gate).map_err(|e| e.to_string())?;
    let answer = flushed.join().map_err(|_| "the producer panicked")??;
    expect(answer == (0, 0), || format!("once the disk is back: {answer:?}"))?;
    cluster.wait_for_isr("usual", 3, SOON)?;
    env.line(&format!("why --broker 2 --bootstrap-server {servers}"))?.good()?.has("node 2's disk took")?;
    notes.push("50 records acknowledged during one fsync, and none that waited for it".to_owned());
    cluster.stop_all(SOON)?;
    cluster.done();
    Ok(())
}
