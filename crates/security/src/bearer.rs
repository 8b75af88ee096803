//! OAUTHBEARER (RFC 7628): the client's only message, with its token and its SASL extensions.

use std::collections::BTreeMap;

use crate::secret::Secret;

/// Separates the parts of the message. A client also acknowledges a rejection with it.
pub const SEPARATOR: char = '\u{1}';

/// The server's error responses. Kafka's clients display them.
pub const INVALID_TOKEN: &str = r#"{"status":"invalid_token"}"#;
pub const INSUFFICIENT_SCOPE: &str = r#"{"status":"insufficient_scope"}"#;

// DIFFERS: Kafka accepts any number of SASL extensions in an OAUTHBEARER message. Zwirn accepts 100, because it reads them
// before it knows the client.
const EXTENSIONS_MAX: usize = 100;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    pub token: Secret,
    /// The authorization id, or empty.
    pub acts_as: String,
    pub extensions: BTreeMap<String, String>,
}

impl Message {
    pub fn read(message: &[u8]) -> Result<Message, &'static str> {
        let text = std::str::from_utf8(message).map_err(|_| "the message is not UTF-8")?;
        let (header, pairs) = text.split_once(SEPARATOR).ok_or("the message has no separator")?;
        let acts_as = header.strip_prefix("n,").and_then(|rest| rest.strip_suffix(','));
        let acts_as = acts_as.ok_or("the message has no GS2 header, or asks for channel binding")?;
        let acts_as = match acts_as.strip_prefix("a=") {
            Some(name) if !name.is_empty() => name.replace("=2C", ",").replace("=3D", "="),
            None if acts_as.is_empty() => String::new(),
            _ => return Err("the message has an invalid authorization id"),
        };
        let pairs = pairs.strip_suffix(SEPARATOR).filter(|pairs| pairs.is_empty() || pairs.ends_with(SEPARATOR));
        let pairs = pairs.ok_or("the message is not terminated")?;
        let mut extensions = BTreeMap::new();
        for (index, pair) in pairs.split_terminator(SEPARATOR).enumerate() {
            // One of the pairs is the token.
            if index > EXTENSIONS_MAX {
                return Err("the message has more than 100 extensions");
            }
            let (key, value) = pair.split_once('=').ok_or("a part of the message has no value")?;
            check(key, value)?;
            extensions.insert(key.to_owned(), value.to_owned());
        }
        let auth = extensions.remove("auth").ok_or("the message has no token")?;
        let (scheme, token) = auth.split_once(' ').ok_or("the token has no scheme")?;
        let token = token.trim_start_matches(' ');
        let is_part = |c: char| c.is_ascii_alphanumeric() || "-_~+/.=".contains(c);
        if !scheme.eq_ignore_ascii_case("bearer") || token.is_empty() || !token.chars().all(is_part) {
            return Err("the message does not hold a bearer token");
        }
        Ok(Message { token: token.into(), acts_as, extensions })
    }

    pub fn write(&self) -> Vec<u8> {
        let extensions: String =
            self.extensions.iter().map(|(key, value)| format!("{key}={value}{SEPARATOR}")).collect();
        let token = self.token.reveal();
        format!("n,,{SEPARATOR}auth=Bearer {token}{SEPARATOR}{extensions}{SEPARATOR}").into_bytes()
    }
}

/// Checks that a key and a value fit the message's grammar.
pub fn check(key: &str, value: &str) -> Result<(), &'static str> {
    if key.is_empty() || !key.chars().all(|c| c.is_ascii_alphabetic()) {
        return Err("the name of an extension must consist of letters");
    }
    let is_allowed = |c: char| c.is_ascii_graphic() || " \t\r\n".contains(c);
    match !value.is_empty() && value.chars().all(is_allowed) {
        true => Ok(()),
        false => Err("the value of an extension is empty or not printable ASCII"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_round_trips() {
        let extensions = BTreeMap::from([("traceId".to_owned(), "a=b 7".to_owned())]);
        let message = Message { token: "e30.e30.x-_".into(), acts_as: String::new(), extensions };
        assert_eq!(message.write(), b"n,,\x01auth=Bearer e30.e30.x-_\x01traceId=a=b 7\x01\x01");
        assert_eq!(Message::read(&message.write()), Ok(message));
        let other = Message::read(b"n,a=x=2Cy,\x01auth=bearer  e30\x01\x01").expect("valid");
        assert_eq!((other.acts_as.as_str(), other.token), ("x,y", "e30".into()));
    }

    #[test]
    fn malformed_messages_are_refused() {
        for text in [
            "",
            "\u{1}",
            "n,,\u{1}\u{1}",
            "n,,\u{1}auth=Bearer e30\u{1}",
            "y,,\u{1}auth=Bearer e30\u{1}\u{1}",
            "n,a=,\u{1}auth=Bearer e30\u{1}\u{1}",
            "n,,\u{1}auth=Basic e30\u{1}\u{1}",
            "n,,\u{1}auth=Bearer \u{1}\u{1}",
            "n,,\u{1}auth=Bearer a b\u{1}\u{1}",
            "n,,\u{1}auth=Bearer e30\u{1}x1=y\u{1}\u{1}",
            "n,,\u{1}auth=Bearer e30\u{1}x=\u{1}\u{1}",
        ] {
            assert!(Message::read(text.as_bytes()).is_err(), "{text:?}");
        }
    }

    #[test]
    fn extensions_are_limited() {
        let read =
            |count| Message::read(format!("n,,\x01auth=Bearer e30\x01{}\x01", "k=v\x01".repeat(count)).as_bytes());
        assert!(read(100).is_ok() && read(101).is_err());
    }
}
