//! Which certificate chains are accepted, in real handshakes. `data/chains.sh` shows how each certificate was made.

use std::collections::BTreeMap;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use tls::{Client, Finding, Peers, Server, Session, check_listener};

const BUNDLE: &str = include_str!("data/chains.pem");
const HOST: &str = "broker.example";
const LEGACY: &str = "zwirn.tls.legacy.certificates.enable";

type Keys = BTreeMap<&'static str, String>;

/// Concatenates the named entries of the bundle.
fn pem(names: &str) -> String {
    let entry = |name| BUNDLE.split("# ").find_map(|entry| entry.strip_prefix(name)?.strip_prefix('\n')).expect(name);
    names.split(' ').map(entry).collect()
}

fn keys(chain: &str, trusted: &str, is_legacy: bool) -> Keys {
    BTreeMap::from([
        ("ssl.keystore.key", pem(if chain == "own-p521" { "leaf521.key" } else { "leaf.key" })),
        ("ssl.keystore.certificate.chain", pem(chain)),
        ("ssl.truststore.certificates", pem(trusted)),
        ("ssl.client.auth", "required".to_owned()),
        (LEGACY, is_legacy.to_string()),
    ])
}

fn handshake(server: &Keys, client: &Keys, host: &str) -> Result<(), String> {
    let server = Session::server(&Server::load(&|key| server.get(key).cloned())?)?;
    let client = Session::client(&Client::load(&|key| client.get(key).cloned())?, host)?;
    let (mut sides, mut wire) = ([client, server], Vec::new());
    for turn in 0..6 {
        sides[turn % 2].advance_handshake(&std::mem::take(&mut wire))?;
        sides[turn % 2].flush(&mut wire).expect("memory");
    }
    assert!(!sides.iter().any(Session::is_handshaking));
    Ok(())
}

/// Presents `chain` to a peer that trusts `trusted`, as a server and as a client.
fn present(chain: &str, trusted: &str, is_legacy: bool, version: &str) -> [Result<(), String>; 2] {
    let mut presenter = keys(chain, "root", false);
    presenter.insert("ssl.enabled.protocols", version.to_owned());
    let verifier = keys("plain", trusted, is_legacy);
    [handshake(&presenter, &verifier, HOST), handshake(&verifier, &presenter, HOST)]
}

#[track_caller]
fn assert_rejected(chain: &str, trusted: &str, is_legacy: bool, reason: &str) {
    for result in present(chain, trusted, is_legacy, "TLSv1.3") {
        let why = result.expect_err(chain);
        assert!(why.contains(reason), "{chain} with {trusted}: {why}");
    }
}

/// Chains that Java accepts and that need no key, each with its trust store.
const SAFE: [(&str, &str); 18] = [
    ("pss-long-salt", "rsa2048"),
    ("within-uri uri-sub", "root"),
    ("with-policy explicit-policy", "root"),
    ("v1", "root"),
    ("v1-by-v1-root", "v1-root"),
    ("ca-true", "root"),
    ("any-usage", "root"),
    ("policies", "root"),
    ("plain", "renewed"),
    ("own-p521", "root"),
    ("sha512", "root"),
    ("by-p384", "p384"),
    ("by-p521", "p521"),
    ("by-p521-sha256", "p521"),
    ("by-sub sub", "impostor root"),
    ("by-sub root impostor sub", "root"),
    ("by-within-dns within-dns", "root"),
    ("by-within-directory within-directory", "root"),
];
const WEAK: [(&str, &str); 5] = [
    ("pss-sha1", "rsa2048"),
    ("ecdsa-sha1", "root"),
    ("rsa-sha1", "rsa2048"),
    ("by-rsa1024", "rsa1024"),
    ("by-mail-sub mail-sub", "root"),
];

#[test]
fn safe_certificates_that_java_accepts_need_no_key() {
    for (chain, trusted) in SAFE {
        assert_eq!(present(chain, trusted, false, "TLSv1.3"), [Ok(()), Ok(())], "{chain}");
    }
    for chain in ["v1", "own-p521"] {
        assert_eq!(present(chain, "root", false, "TLSv1.2"), [Ok(()), Ok(())], "{chain}");
    }
}

#[test]
fn weak_certificates_need_the_legacy_key() {
    for (chain, trusted) in WEAK {
        assert_rejected(chain, trusted, false, LEGACY);
        assert_eq!(present(chain, trusted, true, "TLSv1.3"), [Ok(()), Ok(())], "{chain}");
    }
}

#[test]
fn every_accepted_kind_is_rejected_for_another_host_or_with_a_forged_signature() {
    for (chain, trusted) in SAFE.into_iter().chain(WEAK) {
        let (mut server, client) = (keys(chain, "root", false), keys("plain", trusted, true));
        let why = handshake(&server, &client, "other.example").expect_err(chain);
        assert!(why.contains("not for other.example"), "{chain}: {why}");
        // A certificate ends with its signature.
        let text = pem(chain);
        let at = text.find("\n-----END").expect("a certificate") - 8;
        let at = at - usize::from(text.as_bytes()[at] == b'\n');
        let forged = format!("{}{}{}", &text[..at], if &text[at..=at] == "A" { "B" } else { "A" }, &text[at + 1..]);
        assert!(CertificateDer::from_pem_slice(forged.as_bytes()).is_ok());
        server.insert("ssl.keystore.certificate.chain", forged);
        let why = handshake(&server, &client, HOST).expect_err(chain);
        assert!(why.contains("is not signed by the key of"), "{chain}: {why}");
    }
}

