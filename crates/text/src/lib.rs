//! Decodes the text files that users write: properties, JAAS, PEM, JSON, CSV and payloads.
//!
//! Windows editors, PowerShell and spreadsheets write byte-order marks and UTF-16. Every decoder here detects those first.
//! The decoders differ only in the encoding that they assume for other files.
// DIFFERS: Kafka reads a byte-order mark as part of the first key or value, and cannot read UTF-16 files.
// Zwirn skips the mark and reads UTF-16.

/// An encoding that the first bytes of a file prove.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    Utf8,
    Utf16Le,
    Utf16Be,
}

/// The characters that Windows-1252 assigns to the bytes 0x80 to 0x9f. It equals Latin-1 elsewhere.
const WINDOWS_1252: [char; 32] = [
    '€', '\u{81}', '‚', 'ƒ', '„', '…', '†', '‡', 'ˆ', '‰', 'Š', '‹', 'Œ', '\u{8d}', 'Ž', '\u{8f}', '\u{90}', '‘', '’',
    '“', '”', '•', '–', '—', '˜', '™', 'š', '›', 'œ', '\u{9d}', 'ž', 'Ÿ',
];

impl Encoding {
    /// Returns the encoding that a byte-order mark names, and the bytes after the mark.
    pub fn from_bom(bytes: &[u8]) -> Option<(Encoding, &[u8])> {
        match bytes {
            [0xef, 0xbb, 0xbf, rest @ ..] => Some((Encoding::Utf8, rest)),
            [0xff, 0xfe, rest @ ..] => Some((Encoding::Utf16Le, rest)),
            [0xfe, 0xff, rest @ ..] => Some((Encoding::Utf16Be, rest)),
            _ => None,
        }
    }

    /// UTF-16 without a mark is recognized by two ASCII characters at the start. No other text has NUL bytes there.
    fn detect(bytes: &[u8]) -> Option<(Encoding, &[u8])> {
        Encoding::from_bom(bytes).or(match bytes {
            [b'\t'..=b'~', 0, b'\t'..=b'~', 0, ..] => Some((Encoding::Utf16Le, bytes)),
            [0, b'\t'..=b'~', 0, b'\t'..=b'~', ..] => Some((Encoding::Utf16Be, bytes)),
            _ => None,
        })
    }

    /// Replaces invalid sequences with U+FFFD.
    pub fn decode(self, bytes: &[u8]) -> String {
        let unit = match self {
            Encoding::Utf8 => return String::from_utf8_lossy(bytes).into_owned(),
            Encoding::Utf16Le => u16::from_le_bytes,
            Encoding::Utf16Be => u16::from_be_bytes,
        };
        let units: Vec<u16> = bytes.as_chunks().0.iter().map(|pair| unit(*pair)).collect();
        String::from_utf16_lossy(&units)
    }
}

fn decode_or(bytes: &[u8], fallback: impl FnOnce() -> String) -> String {
    Encoding::detect(bytes).map_or_else(fallback, |(encoding, rest)| encoding.decode(rest))
}

/// Assumes UTF-8 and replaces invalid sequences, as Java does.
pub fn decode_text(bytes: &[u8]) -> String {
    decode_or(bytes, || Encoding::Utf8.decode(bytes))
}

/// Assumes Latin-1, as `java.util.Properties` does.
pub fn decode_properties(bytes: &[u8]) -> String {
    decode_or(bytes, || bytes.iter().copied().map(char::from).collect())
}

/// Assumes UTF-8 if the bytes are valid UTF-8, and otherwise Windows-1252, in which Excel saves CSV files.
pub fn decode_spreadsheet(bytes: &[u8]) -> String {
    let of_windows = |byte: &u8| match byte {
        0x80..=0x9f => WINDOWS_1252[usize::from(byte - 0x80)],
        _ => char::from(*byte),
    };
    decode_or(bytes, || str::from_utf8(bytes).map_or_else(|_| bytes.iter().map(of_windows).collect(), str::to_owned))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_decoder_detects_marks_and_utf_16() {
        let text = "a=Köln 😀\r\n";
        let marked = format!("\u{feff}{text}");
        let mut files = vec![marked.clone().into_bytes()];
        for source in [text, &marked] {
            files.push(source.encode_utf16().flat_map(u16::to_le_bytes).collect());
            files.push(source.encode_utf16().flat_map(u16::to_be_bytes).collect());
        }
        for file in files {
            for decode in [decode_text, decode_properties, decode_spreadsheet] {
                assert_eq!(decode(&file), text, "{file:x?}");
            }
        }
    }

    #[test]
    fn decoders_differ_for_unmarked_bytes() {
        assert_eq!(decode_text(b"K\xf6ln"), "K\u{fffd}ln");
        assert_eq!(decode_properties("Köln".as_bytes()), "K\u{c3}\u{b6}ln");
        assert_eq!(decode_spreadsheet("Köln".as_bytes()), "Köln");
        assert_eq!(decode_spreadsheet(b"K\xf6ln \x80\x9f"), "Köln €Ÿ");
    }

    #[test]
    fn empty_and_truncated_files_decode() {
        assert_eq!(decode_text(b""), "");
        assert_eq!(decode_text(b"\xff\xfea\0b"), "a");
    }
}
