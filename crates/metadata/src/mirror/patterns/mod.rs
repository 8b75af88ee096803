//! The lists of regular expressions with which a mirror selects names.

mod merge;

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::{Arc, Mutex};

use regex_automata::hybrid::dfa::{Cache, DFA};
use regex_automata::nfa::thompson::{self, WhichCaptures};
use regex_automata::util::start;
use regex_automata::{Anchored, Input};
use regex_syntax::ast::{self, Ast, Flag};
use regex_syntax::hir::translate::TranslatorBuilder;
use regex_syntax::hir::{ErrorKind, Hir};

/// The automaton of a list may take this much, and so may its cache. Both may take more for each byte of the list.
const BYTES_BASE: usize = 64 << 10;
const AUTOMATON_BYTES_PER_BYTE: usize = 64;
const CACHE_BYTES_PER_BYTE: usize = 384;
/// A list may save up this much credit for each byte of its automaton's limit.
const CREDIT_PER_AUTOMATON_BYTE: i64 = 16;
const CREDIT_PER_NAME: i64 = 4_096;

/// A comma-separated list of regular expressions, each of which must match a whole name.
#[derive(Clone, Debug)]
pub struct Patterns {
    /// The key or flag that has the list. Errors begin with it.
    key: &'static str,
    matcher: Option<Arc<Mutex<Matcher>>>,
}

/// A lazy DFA with a limit on its work. Each name earns credit, and each transition that is not cached spends some.
#[derive(Debug)]
struct Matcher {
    dfa: DFA,
    cache: Cache,
    credit: i64,
    credit_max: i64,
    /// The size of the largest state so far. A transition costs this and `repeated_branches`.
    state_bytes_max: usize,
    /// Branches such as those of `(|||)` take time, but add nothing to a state.
    repeated_branches: usize,
}

impl Patterns {
    pub fn parse(key: &'static str, text: &str) -> Result<Patterns, String> {
        let matcher =
            entries(text).next().map(|_| Matcher::new(text)).transpose().map_err(|why| format!("{key}: {why}"))?;
        Ok(Patterns { key, matcher: matcher.map(|matcher| Arc::new(Mutex::new(matcher))) })
    }

    pub fn is_empty(&self) -> bool {
        self.matcher.is_none()
    }

    /// It fails if the list has taken too much work for the names so far.
    pub fn matches(&self, name: &str) -> Result<bool, String> {
        let Some(matcher) = &self.matcher else { return Ok(false) };
        let verdict = matcher.lock().expect("a search does not panic").matches(name);
        verdict.ok_or_else(|| format!("{}: the patterns take too long; use fewer wildcards and repetitions", self.key))
    }

    /// A tool may take as long as its user's patterns need.
    pub fn matches_without_limit(&self, name: &str) -> bool {
        let Some(matcher) = &self.matcher else { return false };
        let Matcher { dfa, cache, .. } = &mut *matcher.lock().expect("a search does not panic");
        let found = dfa.try_search_fwd(cache, &Input::new(name).anchored(Anchored::Yes).earliest(true));
        found.expect("the DFA has no quit bytes and no limit on clearing its cache").is_some()
    }
}

impl Matcher {
    fn new(text: &str) -> Result<Matcher, String> {
        let entries: Vec<Hir> = entries(text).map(parse_entry).collect::<Result<_, _>>()?;
        let bytes_max = BYTES_BASE + AUTOMATON_BYTES_PER_BYTE * text.len();
        let config = thompson::Config::new().utf8(false).which_captures(WhichCaptures::None);
        let too_large = || format!("the compiled list exceeds {} KiB; use smaller repetitions", bytes_max >> 10);
        let states = thompson::Compiler::new()
            .configure(config.nfa_size_limit(Some(bytes_max)))
            .build_from_hir(&merge::merge_entries(&entries))
            .map_err(|_| too_large())?;
        let repeated_branches = states.states().iter().map(count_repeated_branches).sum();
        let config = DFA::config()
            .cache_capacity(BYTES_BASE + CACHE_BYTES_PER_BYTE * text.len())
            .skip_cache_capacity_check(true);
        let dfa = DFA::builder().configure(config).build_from_nfa(states).map_err(|_| too_large())?;
        let (cache, credit) = (dfa.create_cache(), CREDIT_PER_AUTOMATON_BYTE * bytes_max as i64);
        Ok(Matcher { dfa, cache, credit, credit_max: credit, state_bytes_max: 0, repeated_branches })
    }

