use super::Pattern;

#[test]
fn patterns_match_as_in_re2j() {
    let mut lines = include_str!("re2j.txt").lines().filter(|line| !line.starts_with("# "));
    let names: Vec<&str> = lines.next().expect("the names").split_whitespace().collect();
    let mut wrong = Vec::new();
    for line in lines {
        let (pattern, expected) = line.rsplit_once('\t').expect("a tab");
        let found = match Pattern::compile(pattern) {
            Ok(compiled) => {
                let matching = compiled.matching(names.iter().copied()).expect("a cheap pattern");
                let of_names = names.iter().copied().filter(|name| matching.contains(*name));
                of_names.collect::<Vec<_>>().join(" ")
            }
            Err(error) => format!("refused: {error}"),
        };
        if found != expected {
            wrong.push(format!("{pattern}: {found:?} instead of {expected:?}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn hostile_patterns_finish_with_an_error_or_a_result() {
    let long: Vec<String> = (0..10).map(|i| format!("{}{i}", "ab-".repeat(80))).collect();
    let nested = |times: usize, open: &str, close: &str| format!("{}a{}", open.repeat(times), close.repeat(times));
    for pattern in [
        nested(249, "(", "|b)c"),
        nested(498, "(?:", "b?)+"),
        nested(10_000, "(", ")"),
        nested(10, "(", "b?){1,1000}"),
        nested(1, "(", "?){0,1000}a{0,1000}"),
        format!("({}){{250}}", "|".repeat(10_000)),
        "[a-z]?".repeat(5_000),
        "[[:".repeat(10_000),
        "{1".repeat(10_000),
        "(".repeat(30_000),
        r"\Qa\E(?i)".repeat(3_000),
        ('a'..='z').map(|c| format!(".*{c}.{{200}}|")).collect(),
    ] {
        let _ = Pattern::compile(&pattern).map(|compiled| compiled.matching(long.iter().map(String::as_str)));
    }
    for pattern in [nested(600, "(", "|b)c"), "a".repeat(40_000), nested(3, "(", "b?c?){2,100}")] {
        assert!(Pattern::compile(&pattern).is_err());
    }
}
