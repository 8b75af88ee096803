//! Connects both sides in memory, with stores made by keytool and openssl.

use std::collections::BTreeMap;
use std::io::{self, Read};

use ring::aead;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use tls::issue::{Authority, Validity};
use tls::{Client, Server, Session, WIRE_BYTES, check_trust};

const DATA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data");

type Keys = BTreeMap<String, String>;

fn keys(text: &str) -> Keys {
    let pair = |line: &str| {
        let (key, value) = line.trim().split_once('=').expect("key=value");
        (format!("ssl.{key}"), value.replace("DATA", DATA))
    };
    text.lines().filter(|line| !line.trim().is_empty()).map(pair).collect()
}

fn server(more: &str) -> Keys {
    keys(&format!(
        "keystore.location=DATA/node.jks\nkeystore.password=changeit\ntruststore.location=DATA/ca.pem\n{more}"
    ))
}

/// Runs the handshake, and returns the server's and the client's session.
fn meet(server: &Keys, client: &Keys, host: &str) -> Result<(Session, Session), String> {
    let server = Server::load(&|key| server.get(key).cloned())?;
    let client = Client::load(&|key| client.get(key).cloned())?;
    let (mut server, mut client) = (Session::server(&server)?, Session::client(&client, host)?);
    client.advance_handshake(&[])?;
    while server.is_handshaking() || client.is_handshaking() || client.has_output() || server.has_output() {
        for (from, to, who) in [(0, 1, "server"), (1, 0, "client")] {
            let both = [&mut client, &mut server];
            let mut wire = Vec::new();
            both[from].flush(&mut wire).map_err(|error| error.to_string())?;
            for piece in wire.chunks(700) {
                both[to].advance_handshake(piece).map_err(|why| format!("{who}: {why}"))?;
            }
        }
    }
    Ok((server, client))
}

#[test]
fn keys_and_certificates_come_from_every_kind_of_store() {
    let text = std::fs::read_to_string(format!("{DATA}/client.pem")).expect("there");
    let (key, chain) = text.split_at(text.find("-----BEGIN CERT").expect("a certificate"));
    let one_line = |text: &str| text.replace('\n', " ");
    let trust = "truststore.location=DATA/trust.p12\ntruststore.password=changeit\n";
    let inline =
        format!("key.password=secret\nkeystore.key={}\nkeystore.certificate.chain={}", one_line(key), one_line(chain));
    for own in [
        "keystore.location=DATA/client.p12\nkeystore.password=changeit",
        "keystore.location=DATA/client.pem\nkey.password=secret",
        &inline,
    ] {
        for versions in ["TLSv1.2", "TLSv1.3"] {
            let client = keys(&format!("{trust}{own}\nenabled.protocols={versions}"));
            let (server, _) =
                meet(&server("client.auth=required"), &client, "broker.example").expect("they trust each other");
            assert_eq!(server.peer().as_deref(), Some("CN=client,OU=Users"));
        }
    }
}

/// `openssl pkcs8` made the keys: PKCS #12 with triple DES and RC2, and PKCS #5 with AES under SHA-1, scrypt and
/// SHA-512.
#[test]
fn a_key_is_opened_whatever_it_is_encrypted_by() {
    const END: &str = "-----END ENCRYPTED PRIVATE KEY-----";
    let text = std::fs::read_to_string(format!("{DATA}/client.pem")).expect("there");
    let chain = text[text.find("-----BEGIN CERT").expect("a certificate")..].replace('\n', " ");
    let keys_of_client = std::fs::read_to_string(format!("{DATA}/keys.pem")).expect("there").replace('\n', " ");
    let each: Vec<&str> = keys_of_client.split_inclusive(END).filter(|key| key.ends_with(END)).collect();
    assert_eq!(each.len(), 5);
    for key in each {
        let own = format!("truststore.location=DATA/ca.pem\nkeystore.key={key}\nkeystore.certificate.chain={chain}\n");
        let client = keys(&format!("{own}key.password=secret"));
        let (server, _) = meet(&server("client.auth=required"), &client, "broker.example").expect("the key fits");
        assert_eq!(server.peer().as_deref(), Some("CN=client,OU=Users"));
        let wrong = keys(&format!("{own}key.password=x"));
        let error = Client::load(&|key| wrong.get(key).cloned()).err().expect("refused");
        assert!(error.contains("ssl.key.password does not open"), "{error}");
    }
}

/// Returns its bytes in pieces of a given size.
struct Wire(Vec<u8>, usize);

impl Read for Wire {
    fn read(&mut self, room: &mut [u8]) -> io::Result<usize> {
        let n = self.0.len().min(room.len()).min(self.1);
        room[..n].copy_from_slice(&self.0[..n]);
        self.0.drain(..n);
        if n == 0 { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(n) }
    }
}

