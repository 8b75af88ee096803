//! An HTTP server on loopback that gives scripted responses and records the requests.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use rustls::{ServerConfig, ServerConnection, StreamOwned};

pub struct Mock {
    pub url: String,
    /// The request lines and the headers, whose names are in lower case.
    requests: Arc<Mutex<Vec<String>>>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

trait Stream: Read + Write + Send {}
impl<T: Read + Write + Send> Stream for T {}

impl Mock {
    /// `script` gets a request's head. If it returns `None`, the server neither reads the body nor responds.
    pub fn start(script: impl FnMut(&str) -> Option<String> + Send + 'static) -> Mock {
        Mock::with_tls(None, script)
    }

    pub fn with_tls(
        tls: Option<ServerConfig>,
        mut script: impl FnMut(&str) -> Option<String> + Send + 'static,
    ) -> Mock {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("{}://{}", if tls.is_some() { "https" } else { "http" }, listener.local_addr().unwrap());
        let (requests, stop) = (Arc::<Mutex<Vec<String>>>::default(), Arc::<AtomicBool>::default());
        let (record, is_stopped, tls) = (Arc::clone(&requests), Arc::clone(&stop), tls.map(Arc::new));
        let thread = std::thread::spawn(move || {
            let mut hanging = Vec::new();
            for socket in listener.incoming().flatten().take_while(|_| !is_stopped.load(Ordering::SeqCst)) {
                socket.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
                let mut stream: BufReader<Box<dyn Stream>> = BufReader::new(match &tls {
                    Some(tls) => Box::new(StreamOwned::new(ServerConnection::new(Arc::clone(tls)).unwrap(), socket)),
                    None => Box::new(socket),
                });
                let lines = stream.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty());
                let head = lines.collect::<Vec<_>>().join("\n");
                if head.is_empty() {
                    continue;
                }
                record.lock().unwrap().push(head.clone());
                let Some(response) = script(&head) else {
                    hanging.push(stream);
                    continue;
                };
                let len = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
                drop(io::copy(&mut stream.by_ref().take(len.unwrap_or(0)), &mut io::sink()));
                drop(stream.get_mut().write_all(response.as_bytes()).and_then(|()| stream.get_mut().flush()));
            }
        });
        Mock { url, requests, stop, thread: Some(thread) }
    }

    /// Returns the requests since the last call.
    pub fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.requests.lock().unwrap())
    }
}

impl Drop for Mock {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::SeqCst);
        drop(TcpStream::connect(self.url.rsplit('/').next().unwrap()));
        drop(self.thread.take().map(JoinHandle::join));
    }
}

/// Each of `headers` ends with CR and LF.
pub fn response(status: u16, headers: &str, body: &str) -> Option<String> {
    let common = "connection: close\r\netag: \"e\"\r\nlast-modified: Fri, 01 Jan 2027 00:00:00 GMT";
    Some(format!("HTTP/1.1 {status} X\r\n{common}\r\ncontent-length: {}\r\n{headers}\r\n{body}", body.len()))
}

pub fn ok(body: &str) -> Option<String> {
    response(200, "", body)
}

/// Returns a server's configuration with a self-signed certificate, and that certificate as PEM.
#[expect(deprecated, reason = "the product uses this provider too")]
pub fn tls() -> (ServerConfig, String) {
    let own = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let key = rustls::pki_types::PrivateKeyDer::Pkcs8(own.signing_key.serialize_der().into());
    let builder = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let builder = builder.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    (builder.with_single_cert(vec![own.cert.der().clone()], key).unwrap(), own.cert.pem())
}
