//! `java.util.regex` as principal mapping rules use it: `matches`, `replaceFirst` and `replaceAll`.

mod syntax;

use fancy_regex::{Regex, RegexBuilder};

/// Bounds the memory of one compiled pattern. Rules in real use need a few kilobytes.
const COMPILED_BYTES_MAX: usize = 1 << 20;
const TOO_EXPENSIVE: &str = "its pattern needs too much backtracking for this name";

#[derive(Clone)]
pub struct Pattern {
    /// Finds the pattern anywhere in a text.
    search: Regex,
    /// Matches only a whole text.
    whole: Regex,
    /// The name of each capturing group from 1 on.
    groups: Vec<Option<String>>,
}

/// A parsed replacement text.
#[derive(Clone)]
pub struct Replacement(Vec<Piece>);

#[derive(Clone)]
enum Piece {
    Literal(char),
    Group(usize),
}

impl Pattern {
    pub fn compile(pattern: &str) -> Result<Pattern, String> {
        let (translated, groups) = syntax::translate(pattern)?;
        let build = |text: &str| {
            RegexBuilder::new(text).delegate_size_limit(COMPILED_BYTES_MAX).build().map_err(|error| error.to_string())
        };
        Ok(Pattern { search: build(&translated)?, whole: build(&format!("\\A(?:{translated})\\z"))?, groups })
    }

    pub fn matches(&self, text: &str) -> Result<bool, &'static str> {
        self.whole.is_match(text).map_err(|_| TOO_EXPENSIVE)
    }

    /// Parses `$1`, `${name}` and backslash escapes. With `keeps_unknown`, a number without a group stays literal text
    /// if the pattern has any group, as in Kafka's `SslPrincipalMapper`.
    pub fn replacement(&self, text: &str, keeps_unknown: bool) -> Result<Replacement, String> {
        let count = self.groups.len();
        let mut pieces = Vec::new();
        let mut chars = text.chars().peekable();
        while let Some(c) = chars.next() {
            let digit = chars.peek().and_then(|next| next.to_digit(10)).map(|digit| digit as usize);
            pieces.push(match (c, digit) {
                ('\\', _) => Piece::Literal(chars.next().ok_or("its replacement ends with a backslash")?),
                ('$', Some(group)) if group > count && keeps_unknown && count > 0 => Piece::Literal('$'),
                ('$', Some(group)) if group > count => {
                    return Err(format!("its replacement refers to group {group}, which the pattern does not have"));
                }
                ('$', Some(_)) => {
                    // The number takes as many digits as still name a group.
                    let mut group = 0;
                    while let Some(longer) = chars.peek().and_then(|c| Some(group * 10 + c.to_digit(10)? as usize))
                        && longer <= count
                    {
                        group = longer;
                        chars.next();
                    }
                    Piece::Group(group)
                }
                ('$', None) if chars.next() == Some('{') => {
                    let name: String = std::iter::from_fn(|| chars.next_if(char::is_ascii_alphanumeric)).collect();
                    let found = self.groups.iter().position(|group| group.as_ref() == Some(&name));
                    let found = found.filter(|_| chars.next() == Some('}'));
                    let unknown = || format!("its replacement refers to ${{{name}}}, which the pattern does not have");
                    Piece::Group(found.ok_or_else(unknown)? + 1)
                }
                ('$', None) => {
                    return Err("its replacement has a $ without a group; write \\$ for a dollar sign".into());
                }
                _ => Piece::Literal(c),
            });
        }
        Ok(Replacement(pieces))
    }

    /// Replaces the first match, or all of them. Unlike Rust's regex crates, Java also replaces an empty match directly
    /// after another match.
    pub fn replace(&self, text: &str, replacement: &Replacement, is_global: bool) -> Result<String, &'static str> {
        let (mut out, mut copied, mut at) = (String::new(), 0, 0);
        while at <= text.len()
            && let Some(groups) = self.search.captures_from_pos(text, at).map_err(|_| TOO_EXPENSIVE)?
        {
            let found = groups.get(0).expect("group 0 is the whole match").range();
            out += &text[copied..found.start];
            for piece in &replacement.0 {
                match piece {
                    Piece::Literal(c) => out.push(*c),
                    Piece::Group(group) => out += groups.get(*group).map_or("", |group| group.as_str()),
                }
            }
            copied = found.end;
            let next = text[found.end..].chars().next().map_or(1, char::len_utf8);
            at = if found.is_empty() { found.end + next } else { found.end };
            if !is_global {
                break;
            }
        }
        Ok(out + &text[copied..])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each line has a pattern, a text, and what OpenJDK 25 returns for `text.replaceAll(pattern, "<$0>")`, or `invalid`.
    #[test]
    fn patterns_mean_what_they_mean_in_java() {
        for line in include_str!("cases.tsv").lines() {
            let [pattern, text, expected] = line.split('\t').collect::<Vec<_>>()[..] else { panic!("{line}") };
            let found = Pattern::compile(pattern).map(|pattern| {
                let replacement = pattern.replacement("<$0>", false).expect("valid");
                pattern.replace(&text.replace('␊', "\n").replace('␍', "\r"), &replacement, true).expect("cheap")
            });
            let shown = found.as_deref().unwrap_or("invalid").replace('\n', "␊").replace('\r', "␍");
            assert_eq!(shown, expected, "{pattern} on {text}: {found:?}");
        }
    }
}
