//! The stored results. A run replaces its own workloads or columns and keeps the others, unless those are from another machine
//! or build.

use std::io::ErrorKind;
use std::path::Path;
use std::process::Command;

use acceptance::process;
use serde_json::{Value, json};

use super::rounded;
use super::table::{Column, Table};
use crate::bench::median_of;
use crate::bench::workloads::{Figure, Peer, WORKLOADS, Workload};

/// The section `workloads`, and one section for each table.
pub struct Results(Value);

/// The circumstances of a measurement.
#[derive(Clone)]
pub struct Run {
    pub command: String,
    pub date: String,
    pub build: String,
    pub machine: String,
}

/// The ratio of two medians, with the extreme ratios of any two rounds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Ratio {
    pub median: f64,
    pub min: f64,
    pub max: f64,
}

impl Run {
    /// Describes a run that begins now, so that later edits and commits do not change its build. `args` follow `bench`.
    pub fn begin(args: &[&str]) -> Result<Run, String> {
        let mut date = Command::new("date");
        date.arg("+%Y-%m-%d");
        Ok(Run {
            command: [&["cargo xtask bench"], args].concat().join(" "),
            date: process::output(date)?.trim().to_owned(),
            build: this_build()?,
            machine: this_machine()?,
        })
    }

    /// `entry` is a workload or a column of the section.
    fn stored(section: &Value, entry: &Value) -> Option<Run> {
        let text = |value: &Value| value.as_str().map(str::to_owned);
        let (command, date) = (text(&entry["command"])?, text(&entry["date"])?);
        Some(Run { command, date, build: text(&section["build"])?, machine: text(&section["machine"])? })
    }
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

/// Names the last commit that changed the binary's sources. A binary from elsewhere has only its checksum.
fn this_build() -> Result<String, String> {
    if let Some(binary) = std::env::var_os("ZWIRN_BINARY") {
        let mut cksum = Command::new("cksum");
        cksum.arg(binary);
        let output = process::output(cksum)?;
        return Ok(format!("a binary whose `cksum` is {}", output.split(' ').next().unwrap_or_default()));
    }
    let git = |args: &[&str]| {
        let mut git = Command::new("git");
        git.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/..")).args(args).args(["--", "crates", "Cargo.*"]);
        process::output(git).map(|text| text.trim().to_owned())
    };
    let (commit, changes) = (git(&["log", "-1", "--format=%h", "--abbrev=8"]), git(&["status", "--porcelain"]));
    Ok(match (commit, changes) {
        (Ok(commit), Ok(changes)) if changes.is_empty() => format!("commit {commit}"),
        (Ok(commit), Ok(_)) => format!("commit {commit} with local changes"),
        _ => "unknown sources".to_owned(),
    })
}

impl Results {
    /// A missing file has no results. An unreadable one is an error, because the next save would replace it.
    pub fn read(path: &Path) -> Result<Results, String> {
        let text = match std::fs::read_to_string(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => "{}".to_owned(),
            text => text.map_err(|e| format!("{}: {e}", path.display()))?,
        };
        let sections = serde_json::from_str(&text).map_err(|e| format!("{}: {e}", path.display()))?;
        Ok(Results(Value::Object(sections)))
    }

    pub fn to_json(&self) -> String {
        format!("{}\n", pretty(&self.0, ""))
    }

    /// Prepares a section for new figures. It loses those of another machine or build, which cannot be compared with them.
    fn open_section(&mut self, name: &str, run: &Run) -> &mut Value {
        let section = &mut self.0[name];
        if section["machine"] != run.machine || section["build"] != run.build {
            *section = json!({ "machine": run.machine, "build": run.build });
        }
        section
    }

    /// Replaces the stored columns that have the same heads, and appends the others.
    pub fn set_table(&mut self, table: &Table, run: &Run) {
        let stored = &mut self.open_section(&table.name, run)["columns"];
        for column in table.columns() {
            let mut entry = column.to_json();
            (entry["command"], entry["date"]) = (json!(run.command), json!(run.date));
            match stored.as_array_mut().into_iter().flatten().find(|old| old["head"] == column.head) {
                Some(old) => *old = entry,
                None => push(stored, entry),
            }
        }
    }

