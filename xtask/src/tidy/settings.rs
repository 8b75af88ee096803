//! Checks that some code reads each configuration key whose table row claims an effect.
//!
//! The tables are read as text. A row starts with the key's name, says where the key takes effect, and ends with the
//! field that holds its value, if there is one.

use std::collections::BTreeSet;

use super::{Source, bare};

const CONFIG: &str = "crates/metadata/src/config/";
/// The crates that act on settings. `tools` does so before a node starts.
const READERS: [&str; 7] = ["broker", "console", "credentials", "metadata", "server", "tls", "tools"];

pub fn check(sources: &[Source], faults: &mut Vec<String>) {
    let is_table = |source: &Source| source.path.starts_with(CONFIG) && source.path.ends_with("_keys.rs");
    let (tables, others): (Vec<&Source>, Vec<&Source>) =
        sources.iter().filter(|source| source.is_rust() && !source.is_generated()).partition(|source| is_table(source));
    let code = || others.iter().filter(|source| READERS.contains(&source.krate()));
    let read: BTreeSet<String> = code()
        .filter(|source| !source.path.starts_with(CONFIG))
        .flat_map(|source| source.code_lines())
        .flat_map(|(_, line)| fields_read(&bare(line)))
        .collect();
    let mut named: BTreeSet<&str> =
        code().flat_map(|source| source.code_lines()).flat_map(|(_, line)| quoted(line)).collect();
    // A broker key is read through the topic key that inherits it.
    let rows = tables.iter().flat_map(|table| table.code_lines());
    named.extend(rows.filter_map(|(_, line)| quoted(line.split_once(".inherits(")?.1).next()));
    for table in tables {
        for (number, line) in table.code_lines() {
            let Some(row) = Row::parse(line).filter(|row| row.has_effect) else { continue };
            let is_read = row.field.map_or(named.contains(row.key), |field| read.contains(field));
            if !is_read {
                faults.push(format!(
                    "{}:{number}: nobody reads {}; give it its effect, or say Nowhere and why",
                    table.path, row.key
                ));
            }
        }
    }
}

struct Row<'a> {
    key: &'a str,
    has_effect: bool,
    field: Option<&'a str>,
}

impl Row<'_> {
    fn parse(line: &str) -> Option<Row<'_>> {
        let line = line.trim_start();
        let row = line.strip_prefix("key(\"").or_else(|| line.strip_prefix("internal(\""))?;
        let (key, rest) = row.split_once('"')?;
        let field = rest.rsplit_once(") => ").and_then(|(_, field)| Some(field.split_once(':')?.0));
        Some(Row { key, has_effect: !rest.contains(", Nowhere, "), field })
    }
}

/// Returns the names after a dot that are not calls.
fn fields_read(code: &str) -> Vec<String> {
    let behind_points = code.split('.').skip(1);
    let names = behind_points.filter_map(|rest| {
        let end = rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(rest.len());
        let (name, after) = rest.split_at(end);
        (!name.is_empty() && !after.starts_with('(')).then(|| name.to_owned())
    });
    names.collect()
}

fn quoted(line: &str) -> impl Iterator<Item = &str> {
    line.split('"').skip(1).step_by(2)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn faults(reader: &str) -> Vec<String> {
        let source = |path: &str, text: &str| Source { path: path.to_owned(), text: text.to_owned() };
        let table = "table! {\n    key(\"a.b\", Int, Brokers, \"Text.\") => a_b: i32,\n    key(\"c\", Int, Nowhere, \"Why.\"),\n\
                     \x20   key(\"d.e\", Int, Nodes, \"Text.\"),\n}\n";
        let sources =
            [source("crates/metadata/src/config/broker_keys.rs", table), source("crates/broker/src/x.rs", reader)];
        let mut faults = Vec::new();
        check(&sources, &mut faults);
        faults
    }

    #[test]
    fn a_key_without_a_reader_is_found() {
        assert_eq!(faults("fn f() { g(config.a_b, \"d.e\") }\n"), Vec::<String>::new());
        let found = faults("// config.a_b\nfn f() { a_b(\"config.a_b\"); x.a_b() }\n");
        assert_eq!(found.len(), 2, "{found:?}");
        assert!(found[0].contains("broker_keys.rs:2: nobody reads a.b") && found[1].contains(":4: nobody reads d.e"));
    }
}
