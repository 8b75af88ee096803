//! HTTP requests to an OAuth server or a schema registry. Each is bounded in time and size, and follows no redirect.

use std::fmt;
use std::io::ErrorKind;
use std::time::Duration;

use security::Secret;
use security::external::Settings;
use security::url::redact;
use tls::{Client, Session, WIRE_BYTES};
use ureq::config::{Config, ConfigBuilder};
use ureq::http::Uri;
use ureq::typestate::AgentScope;
use ureq::unversioned::resolver::{DefaultResolver, ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::{
    Buffers, ConnectProxyConnector, ConnectionDetails, Connector, Either, LazyBuffers, NextTimeout, TcpConnector,
    Transport, TransportAdapter,
};
use ureq::{Agent, Error, Proxy};

use crate::proxy;

/// DIFFERS: without `sasl.login.connect.timeout.ms` and `sasl.login.read.timeout.ms`, Apache Kafka waits for an OAuth
/// server without limit. Zwirn waits 10 s for each.
const CONNECT_TIMEOUT_MS: u64 = 10_000;
const READ_TIMEOUT_MS: u64 = 10_000;
/// Key sets, tokens and schemas have a few kilobytes.
const ANSWER_BYTES_MAX: u64 = 1 << 20;

pub struct Http {
    agent: Agent,
    /// Its `host:port`, for error messages.
    proxy: Option<String>,
    timeout_message: &'static str,
}

pub struct Answer {
    pub status: u16,
    pub body: Secret,
}

impl Http {
    /// For `https:`, the `ssl.*` options of the JAAS entry name the trust store, or else the JVM's properties do.
    pub fn new(settings: &Settings, url: &str) -> Result<Http, String> {
        let ms = |key, default: u64| settings.number(key, default).map(|ms| Duration::from_millis(ms.max(1)));
        let connect = ms("sasl.login.connect.timeout.ms", CONNECT_TIMEOUT_MS)?;
        let read = ms("sasl.login.read.timeout.ms", READ_TIMEOUT_MS)?;
        let config = agent_config(connect, read);
        let uri: Uri = url.parse().map_err(|error| format!("{} is not a valid URL: {error}", redact(url)))?;
        let is_https = uri.scheme_str() == Some("https");
        let ssl_key = |key: &str| {
            let option = settings.options.get(key).map(|value| value.reveal().clone());
            option.or_else(|| settings.system.get(key).filter(|_| key.starts_with("javax.")).cloned())
        };
        let tls = is_https.then(|| Client::load(&ssl_key)).transpose()?;
        let proxy = proxy::select(&settings.system, is_https, uri.host().unwrap_or_default());
        let proxy_url = proxy.as_ref().map(|address| format!("http://{address}"));
        let proxy_url = proxy_url.map(|url| Proxy::new(&url).map_err(|_| format!("the proxy {url} is not valid")));
        let agent = match proxy_url.transpose()? {
            Some(proxy) if !is_https => {
                let authority = uri.authority().and_then(|authority| authority.as_str().rsplit('@').next());
                let origin = format!("http://{}", authority.unwrap_or_default());
                let forwarder = Forwarder { proxy: proxy.uri().clone(), origin };
                Agent::with_parts(config.build(), TcpConnector::default().chain(forwarder.clone()), forwarder)
            }
            tunnel => {
                let connector = ().chain(ConnectProxyConnector::default()).chain(TcpConnector::default());
                Agent::with_parts(
                    config.proxy(tunnel).build(),
                    connector.chain(Encrypt(tls)),
                    DefaultResolver::default(),
                )
            }
        };
        Ok(Http { agent, proxy, timeout_message: "the request timed out (sasl.login.read.timeout.ms)" })
    }

    /// Returns a client that uses no proxy. `timeout` bounds the connection, and twice that the whole request.
    pub fn direct(url: &str, timeout: Duration, ssl_key: &dyn Fn(&str) -> Option<String>) -> Result<Http, String> {
        let tls = url.starts_with("https:").then(|| Client::load(ssl_key)).transpose()?;
        let connector = ().chain(TcpConnector::default()).chain(Encrypt(tls));
        let agent = Agent::with_parts(agent_config(timeout, timeout).build(), connector, DefaultResolver::default());
        Ok(Http { agent, proxy: None, timeout_message: "the request timed out" })
    }

    pub fn get(&self, url: &str, authorization: Option<&Secret>) -> Result<Answer, String> {
        self.try_get(url, authorization)?
    }

    /// The outer error means that the server did not respond, and the inner one that this response is unusable.
    pub fn try_get(&self, url: &str, authorization: Option<&Secret>) -> Result<Result<Answer, String>, String> {
        let request = self.agent.get(url).header("Accept", "application/json");
        let request = match authorization {
            Some(value) => request.header("Authorization", value.reveal()),
            None => request,
        };
        request.call().map(|response| self.read(Ok(response))).map_err(|error| self.describe(error))
    }

    /// `form` must be encoded already.
    pub fn post(&self, url: &str, authorization: Option<&Secret>, form: &Secret) -> Result<Answer, String> {
        let request = self.agent.post(url).header("Accept", "application/json").header("Cache-Control", "no-cache");
        let request = request.header("Content-Type", "application/x-www-form-urlencoded");
        let request = match authorization {
            Some(value) => request.header("Authorization", value.reveal()),
            None => request,
        };
        self.read(request.send(form.reveal()))
    }

    fn read(&self, response: Result<ureq::http::Response<ureq::Body>, Error>) -> Result<Answer, String> {
        let mut response = response.map_err(|error| self.describe(error))?;
        let body = response.body_mut().with_config().limit(ANSWER_BYTES_MAX).read_to_string();
        let body = body.map_err(|error| self.describe(error))?;
        Ok(Answer { status: response.status().as_u16(), body: Secret::new(body) })
    }

    fn describe(&self, error: Error) -> String {
        let why = match error {
            Error::Timeout(_) => self.timeout_message.to_owned(),
            Error::Io(error) => error.to_string(),
            error => error.to_string(),
        };
        self.proxy.iter().fold(why, |why, proxy| format!("{why} (through the proxy {proxy})"))
    }
}

fn agent_config(connect: Duration, read: Duration) -> ConfigBuilder<AgentScope> {
    Agent::config_builder()
        .timeout_connect(Some(connect))
        .timeout_global(Some(connect + read))
        .http_status_as_error(false)
        // DIFFERS: Apache Kafka follows an OAuth server's redirects, even to URLs that are not allowed. Zwirn follows none.
        .max_redirects(0)
        .max_redirects_will_error(false)
        .proxy(None)
        .max_idle_connections(0)
        .user_agent("zwirn")
}

/// Sends `http:` requests to a proxy with the whole URL in the request line, as Java does. ureq would open a tunnel, and
/// most proxies allow that only for port 443.
#[derive(Clone, Debug)]
struct Forwarder {
    proxy: Uri,
    /// The scheme and authority of the URL.
    origin: String,
}

impl Resolver for Forwarder {
    fn resolve(&self, _: &Uri, config: &Config, timeout: NextTimeout) -> Result<ResolvedSocketAddrs, Error> {
        DefaultResolver::default().resolve(&self.proxy, config, timeout)
    }
}

impl<In: Transport> Connector<In> for Forwarder {
    type Out = Forwarded<In>;

    fn connect(&self, _: &ConnectionDetails<'_>, chained: Option<In>) -> Result<Option<Self::Out>, Error> {
        Ok(chained.map(|inner| Forwarded { inner, origin: Some(self.origin.clone()) }))
    }
}

/// A connection to a proxy. It carries one request, because the agent keeps no idle connections.
#[derive(Debug)]
struct Forwarded<T> {
    inner: T,
    /// `None` once the request line is sent.
    origin: Option<String>,
}

impl<T: Transport> Transport for Forwarded<T> {
    fn buffers(&mut self) -> &mut dyn Buffers {
        self.inner.buffers()
    }

    fn transmit_output(&mut self, amount: usize, timeout: NextTimeout) -> Result<(), Error> {
        let Some(origin) = self.origin.take() else { return self.inner.transmit_output(amount, timeout) };
        let output = self.inner.buffers().output();
        let path_at = output[..amount].iter().position(|byte| *byte == b' ').map_or(0, |space| space + 1);
        let request = [&output[..path_at], origin.as_bytes(), &output[path_at..amount]].concat();
        for piece in request.chunks(output.len()) {
            self.inner.buffers().output()[..piece.len()].copy_from_slice(piece);
            self.inner.transmit_output(piece.len(), timeout)?;
        }
        Ok(())
    }

    fn await_input(&mut self, timeout: NextTimeout) -> Result<bool, Error> {
        self.inner.await_input(timeout)
    }

    fn is_open(&mut self) -> bool {
        self.inner.is_open()
    }
}

/// Adds TLS to the connection of an `https:` URL.
struct Encrypt(Option<Client>);

impl fmt::Debug for Encrypt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Encrypt")
    }
}

