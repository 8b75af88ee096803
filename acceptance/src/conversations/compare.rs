//! Compares two nodes' responses to the same requests.

use std::collections::{BTreeMap, BTreeSet};

use super::answer::ELEMENTS;
use super::conversation::Exchange;
use super::rules::{self, Rules};
use super::script::{Differs, Script, What};
use super::{Compared, Fault};

/// This stands for a field that only the other node returned.
const MISSING: &str = "nothing";
/// The number of differences that are shown per response.
const SHOWN_MAX: usize = 8;

pub fn script(script: &Script, theirs: &[Exchange], ours: &[Exchange], rules: &Rules, result: &mut Compared) {
    let place = |step: usize| format!("{}.txt:{}", script.name, script.steps[step].line);
    let mut seen = BTreeSet::new();
    // A difference that occurs in several versions is reported once.
    let mut told: Vec<(usize, Vec<String>, Vec<String>)> = Vec::new();
    for (theirs, ours) in theirs.iter().zip(ours) {
        result.counts.requests += 1;
        let differs = match &script.steps[theirs.step].what {
            What::Request(request) => request.differs.as_slice(),
            _ => &[],
        };
        let mut lines = Vec::new();
        for (path, a, b) in differences(theirs, ours, rules, &mut result.counts.fields) {
            match differs.iter().position(|rule| excuses(rule, &theirs.api, &path, &b)) {
                Some(rule) => {
                    seen.insert((theirs.step, rule));
                    result.counts.deliberate += 1;
                }
                None => lines.push(format!("    {path}: Kafka {a}, Zwirn {b}")),
            }
        }
        if lines.is_empty() {
            continue;
        }
        match told.iter_mut().find(|(step, same, _)| *step == theirs.step && *same == lines) {
            Some((.., requests)) => requests.push(theirs.version.clone()),
            None => told.push((theirs.step, lines, vec![theirs.api.clone(), theirs.version.clone()])),
        }
    }
    for (step, mut lines, request) in told {
        // Differences near the root are the most informative.
        lines.sort_by_key(|line| line.split(':').next().unwrap_or_default().matches('.').count());
        let more = lines.len().saturating_sub(SHOWN_MAX);
        lines.truncate(SHOWN_MAX);
        if more > 0 {
            lines.push(format!("    … and {more} more"));
        }
        let text = format!("{}\n{}", request.join(" "), lines.join("\n"));
        result.faults.push(Fault { place: place(step), text });
    }
    for (number, step) in script.steps.iter().enumerate() {
        let What::Request(request) = &step.what else { continue };
        for (_, rule) in request.differs.iter().enumerate().filter(|(i, _)| !seen.contains(&(number, *i))) {
            result.faults.push(Fault { place: place(number), text: format!("{} does not differ any more", rule.path) });
        }
    }
}

fn excuses(rule: &Differs, api: &str, path: &str, ours: &str) -> bool {
    let plain = rules::plain(path);
    let (full, path) = (path, plain.as_str());
    let whole = format!("{api}.{}", rule.path);
    let is_there = rule.path == "*" || full == whole || path == rule.path || rules::matches(&whole, path);
    is_there && (!rule.is_lack || ours == MISSING || ours.ends_with(ELEMENTS))
}

/// Each entry is a path, Kafka's value and Zwirn's value.
pub fn differences(
    theirs: &Exchange,
    ours: &Exchange,
    rules: &Rules,
    fields: &mut usize,
) -> Vec<(String, String, String)> {
    let table = |said: &Exchange| said.lines.iter().cloned().collect::<BTreeMap<String, String>>();
    let (a, b) = (table(theirs), table(ours));
    let paths: BTreeSet<&String> = a.keys().chain(b.keys()).collect();
    *fields += paths.len();
    let mut out = Vec::new();
    for path in paths {
        let missing = MISSING.to_owned();
        let (a, b) = (a.get(path).unwrap_or(&missing), b.get(path).unwrap_or(&missing));
        let plain = rules::plain(path);
        let both_worded = rules.is_worded(&plain) && a.starts_with('"') && b.starts_with('"');
        let is_more = rules.is_told(&plain) && a == "null" && b.starts_with('"');
        let both_ignored = rules.is_ignored(&plain) && a != "null" && b != "null" && *a != missing && *b != missing;
        if a != b && !both_ignored && !is_more && (!both_worded || std::env::var_os("CONVERSATIONS_WORDS").is_some()) {
            out.push((path.clone(), a.clone(), b.clone()));
        }
    }
    out
}
