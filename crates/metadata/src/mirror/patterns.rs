//! The lists of regular expressions with which a mirror selects names.

use std::sync::{Arc, Mutex};

use regex_automata::hybrid::dfa::{Cache, DFA};
use regex_automata::nfa::thompson::{self, WhichCaptures};
use regex_automata::util::syntax;
use regex_automata::{Anchored, Input};

/// The automaton of a list may take this much, and [`BYTES_PER_BYTE`] for each byte of the list. So may its cache.
const BYTES_BASE: usize = 64 << 10;
const BYTES_PER_BYTE: usize = 64;

/// A comma-separated list of regular expressions, each of which must match a whole name.
///
/// The list is one lazy DFA, so a name costs about as much with a thousand entries as with one.
#[derive(Clone, Debug)]
pub struct Patterns(Option<Arc<(DFA, Mutex<Cache>)>>);

impl Patterns {
    pub fn parse(text: &str) -> Result<Patterns, String> {
        // Unicode's classes would make the automaton a hundred times larger.
        let syntax = syntax::Config::new().unicode(false).utf8(false).dot_matches_new_line(true);
        let anchored = |entry: &str| match syntax::parse_with(entry, &syntax) {
            Ok(_) => Ok(format!(r"(?:{entry})\z")),
            Err(why) => {
                let why = why.to_string();
                let cause = why.rsplit("error: ").next().unwrap_or_default();
                Err(format!("{entry:?} is not a regular expression: {cause}"))
            }
        };
        let entries: Vec<String> = entries(text).map(anchored).collect::<Result<_, _>>()?;
        if entries.is_empty() {
            return Ok(Patterns(None));
        }
        let bytes_max = BYTES_BASE + BYTES_PER_BYTE * text.len();
        let states = thompson::Config::new().utf8(false).which_captures(WhichCaptures::None);
        let states = thompson::Compiler::new()
            .syntax(syntax)
            .configure(states.nfa_size_limit(Some(bytes_max)))
            .build_many(&entries)
            .map_err(|why| match why.size_limit() {
                Some(_) => format!("the compiled list exceeds {} KiB; use smaller repetitions", bytes_max >> 10),
                None => format!("the list is invalid: {why}"),
            })?;
        let config = DFA::config().cache_capacity(bytes_max).skip_cache_capacity_check(true);
        let dfa = DFA::builder().configure(config).build_from_nfa(states);
        let dfa = dfa.map_err(|_| r"a Unicode word boundary is not supported; use \b without (?u)")?;
        let cache = Mutex::new(dfa.create_cache());
        Ok(Patterns(Some(Arc::new((dfa, cache)))))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    pub fn matches(&self, name: &str) -> bool {
        let Some((dfa, cache)) = self.0.as_deref() else { return false };
        let input = Input::new(name).anchored(Anchored::Yes).earliest(true);
        let found = dfa.try_search_fwd(&mut cache.lock().expect("a search does not panic"), &input);
        found.expect("the DFA has no quit bytes and no limit on clearing its cache").is_some()
    }
}

/// A comma within brackets belongs to its expression, as in `a{1,3}`.
fn entries(text: &str) -> impl Iterator<Item = &str> {
    let (mut depth, mut is_escaped) = (0, false);
    let parts = text.split(move |c| {
        let is_literal = std::mem::replace(&mut is_escaped, false);
        match c {
            _ if is_literal => {}
            '\\' => is_escaped = true,
            '(' | '[' | '{' => depth += 1,
            ')' | ']' | '}' => depth -= 1,
            _ => return c == ',' && depth == 0,
        }
        false
    });
    parts.map(str::trim).filter(|part| !part.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_whole_names_and_keep_their_own_commas() {
        let patterns = Patterns::parse(r"orders.*, a{1,2}|b ,x\,y,grün-\d+,c|cd").expect("valid");
        assert!(["orders-\n", "ordersü", "aa", "b", "x,y", "grün-1", "cd"].iter().all(|name| patterns.matches(name)));
        assert!(!["my-orders", "aaa", "ab", "x", ""].iter().any(|name| patterns.matches(name)));
        assert!(Patterns::parse("a)|(b").is_err() && Patterns::parse(r"(?u)\b").is_err());
        let why = Patterns::parse("*").expect_err("invalid");
        assert_eq!(why, r#""*" is not a regular expression: repetition operator missing expression"#);
    }

    #[test]
    fn the_entries_of_a_list_share_its_size_limit() {
        assert!(Patterns::parse("[a-z0-9._-]{1,249}").is_ok() && Patterns::parse("a{999}").is_ok());
        assert!(Patterns::parse(&"a{999},".repeat(10)).is_err_and(|why| why.contains("exceeds 68 KiB")));
        assert!(Patterns::parse(&"a,".repeat(16_000)).is_ok() && Patterns::parse(&"a.*,".repeat(8_000)).is_ok());
    }

    #[test]
    fn a_long_list_of_names_selects_exactly_those() {
        let name = |number: usize| format!("prod.cdc.erp.public.table_{:05}", number * 7_919 % 100_000);
        let patterns = Patterns::parse(&Vec::from_iter((0..1_000).map(name)).join(",")).expect("valid");
        assert!((0..5_000).all(|number| patterns.matches(&name(number)) == (number < 1_000)));
    }
}
