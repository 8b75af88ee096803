//! The benchmark results, stored as JSON. A run replaces the results of its own workloads and keeps the others.

use std::path::Path;
use std::process::Command;

use acceptance::process;
use serde_json::{Map, Value, json};

use super::super::cores::CoresSample;
use super::super::threads::SharingSample;
use super::super::tls_cost::TlsCost;
use super::super::{failover, figures as scale};
use super::subject::Peer;
use super::workloads::{Figure, Workload};

/// The sections of the page. Each names the machine and the commit that it has measured.
pub struct Results(Value);

/// The cost of a broker's kills for one client.
pub struct CostRow<'a> {
    pub what: &'a str,
    pub client: &'a str,
    pub kafka: Option<Kills>,
    pub zwirn: Option<Kills>,
}

pub struct Kills {
    pub median_ms: u64,
    pub worst_ms: u64,
    pub count: usize,
}

impl Kills {
    fn kept(costs: &Value) -> Option<Kills> {
        Kills::of(costs.as_array()?.iter().filter_map(Value::as_u64).collect())
    }

    pub fn of(mut costs: Vec<u64>) -> Option<Kills> {
        costs.sort();
        Some(Kills { median_ms: *costs.get(costs.len() / 2)?, worst_ms: *costs.last()?, count: costs.len() })
    }
}

/// The ratio of two medians, with the extreme ratios of any two rounds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Ratio {
    pub median: f64,
    pub min: f64,
    pub max: f64,
}

/// Describes the machine that runs the benchmark.
fn this_machine() -> Result<String, String> {
    let read = |path: &str| std::fs::read_to_string(path).map_err(|e| format!("{path}: {e}"));
    let (cpus, memory) = (read("/proc/cpuinfo")?, read("/proc/meminfo")?);
    let field = |text: &str, name: &str| {
        let line = text.lines().find(|line| line.starts_with(name));
        line.and_then(|line| line.split_once(':')).map_or("?".to_owned(), |(_, value)| value.trim().to_owned())
    };
    let kb: f64 = field(&memory, "MemTotal").trim_end_matches(" kB").parse().unwrap_or(0.0);
    Ok(format!(
        "{} cores of {} with {:.0} GB of memory, Linux {}",
        cpus.lines().filter(|line| line.starts_with("processor")).count(),
        field(&cpus, "model name"),
        kb * 1024.0 / 1e9,
        read("/proc/sys/kernel/osrelease")?.trim(),
    ))
}

/// Names the last commit that changed the binary's sources.
fn this_build() -> Result<String, String> {
    let git = |args: &[&str]| {
        let mut git = Command::new("git");
        git.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/..")).args(args).args(["--", "crates", "Cargo.*"]);
        process::output(git).map(|text| text.trim().to_owned())
    };
    Ok(match (std::env::var_os("ZWIRN_BINARY"), git(&["log", "-1", "--format=%h", "--abbrev=8"])) {
        (None, Ok(commit)) if git(&["status", "--porcelain"])?.is_empty() => format!("commit {commit}"),
        (None, Ok(commit)) => format!("commit {commit} with local changes"),
        _ => "unknown sources".to_owned(),
    })
}

impl Results {
    pub fn read(dir: &Path) -> Results {
        let text = std::fs::read_to_string(dir.join("benchmarks.json")).unwrap_or_default();
        Results(serde_json::from_str(&text).unwrap_or_else(|_| json!({})))
    }

    /// Prepares a section for new figures. It loses those of another machine or build, which cannot be compared with them.
    fn open_section(&mut self, section: &str) -> Result<(), String> {
        let (machine, build) = (this_machine()?, this_build()?);
        if self.0[section]["machine"] != machine || self.0[section]["build"] != build {
            self.0[section] = json!({ "machine": machine, "build": build });
        }
        Ok(())
    }

    /// Discards the earlier results of the workload.
    pub fn begin(&mut self, workload: &Workload, command: &str) -> Result<(), String> {
        self.open_section("workloads")?;
        self.0["workloads"][workload.name] = json!({ "command": command, "date": today()?, "figures": {} });
        Ok(())
    }

    /// Returns the rate in MB/s at which all sides run the workload.
    pub fn rate(&self, workload: &str) -> Option<u32> {
        self.0["workloads"][workload]["rate"].as_u64().and_then(|rate| rate.try_into().ok())
    }

    pub fn set_rate(&mut self, workload: &str, rate: Option<u32>) {
        self.0["workloads"][workload]["rate"] = json!(rate);
    }

