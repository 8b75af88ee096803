//! `zwirn demo`: starts three brokers, kills a topic's leader, and prints each step. The brokers are real processes of
//! this program, and the client is the tools' client.

pub mod checks;
pub mod writer;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use tools::client::consumer::{Consumer, FetchConfig, Reset};
use tools::client::producer::{Config, Producer, Record};
use tools::client::{Client, ClientError, NewTopic, Settings, TopicDescription};
use tools::terminal::wall_ms;

use crate::local::{LocalCluster, NodeSpec, free_ports};
use crate::say::{complain, say};
use checks::{logs_equal, sizes};
use writer::Writer;

const TOPIC: &str = "peter-test01";
const MESSAGE: &str = "test message1";
const BROKERS: i32 = 3;

/// This is long enough for a busy machine. Each step prints how long it really took.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
/// The producer writes for this long before the kill, and again after the failover.
const WRITE_TIME: Duration = Duration::from_millis(1000);

pub const HELP: &str = "\
zwirn demo [--keep]

Starts three brokers on this machine and creates a topic with three replicas. It then kills the leader while a producer
writes, checks that no acknowledged record is lost, and cleans up. It needs no other software.

  --keep    leave the cluster running at the end, and its directory in place
";

pub fn run(args: &[String]) -> ExitCode {
    let mut keep = false;
    for arg in args {
        match arg.as_str() {
            "--keep" => keep = true,
            "--help" | "-h" => {
                say!("{}", HELP.trim_end());
                return ExitCode::SUCCESS;
            }
            other => {
                complain!("zwirn demo: unknown argument {other}\n\n{}", HELP.trim_end());
                return ExitCode::from(2);
            }
        }
    }
    let cluster = match new_cluster(keep) {
        Ok(cluster) => cluster,
        Err(message) => {
            complain!("zwirn demo: {message}");
            return ExitCode::FAILURE;
        }
    };
    let mut demo = Demo { cluster, step: 0, begun: Instant::now() };
    match demo.run_steps(keep) {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            complain!("\nFAILED after step {}: {why}", demo.step);
            let _ = demo.cluster.stop_all(Duration::from_secs(10));
            complain!("The brokers are stopped; their data and logs are kept in {}", demo.cluster.dir.display());
            ExitCode::FAILURE
        }
    }
}

fn new_cluster(keep: bool) -> Result<LocalCluster, String> {
    let nodes = NodeSpec::all(&free_ports(3 * BROKERS as usize)?);
    let cluster_id = tools::random::random_uuid().to_string();
    let dir = std::env::temp_dir().join(format!("zwirn-demo-{}", std::process::id()));
    if dir.exists() {
        return Err(format!("{} exists already; remove it", dir.display()));
    }
    let mut cluster = LocalCluster::new(dir, cluster_id, nodes);
    cluster.die_with_parent = !keep;
    Ok(cluster)
}

struct Demo {
    cluster: LocalCluster,
    step: u32,
    begun: Instant,
}

fn text(error: ClientError) -> String {
    error.to_string()
}

fn ids(list: &[i32]) -> String {
    list.iter().map(i32::to_string).collect::<Vec<_>>().join(",")
}

pub fn seconds(span: Duration) -> String {
    if span < Duration::from_secs(1) {
        format!("{} ms", span.as_millis())
    } else {
        format!("{:.1} s", span.as_secs_f64())
    }
}

impl Demo {
    /// Prints a step and the commands that repeat it by hand.
    fn say(&mut self, what: &str, by_hand: &str) {
        self.step += 1;
        say!("{:>2}. {what}", self.step);
        for line in by_hand.lines() {
            say!("      $ {line}");
        }
    }

    fn run_steps(&mut self, keep: bool) -> Result<(), String> {
        say!(
            "This demo starts three brokers and kills a partition's leader. Data and logs: {}",
            self.cluster.dir.display()
        );
        if let Ok(exe) = std::env::current_exe() {
            say!("To do the same by hand: alias zwirn={}; B={}\n", exe.display(), self.cluster.bootstrap());
        }
        self.start()?;
        self.create_topic()?;
        self.produce_and_consume()?;
        self.dump()?;
        self.kill_the_leader()?;
        self.finish(keep)
    }

