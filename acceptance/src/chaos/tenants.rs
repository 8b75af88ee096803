//! The everyday load of a soak. One tenant after another arrives, uses a compacted, a tiered and a mirrored topic with its own groups,
//! and deletes them. Each also writes to a lasting topic of every kind, and two lasting group members read all topics.
//!
//! The ledger checks records elsewhere. Here each step is repeated until it shows its effect, so no feature can drop out unnoticed.

use std::fs;
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use crate::env::{Env, expect, wait_until};
use crate::process::Running;
use crate::testbed::{NODES, PATIENCE, Testbed, bootstrap, lock};

const RECORDS: usize = 200;
const KEYS: usize = 20;
/// The records of one write fill three segments.
const SEGMENTS: &str = "--config internal.segment.bytes=16384";
/// The lasting topics are full after a few tenants.
const RETENTION: &str = "--config retention.bytes=200000";
const LASTING: &str = "lasting";
const PROTOCOLS: [&str; 2] = ["classic", "consumer"];
const RETRY_BACKOFF: Duration = Duration::from_millis(500);

pub struct Tenants<'a> {
    env: &'a Env,
    testbed: &'a Testbed<'a>,
    /// The addresses of the cluster under test and of the mirror's source.
    cluster: String,
    source: String,
    served: AtomicUsize,
    last_error: Mutex<String>,
    is_stopped: AtomicBool,
}

impl<'a> Tenants<'a> {
    pub fn new(env: &'a Env, testbed: &'a Testbed<'a>, source: String) -> Result<Tenants<'a>, String> {
        let (served, last_error, is_stopped) = Default::default();
        let tenants = Tenants { env, testbed, cluster: bootstrap(), source, served, last_error, is_stopped };
        let (cluster, source) = (&tenants.cluster, &tenants.source);
        tenants.tool(cluster, &format!("mirror create soak --from {source} --topics mirrored-.*"), "")?;
        tenants.create_topics(LASTING).map(|()| tenants)
    }

    /// Returns after [`Tenants::stop`].
    pub fn run(&self) {
        let mut members = PROTOCOLS.map(|_| None);
        for number in 1.. {
            let name = number.to_string();
            let steps: [&dyn Fn() -> Result<(), String>; 7] = [
                &|| self.create_topics(&name),
                &|| [&name, LASTING].into_iter().try_for_each(|owner| self.write(owner)),
                &|| self.check_offloaded(&name),
                // A retry needs further records, because the group may have committed the earlier ones.
                &|| self.write(&name).and_then(|()| self.read(&name, PROTOCOLS[number % 2])),
                &|| self.check_compacted(&name),
                &|| self.delete_topics(),
                &|| self.delete_groups(),
            ];
            for step in steps {
                while let Err(error) = self.keep_members(&mut members).and_then(|()| step()) {
                    *lock(&self.last_error) = format!("tenant {name}: {error}");
                    if self.is_stopped() {
                        return;
                    }
                    std::thread::sleep(RETRY_BACKOFF);
                }
                if self.is_stopped() {
                    return;
                }
            }
            self.testbed.note(&format!("tenant {name} has left"));
            self.served.store(number, Ordering::Relaxed);
        }
    }

    pub fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }

