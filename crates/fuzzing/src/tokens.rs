//! Fuzzes a client's OAUTHBEARER message and the key set that verifies its token.

use credentials::oauth::{KeySet, Token};
use security::bearer::Message;

use crate::memory::Bound;

/// JSON with many small values takes the most memory.
const BOUND: Bound = Bound { base: 1 << 20, per_byte: 256 };
const KEYS: &str = r#"{"keys":[{"kty":"EC","crv":"P-256","x":"f83OJ3D2xF1Bg8vub9tLe1gHMzV76e8Tus9uPHvRVEU",
    "y":"x_FEzRu9m36HLN_tue659LNpXW6pCyStikYjKIWI5a0"}]}"#;

pub fn run(data: &[u8]) {
    BOUND.enforce(data.len(), || {
        let text = String::from_utf8_lossy(data);
        let keys = KeySet::read(&text).or_else(|_| KeySet::read(KEYS)).expect("the second set is valid");
        let Ok(message) = Message::read(data) else { return };
        assert_eq!(
            Message::read(&Message { acts_as: String::new(), ..message.clone() }.write()).map(|m| m.token),
            Ok(message.token.clone())
        );
        if let Ok(token) = Token::read(message.token.reveal()) {
            assert!(keys.verify(&token).is_err(), "the token has no valid signature");
            let _ = (token.text("sub"), token.texts("scope"), token.time_ms("exp"));
        }
    });
}

pub fn seeds() -> Vec<Vec<u8>> {
    let messages = [
        "n,,\u{1}auth=Bearer eyJhbGciOiJFUzI1NiJ9.eyJzdWIiOiJhIiwiZXhwIjoxLjV9.AAAA\u{1}traceId=7\u{1}\u{1}",
        "n,a=x=2Cy,\u{1}auth=bearer eyJhbGciOiJub25lIn0.eyJzY29wZSI6WyJhIl19.\u{1}\u{1}",
        KEYS,
        r#"{"keys":[{"kty":"RSA","kid":"a","use":"sig","alg":"RS256","n":"AQAB","e":"AQAB"},{"kty":"OKP","crv":"Ed25519","x":"AA"}]}"#,
    ];
    messages.map(|message| message.as_bytes().to_vec()).into()
}
