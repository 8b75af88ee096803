//! Parses a JWT (RFC 7519). Its claims must not be trusted until the signature is verified.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use serde_json::{Map, Value};

/// Tokens with long lists of groups have a few kilobytes.
const BYTES_MAX: usize = 256 * 1024;

pub struct Token<'a> {
    header: Map<String, Value>,
    claims: Map<String, Value>,
    /// The header and the claims, as the signature covers them.
    pub signed: &'a str,
    pub signature: Vec<u8>,
}

impl<'a> Token<'a> {
    pub fn read(text: &'a str) -> Result<Token<'a>, &'static str> {
        if text.len() > BYTES_MAX {
            return Err("the token is too long");
        }
        let parts =
            text.rsplit_once('.').and_then(|(signed, signature)| Some((signed, signed.split_once('.')?, signature)));
        let Some((signed, (header, claims), signature)) = parts.filter(|(_, (_, claims), _)| !claims.contains('.'))
        else {
            return Err("the token does not have three parts");
        };
        let decode = |part: &str| BASE64.decode(part.trim_end_matches('=')).map_err(|_| "the token is not in base64");
        let object = |part: &str| serde_json::from_slice(&decode(part)?).map_err(|_| "the token has no JSON object");
        Ok(Token { header: object(header)?, claims: object(claims)?, signed, signature: decode(signature)? })
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.header.get(name)?.as_str()
    }

    /// Whether the header lists extensions that a validator must understand.
    pub fn is_critical(&self) -> bool {
        self.header.contains_key("crit")
    }

    pub fn claim(&self, name: &str) -> Option<&Value> {
        self.claims.get(name).filter(|value| !value.is_null())
    }

    pub fn text(&self, name: &str) -> Option<&str> {
        self.claim(name)?.as_str().map(str::trim).filter(|text| !text.is_empty())
    }

    /// Returns a time claim in milliseconds. It fails if the claim is present but not a time.
    pub fn time_ms(&self, name: &str) -> Result<Option<i64>, String> {
        let Some(value) = self.claim(name) else { return Ok(None) };
        let seconds = value.as_f64().filter(|seconds| (0.0..1e14).contains(seconds));
        seconds
            .map(|seconds| Some((seconds * 1000.0) as i64))
            .ok_or_else(|| format!("the token has a claim {name} that is not a time"))
    }

    /// Returns a claim that is a string or a list of strings. It fails where Kafka does.
    pub fn texts(&self, name: &str) -> Result<Vec<&str>, String> {
        let texts: Option<Vec<&str>> = match self.claim(name) {
            None => Some(Vec::new()),
            Some(Value::String(text)) => Some(vec![text.trim()]),
            Some(Value::Array(items)) => items.iter().map(|item| item.as_str().map(str::trim)).collect(),
            Some(_) => None,
        };
        texts
            .filter(|texts| texts.iter().all(|text| !text.is_empty()))
            .ok_or_else(|| format!("the token has a claim {name} that is not a string"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn three_parts_of_which_two_are_objects() {
        let read = |header: &str, claims: &str| {
            let text = format!("{}.{}.", BASE64.encode(header), BASE64.encode(claims));
            Token::read(&text).map(|token| (token.header("alg").map(str::to_owned), token.time_ms("exp")))
        };
        assert_eq!(read(r#"{"alg":"none"}"#, r#"{"exp":1.5}"#), Ok((Some("none".to_owned()), Ok(Some(1500)))));
        assert!(read(r#"{"alg":1}"#, r#"{"exp":"soon"}"#).is_ok_and(|(alg, exp)| alg.is_none() && exp.is_err()));
        assert!(read("[]", "{}").is_err() && read("{}", "").is_err());
        for text in ["", ".", "..", "e30.e30", "e30.e30.e30.e30", "e30.e30.!", "é.e30.e30"] {
            assert!(Token::read(text).is_err(), "{text}");
        }
    }
}
