//! Formats durations, lists and untrusted text for sentences.

/// `112 ms`, `4.1 s`, `12 min`.
pub fn duration(ms: i64) -> String {
    match ms {
        ..1_000 => format!("{ms} ms"),
        1_000..120_000 => format!("{}.{} s", ms / 1_000, ms % 1_000 / 100),
        120_000..7_200_000 => format!("{} min", ms / 60_000),
        7_200_000..172_800_000 => format!("{} h", (ms + 60_000) / 3_600_000),
        _ => format!("{} days", ms.saturating_add(60_000) / 86_400_000),
    }
}

/// `300 bytes`, `4.1 kB`, `12.0 GB`.
pub fn size(bytes: i64) -> String {
    let mut units = [(1e12, "TB"), (1e9, "GB"), (1e6, "MB"), (1e3, "kB")].into_iter();
    match units.find(|(unit, _)| bytes as f64 >= *unit) {
        Some((unit, name)) => format!("{:.1} {name}", bytes as f64 / unit),
        None => format!("{bytes} bytes"),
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

/// Whether the name is that of one of Kafka's internal topics, or of one of their partitions.
pub fn is_internal(name: &str) -> bool {
    ["__consumer_offsets", "__transaction_state", "__share_group_state"].iter().any(|topic| name.starts_with(topic))
}

/// Lists the first few partitions and counts the rest. Those of internal topics come last.
pub fn abbreviated(names: &[String]) -> String {
    abbreviated_of(names, names.len())
}

/// `names` are the first of `count` partitions.
pub fn abbreviated_of(names: &[String], count: usize) -> String {
    const NAMED: usize = 4;
    let mut names: Vec<&str> = names.iter().map(String::as_str).collect();
    names.sort_by_key(|name| is_internal(name));
    match names.len() {
        0..=NAMED => list(&names),
        n => format!("{} and {} more partitions", names[..NAMED - 1].join(", "), count.max(n) - (NAMED - 1)),
    }
}

/// `broker 1`, `brokers 1 and 2`.
pub fn broker_list(ids: &[i32]) -> String {
    let noun = if ids.len() == 1 { "broker" } else { "brokers" };
    format!("{noun} {}", list(ids))
}

/// `topic a`, `topics a and b`.
pub fn topic_list(topics: &[String]) -> String {
    let noun = if topics.len() == 1 { "topic" } else { "topics" };
    format!("{noun} {}", list(topics))
}

/// Like [`topic_list`], but it lists the first few topics and counts the rest.
pub fn abbreviated_topics(topics: &[String]) -> String {
    match topics {
        [a, b, c, rest @ ..] if rest.len() > 1 => format!("topics {a}, {b}, {c} and {} more", rest.len()),
        _ => topic_list(topics),
    }
}

pub fn partition_names(topic: &str, partitions: &[i32]) -> String {
    abbreviated(&partitions.iter().map(|number| format!("{topic}-{number}")).collect::<Vec<_>>())
}

/// Whether the character can move the cursor, start a new line or reverse the direction of the text.
pub fn is_unsafe_in_terminal(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Replaces the characters that are unsafe in a terminal.
pub fn sanitize(text: &str) -> String {
    text.chars().map(|c| if is_unsafe_in_terminal(c) { '\u{fffd}' } else { c }).collect()
}

/// Returns a user's name for a command that an operator may paste, or a placeholder if a shell would interpret it.
pub fn shell_word(name: &str) -> &str {
    let is_plain = name.chars().all(|c| c.is_ascii_alphanumeric() || "._-:/@".contains(c));
    if is_plain && !name.is_empty() && !name.starts_with('-') { name } else { "NAME" }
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
        assert_eq!(abbreviated(&["__consumer_offsets-1", "t-0"].map(String::from)), "t-0 and __consumer_offsets-1");
        assert_eq!(sanitize("\u{9b}\u{202e}ß"), "\u{fffd}\u{fffd}ß");
        assert_eq!(["shop-1", "a; reboot", "$(id)"].map(shell_word), ["shop-1", "NAME", "NAME"]);
        assert_eq!(sanitize("a\x1b[2J\nb"), "a\u{fffd}[2J\u{fffd}b");
    }
}