    fn columns(&self, table: &str) -> impl Iterator<Item = &Value> {
        self.0[table]["columns"].as_array().into_iter().flatten()
    }

    pub fn table(&self, name: &str) -> Option<Table> {
        let columns: Vec<Column> = self.columns(name).filter_map(Column::from_json).collect();
        (!columns.is_empty()).then(|| Table::of(name, columns))
    }

    /// Returns the run behind each workload and behind each column of these tables.
    pub fn runs(&self, tables: &[&str]) -> Vec<Run> {
        let columns = tables.iter().flat_map(|name| self.columns(name).map(|column| (&self.0[*name], column)));
        let workloads = WORKLOADS.iter().map(|workload| (&self.0["workloads"], &self.0["workloads"][workload.name]));
        workloads.chain(columns).filter_map(|(section, entry)| Run::stored(section, entry)).collect()
    }

    /// Discards the earlier results of the workload.
    pub fn begin(&mut self, workload: &Workload, run: &Run) {
        self.open_section("workloads", run)[workload.name] =
            json!({ "command": run.command, "date": run.date, "figures": {} });
    }

    /// Returns the rate in MB/s at which all sides run the workload.
    pub fn rate(&self, workload: &str) -> Option<u32> {
        self.0["workloads"][workload]["rate"].as_u64().and_then(|rate| rate.try_into().ok())
    }

    pub fn set_rate(&mut self, workload: &str, rate: Option<u32>) {
        self.0["workloads"][workload]["rate"] = json!(rate);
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

    /// Returns one value per round, or `None` for a round in which the peer could not sustain the rate.
    fn values(&self, workload: &str, figure: &Figure, peer: Peer) -> Vec<Option<f64>> {
        let values = self.0["workloads"][workload]["figures"][figure.what][peer.name()].as_array();
        values.into_iter().flatten().map(Value::as_f64).collect()
    }

    pub fn median(&self, workload: &str, figure: &Figure, peer: Peer) -> Option<f64> {
        median_of(self.values(workload, figure, peer).into_iter().flatten().collect())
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

fn spread(mut ratios: Vec<f64>) -> Option<Ratio> {
    ratios.sort_by(f64::total_cmp);
    let median = *ratios.get(ratios.len() / 2)?;
    Some(Ratio { median, min: *ratios.first()?, max: *ratios.last()? })
}

/// Indents like `serde_json`, but keeps a figure's samples on one line.
fn pretty(value: &Value, indent: &str) -> String {
    let inner = format!("{indent}  ");
    let lines = |items: Vec<String>| format!("\n{inner}{}\n{indent}", items.join(&format!(",\n{inner}")));
    match value {
        Value::Object(fields) if !fields.is_empty() => {
            let field = |(name, value): (&String, &Value)| format!("{}: {}", json!(name), pretty(value, &inner));
            format!("{{{}}}", lines(fields.iter().map(field).collect()))
        }
        Value::Array(items) if items.first().is_some_and(|item| item.is_object() || item.is_array()) => {
            format!("[{}]", lines(items.iter().map(|item| pretty(item, &inner)).collect()))
        }
        _ => value.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::figures::Figure;

    fn store(results: &mut Results, build: &str, head: &str, value: f64) -> String {
        let (mut table, text) = (Table::new("test"), String::new);
        table.add(head, [Figure::less("wait", "ms", value)]);
        results.set_table(&table, &Run { command: text(), date: text(), build: build.to_owned(), machine: text() });
        *results = Results(serde_json::from_str(&results.to_json()).unwrap());
        let page = results.table("test").unwrap().to_markdown();
        page.lines().step_by(2).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn a_table_never_mixes_two_builds() {
        let mut results = Results(json!({}));
        store(&mut results, "old", "kafka", 9.0);
        assert_eq!(store(&mut results, "old", "zwirn", 2.0), "|  | kafka | zwirn | | wait, ms | 9 | 2 |");
        assert_eq!(store(&mut results, "old", "kafka", 8.0), "|  | kafka | zwirn | | wait, ms | 8 | 2 |");
        assert_eq!(store(&mut results, "new", "zwirn", 1.0), "|  | zwirn | | wait, ms | 1 |");
    }
}