    pub fn set_costs(&mut self, costs: &[failover::Figure]) -> Result<(), String> {
        self.open_section("failover")?;
        for cost in costs {
            self.0["failover"]["costs_ms"][&cost.what][&cost.client][cost.side.name()] = json!(cost.costs_ms);
        }
        self.0["failover"]["date"] = json!(today()?);
        Ok(())
    }

    /// Stores the results of `bench scale` for this partition count.
    pub fn set_scale(&mut self, partitions: u64, legs: &[(&str, Vec<scale::Figure>)]) -> Result<(), String> {
        self.open_section("scale")?;
        for (side, figures) in legs {
            let figures = figures.iter().map(|f| (format!("{}, {}", f.name, f.unit), rounded(f.value)));
            self.0["scale"]["runs"][format!("{partitions:>7} {side}")] = figures.collect::<Map<_, _>>().into();
        }
        self.0["scale"]["date"] = json!(today()?);
        Ok(())
    }

    pub fn set_cores(&mut self, legs: &[(&str, Vec<CoresSample>)], command: &str) -> Result<(), String> {
        self.open_section("cores")?;
        for (side, sample) in legs.iter().flat_map(|(side, samples)| samples.iter().map(move |sample| (side, sample))) {
            self.0["cores"]["mb_per_s"][side][sample.cores.to_string()] = rounded(sample.mb_per_second);
            self.0["cores"]["client_cores"][side][sample.cores.to_string()] = rounded(sample.client_cores);
        }
        self.0["cores"]["command"] = json!(command);
        self.0["cores"]["date"] = json!(today()?);
        Ok(())
    }

    /// Returns a side's throughput in MB/s on this number of CPUs, and how much of them the clients have used.
    pub fn speed(&self, side: &str, cores: usize) -> Option<(f64, f64)> {
        let figure = |name: &str| self.0["cores"][name][side][cores.to_string()].as_f64();
        figure("mb_per_s").zip(figure("client_cores"))
    }

    /// Returns the command and date of the measurement.
    pub fn cores_source(&self) -> Option<(&str, &str)> {
        self.0["cores"]["command"].as_str().zip(self.0["cores"]["date"].as_str())
    }

    /// `sleeping` has the rates of sleeping appends with one thread and with many.
    pub fn set_threads(&mut self, samples: &[SharingSample], sleeping: [f64; 2], command: &str) -> Result<(), String> {
        self.open_section("threads")?;
        let row = |s: &SharingSample| {
            let figures = [
                s.mb_per_second,
                s.rate_ratio,
                s.efficiency_ratio,
                s.pauses.share,
                s.pauses.work_share,
                s.pauses.per_second,
            ];
            json!([s.name, figures.map(rounded)])
        };
        self.0["threads"]["loads"] = samples.iter().map(row).collect();
        self.0["threads"]["sleeping_appends_per_s"] = sleeping.map(rounded).into();
        (self.0["threads"]["command"], self.0["threads"]["date"]) = (json!(command), json!(today()?));
        Ok(())
    }

    /// Returns the section that [`Results::set_threads`] has written.
    pub fn threads(&self) -> Option<&Value> {
        self.0.get("threads")
    }

    pub fn set_tls(&mut self, cost: &TlsCost) -> Result<(), String> {
        self.open_section("tls")?;
        self.0["tls"]["s_per_gb"] = [cost.plain, cost.encrypted, cost.aes].map(rounded).into();
        self.0["tls"]["date"] = json!(today()?);
        Ok(())
    }

    pub fn tls(&self) -> Option<(TlsCost, &str)> {
        let cost = |at: usize| self.0["tls"]["s_per_gb"][at].as_f64();
        Some((TlsCost { plain: cost(0)?, encrypted: cost(1)?, aes: cost(2)? }, self.0["tls"]["date"].as_str()?))
    }

    pub fn set_sustained(&mut self, column: &str, minutes: u64, figures: &[scale::Figure]) -> Result<(), String> {
        self.open_section("sustained")?;
        let rows = figures.iter().map(|f| (format!("{}, {}", f.name, f.unit), rounded(f.value)));
        let rows = [("`--minutes`".to_owned(), json!(minutes))].into_iter().chain(rows);
        self.0["sustained"]["runs"][column] = rows.collect::<Map<_, _>>().into();
        self.0["sustained"]["date"] = json!(today()?);
        Ok(())
    }

    /// Returns the runs, keyed by their columns' titles, and the date of the latest.
    pub fn sustained(&self) -> Option<(&Map<String, Value>, &str)> {
        Some((self.0["sustained"]["runs"].as_object()?, self.0["sustained"]["date"].as_str()?))
    }

