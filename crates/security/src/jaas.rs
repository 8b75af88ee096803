//! Parses JAAS configuration. `sasl.jaas.config` holds one entry, and a file holds sections of entries. No class is
//! loaded.

use std::collections::BTreeMap;

use crate::secret::Secret;

/// `module required key="value" …;`
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The Java class.
    pub module: String,
    pub options: BTreeMap<String, Secret>,
}

impl Entry {
    pub fn option(&self, name: &str) -> Option<&Secret> {
        self.options.get(name)
    }

    /// The class without its package.
    pub fn short_module(&self) -> &str {
        self.module.rsplit('.').next().unwrap_or_default()
    }
}

/// Returns the `-D` properties in one string of options. The last value of each wins. See [`crate::jvm`] for all
/// variables.
pub fn properties(options: &str) -> BTreeMap<String, String> {
    let named = options.split_whitespace().filter_map(|option| option.strip_prefix("-D")?.split_once('='));
    named.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// Returns the path of the JAAS file.
pub fn file_of(properties: &BTreeMap<String, String>) -> Option<&str> {
    // In Java, a second `=` means that no other file is read.
    let path = properties.get("java.security.auth.login.config")?.trim_start_matches('=');
    Some(path.strip_prefix("file:").unwrap_or(path))
}

const FLAGS: [&str; 4] = ["required", "requisite", "sufficient", "optional"];

/// Parses the entries of one property. An error never contains a value.
pub fn parse_entries(text: &str) -> Result<Vec<Entry>, String> {
    let mut tokens = Tokens::new(text);
    let mut entries = Vec::new();
    while let Some(token) = tokens.next()? {
        let hint = |why| match text.trim_end().ends_with(';') {
            true => why,
            false => format!("{why}; if the value continues on the next line, this line must end with a backslash"),
        };
        entries.push(entry(token, &mut tokens).map_err(hint)?);
    }
    Ok(entries)
}

/// Parses sections of the form `Name { entry … };`.
pub fn parse_file(text: &str) -> Result<BTreeMap<String, Vec<Entry>>, String> {
    // Windows editors add a byte-order mark.
    let mut tokens = Tokens::new(text.strip_prefix('\u{feff}').unwrap_or(text));
    let mut sections = BTreeMap::new();
    while let Some(token) = tokens.next()? {
        let Token::Word(name) = token else { return Err(tokens.error("the name of a section is missing")) };
        tokens.expect('{', "what should be the name of a section is not followed by {")?;
        let mut entries = Vec::new();
        loop {
            match tokens.next()? {
                Some(Token::Sign('}')) => break,
                Some(token) => entries.push(entry(token, &mut tokens)?),
                None => return Err(tokens.error(&format!("the section {name} does not end with }};"))),
            }
        }
        tokens.expect(';', &format!("the section {name} ends without a semicolon after }}"))?;
        sections.insert(name, entries);
    }
    Ok(sections)
}

/// With unbalanced quotes any word may be part of a password, so an error shows a word only if its role is certain.
fn entry(first: Token, tokens: &mut Tokens<'_>) -> Result<Entry, String> {
    let Token::Word(module) = first else { return Err(tokens.error("the class of a login module is missing")) };
    match tokens.next()? {
        Some(Token::Word(flag)) if FLAGS.iter().any(|known| flag.eq_ignore_ascii_case(known)) => {}
        _ => {
            let what = "what should be the class of a login module is not followed by \"required\"; \
                        there are no quotes around the whole";
            return Err(tokens.error(what));
        }
    }
    let mut options = BTreeMap::new();
    for number in 1.. {
        let no_value = || {
            format!(
                "option {number} of {module} has no value; a semicolon ends the entry, and a value with \" in it \
                 stands between '"
            )
        };
        let name = match tokens.next()? {
            Some(Token::Sign(';')) => return Ok(Entry { module, options }),
            Some(Token::Word(name)) => name,
            Some(Token::Sign('=' | '{')) => return Err(tokens.error("the name of an option is missing")),
            Some(Token::Sign(_)) | None => {
                return Err(tokens.error(&format!("the entry of {module} does not end with a semicolon")));
            }
        };
        tokens.expect('=', &no_value())?;
        match tokens.next()? {
            Some(Token::Word(value)) => drop(options.insert(name, Secret::new(value))),
            _ => return Err(tokens.error(&no_value())),
        }
    }
    unreachable!("the text ends before the numbers do")
}

enum Token {
    Word(String),
    Sign(char),
}

struct Tokens<'a> {
    text: &'a str,
    rest: &'a str,
}

