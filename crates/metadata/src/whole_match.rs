//! A user's regular expression that has to match a whole text.

use regex_lite::{Regex, RegexBuilder};

#[derive(Clone, Debug)]
pub struct WholeMatch(Regex);

impl WholeMatch {
    /// `bytes_max` bounds the automaton, and a search takes about as much memory again.
    pub fn new(pattern: &str, bytes_max: usize) -> Result<WholeMatch, String> {
        let build = |text: &str| RegexBuilder::new(text).size_limit(bytes_max).build().map_err(|why| why.to_string());
        let groups = build(pattern)?.captures_len() - 1;
        // A search would keep the bounds of each capture group for each state, which takes gigabytes for a pattern of 8 KB.
        let (plain, changed) = without_captures(pattern);
        let regex = build(&format!("^(?:{plain})$"))?;
        match changed == groups && regex.captures_len() == 1 {
            true => Ok(WholeMatch(regex)),
            false => Err("its groups cannot be told from literal parentheses".to_owned()),
        }
    }

    pub fn matches(&self, text: &str) -> bool {
        self.0.is_match(text)
    }

    /// Whether the pattern is `.*`.
    pub fn is_wildcard(&self) -> bool {
        self.0.as_str() == "^(?:.*)$"
    }
}

/// Makes the groups of a valid pattern non-capturing, and returns how many it has changed.
fn without_captures(mut rest: &str) -> (String, usize) {
    let (mut plain, mut changed, mut is_in_class) = (String::new(), 0, false);
    let through = |text: &str, end: &str| text.find(end).map_or(text.len(), |at| at + end.len());
    while let Some(first) = rest.chars().next() {
        let (len, is_capture) = match rest.as_bytes() {
            [b'\\', ..] => (1 + rest[1..].chars().next().map_or(0, char::len_utf8), false),
            [b'[', b':', ..] if is_in_class => (through(rest, ":]"), false),
            [b'[', b'^', b']', ..] if !is_in_class => (3, false),
            [b'[', b']', ..] if !is_in_class => (2, false),
            [b'(', b'?', b'P' | b'<', ..] if !is_in_class => (through(rest, ">"), true),
            [b'(', b'?', ..] => (1, false),
            _ => (first.len_utf8(), first == '(' && !is_in_class),
        };
        is_in_class = if is_in_class { first != ']' } else { first == '[' };
        plain.push_str(if is_capture { "(?:" } else { &rest[..len] });
        (rest, changed) = (&rest[len..], changed + usize::from(is_capture));
    }
    (plain, changed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_matches_as_it_would_with_its_capture_groups() {
        let mut rng = fastrand::Rng::with_seed(1);
        let pieces = ["(", "(", ")", ")", "[", "]", "^", "\\", "?", ":", "(?P<n>", "(?i)", "[:alpha:]", "é", "|", "*"];
        let texts = ["", "(", ")", "?", ":", "é", "]", "[", "^", "a", "(é", "(:", "éé", "()"];
        let mut with_groups = 0;
        for _ in 0..100_000 {
            let pattern = String::from_iter((0..rng.usize(..8)).map(|_| pieces[rng.usize(..pieces.len())]));
            let Ok(whole) = Regex::new(&pattern).and_then(|_| Regex::new(&format!("^(?:{pattern})$"))) else {
                continue;
            };
            let plain = WholeMatch::new(&pattern, 1 << 20).unwrap_or_else(|why| panic!("{pattern}: {why}"));
            assert!(texts.iter().all(|text| plain.matches(text) == whole.is_match(text)), "{pattern}");
            assert_eq!(plain.0.captures_len(), 1);
            with_groups += usize::from(whole.captures_len() > 1);
        }
        assert!(with_groups > 1_000, "{with_groups}");
    }
}