    fn start(&mut self) -> Result<(), String> {
        self.cluster.prepare()?;
        let config = self.cluster.config_path(1).display().to_string();
        let id = self.cluster.cluster_id.clone();
        self.say(
            &format!("Formatted three nodes' directories for the new cluster {id}."),
            &format!("zwirn storage format -t {id} -c {config}    # and server-2, server-3"),
        );
        let begun = Instant::now();
        self.cluster.start_all()?;
        self.cluster.wait_ready(STEP_TIMEOUT)?;
        let took = seconds(begun.elapsed());
        let pids: Vec<String> =
            (1..=BROKERS).filter_map(|id| self.cluster.pid(id)).map(|pid| pid.to_string()).collect();
        self.say(
            &format!("Three processes (pid {}) formed a cluster in {took}.", pids.join(", ")),
            &format!("zwirn server {config}    # and server-2, server-3"),
        );
        Ok(())
    }

    fn client(&self) -> Result<Client, String> {
        let mut settings = Settings::new(&self.cluster.bootstrap(), "zwirn-demo").map_err(text)?;
        settings.api_timeout = STEP_TIMEOUT;
        // A dead broker must not delay requests to the others.
        settings.connect_timeout = Duration::from_secs(1);
        Ok(Client::new(settings))
    }

    fn create_topic(&mut self) -> Result<(), String> {
        let mut client = self.client()?;
        let topic = NewTopic { name: TOPIC.to_owned(), partitions: 1, replication_factor: 3, ..Default::default() };
        client.create_topic(&topic).map_err(text)?;
        self.say(
            &format!("Created topic {TOPIC} with 1 partition and 3 replicas."),
            &format!(
                "zwirn topics --bootstrap-server $B --create --topic {TOPIC} --partitions 1 --replication-factor 3"
            ),
        );
        let topic =
            self.wait_for(&mut client, |topic| topic.partitions[0].isr.len() == 3, "all replicas are in sync")?;
        let partition = &topic.partitions[0];
        self.say(
            &format!(
                "Broker {} is the leader. The replicas are {}, and the ISR is {}.",
                partition.leader,
                ids(&partition.replicas),
                ids(&partition.isr)
            ),
            &format!("zwirn topics --bootstrap-server $B --describe --topic {TOPIC}"),
        );
        Ok(())
    }

    fn describe(client: &mut Client) -> Result<TopicDescription, String> {
        let topics = client.describe_topics(&[TOPIC.to_owned()], 2000).map_err(text)?;
        topics.into_iter().find(|topic| !topic.partitions.is_empty()).ok_or_else(|| format!("topic {TOPIC} is gone"))
    }