impl<'a> Tokens<'a> {
    fn new(text: &'a str) -> Tokens<'a> {
        Tokens { text, rest: text }
    }

    fn error(&self, what: &str) -> String {
        let read = &self.text[..self.text.len() - self.rest.len()];
        match read.trim_end().matches('\n').count() {
            0 => what.to_owned(),
            lines => format!("line {}: {what}", lines + 1),
        }
    }

    fn expect(&mut self, sign: char, otherwise: &str) -> Result<(), String> {
        match self.next()? {
            Some(Token::Sign(found)) if found == sign => Ok(()),
            _ => Err(self.error(otherwise)),
        }
    }

    fn next(&mut self) -> Result<Option<Token>, String> {
        self.skip_blanks()?;
        let Some(first) = self.rest.chars().next() else { return Ok(None) };
        if let '=' | ';' | '{' | '}' = first {
            self.rest = &self.rest[1..];
            return Ok(Some(Token::Sign(first)));
        }
        if let '"' | '\'' = first {
            return self.quoted(first).map(|text| Some(Token::Word(text)));
        }
        let is_over = |c: char| c.is_whitespace() || "=;{}\"'".contains(c);
        let end = self.rest.find(is_over).unwrap_or(self.rest.len());
        let (word, rest) = self.rest.split_at(end);
        self.rest = rest;
        Ok(Some(Token::Word(word.to_owned())))
    }

    fn skip_blanks(&mut self) -> Result<(), String> {
        loop {
            self.rest = self.rest.trim_start();
            if self.rest.starts_with("//") {
                self.rest = self.rest.find('\n').map_or("", |end| &self.rest[end..]);
            } else if self.rest.starts_with("/*") {
                let end = self.rest.find("*/").ok_or_else(|| self.error("a comment does not end"))?;
                self.rest = &self.rest[end + 2..];
            } else {
                return Ok(());
            }
        }
    }

    /// Handles the escapes of Java's tokenizer.
    fn quoted(&mut self, quote: char) -> Result<String, String> {
        let mut out = String::new();
        let mut chars = self.rest.char_indices().skip(1).peekable();
        while let Some((at, c)) = chars.next() {
            match c {
                '\n' => break,
                '\\' => match chars.next() {
                    Some((_, digit @ '0'..='7')) => {
                        let most = if digit <= '3' { 2 } else { 1 };
                        let mut code = digit as u32 - '0' as u32;
                        for _ in 0..most {
                            let Some((_, digit)) = chars.next_if(|(_, c)| ('0'..='7').contains(c)) else { break };
                            code = code * 8 + (digit as u32 - '0' as u32);
                        }
                        out.extend(char::from_u32(code));
                    }
                    Some((_, escaped)) => out.push(match escaped {
                        'n' => '\n',
                        't' => '\t',
                        'r' => '\r',
                        'b' => '\u{8}',
                        'f' => '\u{c}',
                        'a' => '\u{7}',
                        'v' => '\u{b}',
                        other => other,
                    }),
                    None => break,
                },
                _ if c == quote => {
                    self.rest = &self.rest[at + 1..];
                    return Ok(out);
                }
                _ => out.push(c),
            }
        }
        Err(self.error("a quoted value does not end"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_as_operators_write_it() {
        let text = "org.apache.kafka.common.security.plain.PlainLoginModule required \\\n \
                    username=\"admin\" password='a;b=\"c' user_admin=\"a\\\"b\" user_x-1=s3;";
        let entries = parse_entries(&text.replace("\\\n", "")).expect("valid");
        assert_eq!(entries[0].short_module(), "PlainLoginModule");
        let value = |name: &str| entries[0].option(name).map(|value| value.reveal().as_str());
        assert_eq!(
            (value("password"), value("user_admin"), value("user_x-1")),
            (Some("a;b=\"c"), Some("a\"b"), Some("s3"))
        );
        assert!(!format!("{entries:?}").contains("a;b"));
    }

    #[test]
    fn a_file_has_sections() {
        let text = "\u{feff}// users\nKafkaServer {\n  a.B required x=\"1\";\n  c.D REQUIRED;\n};\n/* of one listener */\n\
                    internal.KafkaServer { a.B required y=\"\\061\"; };\n";
        let sections = parse_file(text).expect("valid");
        assert_eq!(sections["KafkaServer"].len(), 2);
        assert_eq!(sections["internal.KafkaServer"][0].option("y"), Some(&"1".into()));
    }

    #[test]
    fn what_is_missing_is_named_and_no_value_shown() {
        for (text, why) in [
            ("a.B required password=\"hunter2\"", "does not end with a semicolon"),
            ("a.B username=\"hunter2\";", "is not followed by \"required\""),
            ("'a.B required password=\"hunter2\";'", "no quotes around the whole"),
            ("a.B required username=\"a\" password=\"x\"hunter2\" user_b=\"c\";", "option 3 of a.B has no value"),
            ("a.B required password=x;hunter2;", "is not followed by \"required\""),
            ("a.B required password hunter2;", "option 1 of a.B has no value"),
            ("a.B required password=\"hunter2;", "a quoted value does not end"),
            ("a.B required password=;", "option 1 of a.B has no value"),
        ] {
            let error = parse_entries(text).expect_err(text);
            assert!(error.contains(why) && !error.contains("hunter2"), "{error}");
        }
        let error = parse_file("KafkaServer {\n a.B required;\n}\n").expect_err("no semicolon");
        assert!(error.contains("line 3") && error.contains("semicolon"), "{error}");
        assert!(parse_file("KafkaServer { a.B required;").is_err());
        let error = parse_file("KafkaServer {\n a.B required x=y\n};").expect_err("no semicolon");
        assert!(error.contains("does not end with a semicolon"), "{error}");
    }
}
