//! `ssl.principal.mapping.rules`: turns the subject of a client's certificate into a user name.

use std::fmt;

use crate::java_regex::{Pattern, Replacement};

/// The first rule whose pattern matches the whole subject applies.
#[derive(Clone)]
pub struct PrincipalRules(Vec<Rule>);

#[derive(Clone)]
enum Rule {
    /// Keeps the subject.
    Default,
    Replace {
        pattern: Box<Pattern>,
        /// Kafka starts with an invalid replacement, and rejects the clients that the pattern matches.
        replacement: Result<Replacement, String>,
        case: Case,
    },
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Case {
    Kept,
    Lower,
    Upper,
}

impl Case {
    pub fn of(self, name: String) -> String {
        match self {
            Case::Kept => name,
            Case::Lower => name.to_lowercase(),
            Case::Upper => name.to_uppercase(),
        }
    }
}

impl fmt::Debug for PrincipalRules {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} rules", self.0.len())
    }
}

impl PrincipalRules {
    /// Parses `RULE:pattern/replacement/[LU]` and `DEFAULT`, separated by commas or line breaks.
    pub fn parse(text: &str) -> Result<PrincipalRules, String> {
        let mut rules = Vec::new();
        let mut rest = text.trim().trim_start_matches([',', '\n', ' ', '\t']);
        while !rest.is_empty() {
            rest = match rest.strip_prefix("RULE:") {
                Some(from) => {
                    let (pattern, from) = part(from)?;
                    let (by, from) = part(from)?;
                    let (case, from) = match from.as_bytes().first() {
                        Some(b'L') => (Case::Lower, &from[1..]),
                        Some(b'U') => (Case::Upper, &from[1..]),
                        _ => (Case::Kept, from),
                    };
                    let compiled = Pattern::compile(pattern);
                    let compiled = compiled.map_err(|why| format!("has the invalid pattern {pattern}: {why}"))?;
                    let replacement = compiled.replacement(by, true).map_err(|why| {
                        format!("the rule for {pattern} rejects every client that it matches, because {why}")
                    });
                    rules.push(Rule::Replace { pattern: Box::new(compiled), replacement, case });
                    from
                }
                None => {
                    rules.push(Rule::Default);
                    let no_rule = || format!("has {rest}, which is neither DEFAULT nor RULE:pattern/replacement/[LU]");
                    rest.strip_prefix("DEFAULT").ok_or_else(no_rule)?
                }
            };
            let after = rest.trim_start_matches([' ', '\t']);
            if !after.is_empty() && !after.starts_with([',', '\n']) {
                return Err(format!("has {after} after a rule, where a comma belongs"));
            }
            rest = after.trim_start_matches([',', '\n', ' ', '\t']);
        }
        Ok(PrincipalRules(rules))
    }

    /// Describes the rules that can never produce a name.
    pub fn warnings(&self) -> impl Iterator<Item = &String> {
        self.0.iter().filter_map(|rule| match rule {
            Rule::Default => None,
            Rule::Replace { replacement, .. } => replacement.as_ref().err(),
        })
    }

    /// Returns `None` if no rule matches or a rule fails. The client is then rejected: a later rule might give it a name
    /// that it must not have.
    pub fn apply(&self, subject: &str) -> Option<String> {
        for rule in &self.0 {
            let Rule::Replace { pattern, replacement, case } = rule else { return Some(subject.to_owned()) };
            if pattern.matches(subject).ok()? {
                // Kafka then calls `replaceAll`, which searches again and may match only parts of the subject.
                return pattern.replace(subject, replacement.as_ref().ok()?, true).ok().map(|name| case.of(name));
            }
        }
        None
    }
}

/// Splits at the first slash that is not escaped.
fn part(text: &str) -> Result<(&str, &str), String> {
    let mut is_escaped = false;
    for (at, c) in text.char_indices() {
        match c {
            _ if is_escaped => is_escaped = false,
            '\\' => is_escaped = true,
            '/' => return Ok((&text[..at], &text[at + 1..])),
            _ => {}
        }
    }
    Err("has a rule without its slashes; write RULE:pattern/replacement/".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Rules and results of the documentation of Apache Kafka.
    #[test]
    fn the_first_rule_that_fits_makes_the_name() {
        let text = "RULE:^CN=(.*?),OU=ServiceUsers.*$/$1/,\n RULE:^CN=(.*?),OU=(.*?),O=(.*?),L=(.*?),ST=(.*?),C=(.*?)$/$1@$2/L,\
                    RULE:^.*[Cc][Nn]=([a-zA-Z0-9.]*).*$/$1/L, DEFAULT";
        let rules = PrincipalRules::parse(text).expect("valid");
        for (name, made) in [
            ("CN=serviceuser,OU=ServiceUsers,O=Unknown,L=Unknown,ST=Unknown,C=Unknown", "serviceuser"),
            ("CN=adminUser,OU=Admin,O=Unknown,L=Unknown,ST=Unknown,C=Unknown", "adminuser@admin"),
            ("OU=x,CN=Kafka.Node", "kafka.node"),
            ("O=nobody", "O=nobody"),
        ] {
            assert_eq!(rules.apply(name).as_deref(), Some(made), "{name}");
        }
        let only = PrincipalRules::parse("RULE:CN=(a)(b)/$2$10-\\$1/U").expect("valid");
        assert_eq!((only.apply("CN=ab"), only.apply("CN=abc")), (Some("BA0-$1".to_owned()), None));
    }

    /// The results are those of Apache Kafka 4.3.1.
    #[test]
    fn a_matching_rule_works_like_replace_all() {
        for (rules, name) in [
            ("RULE:.*/x/", Some("xx")),
            ("RULE:CN=(.*?)/$1/", Some("ab")),
            ("RULE:CN=a|CN=ab/x/", Some("xb")),
            ("RULE:CN=(a)(b)/$2$10-$4/U", Some("BA0-$4")),
            ("RULE:CN=(x)?(a)b/$1$02$0/L", Some("acn=ab")),
            ("RULE:CN=(?<n>a)b/${n}\\//", Some("a/")),
            ("RULE:^CN=(?!a)(.*)$/$1/,RULE:^CN=(?!admin)(.*)$/$1!/", Some("ab!")),
            (",DEFAULT,", Some("CN=ab")),
            ("RULE:CN=ab/$1/,DEFAULT", None),
            ("RULE:CN=(a)b/${x}/,DEFAULT", None),
        ] {
            let parsed = PrincipalRules::parse(rules).expect(rules);
            assert_eq!(parsed.apply("CN=ab").as_deref(), name, "{rules}");
            assert_eq!(parsed.warnings().count(), usize::from(name.is_none()), "{rules}");
        }
    }

    #[test]
    fn a_rule_that_backtracks_without_end_rejects_the_client() {
        let rules = PrincipalRules::parse("RULE:(a*)*\\1b/x/,DEFAULT").expect("valid");
        assert_eq!(rules.apply(&"a".repeat(64)), None);
    }

    #[test]
    fn malformed_rules_are_refused() {
        for text in ["RULE:a", "RULE:a/b", "DEFAULTS", "default", "RULE:(/x/", "RULE:a/b/LDEFAULT"] {
            assert!(PrincipalRules::parse(text).is_err(), "{text}");
        }
    }
}