    /// Describes the topic until `done` holds.
    fn wait_for(
        &mut self,
        client: &mut Client,
        done: impl Fn(&TopicDescription) -> bool,
        what: &str,
    ) -> Result<TopicDescription, String> {
        let deadline = Instant::now() + STEP_TIMEOUT;
        loop {
            let described = Demo::describe(client);
            if let Ok(topic) = &described
                && done(topic)
            {
                return described;
            }
            if Instant::now() >= deadline {
                let state = match described {
                    Ok(topic) => format!("{:?}", topic.partitions[0]),
                    Err(error) => error,
                };
                return Err(format!("waited {} s until {what}; the last answer was: {state}", STEP_TIMEOUT.as_secs()));
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    fn produce_and_consume(&mut self) -> Result<(), String> {
        let settings = self.client()?.settings;
        let mut producer = Producer::new(settings, Config { linger: Duration::ZERO, ..Default::default() });
        let record =
            Record { topic: TOPIC, value: Some(MESSAGE.as_bytes()), timestamp_ms: wall_ms(), ..Default::default() };
        producer.send(&record).map_err(text)?;
        producer.flush();
        let outcome = producer.outcomes().pop().ok_or("the producer lost its record")?;
        let offset = outcome.result.map_err(text)?.offset;
        self.say(
            &format!("Produced \"{MESSAGE}\" at offset {offset}. All in-sync replicas have it."),
            &format!("echo '{MESSAGE}' | zwirn console-producer --bootstrap-server $B --topic {TOPIC}"),
        );
        let read = self.read_all(1)?;
        if read != [MESSAGE.as_bytes()] {
            return Err(format!("consumed {} records, not the one that was produced", read.len()));
        }
        self.say(
            &format!("Consumed \"{MESSAGE}\"."),
            &format!("zwirn console-consumer --bootstrap-server $B --topic {TOPIC} --from-beginning --max-messages 1"),
        );
        Ok(())
    }

    /// Reads `count` values from the beginning of the topic.
    fn read_all(&self, count: usize) -> Result<Vec<Vec<u8>>, String> {
        let mut client = self.client()?;
        client.refresh("describeTopics", tools::client::Topics::Named(&[TOPIC]), false).map_err(text)?;
        let config = FetchConfig { reset: Reset::Earliest, ..Default::default() };
        let mut consumer = Consumer::new(client, config);
        consumer.assign(TOPIC, 0, None);
        let mut out = Vec::new();
        let mut last_news = Instant::now();
        while out.len() < count && last_news.elapsed() < STEP_TIMEOUT {
            let before = out.len();
            consumer
                .poll(Duration::from_millis(200), |message| {
                    out.push(message.record.value.unwrap_or_default().to_vec());
                    true
                })
                .map_err(text)?;
            if out.len() > before {
                last_news = Instant::now();
            }
        }
        Ok(out)
    }

    fn segment(&self, id: i32) -> PathBuf {
        self.cluster.data_dir(id).join(format!("{TOPIC}-0")).join("00000000000000000000.log")
    }

    fn dump(&mut self) -> Result<(), String> {
        self.wait_for_equal_logs()?;
        let first = self.segment(1);
        self.say(
            "Each replica has the record on disk:",
            &format!("zwirn dump-log --print-data-log --files {}    # and node-2, node-3", first.display()),
        );
        for id in 1..=BROKERS {
            let line =
                checks::dumped_record(&self.segment(id)).ok_or_else(|| format!("node {id} has no record on disk"))?;
            say!("        node {id}: {line}");
        }
        let bytes = self.segment_bytes();
        self.say(
            &format!("The segment files of the three replicas are byte-identical ({bytes} bytes)."),
            &format!("cmp {} {}", first.display(), self.segment(2).display()),
        );
        Ok(())
    }

    fn segment_bytes(&self) -> u64 {
        sizes(&self.cluster.data_dir(1).join(format!("{TOPIC}-0")))
    }

    /// Followers get the leader's records a moment later.
    fn wait_for_equal_logs(&self) -> Result<(), String> {
        let dirs: Vec<PathBuf> = (1..=BROKERS).map(|id| self.cluster.data_dir(id).join(format!("{TOPIC}-0"))).collect();
        let deadline = Instant::now() + STEP_TIMEOUT;
        loop {
            match logs_equal(&dirs) {
                Ok(()) => return Ok(()),
                Err(why) if Instant::now() >= deadline => return Err(format!("the replicas differ: {why}")),
                Err(_) => std::thread::sleep(Duration::from_millis(10)),
            }
        }
    }

    fn kill_the_leader(&mut self) -> Result<(), String> {
        let mut client = self.client()?;
        let leader = Demo::describe(&mut client)?.partitions[0].leader;
        let writer = Writer::start(&self.cluster.bootstrap(), TOPIC)?;
        std::thread::sleep(WRITE_TIME);
        let (acked, pause) = writer.so_far();
        if acked == 0 {
            return Err(format!("the producer got no acknowledgement within {}", seconds(WRITE_TIME)));
        }
        self.say(
            &format!("A producer writes continuously with acks=all: {acked} records so far, and its longest pause was {}.", seconds(pause)),
            &format!("zwirn producer-perf-test --bootstrap-server $B --topic {TOPIC} --num-records 100000 --record-size 100 --throughput 1000"),
        );
        let pid = self.cluster.pid(leader).ok_or("the leader has no process")?;
        writer.mark();
        let killed = Instant::now();
        self.cluster.kill(leader)?;
        self.say(&format!("Killed the leader, broker {leader} (pid {pid})."), &format!("kill -9 {pid}"));
        let topic = self.wait_for(
            &mut client,
            |topic| {
                let partition = &topic.partitions[0];
                partition.leader >= 0 && partition.leader != leader && !partition.isr.contains(&leader)
            },
            "another broker leads",
        )?;
        let took = seconds(killed.elapsed());
        let partition = &topic.partitions[0];
        self.say(
            &format!(
                "Broker {} is the new leader, and the ISR is {}. The client saw this {took} after the kill.",
                partition.leader,
                ids(&partition.isr)
            ),
            &format!("zwirn topics --bootstrap-server $B --describe --topic {TOPIC}"),
        );
        std::thread::sleep(WRITE_TIME);
        let written = writer.stop()?;
        self.say(
            &format!(
                "The producer kept writing: {} records were acknowledged and {} failed. Its longest pause was {}.",
                written.acked.len(),
                written.failed,
                seconds(written.longest_since_mark)
            ),
            "",
        );
        self.verify(&written)?;
        self.bring_back(&mut client, leader)
    }

    fn verify(&mut self, written: &writer::WriteReport) -> Result<(), String> {
        let expected = written.acked.len() + 1;
        let values = self.read_all(expected)?;
        let summary = checks::acknowledged_are_there(&written.acked, &values[1..])?;
        self.say(
            &format!("Read back: {summary}"),
            &format!("zwirn console-consumer --bootstrap-server $B --topic {TOPIC} --from-beginning --timeout-ms 2000 | wc -l"),
        );
        Ok(())
    }

    fn bring_back(&mut self, client: &mut Client, dead: i32) -> Result<(), String> {
        let begun = Instant::now();
        self.cluster.start(dead)?;
        let topic =
            self.wait_for(client, |topic| topic.partitions[0].isr.len() == 3, "all replicas are in sync again")?;
        let took = seconds(begun.elapsed());
        self.say(
            &format!("Broker {dead} restarted and caught up in {took}. The ISR is {}.", ids(&topic.partitions[0].isr)),
            &format!("zwirn server {}", self.cluster.config_path(dead).display()),
        );
        self.wait_for_equal_logs()?;
        let bytes = self.segment_bytes();
        self.say(&format!("The three replicas are byte-identical again ({bytes} bytes)."), "");
        Ok(())
    }

    fn finish(&mut self, keep: bool) -> Result<(), String> {
        let pids: Vec<String> =
            (1..=BROKERS).filter_map(|id| self.cluster.pid(id)).map(|pid| pid.to_string()).collect();
        let pids = pids.join(" ");
        let dir = self.cluster.dir.display().to_string();
        if keep {
            say!("\nThe cluster keeps running at {}", self.cluster.bootstrap());
            self.cluster.nodes.iter().for_each(|node| say!("Web page: {}", node.page()));
            say!("To stop it: kill {pids}; then: rm -r {dir}");
            return Ok(());
        }
        self.cluster.stop_all(STEP_TIMEOUT)?;
        self.say("All three brokers stopped cleanly.", &format!("kill {pids}"));
        std::fs::remove_dir_all(&self.cluster.dir).map_err(|error| format!("{dir} cannot be removed: {error}"))?;
        self.say("Removed their directory.", &format!("rm -r {dir}"));
        say!("\nAll checks passed in {}.", seconds(self.begun.elapsed()));
        Ok(())
    }
}
