//! Fuzzes the first bytes on a TLS listener, before any authentication. They must be rejected or
//! answered.

use tls::{Client, Server, Session};

use crate::memory::Bound;

const BOUND: Bound = Bound { base: 4 << 20, per_byte: 64 };
const STORES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tls/tests/data");

fn key(name: &str) -> Option<String> {
    match name {
        "ssl.keystore.location" => Some(format!("{STORES}/client.p12")),
        "ssl.keystore.password" => Some("changeit".to_owned()),
        "ssl.truststore.location" => Some(format!("{STORES}/ca.pem")),
        "ssl.client.auth" => Some("requested".to_owned()),
        _ => None,
    }
}

pub fn run(data: &[u8]) {
    let server = Server::load(&key).expect("the test key stores");
    BOUND.enforce(data.len(), || {
        let mut session = Session::server(&server).expect("a valid configuration");
        let (first, second) = data.split_at(data.len() / 2);
        let _ = session.advance_handshake(first);
        let _ = session.advance_handshake(second);
        let _ = session.flush(&mut std::io::sink());
    });
}

pub fn seeds() -> Vec<Vec<u8>> {
    let client = Client::load(&key).expect("the test key stores");
    let mut session = Session::client(&client, "broker.example").expect("a valid configuration");
    let mut hello = Vec::new();
    session.advance_handshake(&[]).and_then(|()| session.flush(&mut hello).map_err(|e| e.to_string())).expect("memory");
    vec![hello, vec![0x15, 3, 3, 0, 2, 2, 46], vec![0, 0, 0, 9, 0, 18, 0, 3, 0, 0, 0, 1, 0]]
}