    /// Returns the runs, keyed by partition count and side, and the date of the latest.
    pub fn scale(&self) -> Option<(&Map<String, Value>, &str)> {
        Some((self.0["scale"]["runs"].as_object()?, self.0["scale"]["date"].as_str()?))
    }

    /// Returns a row for each operation and client.
    pub fn costs(&self) -> Vec<CostRow<'_>> {
        let deeds = self.0["failover"]["costs_ms"].as_object().into_iter().flatten();
        let rows = deeds.flat_map(|(what, clients)| {
            let clients = clients.as_object().into_iter().flatten();
            clients.map(|(client, costs)| CostRow {
                what,
                client,
                kafka: Kills::kept(&costs["kafka"]),
                zwirn: Kills::kept(&costs["zwirn"]),
            })
        });
        rows.collect()
    }

    /// Returns the date of the last failover measurement.
    pub fn costs_date(&self) -> Option<&str> {
        self.0["failover"]["date"].as_str()
    }

    pub fn add(&mut self, workload: &str, figure: &Figure, peer: Peer, value: Option<f64>) {
        let values = &mut self.0["workloads"][workload]["figures"][figure.what][peer.name()];
        push(values, value.map_or(Value::Null, rounded));
    }

    pub fn add_warm_up(&mut self, workload: &str, warm_up: String) {
        push(&mut self.0["workloads"][workload]["warm_ups"], json!(warm_up));
    }

    pub fn warm_ups(&self, workload: &str) -> Vec<&str> {
        self.0["workloads"][workload]["warm_ups"].as_array().into_iter().flatten().filter_map(Value::as_str).collect()
    }

    pub fn to_json(&self) -> String {
        format!("{:#}\n", self.0)
    }

    /// Returns the sentences that name a section's machine and build.
    pub fn setup(&self, section: &str) -> String {
        let field = |name: &str| self.0[section][name].as_str();
        let build = field("build").map(|build| format!(" Zwirn was built from {build}."));
        format!("The machine had {}.{}", field("machine").unwrap_or_default(), build.unwrap_or_default())
    }

    /// Returns the command and date of the workload's measurement.
    pub fn source(&self, workload: &str) -> Option<(&str, &str)> {
        let workload = &self.0["workloads"][workload];
        Some((workload["command"].as_str()?, workload["date"].as_str()?))
    }

    /// Returns one value per round, or `None` for a round in which the peer could not sustain the rate.
    fn values(&self, workload: &str, figure: &Figure, peer: Peer) -> Vec<Option<f64>> {
        let values = self.0["workloads"][workload]["figures"][figure.what][peer.name()].as_array();
        values.into_iter().flatten().map(Value::as_f64).collect()
    }

    pub fn median(&self, workload: &str, figure: &Figure, peer: Peer) -> Option<f64> {
        super::super::median_of(self.values(workload, figure, peer).into_iter().flatten().collect())
    }

    pub fn was_too_slow(&self, workload: &str, figure: &Figure, peer: Peer) -> bool {
        self.values(workload, figure, peer).contains(&None)
    }

    /// How many times better one is than the other. There is no ratio if either was too slow in any round.
    pub fn ahead(&self, workload: &str, figure: &Figure, one: Peer, other: Peer) -> Option<Ratio> {
        let rounds = |peer| spread(self.values(workload, figure, peer).into_iter().collect::<Option<_>>()?);
        let (above, below) = if figure.is_more_better { (one, other) } else { (other, one) };
        let (above, below) = (rounds(above)?, rounds(below)?);
        let ratio =
            Ratio { median: above.median / below.median, min: above.min / below.max, max: above.max / below.min };
        ratio.max.is_finite().then_some(ratio)
    }
}

fn push(list: &mut Value, value: Value) {
    match list {
        Value::Array(values) => values.push(value),
        none => *none = json!([value]),
    }
}

fn rounded(value: f64) -> Value {
    json!((value * 1_000.0).round() / 1_000.0)
}

fn today() -> Result<String, String> {
    let mut date = Command::new("date");
    date.arg("+%Y-%m-%d");
    Ok(process::output(date)?.trim().to_owned())
}

fn spread(mut ratios: Vec<f64>) -> Option<Ratio> {
    ratios.sort_by(f64::total_cmp);
    let median = *ratios.get(ratios.len() / 2)?;
    Some(Ratio { median, min: *ratios.first()?, max: *ratios.last()? })
}
