//! The HTTP client under the crate `object_store`. A request blocks the thread that polls it, which is the broker's worker that
//! called the store. Bodies therefore cross no thread, and no asynchronous HTTP stack is needed.

use std::fmt;
use std::future::poll_fn;
use std::io::Read;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::{Buf, Bytes};
use http_body::Body;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use object_store::{BackoffConfig, ClientConfigKey, ClientOptions, RetryConfig};
use remote::StoreError;
use ureq::http::{HeaderMap, Method, Request, Response, StatusCode, header};
use ureq::tls::{Certificate, RootCerts, TlsConfig};
use ureq::{Agent, Proxy, SendBody};

use crate::Environment;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A request fails if no byte moves for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);
/// A request also fails if it takes longer than this, plus the time for its bytes at the lowest rate.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);
const BYTES_PER_SECOND_MIN: u64 = 128 << 10;
/// A store may need minutes to join the parts of an upload.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(180);
/// No retry starts later than this after the first attempt.
const RETRY_TIMEOUT: Duration = Duration::from_secs(20);
/// The limit for a response that holds no object. A page of a listing has a few megabytes at most.
const RESPONSE_BYTES_MAX: u64 = 16 << 20;
/// This many connections stay open between requests, which covers the default numbers of workers.
const IDLE_CONNECTIONS_MAX: usize = 32;

/// The broker retries failed tasks itself, so a request gets only a few quick retries.
pub fn retries(call_timeout: Option<Duration>) -> RetryConfig {
    let backoff =
        BackoffConfig { init_backoff: Duration::from_millis(100), max_backoff: Duration::from_secs(1), base: 2.0 };
    RetryConfig { backoff, max_retries: 3, retry_timeout: call_timeout.unwrap_or(RETRY_TIMEOUT) }
}

/// Sends a request that `object_store` does not make, with the same retries. Returns the status and the body.
pub async fn send(client: &HttpClient, request: HttpRequest) -> Result<(StatusCode, String), StoreError> {
    let (limits, begun, mut count) = (retries(None), Instant::now(), 0);
    loop {
        let result = async {
            let (head, body) = client.execute(request.clone()).await?.into_parts();
            Ok::<_, HttpError>((head.status, String::from_utf8_lossy(&body.bytes().await?).into_owned()))
        };
        let result = result.await;
        let is_transient = match &result {
            Ok((status, _)) => status.is_server_error() || *status == StatusCode::TOO_MANY_REQUESTS,
            Err(error) => matches!(error.kind(), HttpErrorKind::Request | HttpErrorKind::Timeout),
        };
        if !is_transient || count == limits.max_retries || begun.elapsed() > limits.retry_timeout {
            let source = |error| object_store::Error::Generic { store: "remote", source: Box::new(error) };
            return result.map_err(|error| crate::errors::classify(&source(error)));
        }
        tokio::time::sleep(limits.backoff.init_backoff * (1 << count)).await;
        count += 1;
    }
}

/// Plain HTTP is used only where an endpoint says so.
pub fn options() -> ClientOptions {
    ClientOptions::new().with_allow_http(true)
}

/// Escapes a part of a URL.
pub fn encode(text: &str) -> String {
    let encode = |byte: u8| match byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    text.bytes().map(encode).collect()
}

#[derive(Clone)]
pub struct Connector {
    /// This serves only `https:` URLs, so that requests for instance metadata never go to a proxy.
    proxy: Option<Proxy>,
    roots: RootCerts,
    pub checks_certificates: bool,
    /// This replaces the limit that depends on a request's size.
    pub attempt_timeout: Option<Duration>,
}

