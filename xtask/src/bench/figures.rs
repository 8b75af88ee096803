//! Runs `load` and parses its figures.

use std::path::{Path, PathBuf};
use std::process::Command;

use acceptance::cluster::Cluster;
use acceptance::process::{cargo, target_dir};

use super::PROFILE;

pub struct Figure {
    pub name: String,
    pub unit: String,
    pub is_more_better: bool,
    pub value: f64,
}

impl Figure {
    /// Returns a figure for which a smaller value is better.
    pub fn less(name: &str, unit: &str, value: f64) -> Figure {
        Figure { name: name.to_owned(), unit: unit.to_owned(), is_more_better: false, value }
    }

    /// Returns a figure for which a larger value is better.
    pub fn more(name: &str, unit: &str, value: f64) -> Figure {
        Figure { is_more_better: true, ..Figure::less(name, unit, value) }
    }

    /// Parses a tab-separated line of `load`: name, unit, better direction and value.
    pub fn parse(line: &str) -> Result<Figure, String> {
        let figure = match line.split('\t').collect::<Vec<_>>()[..] {
            [name, unit, "less", value] => value.parse().ok().map(|value| Figure::less(name, unit, value)),
            [name, unit, "more", value] => value.parse().ok().map(|value| Figure::more(name, unit, value)),
            _ => None,
        };
        figure.ok_or_else(|| format!("load printed: {line}"))
    }

    pub fn parse_all(output: &str) -> Result<Vec<Figure>, String> {
        output.lines().map(Figure::parse).collect()
    }

    /// Returns one value from the output of `load`.
    pub fn find(output: &str, name: &str, unit: &str) -> Result<f64, String> {
        let found = Figure::parse_all(output)?.into_iter().find(|figure| figure.name == name && figure.unit == unit);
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