#[test]
fn bytes_arrive_however_they_were_cut() {
    let sent: Vec<u8> = (0..200_000_u32).map(|n| (n % 251) as u8).collect();
    for (step, room) in [(1_000, 70_000), (50_000, 100), (usize::MAX, 300_000), (16_400, 16_384)] {
        let trust = keys("truststore.location=DATA/ca.pem");
        let (mut server, mut client) = meet(&server(""), &trust, "127.0.0.1").expect("it is trusted");
        assert_eq!(server.peer(), None);
        let mut wire = Wire(Vec::new(), step);
        for piece in sent.chunks(65_000) {
            client.write(piece).expect("the handshake is done");
            client.flush(&mut wire.0).expect("memory");
        }
        let (mut buffer, mut room, mut read) = (vec![0; 256 * 1024], vec![0; room], Vec::new());
        while read.len() < sent.len() {
            match server.read(&mut wire, &mut buffer, &mut room) {
                Ok(n) => read.extend_from_slice(&room[..n]),
                Err(error) => assert!(error.kind() == io::ErrorKind::WouldBlock && !wire.0.is_empty(), "{error}"),
            }
        }
        assert!(read == sent, "step {step}");
    }
}

/// Returns a server's session, and a client's function that encrypts records. It takes the plaintext and the length of the padding.
#[expect(deprecated, reason = "the node uses this provider too")]
fn meet_raw_client() -> (Session, impl FnMut(&[u8], usize) -> Vec<u8>) {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(format!("{DATA}/ca.pem")).unwrap()).unwrap();
    let builder = rustls::ClientConfig::builder_with_provider(rustls::crypto::ring::default_provider().into());
    let mut config =
        builder.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots).with_no_client_auth();
    config.enable_secret_extraction = true;
    let mut client = rustls::ClientConnection::new(config.into(), "127.0.0.1".try_into().unwrap()).unwrap();
    let mut server = Session::server(&Server::load(&|key| server("").get(key).cloned()).unwrap()).unwrap();
    while server.is_handshaking() {
        let (mut sent, mut reply) = (Vec::new(), Vec::new());
        client.write_tls(&mut sent).unwrap();
        server.advance_handshake(&sent).unwrap();
        server.flush(&mut reply).unwrap();
        let mut reply = reply.as_slice();
        while !reply.is_empty() {
            client.read_tls(&mut reply).unwrap();
            client.process_new_packets().unwrap();
        }
    }
    let (mut number, secrets) = client.dangerous_extract_secrets().unwrap().tx;
    let rustls::ConnectionTrafficSecrets::Aes256Gcm { key, iv } = secrets else { panic!("the cipher is unexpected") };
    let key = aead::LessSafeKey::new(aead::UnboundKey::new(&aead::AES_256_GCM, key.as_ref()).unwrap());
    let encrypt = move |plaintext: &[u8], padding: usize| {
        let mut body = [plaintext, &[23], &vec![0; padding]].concat();
        let header = [&[23, 3, 3], &(body.len() as u16 + 16).to_be_bytes()[..]].concat();
        let nonce = aead::Nonce::assume_unique_for_key(rustls::crypto::cipher::Nonce::new(&iv, number).0);
        key.seal_in_place_append_tag(nonce, aead::Aad::from(&header), &mut body).unwrap();
        number += 1;
        [header, body].concat()
    };
    (server, encrypt)
}

#[test]
fn records_without_plaintext_do_not_prolong_a_read() {
    let (mut server, mut encrypt) = meet_raw_client();
    let mut wire = Wire((0..20).flat_map(|_| encrypt(b"", 16_000)).collect(), usize::MAX);
    wire.0.extend(encrypt(b"data", 0));
    let (mut buffer, mut room, sent) = (vec![0; WIRE_BYTES], vec![0; 256 << 10], wire.0.len());
    for (bytes_max, total) in [(1_000, 1_000), (usize::MAX, WIRE_BYTES)] {
        assert_eq!(server.read_once(&mut wire, &mut buffer, &mut room, bytes_max).unwrap(), None);
        assert_eq!(sent - wire.0.len(), total);
    }
    assert_eq!(server.read(&mut wire, &mut buffer, &mut room).unwrap(), 4);
}

#[test]
fn each_handshake_failure_has_its_own_message() {
    let client = |more: &str| keys(&format!("truststore.location=DATA/ca.pem\n{more}"));
    let why = |server: &Keys, client: &Keys, host| meet(server, client, host).err().expect("refused");
    assert!(why(&server(""), &client(""), "other.example").contains("connect to one of its names"));
    assert!(meet(&server(""), &client("endpoint.identification.algorithm="), "other.example").is_ok());
    assert!(why(&server("client.auth=required"), &client(""), "broker.example").contains("ssl.client.auth=required"));
    let foreign = keys("truststore.location=DATA/client.pem\nkey.password=secret");
    assert!(why(&server(""), &foreign, "broker.example").contains("is not in the trust store"));
    assert!(
        why(&server("enabled.protocols=TLSv1.2"), &client("enabled.protocols=TLSv1.3"), "broker.example")
            .contains("ssl.enabled.protocols")
    );
    let loaded = Server::load(&|key| server("").get(key).cloned()).expect("valid");
    let plain = Session::server(&loaded).expect("valid").advance_handshake(&[0, 0, 0, 40, 0, 18, 0, 4, 0, 0, 0, 1]);
    assert!(plain.expect_err("no TLS").contains("plain text"));
}