    pub fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Relaxed)
    }

    /// The number of tenants that have come and gone.
    pub fn served(&self) -> usize {
        self.served.load(Ordering::Relaxed)
    }

    pub fn wait_for_more_than(&self, count: usize) -> Result<(), String> {
        wait_until(PATIENCE, "the next tenant", || expect(self.served() > count, || lock(&self.last_error).clone()))
            .map(drop)
    }

    /// Starts the lasting members, and again if a fault has made one give up.
    fn keep_members(&self, members: &mut [Option<Running>; 2]) -> Result<(), String> {
        for (member, protocol) in members.iter_mut().zip(PROTOCOLS) {
            if !member.as_mut().is_some_and(|member| matches!(member.0.try_wait(), Ok(None))) {
                let mut command = Command::new(&self.env.binary);
                command.args(consumer(LASTING, "(compacted|tiered|mirrored)-.*", protocol).split(' '));
                command.args(["--bootstrap-server", &self.cluster]).stdout(Stdio::null()).stderr(Stdio::null());
                *member = Some(Running(command.stdin(Stdio::null()).spawn().map_err(|e| e.to_string())?));
            }
        }
        Ok(())
    }

    fn create_topics(&self, owner: &str) -> Result<(), String> {
        let tiered = format!("--config remote.storage.enable=true --config local.retention.bytes=1 {RETENTION}");
        for (servers, kind, replicas, configs) in [
            (&self.cluster, "compacted", 3, "--config cleanup.policy=compact"),
            (&self.cluster, "tiered", 3, tiered.as_str()),
            (&self.source, "mirrored", 1, RETENTION),
        ] {
            let topic = format!("--topic {kind}-{owner} --partitions 1 --replication-factor {replicas}");
            self.tool(servers, &format!("topics --create --if-not-exists {topic} {SEGMENTS} {configs}"), "")?;
        }
        Ok(())
    }

    fn write(&self, owner: &str) -> Result<(), String> {
        let records = String::from_iter((0..RECORDS).map(|number| format!("{}\t{number:0200}\n", number % KEYS)));
        for (servers, kind) in [(&self.cluster, "compacted"), (&self.cluster, "tiered"), (&self.source, "mirrored")] {
            let options = "--reader-property parse.key=true --command-property batch.size=4096";
            self.tool(servers, &format!("console-producer --topic {kind}-{owner} {options}"), &records)?;
        }
        Ok(())
    }

    fn check_offloaded(&self, owner: &str) -> Result<(), String> {
        let said =
            self.tool(&self.cluster, &format!("get-offsets --topic tiered-{owner} --time earliest-local"), "")?;
        let start = said.trim().rsplit(':').next().and_then(|offset| offset.parse::<i64>().ok());
        expect(start > Some(0), || format!("no segment of tiered-{owner} is offloaded: {said}"))
    }

    /// The groups start at the beginning, which is remote in the tiered topic.
    fn read(&self, owner: &str, protocol: &str) -> Result<(), String> {
        for kind in ["tiered", "mirrored"] {
            let consumer = consumer(&format!("tenant-{kind}-{owner}"), &format!("{kind}-{owner}"), protocol);
            let said =
                self.tool(&self.cluster, &format!("{consumer} --max-messages {RECORDS} --timeout-ms 10000"), "")?;
            let count = said.lines().filter(|line| line.starts_with('0')).count();
            expect(count == RECORDS, || format!("a group has read {count} records of {kind}-{owner}"))?;
        }
        Ok(())
    }

    fn check_compacted(&self, owner: &str) -> Result<(), String> {
        let disks = NODES.into_iter().flat_map(|id| self.testbed.disks(id));
        let mut checkpoints = disks.flat_map(|disk| fs::read_to_string(disk.backing.join("cleaner-offset-checkpoint")));
        let is_cleaned = checkpoints.any(|text| text.contains(&format!("\ncompacted-{owner} ")));
        expect(is_cleaned, || format!("no replica of compacted-{owner} is compacted"))
    }

    /// The patterns also match what a late request or the mirror has created again. The source goes first, or the copy would return.
    fn delete_topics(&self) -> Result<(), String> {
        let delete = |servers| self.tool(servers, "topics --delete --if-exists --topic [a-z]+-[0-9]+", "").map(drop);
        delete(&self.source).and_then(|()| delete(&self.cluster))
    }

    /// A group whose member could not leave is deleted with a later tenant's.
    fn delete_groups(&self) -> Result<(), String> {
        let groups = self.tool(&self.cluster, "consumer-groups --list", "")?;
        expect(groups.lines().any(|group| group == LASTING), || "the lasting members have no group".to_owned())?;
        let groups =
            String::from_iter(groups.lines().filter(|g| g.starts_with("tenant-")).map(|g| format!(" --group {g}")));
        if !groups.is_empty() {
            self.env.line(&format!("consumer-groups --delete{groups} --bootstrap-server {}", self.cluster))?;
        }
        Ok(())
    }

    fn tool(&self, servers: &str, line: &str, input: &str) -> Result<String, String> {
        let args = Vec::from_iter(line.split(' ').chain(["--bootstrap-server", servers]));
        Ok(self.env.zwirn_with_input(&args, input)?.good()?.stdout)
    }
}

fn consumer(group: &str, topics: &str, protocol: &str) -> String {
    let properties =
        format!("--command-property group.protocol={protocol} --command-property metadata.max.age.ms=2000");
    format!("console-consumer --group {group} --include {topics} --from-beginning {properties}")
}
