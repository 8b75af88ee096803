//! A fake identity provider that verifies clients' tokens and issues the nodes' own.

use protocol::time::Now;
use security::external::Verdict;

/// Stands in for an OAuth server. The token `USER MS` authenticates that user for that many
/// milliseconds.
pub fn verify_login(message: &[u8], now: Now) -> Verdict {
    let text = std::str::from_utf8(message).expect("text");
    match text.split_once(' ') {
        Some((user, lasts_ms)) => Verdict::Success {
            user: user.to_owned(),
            answer: Vec::new(),
            ends_ms: Some(now.wall_ms + lasts_ms.parse::<i64>().expect("a number")),
        },
        None if text == "why" => {
            Verdict::Refused { user: None, why: "nobody knows it".to_owned(), told: Some("no".to_owned()) }
        }
        None if text == "early" => Verdict::Later { why: "it is not valid yet".to_owned() },
        None => Verdict::Ask(b"no".to_vec()),
    }
}

pub fn produce_login(message: Option<&[u8]>) -> Result<Option<Vec<u8>>, String> {
    match message {
        None => Ok(Some(b"node 2000".to_vec())),
        Some([]) => Ok(None),
        Some(_) => Err("it was refused".to_owned()),
    }
}
