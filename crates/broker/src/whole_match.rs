//! A user's regular expression that has to match a whole text.

use regex_lite::{Regex, RegexBuilder};

pub(crate) struct WholeMatch {
    regex: Regex,
    /// The automaton has at most this size, and at least half of it unless it is tiny.
    bytes: usize,
}

impl WholeMatch {
    /// `bytes_max` bounds the automaton, and a search takes about as much memory again.
    pub fn new(pattern: &str, bytes_max: usize) -> Result<WholeMatch, String> {
        let build = |text: &str, bytes| RegexBuilder::new(text).size_limit(bytes).build();
        build(pattern, bytes_max).map_err(|why| why.to_string())?;
        // A search would keep the bounds of each capture group for each state, which takes gigabytes for a pattern of 8 KB.
        let whole = format!("^(?:{})$", without_captures(pattern));
        // The library does not tell an automaton's size.
        let mut bytes = (32 * whole.len()).min(bytes_max);
        loop {
            match build(&whole, bytes) {
                Ok(regex) if regex.captures_len() == 1 => return Ok(WholeMatch { regex, bytes }),
                Ok(_) => return Err("its groups cannot be told from literal parentheses".to_owned()),
                Err(why) if bytes == bytes_max => return Err(why.to_string()),
                Err(_) => bytes = bytes.saturating_mul(2).min(bytes_max),
            }
        }
    }

    pub fn matches(&self, text: &str) -> bool {
        self.regex.is_match(text)
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The work of a search in this much text. Five billion take up to a second.
    pub fn work(&self, text_bytes: usize) -> usize {
        self.bytes.saturating_mul(text_bytes)
    }
}

/// Makes the groups of a valid pattern non-capturing.
fn without_captures(mut rest: &str) -> String {
    let (mut plain, mut is_in_class) = (String::new(), false);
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
        rest = &rest[len..];
    }
    plain
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_matches_as_it_would_with_its_capture_groups() {
        let mut rng = fastrand::Rng::with_seed(1);
        let pieces =
            ["(", "(", ")", ")", "[", "]", "^", "\\", "?", ":", "(?P<n>", "(?i)", "[:alpha:]", "é", "|", "*", "{0}"];
        let texts = ["", "(", ")", "?", ":", "é", "]", "[", "^", "a", "(é", "(:", "éé", "()"];
        let mut with_groups = 0;
        for _ in 0..100_000 {
            let pattern = String::from_iter((0..rng.usize(..8)).map(|_| pieces[rng.usize(..pieces.len())]));
            let Ok(whole) = Regex::new(&pattern).and_then(|_| Regex::new(&format!("^(?:{pattern})$"))) else {
                continue;
            };
            let plain = WholeMatch::new(&pattern, 1 << 20).unwrap_or_else(|why| panic!("{pattern}: {why}"));
            assert!(texts.iter().all(|text| plain.matches(text) == whole.is_match(text)), "{pattern}");
            assert_eq!(plain.regex.captures_len(), 1);
            with_groups += usize::from(whole.captures_len() > 1);
        }
        assert!(with_groups > 1_000, "{with_groups}");
    }
}