impl Connector {
    pub fn new(environment: &Environment) -> Result<Connector, String> {
        let exceptions = environment.first(&["NO_PROXY", "no_proxy"]).unwrap_or_default();
        let proxy = environment.first(&["HTTPS_PROXY", "https_proxy"]).map(|url| proxy(url, exceptions)).transpose();
        let proxy = proxy.map_err(|_| "HTTPS_PROXY is not the URL of a proxy; write it as http://host:port")?;
        let found = match environment.get("SSL_CERT_FILE") {
            Some(path) => rustls_native_certs::load_certs_from_paths(Some(path.as_ref()), None),
            None => rustls_native_certs::load_native_certs(),
        };
        let roots = found.certs.iter().map(|der| Certificate::from_der(der).to_owned()).into();
        Ok(Connector { proxy, roots, checks_certificates: true, attempt_timeout: None })
    }

    /// Returns a client for requests that `object_store` does not make.
    pub fn client(&self) -> Result<HttpClient, String> {
        self.connect(&options()).map_err(|error| error.to_string())
    }
}

fn proxy(url: &str, exceptions: &str) -> Result<Proxy, ureq::Error> {
    let parsed = Proxy::new(url)?;
    let mut proxy = Proxy::builder(parsed.protocol()).host(parsed.host()).port(parsed.port());
    if let Some(user) = parsed.username() {
        proxy = proxy.username(user).password(parsed.password().unwrap_or_default());
    }
    let exceptions = exceptions.split(',').map(str::trim).filter(|host| !host.is_empty());
    exceptions.fold(proxy, |proxy, host| proxy.no_proxy(host)).build()
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Connector")
    }
}

impl HttpConnector for Connector {
    #[expect(deprecated, reason = "post-quantum key exchange is only in aws-lc, which takes too long to build")]
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let tls = TlsConfig::builder()
            .unversioned_rustls_crypto_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .root_certs(self.roots.clone())
            .disable_verification(!self.checks_certificates);
        let allows_http = options.get_config_value(&ClientConfigKey::AllowHttp).is_some_and(|value| value == "true");
        let config = Agent::config_builder()
            .tls_config(tls.build())
            .https_only(!allows_http)
            .proxy(None)
            .timeout_connect(Some(CONNECT_TIMEOUT))
            .timeout_per_write(Some(STALL_TIMEOUT))
            .http_status_as_error(false)
            .max_redirects(0)
            .max_redirects_will_error(false)
            .max_idle_connections(IDLE_CONNECTIONS_MAX)
            .max_idle_connections_per_host(IDLE_CONNECTIONS_MAX)
            .user_agent("zwirn");
        Ok(HttpClient::new(Client { agent: config.build().new_agent(), settings: self.clone() }))
    }
}

struct Client {
    agent: Agent,
    settings: Connector,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Client")
    }
}

#[async_trait]
impl HttpService for Client {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (head, mut body) = request.into_parts();
        let mut pieces = Vec::new();
        while let Some(frame) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {
            pieces.extend(frame?.into_data());
        }
        let body = if pieces.len() == 1 { pieces.remove(0) } else { pieces.concat().into() };
        let host = head.uri.authority().map_or("", |authority| authority.as_str().rsplit('@').next().unwrap_or(""));
        let host = host.to_owned();
        let response = self.exchange(Request::from_parts(head, body)).map_err(|error| failure(&host, error))?;
        if response.status().is_redirection() {
            let why = match response.headers().get("x-amz-bucket-region").and_then(|region| region.to_str().ok()) {
                Some(region) => crate::errors::wrong_region(region),
                None => "it redirects the request; check the region and the endpoint".to_owned(),
            };
            return Err(HttpError::new(HttpErrorKind::Unknown, TransportError(format!("{host} failed: {why}"))));
        }
        Ok(response.map(Into::into))
    }
}

