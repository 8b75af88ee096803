//! Stores the benchmarks' results in `benchmarks.json`, and fills the tables of `benchmarks.md` from them.

mod page;
mod plot;
mod results;
mod table;

use std::path::{Path, PathBuf};

use acceptance::process::target_dir;
use serde_json::{Value, json};

pub use page::workload_figures;
pub use results::{Results, Run};
pub use table::{Column, Table};

/// The results in one directory, with their page.
pub struct Report {
    dir: PathBuf,
    /// This page has the text around the tables.
    template: PathBuf,
    pub results: Results,
}

impl Report {
    /// Opens the published report in `docs`, or the scratch report in `target/bench`.
    pub fn open(root: &Path, is_published: bool) -> Result<Report, String> {
        let dir = if is_published { root.join("docs") } else { target_dir(root).join("bench") };
        Ok(Report {
            results: Results::read(&dir.join("benchmarks.json"))?,
            template: root.join("docs/benchmarks.md"),
            dir,
        })
    }

    /// Writes the results, the page and its charts, and returns the page's path.
    pub fn save(&self) -> Result<PathBuf, String> {
        let write = |name: &str, text: String| {
            let path = self.dir.join(name);
            std::fs::write(&path, text).map_err(|e| format!("{}: {e}", path.display())).map(|()| path)
        };
        std::fs::create_dir_all(&self.dir).map_err(|e| format!("{}: {e}", self.dir.display()))?;
        // The results come first, so that a mistake in the page loses no measurement.
        write("benchmarks.json", self.results.to_json())?;
        write("benchmarks-kafka.svg", plot::beside_kafka(&self.results))?;
        write("benchmarks-floor.svg", plot::beside_floor(&self.results))?;
        let failed = |error: String| format!("{}: {error}", self.template.display());
        let template = std::fs::read_to_string(&self.template).map_err(|e| failed(e.to_string()))?;
        write("benchmarks.md", page::fill(&template, &self.results).map_err(failed)?)
    }
}

fn rounded(value: f64) -> Value {
    json!((value * 1_000.0).round() / 1_000.0)
}

/// Formats a value with three digits, or without decimals if it is a whole number.
fn number(value: f64) -> String {
    let decimals = match value {
        _ if value >= 100.0 || value.fract() == 0.0 => 0,
        10.0.. => 1,
        _ => 2,
    };
    format!("{value:.decimals$}")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `cargo xtask bench page` repairs the page.
    #[test]
    fn the_published_page_shows_the_published_results() {
        let report = Report::open(&Path::new(env!("CARGO_MANIFEST_DIR")).join(".."), true).unwrap();
        let page = std::fs::read_to_string(&report.template).unwrap();
        assert!(page::fill(&page, &report.results).unwrap() == page, "a table differs from docs/benchmarks.json");
        assert!(!page.contains(page::UNMEASURED), "a table has no figures");
    }
}