#[test]
fn nodes_trust_each_other_whatever_they_are_called() {
    let trust = |client: &Keys, of_server: &Keys| {
        let client = Client::load(&|key| client.get(key).cloned()).expect("valid");
        check_trust(&client, &Server::load(&|key| of_server.get(key).cloned()).expect("valid"))
    };
    let node = server("client.auth=required");
    // The certificate is for broker.example, and this check ignores host names.
    assert_eq!(trust(&node, &node), Ok(()));
    assert!(trust(&keys("truststore.location=DATA/ca.pem"), &node).expect_err("unknown").contains("ssl.client.auth"));
    let foreign = keys("truststore.location=DATA/client.pem\nkey.password=secret");
    assert!(trust(&foreign, &node).expect_err("of another authority").contains("is not in the trust store"));
}

#[test]
fn a_store_that_cannot_be_used_says_why() {
    let load = |text: &str| Server::load(&|key| keys(text).get(key).cloned()).err().expect("refused");
    assert!(load("").contains("ssl.keystore.location is missing"));
    assert!(load("keystore.location=/none").contains("/none cannot be read"));
    for store in ["node.jks", "client.p12"] {
        let error = load(&format!("keystore.location=DATA/{store}\nkeystore.password=hunter2"));
        assert!(error.contains("password is wrong") && error.contains(store) && !error.contains("hunter2"), "{error}");
    }
    assert!(load("keystore.location=DATA/client.pem").contains("set ssl.key.password"));
    assert!(load("keystore.location=DATA/client.pem\nkey.password=x").contains("does not open"));
    assert!(load("keystore.location=DATA/ca.pem").contains("no private key"));
    assert!(
        load("keystore.location=DATA/node.jks\nkeystore.password=changeit\ncipher.suites=TLS_RSA_WITH_AES_128_CBC_SHA")
            .contains("TLS_AES_256_GCM_SHA384")
    );
}

#[test]
fn an_authority_of_ones_own_is_trusted_with_the_names_that_it_signed() {
    let hosts = ["b-1.example.com".to_owned(), "10.0.0.1".to_owned()];
    let validity = Validity { from_ms: 1_600_000_000_000, days: 36_500 };
    let made = Authority::make("an authority", validity).expect("made");
    let node = Authority::read(&made).expect("it is whole").sign(&hosts, validity).expect("signed");
    let keys = |more: &[(&str, &str)]| -> Keys {
        let trust = ("truststore.certificates", made.certificate.as_str());
        let all = more.iter().chain([&trust]);
        all.map(|(key, value)| (format!("ssl.{key}"), (*value).to_owned())).collect()
    };
    let own = [("keystore.key", node.key.as_str()), ("keystore.certificate.chain", &node.certificate)];
    let server = keys(&[&own[..], &[("client.auth", "required")]].concat());
    let (session, _) = meet(&server, &keys(&own), "b-1.example.com").expect("they trust each other");
    assert_eq!(session.peer().as_deref(), Some("CN=b-1.example.com"));
    assert!(meet(&server, &keys(&own), "10.0.0.1").is_ok());
    assert!(meet(&server, &keys(&own), "b-2.example.com").is_err());
    assert!(Authority::read(&made).expect("it is whole").sign(&["b-1:9092".to_owned()], validity).is_err());
    // With the wrong key or the wrong order of certificates, no handshake could succeed.
    let mixed = keys(&[("keystore.key", &node.key), ("keystore.certificate.chain", &made.certificate)]);
    let error = Server::load(&|key| mixed.get(key).cloned()).err().expect("refused");
    assert!(error.starts_with("ssl.keystore.key and") && error.contains("does not belong"), "{error}");
}

#[test]
fn a_closed_session_sends_close_notify() {
    for version in ["TLSv1.2", "TLSv1.3"] {
        let client = keys(&format!("truststore.location=DATA/ca.pem\nenabled.protocols={version}"));
        let (mut server, mut client) = meet(&server(""), &client, "broker.example").expect("it is trusted");
        let (mut buffer, mut room) = (vec![0; tls::WIRE_BYTES], [0; 16]);
        // `Wire` never reports the end of its stream, so only close_notify can end a read with 0.
        let mut wire = Wire(Vec::new(), usize::MAX);
        server.write(b"last").expect("the handshake is done");
        server.close(&mut wire.0);
        assert_eq!(client.read(&mut wire, &mut buffer, &mut room).ok(), Some(4));
        assert_eq!(client.read(&mut wire, &mut buffer, &mut room).ok(), Some(0));
        assert!(server.write(b"more").is_err());
        client.close(&mut wire.0);
        assert!(!wire.0.is_empty(), "the other side answers with its own");
    }
}
