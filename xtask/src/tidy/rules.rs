//! Checks the replication rules that comments cite by number. Every number must have a row in docs/replication.md, and
//! every row must be cited.

use std::collections::BTreeSet;

use super::Source;

const PAGE: &str = "docs/replication.md";

pub fn check(sources: &[Source], faults: &mut Vec<String>) {
    let page = sources.iter().find(|source| source.path == PAGE).map_or("", |page| page.text.as_str());
    let number = |line: &str| line.strip_prefix("| ")?.split(" |").next()?.parse().ok();
    let rules: BTreeSet<u32> = page.lines().filter_map(number).collect();
    let mut cited = BTreeSet::new();
    for source in sources.iter().filter(|source| source.is_rust() && source.path.starts_with("crates/")) {
        for (at, line) in (1..).zip(source.text.lines()) {
            let Some((_, comment)) = line.split_once("//") else { continue };
            for rule in citations(comment) {
                cited.insert(rule);
                if !rules.contains(&rule) {
                    faults.push(format!("{}:{at} cites rule {rule}, which {PAGE} does not have", source.path));
                }
            }
        }
    }
    faults.extend(rules.difference(&cited).map(|rule| format!("{PAGE}: no comment cites rule {rule}")));
}

/// `rule 3`, `Rules 1 and 2`, `rules 12 to 15`.
fn citations(comment: &str) -> Vec<u32> {
    let mut found = Vec::new();
    let words: Vec<&str> =
        comment.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty()).collect();
    for (at, _) in words.iter().enumerate().filter(|(_, word)| matches!(**word, "rule" | "Rule" | "rules" | "Rules")) {
        let number = |at: usize| words.get(at).and_then(|word| word.parse::<u32>().ok());
        let Some(first) = number(at + 1) else { continue };
        match (words.get(at + 2), number(at + 3)) {
            (Some(&"to"), Some(last)) => found.extend(first..=last),
            (Some(&"and"), Some(other)) => found.extend([first, other]),
            _ => found.push(first),
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::citations;

    #[test]
    fn citations_in_their_spellings() {
        assert_eq!(citations("/ Rule 3: min(own end, leader's)"), [3]);
        assert_eq!(citations(" one change in flight (rules 6 to 9; KIP-497, 841)"), [6, 7, 8, 9]);
        assert_eq!(citations("/ Rules 1 and 2 (KIP-497)"), [1, 2]);
        assert!(citations("/ every rule of KafkaConfig, 12 of them").is_empty());
    }
}
