//! Limits the lengths of files and functions.

use std::collections::BTreeMap;

use super::Source;

const FILE_LINES_MAX: usize = 800;
const FUNCTION_LINES_MAX: usize = 70;

/// Returns the excessive lengths, under the keys `path lines` and `path function lines`.
pub fn too_long(sources: &[Source]) -> BTreeMap<String, usize> {
    let mut out = BTreeMap::new();
    for source in sources.iter().filter(|source| source.is_rust() && !source.is_generated()) {
        let lines = source.code_lines().count();
        if lines > FILE_LINES_MAX {
            out.insert(format!("{} lines", source.path), lines);
        }
        for (name, lines) in functions(source) {
            if lines > FUNCTION_LINES_MAX {
                out.insert(format!("{} {name} lines", source.path), lines);
            }
        }
    }
    out
}

/// Returns each function's name and length. rustfmt puts the closing brace at the indentation of the first line.
fn functions(source: &Source) -> Vec<(String, usize)> {
    let mut out = Vec::new();
    let mut open: Vec<(usize, String, usize)> = Vec::new();
    for (number, line) in source.code_lines() {
        let code = line.trim_start();
        let indent = line.len() - code.len();
        if code.starts_with('}') {
            if let Some((_, name, first)) = open.pop_if(|(at, _, _)| *at == indent) {
                out.push((name, number + 1 - first));
            }
        } else if let Some(name) = function_name(code) {
            // A declaration without a body has no end of its own.
            open.retain(|(at, _, _)| *at < indent);
            open.push((indent, name.to_owned(), number));
        }
    }
    out
}

fn function_name(code: &str) -> Option<&str> {
    let mut rest = code;
    for word in ["pub ", "pub(crate) ", "pub(super) ", "const ", "async ", "unsafe ", "extern \"C\" "] {
        rest = rest.strip_prefix(word).unwrap_or(rest);
    }
    let name = rest.strip_prefix("fn ")?;
    name.split(['(', '<']).next()
}
