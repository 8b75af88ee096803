//! Reads and writes DER elements, for the few structures that this crate handles itself.

use x509_parser::der_parser::asn1_rs::{Any, FromDer};

/// Splits the bytes into elements, each with the first byte of its tag and its content.
pub fn children(mut bytes: &[u8]) -> Option<Vec<(u8, &[u8])>> {
    let mut out = Vec::new();
    while let Some(tag) = bytes.first() {
        let (rest, element) = Any::from_der(bytes).ok()?;
        out.push((*tag, element.data));
        bytes = rest;
    }
    Some(out)
}

/// Returns the content if the bytes are exactly one element with this tag.
pub fn only_element(bytes: &[u8], tag: u8) -> Option<&[u8]> {
    let [(found, content)] = children(bytes)?[..] else { return None };
    (found == tag).then_some(content)
}

/// Returns an element with `tag` whose content is the concatenation of `parts`.
pub fn element(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    let len = content.len().to_be_bytes();
    let digits = &len[len.iter().take_while(|byte| **byte == 0).count()..];
    let mut out = vec![tag];
    match content.len() {
        short @ ..128 => out.push(short as u8),
        _ => out.extend([&[0x80 | digits.len() as u8], digits].concat()),
    }
    out.extend(content);
    out
}
