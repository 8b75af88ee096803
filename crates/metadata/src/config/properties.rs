//! The text format of a .properties file, as `java.util.Properties` reads it.

use encoding_rs::{Encoding, UTF_8, mem};

/// One entry, in the order of the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Property {
    pub key: String,
    pub value: String,
    /// Where the entry begins, counted from 1.
    pub line: u32,
}

/// Decodes UTF-8, or the encoding that a byte-order mark names. Invalid sequences become U+FFFD, as in Java.
// DIFFERS: Kafka reads a byte-order mark as part of the first key or value, and cannot read UTF-16 files.
// Zwirn reads the encoding that the mark names.
pub fn decode_text(bytes: &[u8]) -> String {
    UTF_8.decode(bytes).0.into_owned()
}

/// Like [`decode_text`], but a file without a mark is Latin-1, as for `java.util.Properties`.
pub fn decode_properties(bytes: &[u8]) -> String {
    if Encoding::for_bom(bytes).is_some() { decode_text(bytes) } else { mem::decode_latin1(bytes).into_owned() }
}

/// Like [`decode_properties`], for a node's own file. `is_there` returns whether a directory exists.
// DIFFERS: Kafka reads server.properties as ISO 8859-1, so a non-ASCII log directory saved as UTF-8 makes it create a
// directory with a garbled name, possibly on another disk. Zwirn reads the file as UTF-8 if the directory exists only
// under its UTF-8 name.
pub fn decode_node_properties(bytes: &[u8], is_there: &dyn Fn(&str) -> bool) -> String {
    let text = decode_properties(bytes);
    let Some(utf8) = std::str::from_utf8(bytes).ok().filter(|utf8| !utf8.is_ascii()) else { return text };
    let dirs = |text: &str| -> Vec<String> {
        let of_dirs = |p: &Property| ["log.dir", "log.dirs", "metadata.log.dir"].contains(&p.key.as_str());
        let values = parse_properties(text).into_iter().filter(of_dirs).map(|p| p.value);
        values.flat_map(|value| value.split(',').map(|dir| dir.trim().to_owned()).collect::<Vec<_>>()).collect()
    };
    let is_meant =
        dirs(&text).iter().zip(dirs(utf8)).any(|(dir, other)| *dir != other && !is_there(dir) && is_there(&other));
    if is_meant { utf8.to_owned() } else { text }
}

/// Supports comments (`#`, `!`), line continuation with a trailing backslash, escapes, and `=`, `:` or whitespace as
/// the separator. If a key occurs more than once, the last value wins.
pub fn parse_properties(text: &str) -> Vec<Property> {
    let mut entries = Vec::new();
    // A line ends with \n, \r\n or \r.
    let text = text.strip_prefix('\u{feff}').unwrap_or(text).replace("\r\n", "\n");
    let mut lines = (1..).zip(text.split(['\n', '\r']));
    while let Some((line, first)) = lines.next() {
        let first = trim_blanks(first);
        if first.is_empty() || first.starts_with(['#', '!']) {
            continue;
        }
        let mut logical = String::new();
        let mut rest = first;
        // An odd number of backslashes at the end joins the next line, whose leading blanks do not count.
        while ends_in_continuation(rest) {
            logical.push_str(&rest[..rest.len() - 1]);
            rest = lines.next().map_or("", |(_, next)| trim_blanks(next));
        }
        logical.push_str(rest);
        let (key, value) = split(&logical);
        entries.push(Property { key: unescape(key), value: unescape(value), line });
    }
    entries
}

fn is_blank(c: char) -> bool {
    matches!(c, ' ' | '\t' | '\x0c')
}

fn trim_blanks(line: &str) -> &str {
    line.trim_start_matches(is_blank)
}

fn ends_in_continuation(line: &str) -> bool {
    line.bytes().rev().take_while(|&b| b == b'\\').count() % 2 == 1
}

/// The key ends at the first separator that is not escaped; one `=` or `:` and the blanks around it are dropped.
fn split(line: &str) -> (&str, &str) {
    let mut escaped = false;
    let end = line.char_indices().find(|&(_, c)| {
        let separates = !escaped && (is_blank(c) || c == '=' || c == ':');
        escaped = c == '\\' && !escaped;
        separates
    });
    let Some((end, _)) = end else { return (line, "") };
    let (key, rest) = line.split_at(end);
    let rest = trim_blanks(rest);
    let rest = rest.strip_prefix(['=', ':']).unwrap_or(rest);
    (key, trim_blanks(rest))
}

