//! A parser for the syntax of RE2/J 1.8. It accepts the same patterns with the same meaning, and rejects the others
//! with the same messages. Patterns come from clients, so their depth, size and parsing time are bounded.

use std::collections::BTreeSet;

use regex_automata::util::look::Look;

use super::classes::Chars;
use super::expression::Expression;

/// RE2/J refuses larger counts.
const REPEAT_MAX: u32 = 1_000;

type ParseResult<T> = Result<T, &'static str>;

const BAD_ESCAPE: &str = "invalid escape sequence";
const BAD_RANGE: &str = "invalid character class range";
const BAD_NAME: &str = "invalid named capture";
const NOTHING_TO_REPEAT: &str = "missing argument to repetition operator";

/// Parses a pattern into an expression that is equivalent for topic names.
pub(super) fn parse(pattern: &str) -> ParseResult<Expression> {
    let mut parser = Parser {
        text: pattern,
        at: 0,
        fold: false,
        names: BTreeSet::new(),
        last_named_class: pattern.rfind(":]"),
        open: vec![Group::default()],
    };
    parser.run()?;
    let whole = parser.open.pop().ok_or("missing opening (")?;
    if !parser.open.is_empty() {
        return Err("missing closing )");
    }
    whole.close()
}

/// The part of a parenthesized group that has been parsed so far.
#[derive(Default)]
struct Group {
    alternatives: Vec<Expression>,
    /// The alternative that is being read. A repetition refers to its last part.
    parts: Vec<Expression>,
    /// The case-insensitive flag that applied before the group.
    fold_before: bool,
}

impl Group {
    fn end_alternative(&mut self) -> ParseResult<()> {
        self.alternatives.push(Expression::sequence(std::mem::take(&mut self.parts))?);
        Ok(())
    }

    fn close(mut self) -> ParseResult<Expression> {
        self.end_alternative()?;
        Expression::alternatives(self.alternatives)
    }
}

struct Parser<'a> {
    text: &'a str,
    at: usize,
    /// The case-insensitive flag. No other flag matters, because names have one line and any match is enough.
    fold: bool,
    names: BTreeSet<&'a str>,
    /// The position of the last `:]`. The parser does not search for the end of a `[:` that comes after it.
    last_named_class: Option<usize>,
    /// Never empty while the parser runs.
    open: Vec<Group>,
}

