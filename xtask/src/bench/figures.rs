//! Parses the figures of `load` and prints both sides in one table.

use std::path::{Path, PathBuf};
use std::process::Command;

use acceptance::cluster::Cluster;
use acceptance::process::{cargo, target_dir};

use super::{PROFILE, median_of};

pub struct Figure {
    pub name: String,
    pub unit: String,
    pub is_more_better: bool,
    pub value: f64,
}

impl Figure {
    /// Parses a tab-separated line of `load`: name, unit, better direction and value.
    pub fn parse(line: &str) -> Result<Figure, String> {
        let figure = |fields: &[&str]| {
            let [name, unit, better, value] = fields else { return None };
            let is_more_better = ["less", "more"].iter().position(|word| word == better)? == 1;
            let (name, unit) = ((*name).to_owned(), (*unit).to_owned());
            Some(Figure { name, unit, is_more_better, value: value.parse().ok()? })
        };
        figure(&line.split('\t').collect::<Vec<_>>()).ok_or_else(|| format!("load printed: {line}"))
    }

    /// Returns one value from the output of `load`.
    pub fn find(output: &str, name: &str, unit: &str) -> Result<f64, String> {
        let figures = output.lines().map(Figure::parse).collect::<Result<Vec<_>, _>>()?;
        let found = figures.iter().find(|figure| figure.name == name && figure.unit == unit);
        found.map(|figure| figure.value).ok_or_else(|| format!("load did not report {name} in {unit}"))
    }
}

/// Builds the load generators and returns their directory. One build with the broker shares the dependencies.
/// Generators that lie beside `ZWIRN_BINARY` need no build.
pub fn programs(root: &Path) -> Result<PathBuf, String> {
    let beside = std::env::var_os("ZWIRN_BINARY").and_then(|binary| Some(Path::new(&binary).parent()?.to_owned()));
    if let Some(dir) = beside.filter(|dir| ["load", "floor"].iter().all(|name| dir.join(name).exists())) {
        return Ok(dir);
    }
    cargo(root, &["build", "--quiet", "--profile", PROFILE, "-p", "zwirn", "-p", "load", "-p", "floor"])?;
    Ok(target_dir(root).join(PROFILE))
}

pub fn load_program(root: &Path) -> Result<PathBuf, String> {
    Ok(programs(root)?.join("load"))
}

/// Returns a `load` command that targets the cluster's nodes.
pub fn load(program: &Path, what: &str, cluster: &Cluster) -> Command {
    let nodes = cluster.nodes.iter().zip(cluster.pids());
    let nodes: Vec<String> = nodes.map(|(node, pid)| format!("{}=127.0.0.1:{}={pid}", node.id, node.port)).collect();
    let mut command = Command::new(program);
    command.arg(what).args(["--nodes", &nodes.join(",")]);
    command
}

/// Prints the medians over each side's legs. A leg that ended early has fewer figures.
pub fn print_table(legs: &[(&'static str, Vec<Figure>)]) {
    let Some((_, figures)) = legs.iter().max_by_key(|(_, figures)| figures.len()) else { return };
    let all = |broker: &str, name: &str| {
        let its = legs.iter().filter(|(of, _)| *of == broker).flat_map(|(_, figures)| figures);
        median_of(its.filter(|figure| figure.name == name).map(|figure| figure.value).collect())
    };
    println!("\nmedians; ratios say how many times better Zwirn is");
    println!("{:<74} {:>12} {:>12} {:>8}", "", "kafka", "zwirn", "ratio");
    for figure in figures {
        let (kafka, zwirn) = (all("kafka", &figure.name), all("zwirn", &figure.name));
        let shown = |value: Option<f64>| value.map_or_else(|| "-".to_owned(), |value| format!("{value:.1}"));
        let ratio = kafka.zip(zwirn).map(|(kafka, zwirn)| match figure.is_more_better {
            true => zwirn / kafka,
            false => kafka / zwirn,
        });
        // A time too short to measure has no ratio.
        let ratio = ratio.filter(|ratio| ratio.is_finite()).map_or_else(|| "-".to_owned(), |r| format!("{r:.1}x"));
        let name = format!("{}, {}", figure.name, figure.unit);
        println!("{name:<74} {:>12} {:>12} {ratio:>8}", shown(kafka), shown(zwirn));
    }
}