impl Client {
    fn exchange(&self, request: Request<Bytes>) -> Result<Response<Vec<u8>>, ureq::Error> {
        let (mut head, body) = request.into_parts();
        let range_len = range_len(&head.headers);
        let completes_upload = head.method == Method::POST && head.uri.query().is_some_and(|q| q.contains("uploadId="));
        let moved = range_len.unwrap_or(body.len() as u64).min(1 << 31);
        let (attempt, stall) = match completes_upload {
            true => (COMPLETION_TIMEOUT, COMPLETION_TIMEOUT),
            false => (ATTEMPT_TIMEOUT + Duration::from_secs(moved / BYTES_PER_SECOND_MIN), STALL_TIMEOUT),
        };
        let proxy = self.settings.proxy.clone().filter(|_| head.uri.scheme_str() == Some("https"));
        let has_body = head.method == Method::PUT || head.method == Method::POST;
        if has_body {
            head.headers.insert(header::CONTENT_LENGTH, body.len().into());
        }
        let body = if has_body { SendBody::from_owned_reader(body.reader()) } else { SendBody::none() };
        let request = self.agent.configure_request(Request::from_parts(head, body));
        let request = request.timeout_global(Some(self.settings.attempt_timeout.unwrap_or(attempt)));
        let response = self.agent.run(request.timeout_per_read(Some(stall)).proxy(proxy).build())?;

        let (mut head, body) = response.into_parts();
        let limit = range_len.filter(|_| head.status == StatusCode::PARTIAL_CONTENT).unwrap_or(RESPONSE_BYTES_MAX);
        // A larger body grows the buffer as it arrives, so that a false length reserves little.
        let expected = body.content_length().unwrap_or(0).min(limit).min(RESPONSE_BYTES_MAX);
        let mut bytes = Vec::with_capacity(expected as usize);
        body.into_reader().take(limit.saturating_add(1)).read_to_end(&mut bytes)?;
        if bytes.len() as u64 > limit {
            return Err(ureq::Error::BodyExceedsLimit(limit));
        }
        // Some servers ignore the range if the object is empty, and Azurite accepts a range that starts at the object's end.
        if range_len.is_some() && bytes.is_empty() && (head.status == StatusCode::OK || starts_at_end(&head.headers)) {
            head.status = StatusCode::RANGE_NOT_SATISFIABLE;
        }
        Ok(Response::from_parts(head, bytes))
    }
}

/// Returns the number of bytes that a request's `Range` header asks for.
fn range_len(headers: &HeaderMap) -> Option<u64> {
    let (first, last) = headers.get(header::RANGE)?.to_str().ok()?.strip_prefix("bytes=")?.split_once('-')?;
    last.parse::<u64>().ok()?.checked_sub(first.parse().ok()?)?.checked_add(1)
}

fn starts_at_end(headers: &HeaderMap) -> bool {
    let range = headers.get(header::CONTENT_RANGE).and_then(|range| range.to_str().ok()?.strip_prefix("bytes "));
    range.is_some_and(|range| range.split('-').next() == range.rsplit('/').next())
}

/// A request that got no usable response. Its text names the host and never the URL, which may hold a token.
#[derive(Debug)]
pub struct TransportError(pub String);

impl fmt::Display for TransportError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for TransportError {}

fn failure(host: &str, error: ureq::Error) -> HttpError {
    use ureq::Error;
    const NETWORK: &str = "check the endpoint, the network and the store";
    let (kind, why) = match error {
        Error::Timeout(_) => (HttpErrorKind::Timeout, format!("did not answer in time; {NETWORK}")),
        Error::BadUri(_) | Error::Http(_) => (HttpErrorKind::InvalidRequest, "is no valid endpoint".to_owned()),
        Error::RequireHttpsOnly(_) => (HttpErrorKind::InvalidRequest, "needs an https: URL".to_owned()),
        Error::BodyExceedsLimit(limit) => (HttpErrorKind::Decode, format!("sent more than {limit} bytes")),
        error if error.to_string().contains("certificate") => {
            let remedy = "check this machine's clock, and add a private authority to the system's certificates \
                          or to the file that SSL_CERT_FILE names";
            (HttpErrorKind::Unknown, format!("is not trusted ({error}); {remedy}"))
        }
        // Every request of a store can be repeated, and an idle connection may have been closed by the server.
        Error::Io(error) => (HttpErrorKind::Request, format!("cannot be reached ({error}); {NETWORK}")),
        error => (HttpErrorKind::Request, format!("cannot be reached ({error}); {NETWORK}")),
    };
    HttpError::new(kind, TransportError(format!("{host} {why}")))
}
