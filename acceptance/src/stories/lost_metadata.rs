//! The procedures of docs/disasters.md after which the metadata lacks changes that the brokers' logs have: a restore from a backup, a
//! controller's directory that is put back, and a recovery that a broker has missed. One controller and three brokers go through all
//! of them in turn.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::{Env, expect, wait_until};
use crate::cluster::{Cluster, Plan};
use crate::process::Output;

const SOON: Duration = Duration::from_secs(60);
const CONTROLLER: i32 = 1;
const BROKERS: [i32; 3] = [2, 3, 4];
const PROMPT_RETENTION: &str = "log.retention.check.interval.ms=200\nlog.initial.task.delay.ms=0\n";
const STOP_SENTENCE: &str = "but this node has committed records up to offset";

struct Site<'a> {
    env: &'a Env,
    cluster: Cluster,
    /// The records of `orders`.
    orders: String,
}

pub fn story(env: &Env, _: &mut Vec<String>) -> Result<(), String> {
    let mut site =
        Site { env, cluster: Cluster::lay_out(env, "lost-metadata", 4, &properties)?, orders: String::new() };
    (1..=4).try_for_each(|id| site.cluster.format(env, id, &[]))?;
    site.start(&[1, 2, 3, 4])?;
    site.good("topics --create --topic orders --replica-assignment 2:3 --config min.insync.replicas=2")?;
    site.good("topics --create --topic moved --replica-assignment 2")?;
    site.good("acls --add --allow-principal User:shop --operation Read --topic orders")?;
    site.check_orders()?;
    site.recover_after_a_flipped_bit()?;
    site.restore_from_backup()?;
    site.put_directory_back()?;
    [true, false].into_iter().try_for_each(|keeps_recovered| site.miss_a_recovery(keeps_recovered))?;
    site.recover_after_a_format()?;
    site.restore_twice()?;
    site.cluster.stop_all(SOON)?;
    site.cluster.done();
    restore_combined_node_twice(env)?;
    recover_combined_node(env)
}

fn combined_node(env: &Env, name: &str) -> Result<Cluster, String> {
    let mut cluster = Cluster::lay_out(env, name, 1, &|plan| {
        format!(
            "process.roles=broker,controller\n{}{}{PROMPT_RETENTION}",
            plan.combined_listeners(),
            plan.static_voters(1)
        )
    })?;
    cluster.format(env, 1, &[])?;
    cluster.start_node(1)?;
    cluster.wait_for_brokers(1)?;
    Ok(cluster)
}

/// The recovered copy has a shorter retention than the one under which the broker has kept its records.
fn recover_combined_node(env: &Env) -> Result<(), String> {
    let mut cluster = combined_node(env, "recovered-combined")?;
    let (server, dir, copy) = (cluster.bootstrap(), cluster.node(1).log_dir.clone(), cluster.dir.join("copy"));
    let run = |line: &str, input: &str| {
        env.zwirn_with_input(&line.split(' ').chain(["--bootstrap-server", &server]).collect::<Vec<_>>(), input)?.good()
    };
    run("topics --create --topic orders --config retention.ms=1", "")?;
    cluster.stop(1, SOON)?;
    copy_dir(&dir, &copy)?;
    cluster.start_node(1)?;
    cluster.wait_for_brokers(1)?;
    run("configs --alter --topic orders --add-config retention.ms=987654321", "")?;
    wait_until(SOON, "the broker to store the retention", || {
        let text = fs::read_to_string(dir.join("zwirn-retention")).unwrap_or_default();
        expect(text.contains("987654321"), || text)
    })?;
    run("console-producer --topic orders --sync", "a\n")?;
    cluster.stop(1, SOON)?;
    fs::remove_dir_all(dir.join("__cluster_metadata-0")).map_err(|error| error.to_string())?;
    let config = cluster.node(1).properties.display();
    env.line(&format!("metadata recover --execute --config {config} --from {}", copy.display()))?.good()?;
    cluster.start_node(1)?;
    cluster.wait_until_said("retention and compaction are paused")?;
    run("console-consumer --topic orders --partition 0 --offset 0 --max-messages 1", "")?.stdout_is("a\n")?;
    cluster.stop_all(SOON)?;
    cluster.done();
    Ok(())
}

