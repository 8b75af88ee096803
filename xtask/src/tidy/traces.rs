//! Finds paths that exist only on one developer's machine.

use super::Source;

/// These paths are Kafka's own defaults.
const NOT_A_TRACE: [&str; 2] = ["/tmp/kafka-logs", "/tmp/kraft-combined-logs"];

pub fn check(sources: &[Source], faults: &mut Vec<String>) {
    // The patterns are built at run time, so that this file passes the check.
    let traces: Vec<String> = ["tmp", "work", "root", "home"].iter().map(|dir| format!("/{dir}/")).collect();
    for source in sources {
        // Recordings of Apache Kafka stay unchanged.
        let is_recorded = source.path.contains("/golden/");
        let is_ours = source.is_rust() || source.path.ends_with(".md") || source.path.ends_with(".toml");
        if is_recorded || !is_ours {
            continue;
        }
        for (number, line) in (1..).zip(source.text.lines()) {
            let line = NOT_A_TRACE.iter().fold(line.to_owned(), |line, path| line.replace(path, ""));
            let is_start = |at: usize| !line[..at].ends_with(|c: char| c.is_alphanumeric() || "._-}".contains(c));
            let hit = traces.iter().find(|trace| line.match_indices(trace.as_str()).any(|(at, _)| is_start(at)));
            if let Some(trace) = hit {
                faults.push(format!("{}:{number}: a path of one machine ({trace})", source.path));
            }
        }
    }
}
