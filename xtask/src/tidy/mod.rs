//! `cargo xtask tidy` checks what the compiler does not: the layers of crates and of the broker's components, forbidden
//! calls, the sizes of files, functions and types, generated pages, machine-specific paths, unread settings, and the
//! replication rules that comments cite.
//!
//! It reads sources as text, which is reliable because rustfmt formats them.

mod ceilings;
mod components;
mod differences;
mod forbidden;
mod layers;
mod lengths;
mod rules;
mod settings;
mod traces;
mod types;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use acceptance::{conversations, process};

/// A file of the repository. `path` is relative to the root and uses `/`.
pub struct Source {
    pub path: String,
    pub text: String,
}

impl Source {
    pub fn is_rust(&self) -> bool {
        self.path.ends_with(".rs")
    }

    pub fn is_generated(&self) -> bool {
        self.path.contains("/generated/")
    }

    /// Returns the crate's name, or "" for a file outside any crate.
    pub fn krate(&self) -> &str {
        match self.path.strip_prefix("crates/") {
            Some(rest) => rest.split('/').next().unwrap_or_default(),
            None => {
                self.path.split('/').next().filter(|first| ["acceptance", "xtask"].contains(first)).unwrap_or_default()
            }
        }
    }

    pub fn is_test(&self) -> bool {
        self.path.contains("/tests/") || self.path.ends_with("/tests.rs")
    }

    /// Returns the numbered lines before the file's test module. A test file has none.
    pub fn code_lines(&self) -> impl Iterator<Item = (usize, &str)> {
        let lines = if self.is_test() { "" } else { self.text.as_str() };
        let mut before = "";
        let is_code = move |line: &str| {
            let starts_tests = before == "#[cfg(test)]" && line.starts_with("mod ") && line.ends_with('{');
            before = if line == "#[cfg(test)]" { "#[cfg(test)]" } else { "" };
            !starts_tests
        };
        let mut is_code = is_code;
        (1..).zip(lines.lines()).take_while(move |(_, line)| is_code(line))
    }
}

pub fn run(root: &Path, write: bool) -> Result<(), String> {
    let sources = sources(root)?;
    let mut faults = Vec::new();
    layers::check(root, &mut faults)?;
    components::check(&sources, &mut faults);
    forbidden::check(&sources, &mut faults);
    ceilings::check(root, &sources, write, &mut faults)?;
    differences::check(root, &sources, write, &mut faults)?;
    let conversations = conversations::document::document(root)?;
    differences::renew(root, conversations::document::PATH, &conversations, write, &mut faults)?;
    traces::check(&sources, &mut faults);
    settings::check(&sources, &mut faults);
    rules::check(&sources, &mut faults);
    if faults.is_empty() {
        return Ok(());
    }
    faults.sort();
    Err(format!("{}\n{} faults", faults.join("\n"), faults.len()))
}

/// Returns the text files that git tracks or does not ignore.
pub fn sources(root: &Path) -> Result<Vec<Source>, String> {
    let mut git = Command::new("git");
    git.current_dir(root).args(["ls-files", "-z", "--cached", "--others", "--exclude-standard"]);
    let mut out = Vec::new();
    for path in process::output(git)?.split('\0').filter(|path| !path.is_empty()) {
        let full: PathBuf = root.join(path);
        // This skips binary files, and deleted files that git still lists.
        if let Ok(text) = fs::read_to_string(full) {
            out.push(Source { path: path.to_owned(), text });
        }
    }
    // Git lists new files first, and generated pages must not change when those are committed.
    out.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(out)
}

/// Returns a line without its comment and without the contents of its string literals.
pub fn bare(line: &str) -> String {
    let mut out = String::new();
    let mut chars = line.chars().peekable();
    let mut in_string = false;
    while let Some(c) = chars.next() {
        match c {
            '\\' if in_string => drop(chars.next()),
            // A quote as a character is not the start of a string.
            '\'' if !in_string && chars.peek() == Some(&'"') => drop(chars.next()),
            '"' => in_string = !in_string,
            '/' if !in_string && chars.peek() == Some(&'/') => break,
            c if !in_string => out.push(c),
            _ => {}
        }
    }
    out
}
