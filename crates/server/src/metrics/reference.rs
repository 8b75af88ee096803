//! `zwirn metrics`: generates docs/metrics.md from the tables.

use std::fmt::Write;

use super::beans::{ABSENT, BEANS};
use super::naming::Naming;

const HEAD: &str = "\
# Metrics

These are the Apache Kafka metrics that `/metrics` has. [monitoring.md](monitoring.md) explains how to use them.
`zwirn metrics` generates this page, and a test checks that it is current.

`zwirn.metrics.names` selects the columns. Where a cell has several names, the rules or the exporter have changed over time,
or the MBean has a count besides its value. The labels are those of the rules, such as `topic`, `partition`, `request` and
`quantile`. With Confluent's rules, a histogram's count is the series without `quantile`.
Only a broker with tiered storage has the metrics whose names contain `Remote`.
";

const OWN: &str = "
## Metrics that Zwirn does not have

These are absent, not 0:

| Metric | Replacement |
|---|---|
";

pub fn reference() -> String {
    let mut page = HEAD.to_owned();
    let mut domain = "";
    for bean in BEANS {
        if bean.domain != domain {
            domain = bean.domain;
            let columns = Naming::ALL.map(Naming::key).join(" | ");
            let _ = write!(page, "\n## kafka.{domain}\n\n| MBean | {columns} | Meaning |\n|---|---|---|---|---|\n");
        }
        let cell = |naming: Naming| {
            let names: Vec<String> = naming.families(bean).iter().map(|family| format!("`{}`", family.name)).collect();
            names.join(", ")
        };
        let names = Naming::ALL.map(cell).join(" | ");
        let _ = writeln!(page, "| {} {} | {names} | {} |", bean.kind, bean.name, bean.about);
    }
    page.push_str(OWN);
    for (what, instead) in ABSENT {
        let _ = writeln!(page, "| {} | {instead} |", what.replace('|', "\\|"));
    }
    page
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_page_matches_the_tables() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/metrics.md");
        let page = std::fs::read_to_string(path).expect("docs/metrics.md is there");
        assert!(page == super::reference(), "run: zwirn metrics > docs/metrics.md");
    }
}
