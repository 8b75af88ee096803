//! Reads key and token files, which other programs may replace at any time.

use std::fs::File;
use std::io::Read;
use std::path::PathBuf;
use std::time::SystemTime;

const BYTES_MAX: u64 = 1 << 20;

/// Returns the path of a `file:` URL, with or without `//`.
pub fn path_of(url: &str) -> Option<PathBuf> {
    let rest = url
        .get(.."file:".len())
        .filter(|scheme| scheme.eq_ignore_ascii_case("file:"))
        .map(|scheme| &url[scheme.len()..])?;
    Some(rest.strip_prefix("//").unwrap_or(rest).into())
}

pub fn read(path: &PathBuf) -> Result<String, String> {
    let failed = |error: std::io::Error| format!("{}: {error}", path.display());
    let mut bytes = Vec::new();
    File::open(path).map_err(failed)?.take(BYTES_MAX + 1).read_to_end(&mut bytes).map_err(failed)?;
    match bytes.len() as u64 > BYTES_MAX {
        true => Err(format!("{}: is too long", path.display())),
        false => Ok(encoding_rs::UTF_8.decode(&bytes).0.into_owned()),
    }
}

pub fn changed(path: &PathBuf) -> Option<(SystemTime, u64)> {
    let of_file = std::fs::metadata(path).ok()?;
    Some((of_file.modified().ok()?, of_file.len()))
}