fn copy_dir(from: &Path, to: &Path) -> Result<(), String> {
    let mut command = std::process::Command::new("cp");
    command.arg("-a").args([from, to]);
    crate::process::finish(command, "", SOON)?.good().map(drop)
}

/// The second restore must not repeat the producer ids of the first, or the broker drops new records as duplicates.
fn restore_combined_node_twice(env: &Env) -> Result<(), String> {
    let mut cluster = combined_node(env, "restored-twice")?;
    let (server, backup) = (format!("127.0.0.1:{}", cluster.node(1).port), cluster.dir.join("cluster.backup"));
    let run = |line: &str, input: &str| {
        env.zwirn_with_input(&line.split(' ').chain(["--bootstrap-server", &server]).collect::<Vec<_>>(), input)?.good()
    };
    run("topics --create --topic orders", "")?;
    cluster.wait_until_served("orders")?;
    run(&format!("metadata backup --output {}", backup.display()), "")?;
    for count in 1..=2 {
        cluster.stop(1, SOON)?;
        fs::remove_dir_all(cluster.node(1).log_dir.join("__cluster_metadata-0")).map_err(|error| error.to_string())?;
        let config = cluster.node(1).properties.display();
        env.line(&format!("metadata restore --execute --config {config} --backup {}", backup.display()))?.good()?;
        cluster.start_node(1)?;
        cluster.wait_for_brokers(1)?;
        run("metadata resume --execute", "")?;
        run("console-producer --topic orders --sync", "a\n")?;
        run("get-offsets --topic orders", "")?.stdout_is(&format!("orders:0:{count}\n"))?;
    }
    cluster.stop_all(SOON)?;
    cluster.done();
    Ok(())
}

fn properties(plan: &Plan) -> String {
    let role = match plan.id {
        1 => format!("controller\nlisteners=CONTROLLER://127.0.0.1:{}", plan.controller_port(plan.id)),
        _ => format!("broker\nlisteners=PLAINTEXT://127.0.0.1:{}", plan.client_port()),
    };
    format!(
        "process.roles={role}\n{}offsets.topic.num.partitions=1\ngroup.initial.rebalance.delay.ms=0\n\
         {PROMPT_RETENTION}broker.session.timeout.ms=4000\nbroker.heartbeat.interval.ms=500\n\
         authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer\nsuper.users=User:ANONYMOUS\n",
        plan.static_voters(1)
    )
}