impl<In: Transport> Connector<In> for Encrypt {
    type Out = Either<In, Encrypted>;

    fn connect(&self, details: &ConnectionDetails<'_>, chained: Option<In>) -> Result<Option<Self::Out>, Error> {
        let Some(transport) = chained else { return Ok(None) };
        let Some(client) = self.0.as_ref().filter(|_| details.needs_tls()) else {
            return Ok(Some(Either::A(transport)));
        };
        let mut socket = TransportAdapter::new(transport.boxed(), details.current_time.clone());
        socket.set_timeout(details.timeout);
        let host = details.uri.host().unwrap_or_default().trim_matches(['[', ']']);
        let session = Session::connect(client, host, &mut socket)?;
        let buffers = LazyBuffers::new(details.config.input_buffer_size(), details.config.output_buffer_size());
        Ok(Some(Either::B(Encrypted { session, socket, wire: vec![0; WIRE_BYTES], buffers })))
    }
}

struct Encrypted {
    session: Session,
    socket: TransportAdapter,
    wire: Vec<u8>,
    buffers: LazyBuffers,
}

impl fmt::Debug for Encrypted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Encrypted")
    }
}

impl Drop for Encrypted {
    fn drop(&mut self) {
        self.session.close(&mut self.socket);
    }
}

impl Transport for Encrypted {
    fn buffers(&mut self) -> &mut dyn Buffers {
        &mut self.buffers
    }

    fn transmit_output(&mut self, amount: usize, timeout: NextTimeout) -> Result<(), Error> {
        self.socket.set_timeout(timeout);
        self.session.write(&self.buffers.output()[..amount])?;
        self.session.flush(&mut self.socket)?;
        Ok(())
    }

    fn await_input(&mut self, timeout: NextTimeout) -> Result<bool, Error> {
        self.socket.set_timeout(timeout);
        loop {
            match self.session.read(&mut self.socket, &mut self.wire, self.buffers.input_append_buf()) {
                Ok(read) => {
                    self.buffers.input_appended(read);
                    return Ok(read > 0);
                }
                // The rest of a record has not arrived yet.
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    fn is_open(&mut self) -> bool {
        self.socket.get_mut().is_open()
    }

    fn is_tls(&self) -> bool {
        true
    }
}
