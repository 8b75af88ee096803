//! The part `queue`: the share consumers of all clients read one topic at the same time, each client in its own group,
//! while every node is killed once. A [`QueueLedger`] judges each group.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::install::Installed;
use super::queue_ledger::{Position, QueueLedger};
use super::run::{Report, Run, tail};
use crate::env::{expect, wait_until};
use crate::process::Running;

const TOPIC: &str = "queue";
const PARTITIONS: u32 = 3;
/// The consumers with even numbers acknowledge explicitly.
const CONSUMERS: usize = 4;
/// Each kill may cost a record a delivery. A lock ends the delivery whose acknowledgement has failed.
const GROUP_CONFIG: &str =
    "share.auto.offset.reset=earliest,share.delivery.count.limit=10,share.record.lock.duration.ms=15000";
/// No node is killed before every client has received this many records.
const FIRST_RECORDS: u32 = 30;
const PATIENCE: Duration = Duration::from_secs(90);

/// The running consumers of one client.
struct Consumers {
    group: String,
    child: Running,
    reader: JoinHandle<()>,
    log: Arc<Mutex<EventLog>>,
    errors: PathBuf,
}

#[derive(Default)]
struct EventLog {
    ledger: QueueLedger,
    /// The times of the confirmed acknowledgements.
    confirmations: Vec<Instant>,
}

impl Consumers {
    fn log(&self) -> MutexGuard<'_, EventLog> {
        self.log.lock().expect("no panic while it is held")
    }

    /// Waits until `ask` succeeds or the program has ended.
    fn wait(&mut self, what: &str, mut ask: impl FnMut(&Self) -> Result<(), String>) -> Result<(), String> {
        wait_until(PATIENCE, what, || if matches!(self.child.0.try_wait(), Ok(None)) { ask(self) } else { Ok(()) })
            .map(drop)
    }
}

fn wait_for_exit(program: &mut Running) -> Result<(), String> {
    let mut status = None;
    wait_until(PATIENCE, "the end of the program", || {
        status = program.0.try_wait().map_err(|e| e.to_string())?;
        expect(status.is_some(), || "it is still running".to_owned())
    })?;
    expect(status.is_some_and(|status| status.success()), || format!("the program ended with {status:?}"))
}