impl Site<'_> {
    fn run(&self, line: &str, input: &str) -> Result<Output, String> {
        let server = BROKERS.map(|id| format!("127.0.0.1:{}", self.cluster.node(id).port)).join(",");
        self.env.zwirn_with_input(&line.split(' ').chain(["--bootstrap-server", &server]).collect::<Vec<_>>(), input)
    }

    fn good(&self, line: &str) -> Result<Output, String> {
        self.run(line, "")?.good()
    }

    fn write(&self, topic: &str, records: &str) -> Result<(), String> {
        self.run(&format!("console-producer --topic {topic} --sync"), records)?.good().map(drop)
    }

    fn has_records(&self, topic: &str, records: &str) -> Result<(), String> {
        let count = records.lines().count();
        self.good(&format!("console-consumer --topic {topic} --partition 0 --offset 0 --max-messages {count}"))?
            .stdout_is(records)?;
        self.good(&format!("get-offsets --topic {topic} --partitions 0"))?
            .stdout_is(&format!("{topic}:0:{count}\n"))
            .map(drop)
    }

    /// A new producer writes a record, and the group `shop` reads exactly that one.
    fn check_orders(&mut self) -> Result<(), String> {
        self.cluster.wait_for_isr("orders", 2, SOON)?;
        let record = format!("{}\n", self.orders.len());
        self.write("orders", &record)?;
        self.orders += &record;
        self.good("console-consumer --topic orders --group shop --from-beginning --max-messages 1")?
            .stdout_is(&record)?;
        self.has_records("orders", &self.orders)?;
        self.good("acls --list")?.has("User:shop").map(drop)
    }

    fn start(&mut self, ids: &[i32]) -> Result<(), String> {
        ids.iter().try_for_each(|id| self.cluster.start_node(*id))?;
        let brokers = self.cluster.running().into_iter().filter(|id| *id != CONTROLLER).count();
        self.cluster.wait_for_brokers(brokers).map(drop)
    }

    fn stop(&mut self, ids: &[i32]) -> Result<(), String> {
        ids.iter().try_for_each(|id| self.cluster.stop(*id, SOON).map(drop))
    }

    fn metadata_dir(&self, id: i32) -> PathBuf {
        self.cluster.node(id).log_dir.join("__cluster_metadata-0")
    }

    fn erase_metadata(&self, ids: &[i32]) -> Result<(), String> {
        ids.iter().try_for_each(|id| fs::remove_dir_all(self.metadata_dir(*id))).map_err(|error| error.to_string())
    }

    fn on_controller(&self, command: &str) -> Result<Output, String> {
        self.env.line(&format!("metadata {command} --config {}", self.cluster.node(CONTROLLER).properties.display()))
    }

    /// The only controller has no other voter from which it could fetch the damaged batch.
    fn recover_after_a_flipped_bit(&mut self) -> Result<(), String> {
        self.cluster.kill(CONTROLLER)?;
        let path = self.metadata_dir(CONTROLLER).join("00000000000000000000.log");
        let mut bytes = fs::read(&path).map_err(|error| error.to_string())?;
        let at = bytes.windows(6).position(|bytes| bytes == b"orders").ok_or("the log lacks the topic")?;
        bytes[at] ^= 1;
        fs::write(&path, bytes).map_err(|error| error.to_string())?;
        self.cluster.start_node(CONTROLLER)?;
        self.cluster.wait_for_refusal(CONTROLLER, "No other voter has these records")?;
        self.recover_from(&BROKERS, "")?;
        self.start(&[CONTROLLER])?;
        self.check_orders()
    }

    fn restore_from_backup(&mut self) -> Result<(), String> {
        let io = |error: std::io::Error| error.to_string();
        self.good("topics --create --topic archive --replica-assignment 3:4 --config retention.ms=1")?;
        let path = self.cluster.dir.join("cluster.backup");
        let backup = format!("metadata backup --output {}", path.display());
        self.good(&backup)?.has("topics: 4, partitions: 4")?;
        self.run(&backup, "")?.code_is(1)?;
        expect(fs::metadata(&path).map_err(io)?.permissions().mode() & 0o077 == 0, || {
            "others can read the backup".to_owned()
        })?;

        // The backup lacks a longer retention, a topic, a reassignment and a deletion of records.
        self.good("configs --alter --topic archive --add-config retention.ms=-1")?;
        self.good("topics --create --topic later --replica-assignment 3:4,4:2")?;
        let plan = self.cluster.dir.join("plan.json");
        fs::write(&plan, r#"{"version":1,"partitions":[{"topic":"moved","partition":0,"replicas":[4]},{"topic":"later","partition":0,"replicas":[4,3]}]}"#).map_err(io)?;
        self.good(&format!("reassign-partitions --execute --reassignment-json-file {}", plan.display()))?;
        wait_until(SOON, "the move", || self.good("topics --describe --topic moved")?.has("Replicas: 4\t").map(drop))?;
        ["archive", "moved"].into_iter().try_for_each(|topic| self.write(topic, "a\nb\n"))?;
        fs::write(&plan, r#"{"version":1,"partitions":[{"topic":"moved","partition":0,"offset":1}]}"#).map_err(io)?;
        self.good(&format!("delete-records --offset-json-file {}", plan.display()))?;
        // The key k belongs to partition 0.
        self.run("console-producer --topic later --sync --reader-property parse.key=true", "k\ta\nk\tb\n")?.good()?;
        self.check_orders()?;

        self.stop(&[2, 3, 4, 1])?;
        self.erase_metadata(&[1, 2, 3, 4])?;
        let (bytes, cut) = (fs::read(&path).map_err(io)?, path.with_extension("cut"));
        fs::write(&cut, &bytes[..bytes.len() - 1]).map_err(io)?;
        self.on_controller(&format!("restore --execute --backup {}", cut.display()))?.code_is(1)?;
        self.on_controller(&format!("restore --backup {}", path.display()))?.good()?.has("Nothing has changed")?;
        self.on_controller(&format!("restore --execute --backup {}", path.display()))?.good()?.has("Done.")?;
        self.start(&[1, 2, 3, 4])?;
        // A client that asks for the topic does not take its name.
        self.run("console-producer --topic later --sync --command-property max.block.ms=1000", "c\n")?;
        self.good("metadata resume")?.has("later")?.has("moved")?.has("Nothing has changed")?;
        self.good("metadata adopt --topic later")?
            .has("later-1: the logs on brokers 2,4")?
            .has("Nothing has changed")?;
        self.good("metadata adopt --topic later --partitions 9")?.has("later-8: no broker has a log")?;
        for topic in ["later", "moved"] {
            self.good(&format!("metadata adopt --topic {topic} --execute"))?.has("Done.")?;
        }
        self.good("configs --alter --broker-defaults --add-config log.cleaner.backoff.ms=1000")?;
        self.good("topics --describe --topic orders")?.has("Leader: none")?;
        self.good("metadata resume --execute")?.has("Done.")?;
        self.cluster.wait_until_said("retention and compaction are paused")?;
        self.has_records("later", "a\nb\n")?;
        self.good("console-consumer --topic moved --from-beginning --max-messages 1")?.stdout_is("b\n")?;
        self.good("metadata adopt")?.has("No broker has a stray log")?;
        self.check_orders()?;
        // The pause survives a restart, and a change of the settings ends it.
        self.stop(&[3, 4])?;
        self.start(&[3, 4])?;
        self.check_orders()?;
        self.has_records("archive", "a\nb\n")?;
        self.good("configs --alter --topic archive --add-config retention.ms=2")?;
        wait_until(SOON, "retention", || {
            self.good("get-offsets --topic archive --time earliest")?.stdout_is("archive:0:2\n").map(drop)
        })?;
        Ok(())
    }

    /// The controller's older directory would repeat leader epochs and producer ids.
    fn put_directory_back(&mut self) -> Result<(), String> {
        let copy = self.cluster.dir.join("copy");
        self.stop(&[1])?;
        copy_dir(&self.metadata_dir(CONTROLLER), &copy)?;
        self.start(&[1])?;
        for _ in 0..2 {
            self.stop(&BROKERS)?;
            self.start(&BROKERS)?;
            self.check_orders()?;
        }
        self.stop(&[2, 3, 4, 1])?;
        self.erase_metadata(&[1, 2, 3, 4])?;
        fs::rename(copy, self.metadata_dir(CONTROLLER)).map_err(|error| error.to_string())?;
        self.start(&[1, 2, 3, 4])?;
        self.cluster.wait_until_said("the broker's logs are newer than the metadata")?;
        self.check_orders()
    }

    /// Broker 4 has a topic that the recovered metadata lacks, and has led a partition whose ISR the other brokers' copies still show.
    fn miss_a_recovery(&mut self, keeps_recovered: bool) -> Result<(), String> {
        let (topic, shared) = (format!("unknown-{keeps_recovered}"), format!("shared-{keeps_recovered}"));
        self.good(&format!("topics --create --topic {shared} --replica-assignment 2:3:4"))?;
        self.write(&shared, "a\n")?;
        [2, 3].into_iter().try_for_each(|id| self.cluster.kill(id))?;
        self.write(&shared, "b\n")?;
        self.good(&format!("topics --create --topic {topic} --replica-assignment 4"))?;
        self.write(&topic, "a\n")?;
        self.stop(&[4, 1])?;
        self.erase_metadata(&[CONTROLLER])?;
        self.recover_from(&[2, 3], "")?;
        self.start(&[1, 2, 3])?;
        self.expect_stop(4)?;
        if keeps_recovered {
            self.erase_metadata(&[4])?;
            self.start(&[4])?;
            self.good(&format!("metadata adopt --topic {topic} --execute"))?;
        } else {
            self.stop(&[2, 3, 1])?;
            self.recover_from(&[4], " --hold")?;
            self.start(&[1, 4])?;
            [2, 3].into_iter().try_for_each(|id| self.expect_stop(id))?;
            self.erase_metadata(&[2, 3])?;
            self.start(&[2, 3])?;
            self.good(&format!("topics --describe --topic {topic}"))?.has("Leader: none")?;
            self.good("metadata resume --execute")?.has("Done.")?;
        }
        self.has_records(&topic, "a\n")?;
        self.cluster.wait_for_isr(&shared, 3, SOON)?;
        self.has_records(&shared, "a\nb\n")?;
        self.check_orders()
    }

    /// Brokers 2 and 3 run under a formatted controller when broker 4 brings the earlier, longer metadata back.
    fn recover_after_a_format(&mut self) -> Result<(), String> {
        self.stop(&[4, 2, 3, 1])?;
        self.erase_metadata(&[1, 2, 3])?;
        self.start(&[1, 2, 3])?;
        self.good("topics --create --topic interim --replica-assignment 2:3")?;
        self.write("interim", "a\n")?;
        self.stop(&[CONTROLLER])?;
        self.recover_from(&[4], " --hold")?;
        self.cluster.start_node(CONTROLLER)?;
        for id in [2, 3] {
            self.cluster.wait_for_refusal(id, "comes from another format, restore or recovery")?;
        }
        self.erase_metadata(&[2, 3])?;
        self.start(&BROKERS)?;
        self.good("metadata adopt --topic interim --execute")?;
        self.good("metadata resume --execute")?;
        self.has_records("interim", "a\n")?;
        self.check_orders()
    }

    /// Both restores start at the same offset and epoch, and broker 2 has followed the first.
    fn restore_twice(&mut self) -> Result<(), String> {
        let restore = format!("restore --execute --backup {}", self.cluster.dir.join("cluster.backup").display());
        self.stop(&[2, 3, 4, 1])?;
        self.erase_metadata(&[1, 2])?;
        self.on_controller(&restore)?.good()?;
        let own = format!("recover --execute --from {}", self.cluster.node(CONTROLLER).log_dir.display());
        self.on_controller(&own)?.code_is(1)?;
        self.start(&[1, 2])?;
        self.stop(&[2, 1])?;
        self.erase_metadata(&[1, 3])?;
        self.on_controller(&restore)?.good()?;
        self.start(&[1, 3])?;
        self.cluster.start_node(2)?;
        self.cluster.wait_for_refusal(2, "comes from another format, restore or recovery")
    }

    fn recover_from(&self, ids: &[i32], flags: &str) -> Result<(), String> {
        let copies: String =
            ids.iter().map(|id| format!(" --from {}", self.cluster.node(*id).log_dir.display())).collect();
        self.on_controller(&format!("recover --execute{copies}{flags}"))?.good().map(drop)
    }

    fn expect_stop(&mut self, id: i32) -> Result<(), String> {
        self.cluster.start_node(id)?;
        self.cluster.wait_for_refusal(id, STOP_SENTENCE)
    }
}