#[test]
fn invalid_chains_are_rejected_with_and_without_the_legacy_key() {
    for (chain, trusted, reason) in [
        ("v1", "impostor", "is not signed by the key of"),
        ("ecdsa-sha1", "impostor", "is not signed by the key of"),
        ("v1 root", "p384", "is not in the trust store"),
        ("by-sub", "root", "is not in the trust store"),
        ("v1-expired", "root", "expired on"),
        ("v1-future", "root", "is not valid before"),
        ("any-usage-expired", "root", "expired on"),
        ("by-expired-sub expired-sub", "root", "CN=expired-sub,O=Acme expired on"),
        ("rsa-md5", "rsa2048", "is not supported"),
        ("unknown-critical", "root", "1.2.3.4"),
        ("critical-netscape", "root", "must be understood"),
        ("qualified", "root", "policy qualifiers"),
        ("agrees-only", "root", "excludes TLS"),
        ("outside-uri uri-sub", "root", "name constraints"),
        ("common-name-by-outside-dns outside-dns", "root", "name constraints"),
        ("mail-only", "root", "excludes TLS"),
        ("signs-only-certificates", "root", "excludes TLS"),
        ("by-end-entity end-entity", "root", "not a certificate authority"),
        ("by-no-constraints no-constraints", "root", "not a certificate authority"),
        ("by-v1-entity v1-entity", "root", "not a certificate authority"),
        // The trust store holds one peer's own certificate, and that peer signs another.
        ("plain-by-end-entity", "end-entity", "not a certificate authority"),
        ("by-no-constraints", "no-constraints", "not a certificate authority"),
        ("by-no-cert-sign no-cert-sign", "root", "keyCertSign"),
        ("plain-by-no-cert-sign no-cert-sign", "root", "keyCertSign"),
        ("by-too-deep too-deep sub", "root", "path length"),
        ("by-explicit-policy explicit-policy", "root", "explicit certificate policy"),
        ("by-outside-dns outside-dns", "root", "name constraints"),
        ("by-outside-dns", "outside-dns", "name constraints"),
        ("by-excluded-dns excluded-dns", "root", "name constraints"),
        ("wildcard-by-excluded-dns excluded-dns", "root", "name constraints"),
        ("by-outside-directory outside-directory", "root", "name constraints"),
    ] {
        assert_rejected(chain, trusted, false, reason);
        assert_rejected(chain, trusted, true, reason);
    }
    assert_rejected("rsa-sha1-expired", "rsa2048", true, "expired on");
    let [as_server, as_client] = present("server-only", "root", true, "TLSv1.3");
    assert!(as_server.is_ok() && as_client.is_err_and(|why| why.contains("excludes TLS clients")));
}

#[test]
fn the_jvm_trust_store_counts_if_no_other_is_set() {
    let path = std::env::temp_dir().join(format!("zwirn-jvm-trust-{}.pem", std::process::id()));
    std::fs::write(&path, pem("root")).expect("a temporary file");
    let mut client = keys("plain", "impostor", false);
    client.insert("javax.net.ssl.trustStore", path.display().to_string());
    let server = keys("plain", "root", false);
    let with_own_store = handshake(&server, &client, HOST);
    client.remove("ssl.truststore.certificates");
    let without = handshake(&server, &client, HOST);
    std::fs::remove_file(path).expect("it exists");
    assert!(with_own_store.is_err());
    assert_eq!(without, Ok(()));
}

fn check(keys: &Keys, peers: Option<Peers<'_>>) -> Vec<Finding> {
    check_listener(&|key| keys.get(key).cloned(), true, peers).expect("the stores load")
}

#[test]
fn the_check_refuses_a_node_exactly_if_it_cannot_connect_to_its_like() {
    let invalid = [("rsa-md5", "rsa2048"), ("server-only", "root"), ("plain-by-end-entity", "end-entity")];
    for (chain, trusted) in [("v1", "root"), ("ca-true", "root")].into_iter().chain(WEAK).chain(invalid) {
        for (is_legacy, host) in [(false, HOST), (true, HOST), (true, "other.example")] {
            let node = keys(chain, trusted, is_legacy);
            let findings = check(&node, Some(Peers { host: Some(host), are_certain: true }));
            let is_refused = findings.iter().any(|finding| finding.is_fatal);
            assert_eq!(is_refused, handshake(&node, &node, host).is_err(), "{chain} for {host}: {findings:?}");
        }
    }
}

#[test]
fn the_check_only_warns_of_what_may_work() {
    let fatal = |keys: &Keys, peers| check(keys, peers).iter().map(|finding| finding.is_fatal).collect::<Vec<_>>();
    let peers = |host, are_certain| Some(Peers { host: Some(host), are_certain });
    assert_eq!(fatal(&keys("plain", "root", false), peers("other.example", false)), [false], "a single node");
    assert_eq!(fatal(&keys("plain", "p384", false), peers(HOST, true)), [false], "peers of another authority");
    assert_eq!(fatal(&keys("rsa-sha1", "rsa2048", false), None), [false], "a listener for clients");
    assert_eq!(fatal(&keys("plain", "root rsa1024", false), None), [false], "one weak authority of two");
    assert_eq!(fatal(&keys("plain", "rsa1024", false), None), [true], "no usable authority");
    assert!(fatal(&keys("plain", "rsa1024", true), None).is_empty());
}