    fn matches(&mut self, name: &str) -> Option<bool> {
        let Matcher { dfa, cache, .. } = self;
        let table_bytes = 4 * dfa.byte_classes().alphabet_len().next_power_of_two();
        self.credit = self.credit_max.min(self.credit + CREDIT_PER_NAME);
        let mut state = dfa.start_state(cache, &start::Config::new().anchored(Anchored::Yes)).ok()?;
        for byte in name.bytes() {
            if state.is_match() || state.is_dead() {
                return Some(state.is_match());
            }
            let mut next = dfa.next_state_untagged(cache, state, byte);
            if next.is_unknown() {
                (self.credit > 0).then_some(())?;
                let bytes = cache.memory_usage();
                next = dfa.next_state(cache, state, byte).ok()?;
                self.state_bytes_max =
                    self.state_bytes_max.max(cache.memory_usage().saturating_sub(bytes + table_bytes));
                self.credit -= (self.state_bytes_max + self.repeated_branches) as i64;
            }
            state = next;
        }
        Some(state.is_match() || dfa.next_eoi_state(cache, state).ok()?.is_match())
    }
}

fn count_repeated_branches(state: &thompson::State) -> usize {
    let thompson::State::Union { alternates } = state else { return 0 };
    alternates.len() - BTreeSet::from_iter(alternates).len()
}

/// Returns the items that a fallible test accepts.
pub fn try_filter<T>(
    items: impl IntoIterator<Item = T>,
    test: impl Fn(&T) -> Result<bool, String>,
) -> Result<Vec<T>, String> {
    items.into_iter().filter_map(|item| test(&item).map(|is_kept| is_kept.then_some(item)).transpose()).collect()
}

fn parse_entry(entry: &str) -> Result<Hir, String> {
    let invalid = |cause: &dyn Display| format!("{entry:?} is not a regular expression: {cause}");
    let tree = ast::parse::Parser::new().parse(entry).map_err(|why| invalid(why.kind()))?;
    ast::visit(&tree, UnicodeCheck).map_err(|()| invalid(&"the flag u is not supported"))?;
    let mut translator = TranslatorBuilder::new().unicode(false).utf8(false).dot_matches_new_line(true).build();
    translator.translate(entry, &tree).map_err(|why| match why.kind() {
        ErrorKind::UnicodeNotAllowed => invalid(&"a class holds only ASCII, so write (ä|ö) for [äö]"),
        kind => invalid(kind),
    })
}

/// Refuses `(?u)`. Unicode's classes make an automaton a hundred times larger, and folding their case can take seconds.
struct UnicodeCheck;

impl ast::Visitor for UnicodeCheck {
    type Output = ();
    type Err = ();

    fn visit_pre(&mut self, tree: &Ast) -> Result<(), ()> {
        let flags = match tree {
            Ast::Flags(setting) => Some(&setting.flags),
            Ast::Group(group) => group.flags(),
            _ => None,
        };
        if flags.and_then(|flags| flags.flag_state(Flag::Unicode)) == Some(true) { Err(()) } else { Ok(()) }
    }

    fn finish(self) -> Result<(), ()> {
        Ok(())
    }
}

