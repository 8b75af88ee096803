//! Formats durations, lists and untrusted text for sentences.

/// `112 ms`, `4.1 s`, `12 min`.
pub fn duration(ms: i64) -> String {
    match ms {
        ..1_000 => format!("{ms} ms"),
        1_000..120_000 => format!("{}.{} s", ms / 1_000, ms % 1_000 / 100),
        120_000..7_200_000 => format!("{} min", ms / 60_000),
        _ => format!("{} h", ms / 3_600_000),
    }
}

/// `1`, `1 and 2`, `1, 2 and 3`.
pub fn list<T: ToString>(items: &[T]) -> String {
    let items: Vec<String> = items.iter().map(ToString::to_string).collect();
    match items.split_last() {
        None => "none".to_owned(),
        Some((last, [])) => last.clone(),
        Some((last, others)) => format!("{} and {last}", others.join(", ")),
    }
}

/// Lists the first few partitions and counts the rest.
pub fn abbreviated(names: &[String]) -> String {
    const NAMED: usize = 4;
    match names.len() {
        0..=NAMED => list(names),
        n => format!("{} and {} more partitions", names[..NAMED - 1].join(", "), n - (NAMED - 1)),
    }
}

/// Replaces control characters, so that untrusted text cannot move the cursor or start a new line.
pub fn sanitize(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { '\u{fffd}' } else { c }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn phrases() {
        assert_eq!([112, 4_190, 119_999, 600_000].map(duration), ["112 ms", "4.1 s", "119.9 s", "10 min"]);
        assert_eq!(list(&[1, 2, 3]), "1, 2 and 3");
        let names: Vec<String> = (0..9).map(|n| format!("t-{n}")).collect();
        assert_eq!(abbreviated(&names), "t-0, t-1, t-2 and 6 more partitions");
        assert_eq!(sanitize("a\x1b[2J\nb"), "a\u{fffd}[2J\u{fffd}b");
    }
}
