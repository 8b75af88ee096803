//! Writes DER elements, for the few structures that this crate assembles itself.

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
