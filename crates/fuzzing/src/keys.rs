//! Fuzzes key stores and trust stores in the JKS, PKCS12 and PEM formats.

use crate::memory::Bound;

/// A password may be stretched by scrypt, which takes as much as its limit allows.
const BOUND: Bound = Bound { base: 64 << 20, per_byte: 64 };

pub fn run(data: &[u8]) {
    BOUND.enforce(data.len(), || drop(tls::read_store(data, Some("changeit"), Some("secret"))));
    // Without a store password the integrity digest is not checked, so more of a modified file is
    // parsed.
    BOUND.enforce(data.len(), || drop(tls::read_store(data, None, Some("secret"))));
}

pub fn seeds() -> Vec<Vec<u8>> {
    let jks: &[u8] = include_bytes!("../../tls/tests/data/node.jks");
    let pem: &[u8] = include_bytes!("../../tls/tests/data/client.pem");
    let pkcs12: &[u8] = include_bytes!("../../tls/tests/data/trust.p12");
    [jks, pem, pkcs12].map(<[u8]>::to_vec).into()
}
