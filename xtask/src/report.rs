//! The stage report of `cargo xtask test`, which also decides whether the run succeeds.

use acceptance::missing::{Missing, merge_commands};
use acceptance::stages::Outcome;
use serde_json::{Value, json};

/// A forge may show only the end of a run's output, so the summary repeats this many lines of each failure: the first and the last ones.
const FAILURE_LINES: usize = 40;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Status {
    Passed,
    PartlySkipped,
    Skipped,
    /// The stage is slow, and the run had no time left for it.
    LeftOut,
    Failed,
}

impl Status {
    const ALL: [Status; 5] = [Status::Passed, Status::PartlySkipped, Status::Skipped, Status::LeftOut, Status::Failed];

    fn label(self) -> &'static str {
        match self {
            Status::Passed => "passed",
            Status::PartlySkipped => "partly skipped",
            Status::Skipped => "skipped",
            Status::LeftOut => "left out",
            Status::Failed => "FAILED",
        }
    }

    fn has_skips(self) -> bool {
        matches!(self, Status::PartlySkipped | Status::Skipped)
    }
}

/// The result of one stage.
#[derive(Debug, PartialEq)]
pub struct Report {
    name: String,
    /// The columns of the table that hold elapsed and CPU seconds.
    timing: String,
    status: Status,
    detail: String,
    /// The commands that install the stage's missing prerequisites.
    install: Vec<String>,
}

#[derive(Default)]
pub struct SkipPolicy<'a> {
    /// Whether a skip fails the run.
    pub fails: bool,
    /// The stages that may skip even then.
    pub allowed: Vec<&'a str>,
}

impl Report {
    pub fn new(name: &str, timing: String, result: Result<Outcome, String>) -> Report {
        let mut install = Vec::new();
        let mut describe = |missing: Missing| {
            install.extend(missing.install);
            if missing.reason.contains('\n') {
                // The table has room for the first line only.
                println!("{}", missing.reason);
            }
            first_line(&missing.reason)
        };
        let (status, detail) = match result {
            Ok(Outcome::Passed) => (Status::Passed, String::new()),
            Ok(Outcome::Note(note)) => (Status::Passed, first_line(&note)),
            Ok(Outcome::Skipped(missing)) => (Status::Skipped, describe(missing)),
            Ok(Outcome::PartlySkipped { note, skips }) => {
                let parts = skips.into_iter().map(|skip| format!("{} ({})", skip.part, describe(skip.missing)));
                let parts = parts.collect::<Vec<_>>().join(", ");
                if note.is_empty() {
                    (Status::Skipped, parts)
                } else {
                    (Status::PartlySkipped, format!("{parts}; checked: {}", first_line(&note)))
                }
            }
            Err(message) => (Status::Failed, message),
        };
        Report { name: name.to_owned(), timing, status, detail, install }
    }

    pub fn left_out(name: &str) -> Report {
        let detail = "it takes its turn in a later run".to_owned();
        Report { name: name.to_owned(), timing: " ".repeat(17), status: Status::LeftOut, detail, install: Vec::new() }
    }

    pub fn has_passed(&self) -> bool {
        self.status == Status::Passed
    }

    pub fn line(&self) -> String {
        let colon = if self.detail.is_empty() { "" } else { ": " };
        format!("{:<28} {}  {}{colon}{}", self.name, self.timing, self.status.label(), first_line(&self.detail))
    }

    pub fn to_json(&self) -> Value {
        json!([self.name, self.timing, self.status.label(), self.detail, self.install])
    }

    pub fn from_json(text: &str) -> Option<Report> {
        let (name, timing, label, detail, install): (_, _, String, _, _) = serde_json::from_str(text).ok()?;
        let status = Status::ALL.into_iter().find(|status| status.label() == label)?;
        Some(Report { name, timing, status, detail, install })
    }
}

fn first_line(text: &str) -> String {
    text.lines().next().unwrap_or_default().to_owned()
}

fn names(reports: &[Report], is_wanted: impl Fn(&Report) -> bool) -> String {
    let wanted = reports.iter().filter(|report| is_wanted(report));
    wanted.map(|report| report.name.as_str()).collect::<Vec<_>>().join(", ")
}

