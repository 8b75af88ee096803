//! Blocks calls of a running node. A preloaded library wraps each call, and waits as long as the gate's file exists.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use super::cluster::Cluster;
use super::{Env, expect, wait_until};
use crate::process::output;

/// The gate `append` holds a follower's writes to segments of the topic `held`. A leader's writes bypass the C library.
const LIBRARY: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>
static void pass(const char *gate) {
    char closed[4096], reached[4096];
    snprintf(closed, sizeof closed, "%s/%s.closed", getenv("STORY_GATES"), gate);
    snprintf(reached, sizeof reached, "%s/%s.reached", getenv("STORY_GATES"), gate);
    while (access(closed, F_OK) == 0) { mkdir(reached, 0700); usleep(1000); }
}
static int is_held(int fd) {
    char link[64], path[4096] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    return readlink(link, path, sizeof path - 1) > 0 && strstr(path, "/held-0/00000000000000000000.log");
}
#define GATED(gate, applies, type, name, parameters, arguments) type name parameters { \
    static type (*next) parameters; \
    if (!next) next = dlsym(RTLD_NEXT, #name); \
    if (applies) pass(gate); \
    return next arguments; }
GATED("fsync", 1, int, fsync, (int fd), (fd))
GATED("fsync", 1, int, fdatasync, (int fd), (fd))
GATED("append", is_held(fd), ssize_t, pwrite64, (int fd, const void *bytes, size_t len, off64_t at), (fd, bytes, len, at))
GATED("poll", 1, int, epoll_wait, (int fd, void *events, int count, int timeout), (fd, events, count, timeout))
"#;

/// Starts three nodes, of which node 2 has the gates. This needs `cc`.
pub fn start_cluster(env: &Env, name: &str) -> Result<Cluster, String> {
    let mut cluster = Cluster::prepare(env, name, "")?;
    let (source, library) = (cluster.dir.join("gates.c"), cluster.dir.join("gates.so"));
    fs::write(&source, LIBRARY).map_err(|e| e.to_string())?;
    let mut cc = Command::new("cc");
    cc.args(["-shared", "-fPIC", "-o"]).args([&library, &source]).arg("-ldl");
    output(cc)?;
    for id in 1..=3 {
        cluster.format(env, id, &[])?;
        let mut server = Command::new(&env.binary);
        server.arg("server");
        if id == 2 {
            server.env("LD_PRELOAD", &library).env("STORY_GATES", &cluster.dir);
        }
        cluster.start_command(id, server)?;
    }
    cluster.wait_for_brokers(3)?;
    Ok(cluster)
}

/// A closed gate.
pub struct Gate(PathBuf);

impl Gate {
    pub fn close(cluster: &Cluster, name: &str) -> Result<Gate, String> {
        let file = cluster.dir.join(format!("{name}.closed"));
        fs::write(&file, "").map_err(|e| e.to_string())?;
        Ok(Gate(file))
    }

    pub fn wait_until_reached(&self, limit: Duration) -> Result<(), String> {
        let reached = || expect(self.0.with_extension("reached").exists(), || "no thread has come".to_owned());
        wait_until(limit, &format!("a thread at {}", self.0.display()), reached).map(drop)
    }

    pub fn open(self) -> Result<(), String> {
        fs::remove_file(&self.0).map_err(|e| e.to_string())
    }
}
