//! Compares paths. `std` parses all their components, which is slower than comparing their bytes.

use std::path::Path;

/// Equals `path.starts_with(base)`.
pub(crate) fn is_within(path: &Path, base: &Path) -> bool {
    let (long, short) = (path.as_os_str().as_encoded_bytes(), base.as_os_str().as_encoded_bytes());
    if long.strip_prefix(short).is_some_and(|rest| rest.first().is_none_or(|next| *next == b'/')) {
        return true;
    }
    match long.iter().zip(short).find(|(a, b)| a != b) {
        // Only these bytes can differ between two spellings of one path.
        Some((b'/' | b'.', _) | (_, b'/' | b'.')) | None => path.starts_with(base),
        Some(_) => false,
    }
}

/// Equals `path.parent() == Some(dir)`.
pub(crate) fn is_child(path: &Path, dir: &Path) -> bool {
    let (long, short) = (path.as_os_str().as_encoded_bytes(), dir.as_os_str().as_encoded_bytes());
    match long.strip_prefix(short).filter(|_| !short.is_empty()) {
        Some([b'/', first, between @ .., last]) if !matches!((first, last), (b'/' | b'.', _) | (_, b'/' | b'.')) => {
            !between.contains(&b'/')
        }
        _ => path.parent() == Some(dir),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spelling_compares_as_in_std() {
        let spell = |number: usize| (0..4).map(|at| ["", "/", ".", "a", "b"][number / 5_usize.pow(at) % 5]).collect();
        let all: std::collections::BTreeSet<String> = (0..625).map(spell).collect();
        for (path, base) in all.iter().flat_map(|path| all.iter().map(move |base| (Path::new(path), Path::new(base)))) {
            assert_eq!(is_within(path, base), path.starts_with(base), "{path:?} in {base:?}");
            let joined = base.join(path);
            assert_eq!(is_child(&joined, base), joined.parent() == Some(base), "{joined:?} in {base:?}");
        }
    }
}
