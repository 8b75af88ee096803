//! `xtask/ceilings.txt` lists the files, functions and types that exceed a size limit, each with its size. They may only
//! shrink, and new ones must be added by hand.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use super::{Source, lengths, types};

const CEILINGS: &str = "xtask/ceilings.txt";
const HEAD: &str =
    "# These exceed a size limit of `cargo xtask tidy`. An entry may only fall, and `--write` lowers or removes it.\n";

pub fn check(root: &Path, sources: &[Source], write: bool, faults: &mut Vec<String>) -> Result<(), String> {
    let path = root.join(CEILINGS);
    let text = fs::read_to_string(&path).map_err(|e| format!("{}: {e}", path.display()))?;
    let known = parse(&text)?;
    let mut found = lengths::too_long(sources);
    found.extend(types::too_large(sources));
    for (what, &size) in &found {
        match known.get(what) {
            Some(&max) if size <= max => {}
            Some(&max) => faults.push(format!("{what}: the count has grown from {max} to {size}; split it")),
            None => faults.push(format!("{what}: {size} are too many; split it")),
        }
    }
    let lowered: BTreeMap<&String, usize> =
        known.iter().filter_map(|(what, &max)| Some((what, max.min(*found.get(what)?)))).collect();
    if known.iter().any(|(what, max)| lowered.get(what) != Some(max)) {
        if !write {
            faults.push(format!("{CEILINGS}: an entry has shrunk; run `cargo xtask tidy --write`"));
            return Ok(());
        }
        let entries: String = lowered.iter().map(|(what, size)| format!("{what} {size}\n")).collect();
        fs::write(&path, format!("{HEAD}{entries}")).map_err(|e| format!("{}: {e}", path.display()))?;
    }
    Ok(())
}

fn parse(text: &str) -> Result<BTreeMap<String, usize>, String> {
    let mut out = BTreeMap::new();
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        let entry = line.rsplit_once(' ').and_then(|(what, size)| Some((what.to_owned(), size.parse().ok()?)));
        let (what, size) = entry.ok_or_else(|| format!("{CEILINGS}: malformed line {line:?}"))?;
        out.insert(what, size);
    }
    Ok(out)
}
