//! The benchmark workloads and Zwirn's goals for them.

use std::time::{Duration, Instant};

use acceptance::cluster::Cluster;
use acceptance::env::{Side, expect, wait_until};

use super::super::figures::Figure as LoadFigure;
use super::super::warm_up::WarmUp;
use super::super::{forget, start_node};
use super::Scale;
use super::subject::Subject;

pub struct Workload {
    pub name: &'static str,
    /// The description on the page.
    pub what: &'static str,
    pub figures: &'static [Figure],
    /// The rate in MB/s. It is lowered for all sides if Apache Kafka cannot sustain it.
    pub rate: Option<u32>,
    kind: Kind,
}

enum Kind {
    /// The arguments of `load produce`. The floor runs this workload too.
    Load(&'static str),
    /// Like `Load`, on one topic of this many partitions that all windows share. Creating it takes longer than a window.
    SharedTopic(u32, &'static str),
    /// Like `Load`, once per codec. The floor is left out because it does not decompress batches.
    Codecs(&'static str),
    Cold,
    Partitions,
}

/// A row of the table.
pub struct Figure {
    pub what: &'static str,
    pub unit: &'static str,
    pub is_more_better: bool,
    /// The largest factor by which the floor may beat Zwirn.
    pub goal_floor: Option<f64>,
}

const fn less(what: &'static str, unit: &'static str, floor: Option<f64>) -> Figure {
    Figure { what, unit, is_more_better: false, goal_floor: floor }
}

const fn more(what: &'static str, unit: &'static str, floor: Option<f64>) -> Figure {
    Figure { what, unit, is_more_better: true, goal_floor: floor }
}

const CPU: &str = "CPU of all nodes";
const ACK_P99: &str = "acknowledged p99";
const COLD_PRODUCERS: &str = "--partitions 3 --connections 3 --batch 10000 --rate 10";
const CODECS: [&str; 4] = ["lz4", "zstd", "snappy", "gzip"];

pub const WORKLOADS: &[Workload] = &[
    Workload {
        name: "steady",
        what: "RF=3, acks=all, 1 KB records in batches of 64 KiB, 50 MB/s to 6 partitions",
        figures: &[less(CPU, "s/GB", Some(1.2)), less(ACK_P99, "ms", None)],
        rate: Some(50),
        kind: Kind::Load("--partitions 6 --connections 6 --batch 65536"),
    },
    Workload {
        name: "linger",
        what: "RF=3, acks=all, 20,000 records/s to 3 partitions, in the batches that linger.ms=5 makes of them",
        figures: &[less(CPU, "s/GB", Some(1.35)), less(ACK_P99, "ms", None)],
        rate: Some(20),
        kind: Kind::Load("--partitions 3 --connections 3 --batch 34000"),
    },
    Workload {
        name: "top",
        what: "RF=3, acks=all, batches of 64 KiB to 6 partitions over 12 connections, as fast as they are answered",
        figures: &[more("produced", "MB/s", Some(1.18)), less(CPU, "s/GB", None)],
        rate: None,
        kind: Kind::Load("--partitions 6 --connections 12 --batch 65536"),
    },
    Workload {
        name: "unreplicated",
        what: "RF=1, acks=1, batches of 64 KiB to 6 partitions over 12 connections, as fast as they are answered",
        figures: &[more("produced in a second of CPU", "MB", Some(1.0 / 0.7))],
        rate: None,
        kind: Kind::Load("--partitions 6 --connections 12 --batch 65536 --replicas 1 --acks 1"),
    },
    Workload {
        name: "readers",
        what: "as steady with 25 MB/s, and 8 consumers that each read everything as it comes",
        figures: &[less(CPU, "s/GB delivered", Some(1.25))],
        rate: Some(25),
        kind: Kind::Load("--partitions 6 --connections 6 --batch 65536 --readers 8"),
    },
    Workload {
        name: "codecs",
        what: "as steady with 25 MB/s of compressed JSON; GB are those before compression",
        figures: &[
            less("lz4: CPU of all nodes", "s/GB", None),
            less("zstd: CPU of all nodes", "s/GB", None),
            less("snappy: CPU of all nodes", "s/GB", None),
            less("gzip: CPU of all nodes", "s/GB", None),
        ],
        rate: Some(25),
        kind: Kind::Codecs("--partitions 6 --connections 6 --batch 65536"),
    },
    Workload {
        name: "cold",
        what: "RF=3, acks=all, 1,000 batches of 10 KB a second, while a consumer reads what is on disk and not in memory",
        figures: &[
            less("acknowledged p99 without a consumer", "ms", None),
            less("acknowledged p99 with a cold consumer", "ms", None),
            more("read from disk", "MB/s", None),
        ],
        rate: None,
        kind: Kind::Cold,
    },
    Workload {
        name: "single",
        what: "RF=3, acks=all, one record of 1 KB a request, 4,000 requests/s to 1,000 partitions over 50 connections",
        figures: &[less(CPU, "us/request", Some(1.5)), less(ACK_P99, "ms", None)],
        rate: Some(4),
        kind: Kind::SharedTopic(1_000, "--connections 50 --batch 1000"),
    },
    Workload {
        name: "partitions",
        what: "10,000 partitions (1,000 with --quick) with three replicas each, at rest; then a node is killed, and started once it has left the ISRs",
        figures: &[
            less("CPU of a node at rest", "% of a core", None),
            less("memory of the largest node", "MB", None),
            less("from the start to the last replica in sync", "s", None),
        ],
        rate: None,
        kind: Kind::Partitions,
    },
];

impl Workload {
    pub fn has_floor(&self) -> bool {
        matches!(self.kind, Kind::Load(_) | Kind::SharedTopic(..))
    }

    /// Whether a round leaves its cluster idle, so that the clusters can take turns.
    pub fn is_interleaved(&self) -> bool {
        matches!(self.kind, Kind::Load(_) | Kind::SharedTopic(..) | Kind::Codecs(_))
    }

    /// The arguments of each `load produce` that the workload measures.
    fn loads(&self, rate: Option<u32>) -> Vec<String> {
        let at_rate = rate.map_or_else(String::new, |rate| format!(" --rate {rate}"));
        match self.kind {
            Kind::Load(line) => vec![format!("{line}{at_rate} --topic {}", self.name)],
            Kind::SharedTopic(count, line) => {
                vec![format!("{line}{at_rate} --partitions {count} --topic {}", self.name)]
            }
            Kind::Codecs(line) => CODECS.map(|codec| format!("{line}{at_rate} --codec {codec} --topic {codec}")).into(),
            Kind::Cold => vec![format!("{COLD_PRODUCERS} --topic quiet")],
            Kind::Partitions => Vec::new(),
        }
    }

    pub fn create_topic(&self, subject: &Subject<'_>) -> Result<(), String> {
        let Kind::SharedTopic(count, _) = self.kind else { return Ok(()) };
        subject.topics(&format!("--create --topic {} --partitions {count}", self.name))
    }

    pub fn delete_topic(&self, subject: &mut Subject<'_>) -> Result<(), String> {
        let Kind::SharedTopic(..) = self.kind else { return Ok(()) };
        subject.topics(&format!("--delete --topic {}", self.name))?;
        subject.settle()
    }

    /// Apache Kafka runs each load until its cost is stable. Native nodes run it once and have no report.
    pub fn warm_up(&self, subject: &mut Subject<'_>, scale: &Scale, rate: Option<u32>) -> Result<Vec<WarmUp>, String> {
        let mut reports = Vec::new();
        for line in self.loads(rate) {
            let side = subject.side;
            let mut window = || LoadFigure::find(&subject.load("produce", &line, scale.seconds)?, CPU, "s/GB");
            match side {
                Side::Kafka => reports.push(WarmUp::run(scale.jvm_warm_up, scale.seconds, window)?),
                Side::Zwirn => _ = window()?,
            }
        }
        Ok(reports)
    }

    /// Returns the figures of each round of a workload that is not interleaved.
    pub fn run_all_rounds(&self, subject: &mut Subject<'_>, scale: &Scale) -> Result<Vec<Vec<f64>>, String> {
        if matches!(self.kind, Kind::Cold) { cold(subject, scale) } else { partitions(subject, scale) }
    }

    /// Returns the figures of an interleaved workload, with `None` where the nodes could not sustain the rate.
    pub fn run_round(
        &self,
        subject: &mut Subject<'_>,
        scale: &Scale,
        rate: Option<u32>,
    ) -> Result<Vec<Option<f64>>, String> {
        let figures: Vec<(&str, &str)> = match self.kind {
            Kind::Codecs(_) => vec![(CPU, "s/GB")],
            _ => self.figures.iter().map(|figure| (figure.what, figure.unit)).collect(),
        };
        let mut values = Vec::new();
        for line in self.loads(rate) {
            let said = subject.load("produce", &line, scale.seconds)?;
            let has_kept_up = LoadFigure::find(&said, "produced", "MB/s")? >= f64::from(rate.unwrap_or(0)) * 0.95;
            for (what, unit) in &figures {
                values.push(has_kept_up.then_some(LoadFigure::find(&said, what, unit)?));
            }
        }
        Ok(values)
    }
}

fn cold(subject: &mut Subject<'_>, scale: &Scale) -> Result<Vec<Vec<f64>>, String> {
    let fill = format!("--topic cold --partitions 3 --connections 6 --batch 65536 --fill {}", scale.cold_mb);
    subject.load("produce", &format!("{fill} --replicas 1 --acks 1"), 600)?;
    let mut rounds = Vec::new();
    for _ in 0..scale.rounds {
        forget(subject.cluster()?, "cold")?;
        let quiet = subject.load("produce", &format!("{COLD_PRODUCERS} --topic quiet"), scale.seconds)?;
        let read = subject.load("produce", &format!("{COLD_PRODUCERS} --topic beside --behind cold"), scale.seconds)?;
        rounds.push(vec![
            LoadFigure::find(&quiet, ACK_P99, "ms")?,
            LoadFigure::find(&read, ACK_P99, "ms")?,
            LoadFigure::find(&read, "delivered", "MB/s")?,
        ]);
    }
    subject.topics("--delete --topic cold")?;
    subject.settle()?;
    Ok(rounds)
}

fn partitions(subject: &mut Subject<'_>, scale: &Scale) -> Result<Vec<Vec<f64>>, String> {
    const LIMIT: Duration = Duration::from_secs(300);
    // Kafka's controller accepts at most 10,000 records at once.
    let topics: Vec<String> = (0..10).map(|i| format!("many-{i}")).collect();
    for topic in &topics {
        subject.topics(&format!("--create --topic {topic} --partitions {}", (scale.partitions / 10).max(1)))?;
    }
    let (env, side) = (subject.env, subject.side);
    let cluster = subject.cluster()?;
    let in_sync =
        |cluster: &Cluster| topics.iter().try_for_each(|topic| cluster.wait_for_isr(topic, 3, LIMIT).map(drop));
    in_sync(cluster)?;
    // A JVM goes on compiling the code that created the partitions.
    std::thread::sleep(Duration::from_secs(if side == Side::Kafka { scale.jvm_warm_up.max_seconds } else { 3 }));
    let cpu = |cluster: &Cluster| -> Result<f64, String> {
        let all: Option<f64> = (1..=3).map(|id| cluster.cpu_seconds(id)).sum();
        all.ok_or_else(|| "a node has ended".to_owned())
    };
    let mut rounds = Vec::new();
    for _ in 0..scale.rounds {
        let (start, before) = (Instant::now(), cpu(cluster)?);
        std::thread::sleep(Duration::from_secs(scale.seconds.max(5)));
        let at_rest = (cpu(cluster)? - before) / 3.0 / start.elapsed().as_secs_f64() * 100.0;
        rounds.push(vec![at_rest, (1..=3).filter_map(|id| cluster.resident_mb(id)).max().unwrap_or(0) as f64]);
    }
    // The restarts come last, because each leaves a cold JVM behind.
    for (figures, victim) in rounds.iter_mut().zip((1..=3).cycle()) {
        cluster.kill(victim)?;
        wait_until(LIMIT, "smaller ISRs", || {
            let is_in =
                |topic: &String| Ok(cluster.metadata(topic)?.partitions.iter().any(|p| p.isr.contains(&victim)));
            let left = topics.iter().map(is_in).collect::<Result<Vec<bool>, String>>()?;
            expect(!left.contains(&true), || "the killed node is still in an ISR".to_owned())
        })?;
        let start = Instant::now();
        start_node(cluster, env, side, victim)?;
        in_sync(cluster)?;
        figures.push(start.elapsed().as_secs_f64());
    }
    Ok(rounds)
}
