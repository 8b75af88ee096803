//! Fuzzes the Kerberos principal-to-local rules, principal names, and the security layer
//! negotiation that follows authentication.

use security::kerberos::{ShortNames, check_choice, check_offer};

use crate::memory::Bound;

/// Compiling a regular expression takes most of this.
const BOUND: Bound = Bound { base: 16 << 20, per_byte: 4096 };

/// The input has one line each for the rules, a principal and a message.
pub fn run(data: &[u8]) {
    BOUND.enforce(data.len(), || {
        let mut parts = data.splitn(3, |byte| *byte == b'\n');
        let mut next = || parts.next().unwrap_or_default();
        let (rules, principal, message) = (next(), next(), next());
        let _ = (check_offer(message), check_choice(message));
        let principal = String::from_utf8_lossy(principal);
        let Ok(names) = ShortNames::parse(&String::from_utf8_lossy(rules)) else { return };
        if let Ok(name) = names.apply(&principal, "R") {
            assert!(!name.is_empty() && !name.contains(['/', '@']), "{name:?} looks like a principal itself");
        }
    });
}

pub fn seeds() -> Vec<Vec<u8>> {
    let inputs = [
        "DEFAULT\nkafka/h@R\n\u{1}\0\0\0",
        "RULE:[1:$1@$0](.*@X)s/@.*//,DEFAULT\nalice@X\n\u{1}\0\0\0alice@X",
        "RULE:[2:$1-$2]s/(a)b*/$1\\$/g/L\nA/b@R\n\u{7}\u{1}\0\0",
    ];
    inputs.map(|input| input.as_bytes().to_vec()).into()
}
