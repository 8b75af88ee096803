//! Finds values that a shell or YAML would interpret, but that a properties file takes literally.

use super::keys::broker_key;

const TYPOGRAPHIC_QUOTES: [char; 6] = ['“', '”', '„', '‘', '’', '«'];

/// Returns a warning for each part of the value that was probably not meant. No warning quotes the value, which may be a secret.
pub(super) fn doubts(key: &str, value: &str) -> Vec<&'static str> {
    let utf8 = misread_utf8(value);
    let value = utf8.as_deref().unwrap_or(value).trim();
    // A JAAS entry has quotes of its own, and its passwords may contain anything.
    if key.ends_with("sasl.jaas.config") {
        let is_typographic = value.split('=').skip(1).any(|rest| rest.starts_with(TYPOGRAPHIC_QUOTES));
        let warning = "has typographic quotes, which become part of the name or password; use \"";
        return is_typographic.then_some(warning).into_iter().collect();
    }
    let is_secret = broker_key(key).is_none_or(|key| key.is_sensitive());
    let items = || value.split(',').map(str::trim);
    let is_quote = |c: char| c == '"' || c == '\'' || TYPOGRAPHIC_QUOTES.contains(&c);
    let is_quoted = match is_secret {
        true => value.starts_with(is_quote) && value.ends_with(is_quote),
        false => items().any(|item| item.starts_with(is_quote)),
    };
    let is_path = [".dir", ".dirs", ".location", ".path"].iter().any(|suffix| key.ends_with(suffix));
    let has_comment = [" #", "\t#"].iter().any(|start| value.contains(start)) || (!is_secret && value.starts_with('#'));
    [
        (has_comment, "includes the # and the text after it; a comment needs a line of its own"),
        (is_quoted, "includes the quotes; a properties file needs none"),
        (
            is_path && items().any(|item| item.starts_with('~')),
            "names a directory ~, not a home directory; write the full path",
        ),
        (is_path && value.contains('$'), "includes the $, because variables are not expanded; write the full path"),
        (utf8.is_some(), "is UTF-8, but a properties file is read as ISO-8859-1; write other characters as \\uXXXX"),
    ]
    .into_iter()
    .filter_map(|(applies, warning)| applies.then_some(warning))
    .collect()
}

/// Returns the intended text if the value is UTF-8 that was decoded as ISO-8859-1.
fn misread_utf8(value: &str) -> Option<String> {
    let bytes: Option<Vec<u8>> = value.chars().map(|c| u8::try_from(c).ok()).collect();
    String::from_utf8(bytes?).ok().filter(|text| !text.is_ascii())
}

#[cfg(test)]
mod tests {
    use super::doubts;

    #[test]
    fn only_doubtful_values_get_a_warning() {
        for (key, value, warning) in [
            ("log.dirs", "/d # ssd", "comment"),
            ("broker.rack", "a\t# x", "comment"),
            ("log.dirs", "\"/d\"", "quotes"),
            ("ssl.key.password", "'secret'", "quotes"),
            ("log.dirs", "/a, ~/kafka", "home directory"),
            ("metadata.log.dir", "$HOME/kafka", "not expanded"),
            ("log.dirs", "/K\u{c3}\u{b6}ln", "UTF-8"),
            ("listener.name.a.plain.sasl.jaas.config", "a.B required password=“x”;", "typographic"),
        ] {
            assert!(matches!(doubts(key, value)[..], [one] if one.contains(warning)), "{value}");
        }
        for (key, value) in [
            ("log.dirs", "/d#1,/e~,/K\u{f6}ln"),
            ("ssl.key.password", "#a,'b"),
            ("ssl.principal.mapping.rules", "RULE:^CN=(.*?),.*$/$1/,DEFAULT"),
            ("sasl.jaas.config", "a.B required password=\"x #y\";"),
        ] {
            assert_eq!(doubts(key, value), [""; 0], "{value}");
        }
    }
}
