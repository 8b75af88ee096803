//! Fills the tables of docs/benchmarks.md. The text around them is written by hand.

use std::fmt::Write;

use super::results::{Ratio, Results, Run};
use crate::bench::workloads::{Figure, Peer, WORKLOADS};

/// A generated block lies between `<!-- table NAME -->` and this line.
const END: &str = "<!-- end -->";
pub const UNMEASURED: &str = "This table has not been measured.\n";

fn block_name(line: &str) -> Option<&str> {
    line.strip_prefix("<!-- table ")?.strip_suffix(" -->")
}

/// Replaces the content of each block.
pub fn fill(template: &str, results: &Results) -> Result<String, String> {
    let names: Vec<&str> = template.lines().filter_map(block_name).collect();
    let (mut out, mut lines) = (String::new(), template.lines());
    while let Some(line) = lines.next() {
        let _ = writeln!(out, "{line}");
        let Some(name) = block_name(line) else { continue };
        if lines.find(|line| *line == END || block_name(line).is_some()) != Some(END) {
            return Err(format!("the table {name} lacks its line {END}"));
        }
        let block = match name {
            "workload figures" => workload_figures(results),
            "workloads" => workloads(results),
            "runs" => runs(results.runs(&names)),
            _ => results.table(name).map_or_else(|| UNMEASURED.to_owned(), |table| table.to_markdown()),
        };
        // Markdown needs the empty lines to tell a table from a comment.
        let _ = writeln!(out, "\n{block}\n{END}");
    }
    Ok(out)
}

/// Lists the commands, in one row for each date, build and machine.
fn runs(runs: Vec<Run>) -> String {
    let mut rows: Vec<(String, Vec<String>)> = Vec::new();
    for run in runs {
        let (setup, command) = ([run.date, run.build, run.machine].join(" | "), format!("`{}`", run.command));
        match rows.iter_mut().find(|(known, _)| *known == setup) {
            Some((_, commands)) if commands.contains(&command) => {}
            Some((_, commands)) => commands.push(command),
            None => rows.push((setup, vec![command])),
        }
    }
    let rows = rows.iter().map(|(setup, commands)| format!("| {setup} | {} |\n", commands.join("<br>")));
    format!("| date | Zwirn's build | machine | commands |\n|---|---|---|---|\n{}", rows.collect::<String>())
}

fn workloads(results: &Results) -> String {
    let mut out = "| name | what | Kafka's warm-up |\n|---|---|---|\n".to_owned();
    for workload in WORKLOADS {
        let rate = results.rate(workload.name).filter(|rate| workload.rate != Some(*rate));
        let rate = rate.map_or_else(String::new, |rate| format!("; this run lowered the rate to {rate} MB/s"));
        let warm_ups = results.warm_ups(workload.name);
        // The samples in parentheses stay in benchmarks.json.
        let warm_ups: Vec<&str> = warm_ups.iter().filter_map(|text| text.split(" (").next()).collect();
        let _ = writeln!(out, "| {} | {}{rate} | {} |", workload.name, workload.what, warm_ups.join("; "));
    }
    out
}

pub fn workload_figures(results: &Results) -> String {
    let mut out = "| workload | figure | Kafka | Zwirn | floor | Zwirn ahead of Kafka | floor ahead of Zwirn \
                   | wanted |\n\
                   |---|---|--:|--:|--:|--:|--:|--:|\n"
        .to_owned();
    for workload in WORKLOADS {
        for figure in workload.figures {
            let median = |peer: Peer| results.median(workload.name, figure, peer);
            if Peer::ALL.iter().all(|peer| median(*peer).is_none()) {
                continue;
            }
            let shown = |peer: Peer| match results.was_too_slow(workload.name, figure, peer) {
                true => "too slow".to_owned(),
                false => median(peer).map(super::number).unwrap_or_default(),
            };
            let ahead = |one: Peer, other: Peer| results.ahead(workload.name, figure, one, other);
            let _ = writeln!(
                out,
                "| {} | {} | {} | {} | {} | {} | {} | {} |",
                workload.name,
                label(figure),
                shown(Peer::Kafka),
                shown(Peer::Zwirn),
                shown(Peer::Floor),
                ratio(ahead(Peer::Zwirn, Peer::Kafka), None),
                ratio(ahead(Peer::Floor, Peer::Zwirn), figure.goal_floor),
                figure.goal_floor.map_or_else(String::new, |goal| format!("≤ {}", times(goal))),
            );
        }
    }
    out
}

pub fn label(figure: &Figure) -> String {
    format!("{}, {}", figure.what, figure.unit)
}

pub fn times(ratio: f64) -> String {
    let decimals = if ratio >= 10.0 || ratio.fract() == 0.0 {
        0
    } else if ratio >= 2.0 {
        1
    } else {
        2
    };
    format!("{ratio:.decimals$}x")
}

fn ratio(ratio: Option<Ratio>, goal_max: Option<f64>) -> String {
    let Some(ratio) = ratio else { return String::new() };
    let missed = goal_max.is_some_and(|goal| ratio.median > goal);
    let mark = if missed { " \\*" } else { "" };
    match ratio.min == ratio.max {
        true => format!("**{}**{mark}", times(ratio.median)),
        false => format!("**{}**{mark} ({} to {})", times(ratio.median), times(ratio.min), times(ratio.max)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_without_its_end_is_refused_because_it_would_swallow_text() {
        let results = Results::read("missing.json".as_ref()).unwrap();
        let page = "<!-- table a -->\nold\n<!-- end -->\ntext\n<!-- table b -->\n<!-- end -->\n";
        let filled = fill(page, &results).unwrap();
        assert!(filled.contains("text") && !filled.contains("old"), "{filled}");
        assert!(fill(&page.replacen(END, "", 1), &results).unwrap_err().contains("table a"));
    }
}
