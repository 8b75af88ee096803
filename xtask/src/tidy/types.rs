//! Limits the fields of a struct and the number of files that implement a type. A type that outgrows either has more than one
//! job, and splitting its file does not change that.

use std::collections::{BTreeMap, BTreeSet};

use super::Source;

const FIELDS_MAX: usize = 24;
const FILES_MAX: usize = 8;

/// Returns the excessive counts, under the keys `crate::Type fields` and `crate::Type files`.
pub fn too_large(sources: &[Source]) -> BTreeMap<String, usize> {
    let mut out = BTreeMap::new();
    // Types of one crate can share a name. The files that define one count as a single file.
    let mut extensions: BTreeMap<(&str, &str), usize> = BTreeMap::new();
    for source in sources.iter().filter(|source| source.is_rust() && !source.is_generated()) {
        let lines: Vec<&str> = source.code_lines().map(|(_, line)| line).collect();
        let mut implemented: BTreeSet<&str> = lines.iter().filter_map(|line| implemented_type(line)).collect();
        for (at, line) in lines.iter().enumerate() {
            let Some((kind @ ("struct" | "enum"), rest)) = without_visibility(line).split_once(' ') else { continue };
            let name = identifier(rest);
            implemented.remove(name);
            let fields = if kind == "struct" { count_fields(&lines[at..]) } else { 0 };
            if fields > FIELDS_MAX {
                *out.entry(format!("{}::{name} fields", source.krate())).or_default() += fields;
            }
        }
        implemented.into_iter().for_each(|name| *extensions.entry((source.krate(), name)).or_default() += 1);
    }
    let files = extensions.into_iter().map(|((krate, name), count)| (format!("{krate}::{name} files"), count + 1));
    out.extend(files.filter(|(_, files)| *files > FILES_MAX));
    out
}

/// Counts the named fields of the struct that starts at the first line.
fn count_fields(lines: &[&str]) -> usize {
    let code = lines.iter().map(|line| without_visibility(line)).filter(|line| !line.starts_with("//"));
    code.take_while(|line| !line.ends_with(['}', ';']))
        .skip_while(|line| !line.ends_with('{'))
        .filter(|line| line[identifier(line).len()..].strip_prefix(':').is_some_and(|rest| !rest.starts_with(':')))
        .count()
}

/// Returns the type of an inherent `impl` block. An implementation of a trait belongs with that trait.
fn implemented_type(line: &str) -> Option<&str> {
    let header = line.trim_start().strip_prefix("impl").filter(|rest| rest.starts_with([' ', '<']))?;
    // The type follows the first space outside the generic parameters.
    let is_balanced = |text: &str| text.matches('<').count() + text.matches("->").count() == text.matches('>').count();
    let (at, _) = header.match_indices(' ').find(|(at, _)| is_balanced(&header[..*at]))?;
    let path = Some(&header[at + 1..]).filter(|rest| !rest.contains(" for "))?;
    path.split(['<', ' ']).next()?.rsplit("::").next()
}

fn without_visibility(line: &str) -> &str {
    let code = line.trim_start();
    let restricted = code.strip_prefix("pub(").and_then(|rest| rest.split_once(") ")).map(|(_, rest)| rest);
    restricted.or(code.strip_prefix("pub ")).unwrap_or(code)
}

fn identifier(text: &str) -> &str {
    text.split(|c: char| !c.is_alphanumeric() && !"_#".contains(c)).next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(texts: &[&str]) -> Vec<(String, usize)> {
        let source = |text: &&str| Source { path: "crates/a/src/b.rs".to_owned(), text: (*text).to_owned() };
        too_large(&texts.iter().map(source).collect::<Vec<_>>()).into_iter().collect()
    }

    #[test]
    fn only_fields_count() {
        let field = "    /// Note: a;\n    pub(in crate::a) f: Map<\n        std::A,\n    >,\n";
        let text =
            |count| format!("struct Id(u8);\npub struct Big<T>\nwhere\n    T: Ord,\n{{\n{}}}\n", field.repeat(count));
        assert_eq!(found(&[&text(FIELDS_MAX)]), []);
        assert_eq!(found(&[&text(FIELDS_MAX + 1)]), [("a::Big fields".to_owned(), FIELDS_MAX + 1)]);
    }

    #[test]
    fn traits_and_namesakes_add_no_files() {
        let mut texts = vec!["impl Big {\n}\nimpl Big {\n}"; FILES_MAX - 1];
        texts.extend(["struct Big;\nimpl Big {\n}", "enum Big {}\nimpl Big {\n}", "impl Drop for Big {\n}"]);
        assert_eq!(found(&texts), []);
        texts.push("impl<'a, F: Fn() -> Vec<u8>> super::Big<'a, F> {\n}");
        assert_eq!(found(&texts), [("a::Big files".to_owned(), FILES_MAX + 1)]);
    }
}