/// The last lines of a run: the failures' messages, the counts, the skipped stages, and the commands that install their prerequisites.
pub fn summary(reports: &[Report]) -> String {
    let count = |status: Status| {
        let count = reports.iter().filter(|report| report.status == status).count();
        format!("{count} {}", status.label().to_lowercase())
    };
    let mut lines = Vec::new();
    for report in reports.iter().filter(|report| report.status == Status::Failed) {
        let mut message = Vec::from_iter(report.detail.lines());
        if message.len() > FAILURE_LINES {
            message.drain(1..=message.len() - FAILURE_LINES);
        }
        lines.extend(message.iter().map(|line| format!("{}: {line}", report.name)));
    }
    lines.push(Status::ALL.map(count).join(", "));
    for status in [Status::PartlySkipped, Status::Skipped, Status::LeftOut] {
        let names = names(reports, |report| report.status == status);
        if !names.is_empty() {
            lines.push(format!("{}: {names}", status.label()));
        }
    }
    let commands = merge_commands(reports.iter().flat_map(|report| &report.install).map(String::as_str));
    if !commands.is_empty() {
        lines.push("To install what is missing:".to_owned());
        lines.extend(commands.iter().map(|command| format!("    {command}")));
    }
    lines.join("\n")
}

pub fn verdict(reports: &[Report], policy: &SkipPolicy<'_>) -> Result<(), String> {
    let failed = names(reports, |report| report.status == Status::Failed);
    let skipped = names(reports, |report| {
        policy.fails && report.status.has_skips() && !policy.allowed.contains(&report.name.as_str())
    });
    let groups = [("failed", failed), ("failed because of --fail-on-skip", skipped)];
    let groups = groups.iter().filter(|(_, names)| !names.is_empty());
    let lines: Vec<String> = groups.map(|(label, names)| format!("{label}: {names}")).collect();
    if lines.is_empty() { Ok(()) } else { Err(lines.join("\n")) }
}

#[cfg(test)]
mod tests {
    use acceptance::stages::Skip;

    use super::*;

    fn reports() -> Vec<Report> {
        let kcat = Missing::new("no kcat").in_packages("kcat");
        let librdkafka = || vec![Skip::new("librdkafka", kcat.clone())];
        let outcomes = [
            ("fmt", Outcome::Passed),
            ("tls", Outcome::of_parts("Java".to_owned(), librdkafka())),
            ("clients", Outcome::of_parts(String::new(), librdkafka())),
            ("kerberos", Outcome::Skipped(Missing::new("no KDC").in_packages("krb5-kdc krb5-user"))),
            ("deny", Outcome::Skipped(Missing::new("no cargo-deny").installed_by("cargo install cargo-deny"))),
        ];
        outcomes.into_iter().map(|(name, outcome)| Report::new(name, String::new(), Ok(outcome))).collect()
    }

    #[test]
    fn a_stage_with_a_skip_does_not_say_passed() {
        let lines: Vec<String> = reports().iter().map(|report| report.line()[28..].trim().to_owned()).collect();
        let expected = [
            "passed",
            "partly skipped: librdkafka (no kcat); checked: Java",
            "skipped: librdkafka (no kcat)",
            "skipped: no KDC",
        ];
        assert_eq!(lines[..4], expected);
    }

    #[test]
    fn the_summary_counts_skips_and_merges_the_install_commands() {
        let expected = "1 passed, 1 partly skipped, 3 skipped, 0 left out, 0 failed\npartly skipped: tls\n\
                        skipped: clients, kerberos, deny\nTo install what is missing:\n    \
                        sudo apt-get install kcat krb5-kdc krb5-user\n    cargo install cargo-deny";
        assert_eq!(summary(&reports()), expected);
    }

    #[test]
    fn the_summary_repeats_a_failure() {
        let failed = [Report::new("page", String::new(), Err("exit status: 1\nno rows".to_owned()))];
        assert!(failed[0].line().ends_with("FAILED: exit status: 1"));
        assert_eq!(
            summary(&failed),
            "page: exit status: 1\npage: no rows\n0 passed, 0 partly skipped, 0 skipped, 0 left out, 1 failed"
        );
    }

    #[test]
    fn a_skip_fails_the_run_only_on_request() {
        assert_eq!(verdict(&reports(), &SkipPolicy::default()), Ok(()));
        let strict = SkipPolicy { fails: true, allowed: vec!["deny"] };
        let expected = "failed because of --fail-on-skip: tls, clients, kerberos";
        assert_eq!(verdict(&reports(), &strict), Err(expected.to_owned()));
        let failed = [Report::new("deny", String::new(), Err("a licence".to_owned()))];
        assert_eq!(verdict(&failed, &strict), Err("failed: deny".to_owned()));
    }

    #[test]
    fn a_report_survives_the_pipe_from_the_child() {
        for report in reports() {
            assert_eq!(Report::from_json(&report.to_json().to_string()), Some(report));
        }
    }
}