impl<'a> Parser<'a> {
    fn rest(&self) -> &'a str {
        self.text.get(self.at..).unwrap_or_default()
    }

    fn peek(&self) -> Option<char> {
        self.rest().chars().next()
    }

    fn next(&mut self) -> Option<char> {
        let c = self.peek()?;
        self.at += c.len_utf8();
        Some(c)
    }

    fn skip(&mut self, prefix: &str) -> bool {
        let is_there = self.rest().starts_with(prefix);
        self.at += if is_there { prefix.len() } else { 0 };
        is_there
    }

    fn group(&mut self) -> ParseResult<&mut Group> {
        self.open.last_mut().ok_or("missing opening (")
    }

    fn push(&mut self, expression: Expression) -> ParseResult<()> {
        self.group()?.parts.push(expression);
        Ok(())
    }

    fn push_code_point(&mut self, c: u32) -> ParseResult<()> {
        self.push(Expression::one(Chars::code_points(c, c, self.fold)))
    }

    fn run(&mut self) -> ParseResult<()> {
        // Two consecutive repetitions are invalid, and so is a repetition after a literal brace. Flags or an empty
        // quotation between them make a valid nested repetition.
        let mut is_after_repetition = false;
        while let Some(c) = self.next() {
            let counts = match c {
                '*' => Some((0, None)),
                '+' => Some((1, None)),
                '?' => Some((0, Some(1))),
                '{' => self.counts()?,
                _ => None,
            };
            if let Some((min, max)) = counts {
                self.skip("?");
                if is_after_repetition {
                    return Err("invalid nested repetition operator");
                }
                let parts = &mut self.group()?.parts;
                let operand = parts.pop().ok_or(NOTHING_TO_REPEAT)?;
                parts.push(operand.repeated(min, max)?);
            } else {
                self.one(c)?;
            }
            is_after_repetition = counts.is_some() || c == '{';
        }
        Ok(())
    }

    /// Parses an element that starts with `c` and is not a repetition.
    fn one(&mut self, c: char) -> ParseResult<()> {
        match c {
            '(' if self.skip("?") => self.flags()?,
            '(' => self.open.push(Group { fold_before: self.fold, ..Group::default() }),
            '|' => self.group()?.end_alternative()?,
            ')' => {
                let group = self.open.pop().ok_or("missing opening (")?;
                self.fold = group.fold_before;
                let closed = group.close()?;
                // The error means that the parenthesis was never opened.
                self.open.last_mut().ok_or("regexp/syntax: internal error")?.parts.push(closed);
            }
            '^' => self.push(Expression::look(Look::Start))?,
            '$' => self.push(Expression::look(Look::End))?,
            '.' => self.push(Expression::one(Chars::ALL))?,
            '[' => {
                let class = self.class()?;
                self.push(Expression::one(class))?;
            }
            '\\' => self.escaped()?,
            c => self.push_code_point(c.into())?,
        }
        Ok(())
    }

    /// Parses `n}`, `n,}` or `n,m}` after an opening brace. Anything else makes the brace a literal.
    fn counts(&mut self) -> ParseResult<Option<(u32, Option<u32>)>> {
        let from = self.at;
        let Some(counts) = self.maybe_counts() else {
            self.at = from;
            return Ok(None);
        };
        match counts {
            (min, Some(max)) if min > max => Err("invalid repeat count"),
            (min, max) if min.max(max.unwrap_or(0)) > REPEAT_MAX => Err("invalid repeat count"),
            counts => Ok(Some(counts)),
        }
    }

    fn maybe_counts(&mut self) -> Option<(u32, Option<u32>)> {
        let min = self.number()?;
        let max = match self.next()? {
            '}' => return Some((min, Some(min))),
            ',' if self.skip("}") => return Some((min, None)),
            ',' => self.number()?,
            _ => return None,
        };
        self.skip("}").then_some((min, Some(max)))
    }

    fn number(&mut self) -> Option<u32> {
        let rest = self.rest();
        let digits = &rest[..rest.bytes().take_while(u8::is_ascii_digit).count()];
        self.at += digits.len();
        let is_number = !digits.is_empty() && (digits.len() == 1 || !digits.starts_with('0'));
        is_number.then(|| digits.parse().unwrap_or(u32::MAX))
    }

    /// Parses what follows `(?`: a named group, or flags with or without a group.
    fn flags(&mut self) -> ParseResult<()> {
        if self.skip("P<") || self.skip("<") {
            let end = self.rest().find('>').ok_or(BAD_NAME)?;
            let name = &self.rest()[..end];
            self.at += end + 1;
            if name.is_empty() || !name.bytes().all(|b| b == b'_' || b.is_ascii_alphanumeric()) {
                return Err(BAD_NAME);
            }
            if !self.names.insert(name) {
                return Err("duplicate capture group name");
            }
            self.open.push(Group { fold_before: self.fold, ..Group::default() });
            return Ok(());
        }
        let (mut fold, mut is_off, mut is_flag_due) = (self.fold, false, false);
        while let Some(c) = self.next() {
            match c {
                'i' => fold = !is_off,
                'm' | 's' | 'U' => {}
                '-' if !is_off => {
                    (is_off, is_flag_due) = (true, true);
                    continue;
                }
                ':' | ')' if !is_flag_due => {
                    if c == ':' {
                        self.open.push(Group { fold_before: self.fold, ..Group::default() });
                    }
                    self.fold = fold;
                    return Ok(());
                }
                _ => break,
            }
            is_flag_due = false;
        }
        Err("invalid or unsupported Perl syntax")
    }

    /// Parses an escape outside a character class.
    fn escaped(&mut self) -> ParseResult<()> {
        let look = match self.peek() {
            Some('A') => Look::Start,
            Some('z') => Look::End,
            Some('b') => Look::WordAscii,
            Some('B') => Look::WordAsciiNegate,
            Some('Q') => {
                self.at += 1;
                let rest = self.rest();
                let quoted = rest.split_once("\\E").map_or(rest, |(quoted, _)| quoted);
                self.at += quoted.len() + "\\E".len();
                return quoted.chars().try_for_each(|c| self.push_code_point(c.into()));
            }
            _ => {
                return match self.named_class()? {
                    Some(class) => self.push(Expression::one(class)),
                    None => {
                        let c = self.code_point()?;
                        self.push_code_point(c)
                    }
                };
            }
        };
        self.at += 1;
        self.push(Expression::look(look))
    }

    /// Parses a class such as `d`, `pL` or `p{Latin}` after a backslash.
    fn named_class(&mut self) -> ParseResult<Option<Chars>> {
        let Some(c) = self.peek() else { return Ok(None) };
        if !matches!(c, 'p' | 'P') {
            let class = Chars::perl(c, self.fold);
            self.at += if class.is_some() { 1 } else { 0 };
            return Ok(class);
        }
        self.at += 1;
        let rest = self.rest();
        let (name, len) = match self.peek().ok_or(BAD_RANGE)? {
            '{' => rest[1..].split_once('}').map(|(name, _)| (name, name.len() + 2)).ok_or(BAD_RANGE)?,
            c => (&rest[..c.len_utf8()], c.len_utf8()),
        };
        self.at += len;
        let class = Chars::unicode(name, self.fold).ok_or(BAD_RANGE)?;
        Ok(Some(class.negated_if(c == 'P')))
    }

    /// Parses the escape of a single character after a backslash.
    fn code_point(&mut self) -> ParseResult<u32> {
        let c = self.next().ok_or("trailing backslash at end of expression")?;
        let is_octal = |c: Option<char>| c.is_some_and(|c| c.is_digit(8));
        Ok(match c {
            // A single digit would be a backreference.
            '0'..='7' if c == '0' || is_octal(self.peek()) => {
                let mut code = c.to_digit(8).ok_or(BAD_ESCAPE)?;
                for _ in 0..2 {
                    let Some(digit) = self.peek().and_then(|c| c.to_digit(8)) else { break };
                    code = code * 8 + digit;
                    self.at += 1;
                }
                code
            }
            'x' => self.hexadecimal().ok_or(BAD_ESCAPE)?,
            'a' => 7,
            'f' => 12,
            'n' => 10,
            'r' => 13,
            't' => 9,
            'v' => 11,
            c if c.is_ascii_alphanumeric() => return Err(BAD_ESCAPE),
            c => c.into(),
        })
    }

    fn hexadecimal(&mut self) -> Option<u32> {
        if !self.skip("{") {
            return Some(self.next()?.to_digit(16)? * 16 + self.next()?.to_digit(16)?);
        }
        let mut code = self.next()?.to_digit(16)?;
        loop {
            match self.next()? {
                '}' => return Some(code),
                c => code = code * 16 + c.to_digit(16)?,
            }
            if code > char::MAX.into() {
                return None;
            }
        }
    }

    /// Parses a character class after its opening bracket.
    fn class(&mut self) -> ParseResult<Chars> {
        let negated = self.skip("^");
        let mut class = Chars::NONE;
        let mut is_first = true;
        while is_first || self.peek() != Some(']') {
            is_first = false;
            class = class.union(self.class_item()?);
        }
        self.at += 1;
        Ok(class.negated_if(negated))
    }

    fn class_item(&mut self) -> ParseResult<Chars> {
        if self.rest().starts_with("[:") && self.last_named_class > Some(self.at) {
            let (name, _) = self.rest()[1..].split_once(":]").ok_or(BAD_RANGE)?;
            self.at += name.len() + "[:]".len();
            return name.strip_prefix(':').and_then(|name| Chars::posix(name, self.fold)).ok_or(BAD_RANGE);
        }
        if self.skip("\\") {
            if let Some(class) = self.named_class()? {
                return Ok(class);
            }
            self.at -= 1;
        }
        let from = self.class_character()?;
        let is_range = self.rest().starts_with('-') && !self.rest().starts_with("-]");
        let to = if is_range {
            self.at += 1;
            self.class_character()?
        } else {
            from
        };
        if to < from { Err(BAD_RANGE) } else { Ok(Chars::code_points(from, to, self.fold)) }
    }

    fn class_character(&mut self) -> ParseResult<u32> {
        match self.next().ok_or("missing closing ]")? {
            '\\' => self.code_point(),
            c => Ok(c.into()),
        }
    }
}
