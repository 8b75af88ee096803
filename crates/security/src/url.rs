//! The credentials in a URL, as in `https://user:password@host/`.

/// Returns the text before the credentials, the credentials, and the text after their `@`. They end at the last `@`, because
/// people paste passwords with `/`, `#` or `@` without escaping them.
pub fn split_user_info(url: &str) -> Option<(&str, &str, &str)> {
    let (before, rest) = url.rsplit_once('@').filter(|_| !url.starts_with("file:"))?;
    let scheme = before.split_once("://").filter(|(scheme, _)| scheme.bytes().all(|byte| byte.is_ascii_alphabetic()));
    let (scheme, user_info) = before.split_at(scheme.map_or(0, |(scheme, _)| scheme.len() + "://".len()));
    Some((scheme, user_info, rest))
}

/// Returns the URL for display. The user's name is hidden too, because it may be a token.
pub fn redact(url: &str) -> String {
    split_user_info(url).map_or_else(|| url.to_owned(), |(scheme, _, rest)| format!("{scheme}[hidden]@{rest}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_hidden_in_any_spelling() {
        for (url, shown) in [
            ("https://ann:s3cret@h:1/p", "https://[hidden]@h:1/p"),
            ("HTTP://ann:a/b#c?d@e@h", "HTTP://[hidden]@h"),
            ("https://token@h", "https://[hidden]@h"),
            ("ann:a://b@h", "[hidden]@h"),
            ("http://a:b@h1,http://c:d@h2", "http://[hidden]@h2"),
            ("https://h:1/p", "https://h:1/p"),
            ("file:///run/user@1/keys", "file:///run/user@1/keys"),
        ] {
            assert_eq!(redact(url), shown);
        }
    }
}
