//! Files that users hand to tools, in the encodings that people save them in.

use std::collections::btree_map::{BTreeMap, Entry};
use std::fs;
use std::io::{self, BufRead, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use encoding_rs::{Encoding, UTF_8, UTF_16LE};
use metadata::config::{decode_node_properties, decode_properties, decode_text};

/// A pipe can be read only once, but a tool may need its content in several places.
fn read(path: &Path) -> io::Result<Vec<u8>> {
    static PIPES: Mutex<BTreeMap<PathBuf, Vec<u8>>> = Mutex::new(BTreeMap::new());
    if path.is_file() {
        return fs::read(path);
    }
    match PIPES.lock().unwrap_or_else(PoisonError::into_inner).entry(path.to_owned()) {
        Entry::Occupied(entry) => Ok(entry.get().clone()),
        Entry::Vacant(entry) => Ok(entry.insert(fs::read(path)?).clone()),
    }
}

/// Reads JSON, CSV, JAAS, PEM and other text.
pub fn read_text(path: impl AsRef<Path>) -> io::Result<String> {
    Ok(decode_text(&read(path.as_ref())?))
}

/// Reads the properties of a client.
pub fn read_properties(path: impl AsRef<Path>) -> io::Result<String> {
    Ok(decode_properties(&read(path.as_ref())?))
}

/// Reads a node's `server.properties`.
pub fn read_node_properties(path: impl AsRef<Path>) -> io::Result<String> {
    Ok(decode_node_properties(&read(path.as_ref())?, &|dir| Path::new(dir).exists()))
}

/// Returns the lines of a stream without their line ends. Lines keep their bytes unless a byte-order mark announces UTF-16.
// DIFFERS: Kafka's console producer sends a byte-order mark as part of the first record and garbles UTF-16 input.
// Zwirn's drops the mark and converts UTF-16 to UTF-8.
pub fn lines(mut input: impl BufRead) -> impl Iterator<Item = Vec<u8>> {
    let mut encoding = None;
    std::iter::from_fn(move || {
        let mut line = Vec::new();
        input.read_until(b'\n', &mut line).ok()?;
        let encoding = *encoding.get_or_insert_with(|| {
            let (encoding, mark) = Encoding::for_bom(&line).unwrap_or((UTF_8, 0));
            line.drain(..mark);
            encoding
        });
        if encoding != UTF_8 {
            finish_utf16_line(&mut input, &mut line, encoding).ok()?;
            line = encoding.decode_without_bom_handling(&line).0.into_owned().into_bytes();
        }
        if line.is_empty() {
            return None;
        }
        line.pop_if(|byte| *byte == b'\n');
        line.pop_if(|byte| *byte == b'\r');
        Some(line)
    })
}

/// In UTF-16 the byte 0x0a is only half of a line feed, or half of another character.
fn finish_utf16_line(input: &mut impl BufRead, line: &mut Vec<u8>, encoding: &Encoding) -> io::Result<()> {
    let line_feed = if encoding == UTF_16LE { b"\n\0" } else { b"\0\n" };
    while !(line.len().is_multiple_of(2) && line.ends_with(line_feed)) {
        let Some(byte) = input.fill_buf()?.first().copied() else { break };
        input.consume(1);
        line.push(byte);
    }
    Ok(())
}

/// Replaces a file atomically with one that only its owner can read.
pub fn write_private(path: &Path, content: impl AsRef<[u8]>) -> io::Result<()> {
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".{}.tmp", std::process::id()));
    let write = || {
        let mut file = fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&name)?;
        file.write_all(content.as_ref())?;
        file.sync_all()?;
        fs::rename(&name, path)?;
        // A directory that cannot be read cannot be synced either.
        let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        fs::File::open(dir).map_or(Ok(()), |dir| dir.sync_all())
    };
    write().inspect_err(|_| drop(fs::remove_file(&name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_the_same_in_every_encoding() {
        // Both halves of U+0A0A look like a line feed.
        let text = "\u{feff}a\r\n\nb\u{a0a}\u{100}\nlast";
        let little: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
        for input in [text.as_bytes(), &text.as_bytes()[3..], &little, &big] {
            assert_eq!(lines(input).collect::<Vec<_>>(), ["a", "", "b\u{a0a}\u{100}", "last"].map(str::as_bytes));
        }
        assert_eq!(lines(&b"\xf6\0\n"[..]).collect::<Vec<_>>(), [b"\xf6\0"]);
    }
}