impl Run<'_> {
    /// Returns the result of each client, in the order of `programs`.
    pub fn play_queue(&mut self, programs: &[(&str, &Installed)]) -> Result<Vec<Result<Report, String>>, String> {
        self.cluster.create_topic(self.env, TOPIC, PARTITIONS, &["--config", "min.insync.replicas=2"])?;
        let mut clients: Vec<Consumers> =
            programs.iter().map(|(name, installed)| self.start_consumers(name, installed)).collect::<Result<_, _>>()?;
        self.produce(FIRST_RECORDS, None)?;
        let produced = self.read_topic(FIRST_RECORDS)?;
        for client in &mut clients {
            // A client that fails here fails again when it is judged.
            let _ = client.wait("the first records", |client| {
                expect(client.log().ledger.first_unprocessed(&produced).is_none(), String::new)
            });
        }
        let began = Instant::now();
        for node in 1..=3 {
            self.produce(self.size.records(), Some(node))?;
        }
        let produced = self.read_topic(FIRST_RECORDS + 3 * self.size.records())?;
        Ok(clients.into_iter().map(|client| self.judge(client, &produced, began)).collect())
    }

    fn start_consumers(&self, name: &str, installed: &Installed) -> Result<Consumers, String> {
        let (group, servers) = (format!("{name}-queue"), self.cluster.bootstrap());
        let change =
            format!("configs --bootstrap-server {servers} --alter --group {group} --add-config {GROUP_CONFIG}");
        self.env.line(&change)?.good()?;
        let args = format!("bootstrap={servers} topic={TOPIC} group={group} consumers={CONSUMERS}");
        let mut command = installed.command(&args.split(' ').map(str::to_owned).collect::<Vec<_>>());
        command.stdin(Stdio::piped());
        let (log, errors) = (Arc::new(Mutex::new(EventLog::default())), self.cluster.dir.join(format!("{group}.err")));
        let sink = Arc::clone(&log);
        let (child, reader) = Running::heard(command, &errors, move |line| {
            let mut log = sink.lock().expect("no panic while it is held");
            log.confirmations.extend(line.starts_with("confirmed").then(Instant::now));
            log.ledger.add(&line);
        })?;
        Ok(Consumers { group, child, reader, log, errors })
    }

    /// Writes `count` records at the run's rate, and kills and restarts the `victim` meanwhile.
    fn produce(&mut self, count: u32, victim: Option<i32>) -> Result<(), String> {
        let line = format!(
            "console-producer --bootstrap-server {} --topic {TOPIC} --reader-property parse.key=true \
             --command-property retries=1000000 --command-property linger.ms=5",
            self.cluster.bootstrap()
        );
        let mut command = Command::new(&self.env.binary);
        command.args(line.split(' ')).stdin(Stdio::piped());
        let (mut producer, _) = Running::heard(command, &self.cluster.dir.join("queue-producer.err"), drop)?;
        let mut input = producer.0.stdin.take().expect("piped");
        for number in 0..count {
            match victim {
                Some(node) if number == count / 3 => self.cluster.kill(node)?,
                Some(node) if number == count * 2 / 3 => self.start_node(node)?,
                _ => {}
            }
            writeln!(input, "{}\t{}.{number}", number % 10, victim.unwrap_or(0))
                .map_err(|e| format!("the producer: {e}"))?;
            std::thread::sleep(Duration::from_secs(1) / self.size.rate());
        }
        drop(input);
        wait_for_exit(&mut producer)?;
        wait_until(PATIENCE, "replicas in sync again", || self.is_whole(TOPIC)).map(drop)
    }

    /// Reads the topic without a share group.
    fn read_topic(&self, count: u32) -> Result<BTreeMap<Position, String>, String> {
        let line = format!(
            "console-consumer --bootstrap-server {} --topic {TOPIC} --from-beginning --max-messages {count} \
             --formatter-property print.partition=true --formatter-property print.offset=true",
            self.cluster.bootstrap()
        );
        let record = |line: &str| {
            let (partition, rest) = line.strip_prefix("Partition:")?.split_once("\tOffset:")?;
            let (offset, value) = rest.split_once('\t')?;
            Some(((partition.parse().ok()?, offset.parse().ok()?), value.to_owned()))
        };
        let records: BTreeMap<_, _> = self.env.line(&line)?.good()?.stdout.lines().filter_map(record).collect();
        expect(records.len() == count as usize, || format!("the topic has {} of {count} records", records.len()))?;
        Ok(records)
    }

    fn judge(
        &self,
        mut client: Consumers,
        produced: &BTreeMap<Position, String>,
        began: Instant,
    ) -> Result<Report, String> {
        let servers = self.cluster.bootstrap();
        let drained = client.wait("the end of the queue", |client| {
            let missing = client.log().ledger.first_unprocessed(produced);
            expect(missing.is_none(), || format!("no consumer has accepted or rejected the record {missing:?}"))?;
            // The lag comes from the share coordinator, so it shows that the acknowledgements are stored.
            let line = format!("share-groups --bootstrap-server {servers} --describe --group {}", client.group);
            let table = self.env.line(&line)?.stdout;
            expect(table.lines().filter(|row| row.ends_with(" 0")).count() == PARTITIONS as usize, || table)
        });
        drop(client.child.0.stdin.take());
        let failed = |why: String| format!("{why}\n  {}", tail(&client.errors));
        drained.map_err(failed)?;
        wait_for_exit(&mut client.child).map_err(failed)?;
        let _ = client.reader.join();
        let EventLog { ledger, confirmations } = &*client.log.lock().expect("no panic while it is held");
        ledger.check(produced).map_err(failed)?;
        let working = ledger.working_consumers();
        expect(working.len() == CONSUMERS, || format!("only the consumers {working:?} acknowledged records"))?;
        let pauses = confirmations.windows(2).filter(|pair| pair[0] >= began).map(|pair| pair[1] - pair[0]);
        Ok(Report {
            version: ledger.version.clone(),
            records: produced.len() as u64,
            silence: pauses.max().unwrap_or_default(),
            checked: format!("queue ({} deliveries)", ledger.deliveries),
            left_out: Vec::new(),
        })
    }
}
