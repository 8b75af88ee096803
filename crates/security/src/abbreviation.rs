//! Shortens the names that clients choose before they reach a log.

use std::borrow::Cow;

/// This covers every topic name, and the group ids and certificate subjects in ordinary use.
const BYTES_MAX: usize = 512;

/// Keeps the start and the end of a long text, and says how much lies between them.
pub fn abbreviate(text: &str) -> Cow<'_, str> {
    if text.len() <= BYTES_MAX {
        return text.into();
    }
    let (from, to) = (text.floor_char_boundary(BYTES_MAX / 2), text.ceil_char_boundary(text.len() - BYTES_MAX / 2));
    format!("{}[{} bytes omitted]{}", &text[..from], to - from, &text[to..]).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_long_text_loses_its_middle() {
        assert_eq!(abbreviate(&"x".repeat(512)), "x".repeat(512));
        let end = "€".repeat(85);
        assert_eq!(abbreviate(&"€".repeat(10_000)), format!("{end}[29490 bytes omitted]{end}"));
    }
}