fn unescape(raw: &str) -> String {
    if !raw.contains('\\') {
        return raw.to_owned();
    }
    let mut units: Vec<u16> = Vec::with_capacity(raw.len());
    let push = |units: &mut Vec<u16>, c: char| units.extend_from_slice(c.encode_utf16(&mut [0; 2]));
    let mut chars = raw.chars();
    while let Some(c) = chars.next() {
        if c != '\\' {
            push(&mut units, c);
            continue;
        }
        match chars.next() {
            Some('t') => units.push(b'\t'.into()),
            Some('n') => units.push(b'\n'.into()),
            Some('r') => units.push(b'\r'.into()),
            Some('f') => units.push(0x0c),
            // Four hex digits name one UTF-16 unit; anything shorter is kept as it stands.
            Some('u') => {
                let digits: String = chars.clone().take(4).collect();
                match u16::from_str_radix(&digits, 16) {
                    Ok(unit) if digits.chars().count() == 4 => {
                        units.push(unit);
                        chars.nth(3);
                    }
                    _ => push(&mut units, 'u'),
                }
            }
            Some(other) => push(&mut units, other),
            None => {}
        }
    }
    String::from_utf16_lossy(&units)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_as_people_save_them() {
        let read = |bytes: &[u8]| {
            let entries = parse_properties(&decode_properties(bytes)).into_iter();
            entries.map(|p| (p.key, p.value)).collect::<Vec<_>>()
        };
        let one = |key: &str, value: &str| vec![(key.to_owned(), value.to_owned())];
        assert_eq!(read(b"# Gr\xf6\xdfe\r\nbroker.rack=K\xf6ln\r\n"), one("broker.rack", "Köln"));
        assert_eq!(read("\u{feff}broker.rack=Köln".as_bytes()), one("broker.rack", "Köln"));
        assert_eq!(read("broker.rack=Köln".as_bytes()), one("broker.rack", "K\u{c3}\u{b6}ln"));
        // Windows-1252 would make a euro sign of this byte.
        assert_eq!(read(b"a=\x80"), one("a", "\u{80}"));
        assert_eq!(read(b"# old Macs\ra=\\\r  1\r"), one("a", "1"));
        for unit in [u16::to_le_bytes, u16::to_be_bytes] {
            let utf16: Vec<u8> = "\u{feff}a=ö😀\r\n".encode_utf16().flat_map(unit).collect();
            assert_eq!(read(&utf16), one("a", "ö😀"));
        }
    }

    #[test]
    fn a_directory_that_is_there_is_found() {
        let text = "log.dirs=/a, /Köln\n";
        let read = |there: &'static str| decode_node_properties(text.as_bytes(), &|dir| dir == there);
        assert_eq!(read("/Köln"), text);
        assert_eq!(read("/K\u{c3}\u{b6}ln"), "log.dirs=/a, /K\u{c3}\u{b6}ln\n");
        assert_eq!(read("/a"), "log.dirs=/a, /K\u{c3}\u{b6}ln\n");
    }

    #[test]
    fn entries_are_read_as_java_reads_them() {
        let text = "# note\n! too\n\na=1\n b : 2\r\nc 3\nlist = x,\\\n   y,\\\n\tz\nd\ne=\nk\\=\\:\\ y=v\\\\\n\
                    u=\\u0041\\ud83d\\ude00\\q\npath=C:\\\\x=y\nlast=a\\";
        let read: Vec<_> = parse_properties(text).into_iter().map(|p| (p.key, p.value, p.line)).collect();
        let expected = [
            ("a", "1", 4),
            ("b", "2", 5),
            ("c", "3", 6),
            ("list", "x,y,z", 7),
            ("d", "", 10),
            ("e", "", 11),
            ("k=: y", "v\\", 12),
            ("u", "A\u{1f600}q", 13),
            ("path", "C:\\x=y", 14),
            ("last", "a", 15),
        ];
        let expected: Vec<_> = expected.iter().map(|(k, v, l)| (k.to_string(), v.to_string(), *l)).collect();
        assert_eq!(read, expected);
    }
}