/// A comma within brackets belongs to its expression, as in `a{1,3}`.
fn entries(text: &str) -> impl Iterator<Item = &str> {
    let (mut brackets, mut classes, mut is_escaped) = (0u32, 0u32, false);
    // The two characters before this one. An escaped one counts as a letter.
    let mut previous = ['a'; 2];
    let parts = text.split(move |c| {
        let c = if std::mem::replace(&mut is_escaped, false) { 'a' } else { c };
        let begins_class = matches!(previous, [_, '['] | ['[', '^']);
        previous = [previous[1], c];
        match c {
            '\\' => is_escaped = true,
            '[' => classes += 1,
            ']' if !begins_class => classes = classes.saturating_sub(1),
            _ if classes > 0 => {}
            '(' | '{' => brackets += 1,
            ')' | '}' => brackets = brackets.saturating_sub(1),
            _ => return c == ',' && brackets == 0,
        }
        false
    });
    parts.map(str::trim).filter(|part| !part.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Patterns, String> {
        Patterns::parse("list", text)
    }

    #[test]
    fn patterns_match_whole_names_and_keep_their_own_commas() {
        let patterns = parse(r"orders.*, a{1,2}|b ,x\,y,grün-\d+,c|cd").expect("valid");
        let matches = |name: &str| patterns.matches(name).expect("cheap");
        assert!(["orders-\n", "ordersü", "aa", "b", "x,y", "grün-1", "cd"].into_iter().all(matches));
        assert!(!["my-orders", "aaa", "ab", "x", ""].into_iter().any(matches));
        assert!(["a)|(b", "(?iu)a", "(?x)( ?u)a", "(?u:a)", "[ä]"].iter().all(|list| parse(list).is_err()));
        let why = parse("*").expect_err("invalid");
        assert_eq!(why, r#"list: "*" is not a regular expression: repetition operator missing expression"#);
    }

    #[test]
    fn a_literal_bracket_does_not_join_two_entries() {
        let list = ["[^{]*-tmp", "[(]", "[)]", "a]", "a}", "[],]", "[^],]", r"[\[]", "[[:alpha:],]", "(a,[)],b)", "x"];
        assert_eq!(Vec::from_iter(entries(&list.join(","))), list);
    }

    #[test]
    fn a_merged_list_matches_what_one_of_its_entries_matches() {
        let mut rng = fastrand::Rng::with_seed(1);
        let pieces = [
            "a",
            "a",
            "b",
            ".",
            ".*",
            ".*",
            "|",
            "(",
            ")",
            "?",
            "+",
            "[ab]",
            r"(?-u:\b)",
            "^",
            "$",
            "(?i)",
            "{2}",
            "{0}",
        ];
        let names = ["", "a", "b", "aa", "ab", "ba", "A", "a-b", "aab", "abab", "-"];
        let mut matched = 0;
        for _ in 0..2_000 {
            let entry = |_| String::from_iter((0..rng.usize(1..6)).map(|_| pieces[rng.usize(..pieces.len())]));
            let entries = Vec::from_iter((0..5).map(entry).filter(|entry| parse_entry(entry).is_ok()));
            let list = parse(&entries.join(",")).expect("valid");
            let alone = Vec::from_iter(entries.iter().map(|entry| DFA::new(&format!("^(?:{entry})$")).ok()));
            for name in names {
                let finds =
                    |dfa: &DFA| dfa.try_search_fwd(&mut dfa.create_cache(), &Input::new(name)).unwrap().is_some();
                let expected = alone.iter().any(|dfa| finds(dfa.as_ref().expect("valid")));
                assert_eq!(
                    (list.matches(name), list.matches_without_limit(name)),
                    (Ok(expected), expected),
                    "{entries:?} {name}"
                );
                matched += usize::from(expected);
            }
        }
        assert!((2_000..20_000).contains(&matched), "{matched}");
    }

    #[test]
    fn the_entries_of_a_list_share_its_size_limit() {
        let list = |entry: &dyn Fn(usize) -> String, count| parse(&Vec::from_iter((0..count).map(entry)).join(","));
        assert!(parse("[a-z0-9._-]{1,249}").is_ok() && parse("a{999}").is_ok());
        assert!(list(&|n| format!("a{{99{n}}}"), 10).is_err_and(|why| why.contains("exceeds 68 KiB")));
        assert!(list(&|n| format!("{n}.*"), 4_000).is_ok() && list(&|n| "a".repeat(n), 250).is_ok());
    }

    #[test]
    fn long_ordinary_lists_stay_within_their_credit_and_contrived_ones_fail() {
        let mut rng = fastrand::Rng::with_seed(1);
        let words = Vec::from_iter((0..60).map(|_| String::from_iter((0..rng.usize(4..9)).map(|_| rng.lowercase()))));
        let table = |_| Vec::from_iter((0..3).map(|_| words[rng.usize(..60)].as_str())).join(".");
        let tables = Vec::from_iter((0..15_000).map(table));
        let selected = |entry: &dyn Fn(&str) -> String, count: usize| {
            let list = Vec::from_iter(tables[..count].iter().map(|table| entry(table))).join(",");
            let patterns = parse(&list).expect("valid");
            try_filter(&tables, |table| patterns.matches(&format!("prod.cdc.{table}"))).map(|all| all.len())
        };
        for shape in ["prod.cdc.@", ".*@", "(?i).*@.*", r"(dev|prod)\.\w+\.@(-v\d+)?"] {
            for count in [10, 100, 1_000] {
                let found = selected(&|table| shape.replace('@', table), count);
                assert!(
                    matches!(found, Ok(found) if (count..2 * count).contains(&found)),
                    "{shape} {count}: {found:?}"
                );
            }
        }
        assert!(selected(&|table| format!(".*{}.*-dr", table.replacen('.', ".*", 1)), 20).is_ok());
        assert!(selected(&|table| format!(".*[{}].{{20}}x", &table[..4]), 100).is_err());
        assert!(selected(&|_| format!(".*(?:_{})?[a-m].{{20}}x", "|".repeat(30_000)), 1).is_err());
    }
}
