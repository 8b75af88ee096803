//! Token requests against a scripted HTTP server on loopback, directly and through a proxy.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::thread::{self, JoinHandle};

use credentials::Client;
use security::external::Settings;
use security::sasl::Mechanism;
use tls::{Server, Session, WIRE_BYTES};

const STORES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tls/tests/data");
/// Its claims are `{"exp":9999999999}`.
const TOKEN: &str = r#"{"access_token":"e30.eyJleHAiOjk5OTk5OTk5OTl9.AA"}"#;

/// Logs in, and returns the first SASL message.
fn log_in(url: &str, jvm_options: &str, more: &[(&str, &str)]) -> Result<Vec<u8>, String> {
    let keys = [
        ("sasl.oauthbearer.token.endpoint.url", url),
        ("sasl.oauthbearer.client.credentials.client.id", "id"),
        ("sasl.oauthbearer.client.credentials.client.secret", "secret"),
        ("sasl.login.read.timeout.ms", "60000"),
    ];
    let settings = Settings {
        keys: keys.iter().chain(more).map(|(key, value)| ((*key).to_owned(), (*value).into())).collect(),
        system: security::jaas::properties(&format!(
            "-Dorg.apache.kafka.sasl.oauthbearer.allowed.urls={url} {jvm_options}"
        )),
        ..Settings::default()
    };
    let first = Client::new(Mechanism::OAuthBearer, &settings)?.begin("broker").step(None);
    first.map(Option::unwrap_or_default).map_err(|error| error.why)
}

/// Reads a request's head, and its body if it has one.
fn read_request(stream: &mut impl Read) -> String {
    let mut request = Vec::new();
    while !request.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte).expect("a whole head");
        request.extend(byte);
    }
    let mut request = String::from_utf8(request).expect("text");
    let length = request.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok()).unwrap_or(0);
    stream.take(length).read_to_string(&mut request).expect("a whole body");
    request
}

fn response(body: &str) -> String {
    format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len())
}

/// Answers one request for each body. Returns the port, and the requests.
fn serve(bodies: &'static [&str]) -> (u16, JoinHandle<Vec<String>>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = listener.local_addr().expect("bound").port();
    let answer = move |body: &&str| {
        let (mut socket, _) = listener.accept().expect("a client");
        let request = read_request(&mut socket);
        socket.write_all(response(body).as_bytes()).expect("the client waits");
        request
    };
    (port, thread::spawn(move || bodies.iter().map(answer).collect()))
}

#[test]
fn an_empty_response_is_retried() {
    let (port, server) = serve(&["", TOKEN]);
    let retries = [("sasl.login.retry.backoff.max.ms", "600000")];
    assert!(log_in(&format!("http://127.0.0.1:{port}/token"), "", &retries).is_ok());
    assert_eq!(server.join().expect("no panic").len(), 2);
}

#[test]
fn the_scope_is_encoded_only_on_request() {
    for (urlencode, sent) in [("false", "api://a%20b/.default"), ("true", "api%3A%2F%2Fa%2520b%2F.default")] {
        let (port, server) = serve(&[TOKEN]);
        let keys =
            [("sasl.oauthbearer.scope", "api://a%20b/.default"), ("sasl.oauthbearer.header.urlencode", urlencode)];
        log_in(&format!("http://127.0.0.1:{port}/token"), "", &keys).expect("a token");
        let request = server.join().expect("no panic").remove(0);
        assert!(request.ends_with(&format!("\r\n\r\ngrant_type=client_credentials&scope={sent}")), "{request}");
    }
}

#[test]
fn an_http_proxy_gets_the_whole_url() {
    let (port, proxy) = serve(&[TOKEN]);
    let url = format!("http://localhost:{port}/token?a=b");
    log_in(&url, &format!("-Dhttp.proxyHost=127.0.0.1 -Dhttp.proxyPort={port} -Dhttp.nonProxyHosts="), &[])
        .expect("a token");
    let request = proxy.join().expect("no panic").remove(0);
    assert!(request.starts_with(&format!("POST {url} HTTP/1.1\r\n")), "{request}");
    assert!(request.contains(&format!("host: localhost:{port}\r\n")), "{request}");
}

struct Decrypted<'a>(&'a mut Session, &'a TcpStream);

impl Read for Decrypted<'_> {
    fn read(&mut self, room: &mut [u8]) -> io::Result<usize> {
        loop {
            match self.0.read(&mut self.1, &mut vec![0; WIRE_BYTES], room) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                read => return read,
            }
        }
    }
}

#[test]
fn https_is_tunnelled_and_verified_by_the_jvm_trust_store() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = listener.local_addr().expect("bound").port();
    // It plays the proxy first, and then the server behind it.
    let proxy = thread::spawn(move || {
        let (mut socket, _) = listener.accept().expect("a client");
        let connect = read_request(&mut socket);
        socket.write_all(b"HTTP/1.1 200 OK\r\n\r\n").expect("the client waits");
        let keys = |key: &str| match key {
            "ssl.keystore.location" => Some(format!("{STORES}/node.jks")),
            "ssl.keystore.password" => Some("changeit".to_owned()),
            _ => None,
        };
        let mut session = Session::server(&Server::load(&keys).expect("a key")).expect("a session");
        while session.is_handshaking() {
            let mut byte = [0];
            socket.read_exact(&mut byte).expect("a handshake");
            session.advance_handshake(&byte).expect("the client trusts the server");
            session.flush(&mut socket).expect("the client waits");
        }
        let request = read_request(&mut Decrypted(&mut session, &socket));
        session.write(response(TOKEN).as_bytes()).and_then(|()| session.flush(&mut socket)).expect("the client waits");
        let mut rest = Vec::new();
        socket.read_to_end(&mut rest).expect("an orderly close");
        (connect, request, rest)
    });
    let options = format!(
        "-Dhttps.proxyHost=127.0.0.1 -Dhttps.proxyPort={port} -Dhttp.nonProxyHosts= \
         -Djavax.net.ssl.trustStore={STORES}/trust.p12 -Djavax.net.ssl.trustStorePassword=changeit"
    );
    log_in(&format!("https://127.0.0.1:{port}/token"), &options, &[]).expect("a token");
    let (connect, request, rest) = proxy.join().expect("no panic");
    assert!(connect.starts_with(&format!("CONNECT 127.0.0.1:{port} HTTP/1.1\r\n")), "{connect}");
    assert!(request.starts_with("POST /token HTTP/1.1\r\n"), "{request}");
    assert!(!rest.is_empty(), "the client sends close_notify");
}
