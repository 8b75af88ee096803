//! Compares the output of two tools, ignoring what varies between runs.

/// After a usage error, each tool prints its own help. The order of the names in Kafka's help varies between runs.
pub fn difference(kafka: &str, zwirn: &str) -> Option<String> {
    if kafka == zwirn {
        return None;
    }
    let first = |text: &str| text.lines().next().unwrap_or_default().to_owned();
    let sorted = |text: &str| {
        let mut words: Vec<String> = first(text).split(|c: char| !c.is_alphanumeric()).map(str::to_owned).collect();
        words.sort();
        words
    };
    let has_help = kafka.contains("\n------") || kafka.contains("usage: ");
    if has_help && sorted(kafka) == sorted(zwirn) {
        return None;
    }
    if kafka.starts_with("usage: ") {
        let both = (mistake(kafka), mistake(zwirn));
        return (both.0 != both.1).then(|| format!("kafka: {}\nzwirn: {}", both.0, both.1));
    }
    let both = kafka.lines().zip(zwirn.lines()).find(|(kafka, zwirn)| kafka != zwirn);
    let (kafka, zwirn) = match both {
        Some((kafka, zwirn)) => (kafka, zwirn),
        None => {
            let common = kafka.lines().count().min(zwirn.lines().count());
            (kafka.lines().nth(common).unwrap_or("(no more)"), zwirn.lines().nth(common).unwrap_or("(no more)"))
        }
    };
    Some(format!("kafka: {kafka}\nzwirn: {zwirn}"))
}

/// Returns the text after the help, whose lines Kafka's parser wraps at spaces and dashes.
fn mistake(text: &str) -> String {
    text.rsplit_once("error: ").map_or(text, |(_, mistake)| mistake).split_whitespace().collect()
}

/// Removes what varies between runs: dates, ids, times and Java stack traces. For a missing file, Kafka prints only the
/// name.
pub fn masked(text: &str) -> String {
    let text = text.replace(": No such file or directory (os error 2)", "");
    without_dates(&text).lines().map(|line| format!("{}\n", without_ids(line))).collect()
}

/// Sorts the parts of the output, because Java's hash maps order them by values that differ here, such as paths.
pub fn mixed(text: &str) -> String {
    let text = masked(text);
    let is_between = |c: char| c.is_whitespace() || ",{}[]".contains(c);
    let mut parts: Vec<&str> = text.split(is_between).filter(|part| !part.is_empty()).collect();
    parts.sort_unstable();
    parts.join("\n")
}

/// Removes ids and keys, which are random, and ignores numbers and column widths.
pub fn secrets(text: &str) -> String {
    let text = shape(text);
    let words = text.split_whitespace().map(|word| {
        let is_random = word.len() > 16 && word.chars().all(|c| c.is_ascii_alphanumeric() || "+/=-_".contains(c));
        if is_random { "SECRET" } else { word }
    });
    words.collect::<Vec<_>>().join("\n")
}

/// Keeps only whether there was any output.
pub fn silence(text: &str) -> String {
    if text.trim().is_empty() { String::new() } else { "something".to_owned() }
}

fn without_dates(text: &str) -> String {
    let mut out = String::new();
    let mut last = "";
    for line in text.lines().filter(|line| !is_trace(line)) {
        // At the start of a stack trace, the exception repeats the message above it.
        let repeats = line.split_once(": ").is_some_and(|(class, said)| class.contains('.') && last.ends_with(said));
        last = line;
        if repeats {
            continue;
        }
        match line.split_once("] ") {
            Some((date, rest)) if date.starts_with("[20") => out.push_str(&format!("[date] {rest}\n")),
            _ => out.push_str(&format!("{line}\n")),
        }
    }
    out
}

fn is_trace(line: &str) -> bool {
    line.starts_with("\tat ") || line.starts_with("Caused by: ") || line.starts_with("\t... ") || line.is_empty()
}

/// Masks numbers of ten or more digits, and UUIDs in both notations.
fn without_ids(line: &str) -> String {
    let mut out = String::new();
    let mut rest = line;
    while !rest.is_empty() {
        let is_uuid = |c: char| c.is_ascii_hexdigit() || c == '-';
        let len = rest.find(|c| !is_uuid(c)).unwrap_or(rest.len());
        let digits = rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(rest.len());
        // Text inside a longer word is not an id.
        let is_base64 = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
        let word = rest.find(|c| !is_base64(c)).unwrap_or(rest.len());
        let begins = !line[..line.len() - rest.len()].ends_with(is_base64);
        let has = |is: fn(&char) -> bool| rest[..word].chars().any(|c| is(&c));
        if let Some(behind) = rest.strip_prefix("adminclient-") {
            out.push_str("adminclient-N");
            rest = behind.trim_start_matches(|c: char| c.is_ascii_digit());
        } else if begins && word == 22 && has(char::is_ascii_uppercase) && has(char::is_ascii_lowercase) {
            out.push_str("ID");
            rest = &rest[word..];
        } else if len >= 36 && rest[..36].matches('-').count() == 4 {
            out.push_str("UUID");
            rest = &rest[36..];
        } else if digits >= 10 {
            out.push('N');
            rest = &rest[digits..];
        } else {
            let step = digits.max(1).max(rest.chars().next().map_or(1, char::len_utf8));
            out.push_str(&rest[..step]);
            rest = &rest[step..];
        }
    }
    out
}

/// Treats all numbers as equal, and a run of spaces as one.
pub fn shape(text: &str) -> String {
    let mut out = String::new();
    for c in without_dates(text).chars() {
        let is_number = |c: char| c.is_ascii_digit() || c == '.';
        if is_number(c) && out.ends_with('0') || c == ' ' && out.ends_with(' ') {
            continue;
        }
        out.push(if c.is_ascii_digit() { '0' } else { c });
    }
    out
}
