//! A broker connection. It negotiates API versions, sends requests and reads the responses in order.

use std::collections::BTreeMap;
use std::io::{BufRead, ErrorKind, Read};
use std::marker::PhantomData;
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::time::{Duration, Instant};

use chronicle::CUT_OFF_TAG;
use credentials::LoginError;
use protocol::api::ApiKey;
use protocol::codec::Request;
use protocol::error::ErrorCode;
use protocol::header::{decode_response, encode_request};
use protocol::messages::{ApiVersionsRequest, ApiVersionsResponse, SaslAuthenticateRequest, SaslHandshakeRequest};
use protocol::wire::UnknownTags;
use security::sasl::Login;

use super::security::Security;
use super::stream::{self, Reader, Writer};
use super::{ClientError, not_enabled};
use crate::random::nonce;

/// The largest accepted response. It leaves ample margin above a 50 MiB fetch plus one batch.
pub const ANSWER_BYTES_MAX: u32 = 256 << 20;

pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Limits the memory that responses take, for a client that shares its process with a node.
pub trait ResponseMeter: std::fmt::Debug + Send + Sync {
    /// The client asks this before it reads a response of `bytes`. The error says why it must not.
    fn admit(&self, api: ApiKey, bytes: usize) -> Result<(), String>;

    /// The client asks this for the buffers of a new connection, and drops the result with the connection.
    fn reserve(&self, bytes: usize) -> Result<Reservation, String>;
}

pub type Reservation = Box<dyn Send + Sync>;

/// An address as the user wrote it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Address {
    pub host: String,
    pub port: u16,
}

impl Address {
    /// `host:port`, `[v6]:port`; Kafka also drops a leading `PROTOCOL://`.
    pub fn parse(text: &str) -> Option<Address> {
        let text = text.trim();
        let text = text.split_once("://").map_or(text, |(_, rest)| rest);
        let (host, port) = text.rsplit_once(':')?;
        let host = host.strip_prefix('[').and_then(|h| h.strip_suffix(']')).unwrap_or(host);
        let port = port.parse().ok()?;
        (!host.is_empty()).then(|| Address { host: host.to_owned(), port })
    }
}

impl std::fmt::Display for Address {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

/// A response, kept as bytes so that the decoded message can borrow from them.
pub struct Answer<R> {
    frame: Vec<u8>,
    version: i16,
    request: PhantomData<fn() -> R>,
}

impl<R: Request> Answer<R> {
    pub fn new(frame: Vec<u8>, version: i16) -> Result<Self, ClientError> {
        let answer = Answer { frame, version, request: PhantomData };
        answer.get()?;
        Ok(answer)
    }

    pub fn get(&self) -> Result<R::Response<'_>, ClientError> {
        let (_, response) = decode_response::<R>(&self.frame, self.version).map_err(|error| {
            ClientError::Malformed(format!("the answer to {} v{} is broken: {error}", R::KEY.name(), self.version))
        })?;
        Ok(response)
    }
}

/// The API versions that the broker supports.
#[derive(Clone, Debug, Default)]
pub struct Versions(BTreeMap<i16, (i16, i16)>);

impl Versions {
    /// The highest version that both sides know.
    pub fn common(&self, key: ApiKey) -> Result<i16, ClientError> {
        let ours = key.versions();
        let Some(&(min, max)) = self.0.get(&(key as i16)) else {
            return Err(ClientError::Unsupported(format!("The node does not support {}", key.name())));
        };
        let newest = match key {
            // From version 10 on these two name topics by id only; the tools know them by name.
            ApiKey::OffsetCommit | ApiKey::OffsetFetch => 9,
            // Later versions are inter-broker or belong to KIP-890, which this producer does not use.
            ApiKey::AddPartitionsToTxn => 3,
            ApiKey::EndTxn => 4,
            _ => *ours.end(),
        };
        let version = max.min(newest);
        if version < min || version < *ours.start() {
            return Err(ClientError::Unsupported(format!(
                "The node supports {} {min} to {max}, this client {} to {}",
                key.name(),
                ours.start(),
                ours.end()
            )));
        }
        Ok(version)
    }

    /// Keys and ranges as the broker listed them.
    pub fn iter(&self) -> impl Iterator<Item = (i16, (i16, i16))> {
        self.0.iter().map(|(key, range)| (*key, *range))
    }
}

pub struct Connection {
    reader: Reader,
    writer: Writer,
    client_id: String,
    correlation_id: i32,
    pub versions: Versions,
    /// A broker that closes the connection before its first response may expect another security protocol.
    pub has_answered: bool,
    /// When to replace the connection: shortly before its SASL session expires (KIP-368).
    ends: Option<Instant>,
    /// The result of [`Connection::cut_off_at`], and when the broker said so. Apache Kafka does not say.
    cut_off: Option<(Option<i64>, Instant)>,
    /// This judges the responses of [`Connection::call`].
    meter: Option<(Arc<dyn ResponseMeter>, Reservation)>,
}

/// A new connection takes over after this fraction of the session lifetime.
const SESSION_USED: f64 = 0.85;
/// A broker's report on its contact with the controller is valid for this long.
const CONTACT_VALID: Duration = Duration::from_secs(1);

impl Connection {
    /// Connects, learns the broker's versions, and logs in.
    pub fn open(
        address: &Address,
        client_id: &str,
        timeout: Duration,
        security: &Security,
    ) -> Result<Connection, ClientError> {
        let deadline = Instant::now() + timeout;
        Connection::greet(dial(address, deadline)?, address, None, client_id, deadline, security)
    }

    /// Like `open`, on a socket that is already connected. `expected` holds a cluster id and a node id. A broker with other
    /// ids answers REBOOTSTRAP_REQUIRED (KIP-1242).
    pub fn greet(
        socket: TcpStream,
        address: &Address,
        expected: Option<(&str, i32)>,
        client_id: &str,
        deadline: Instant,
        security: &Security,
    ) -> Result<Connection, ClientError> {
        let lost = |error: std::io::Error| failed(&error);
        socket.set_nodelay(true).map_err(lost)?;
        socket.set_read_timeout(Some(left(deadline))).map_err(lost)?;
        let (reader, writer) = stream::open(socket, security.tls.as_ref(), &address.host).map_err(lost)?;
        let mut connection = Connection {
            reader,
            writer,
            client_id: client_id.to_owned(),
            correlation_id: 0,
            versions: Versions::default(),
            has_answered: false,
            ends: None,
            cut_off: None,
            meter: None,
        };
        connection.negotiate(expected, deadline)?;
        if let Some(login) = &security.login {
            connection.log_in(login.clone(), (security.external.as_ref(), &address.host), deadline)?;
        }
        // Brokers answer ApiVersions before authentication, so only a completed login counts.
        connection.has_answered = security.login.is_some();
        Ok(connection)
    }

    /// `external` provides the credentials of external mechanisms. `host` is the name that was dialled.
    fn log_in(
        &mut self,
        mut login: Login,
        (external, host): (Option<&credentials::Client>, &str),
        deadline: Instant,
    ) -> Result<(), ClientError> {
        let refused = |error: LoginError| match error.is_transient {
            true => ClientError::Network(error.why),
            false => ClientError::server(ErrorCode::SaslAuthenticationFailed, Some(&error.why)),
        };
        let mechanism = login.mechanism.name();
        let handshake = SaslHandshakeRequest { mechanism: mechanism.into() };
        let version = self.versions.common(ApiKey::SaslHandshake)?;
        let answer = self.call(&handshake, version, left(deadline))?;
        let response = answer.get()?;
        match ErrorCode::from_i16(response.error_code) {
            ErrorCode::None => {}
            ErrorCode::UnsupportedSaslMechanism => return Err(not_enabled(mechanism, &response.mechanisms)),
            ErrorCode::IllegalSaslState => {
                let why = "that listener does not use SASL; set security.protocol to the same without SASL_";
                return Err(ClientError::server(ErrorCode::IllegalSaslState, Some(why)));
            }
            code => return Err(ClientError::server(code, None)),
        }
        let version = self.versions.common(ApiKey::SaslAuthenticate)?;
        let (mut client, mut message) = login.begin(&nonce());
        let mut asking = external.map(|client| client.begin(host));
        if let Some(asking) = &mut asking {
            message = asking.step(None).map_err(refused)?.unwrap_or_default();
        }
        loop {
            let request = SaslAuthenticateRequest { auth_bytes: message.into(), ..Default::default() };
            let answer = self.call(&request, version, left(deadline))?;
            let response = answer.get()?;
            match ErrorCode::from_i16(response.error_code) {
                ErrorCode::None => {}
                code => return Err(ClientError::server(code, response.error_message.as_deref())),
            }
            if response.session_lifetime_ms > 0 {
                let session = Duration::from_millis(response.session_lifetime_ms.unsigned_abs());
                self.ends = Some(Instant::now() + session.mul_f64(SESSION_USED));
            }
            let next = match &mut asking {
                Some(asking) => asking.step(Some(&response.auth_bytes)),
                None => client.step(&mut login, &response.auth_bytes).map_err(|why| why.to_owned().into()),
            };
            match next.map_err(refused)? {
                Some(next) => message = next,
                None => break,
            }
        }
        Ok(())
    }

    pub(super) fn set_meter(&mut self, meter: Arc<dyn ResponseMeter>, has_tls: bool) -> Result<(), ClientError> {
        let bytes = self.reader.capacity() + if has_tls { 3 * tls::WIRE_BYTES } else { 0 };
        let reservation = meter.reserve(bytes).map_err(ClientError::OverBudget)?;
        self.meter = Some((meter, reservation));
        Ok(())
    }

    pub fn ends(&self) -> Option<Instant> {
        self.ends
    }

    /// Returns whether the SASL session is about to expire, which closes the connection.
    pub fn is_over(&self) -> bool {
        self.ends.is_some_and(|ends| Instant::now() >= ends)
    }

    /// Returns the broker's last metadata offset if it may be missing later ones. No request may be in flight.
    pub(super) fn cut_off_at(&mut self, deadline: Instant) -> Result<Option<i64>, ClientError> {
        if self.cut_off.is_some_and(|(_, at)| at.elapsed() >= CONTACT_VALID) {
            self.negotiate(None, deadline)?;
        }
        Ok(self.cut_off.and_then(|(offset, _)| offset))
    }

    /// KIP-511: a broker that lacks our ApiVersions version sends a version 0 response that lists its own.
    fn negotiate(&mut self, expected: Option<(&str, i32)>, deadline: Instant) -> Result<(), ClientError> {
        let request = |version: i16| ApiVersionsRequest {
            client_software_name: if version >= ApiVersionsRequest::CLIENT_SOFTWARE_NAME_SINCE {
                "zwirn".into()
            } else {
                "".into()
            },
            client_software_version: if version >= ApiVersionsRequest::CLIENT_SOFTWARE_VERSION_SINCE {
                env!("CARGO_PKG_VERSION").into()
            } else {
                "".into()
            },
            cluster_id: expected.map(|(cluster_id, _)| cluster_id.into()),
            node_id: expected.map_or(-1, |(_, node_id)| node_id),
            unknown_tags: match version >= ApiVersionsRequest::CLIENT_SOFTWARE_NAME_SINCE {
                true => UnknownTags::one(CUT_OFF_TAG, &[]),
                false => UnknownTags::default(),
            },
        };
        let mut version = *ApiKey::ApiVersions.versions().end();
        loop {
            self.send(version, &request(version))?;
            let frame = self.receive(deadline)?;
            let decoded = decode_response::<ApiVersionsRequest>(&frame, version)
                .or_else(|_| decode_response::<ApiVersionsRequest>(&frame, 0));
            let (_, response): (_, ApiVersionsResponse<'_>) = decoded
                .map_err(|error| ClientError::Malformed(format!("the answer to ApiVersions is broken: {error}")))?;
            let keys = response.api_keys.iter().map(|api| (api.api_key, (api.min_version, api.max_version))).collect();
            self.versions = Versions(keys);
            let offset = |byte: &[u8]| (byte == [1]).then_some(response.finalized_features_epoch);
            self.cut_off = response.unknown_tags.get(CUT_OFF_TAG).map(|byte| (offset(byte), Instant::now()));
            match ErrorCode::from_i16(response.error_code) {
                ErrorCode::None => return Ok(()),
                ErrorCode::UnsupportedVersion if version > 0 => {
                    version = self.versions.common(ApiKey::ApiVersions).unwrap_or(0).min(version - 1);
                }
                code => return Err(ClientError::server(code, None)),
            }
        }
    }

    pub fn send<R: Request>(&mut self, version: i16, request: &R) -> Result<i32, ClientError> {
        self.correlation_id = self.correlation_id.wrapping_add(1) & i32::MAX;
        let frame = encode_request(R::KEY, version, self.correlation_id, Some(&self.client_id), request)
            .map_err(|error| ClientError::Encode(format!("{} v{version}: {error}", R::KEY.name())))?;
        self.writer.write_all(&frame).map_err(|error| failed(&error))?;
        Ok(self.correlation_id)
    }

    /// Returns the next frame without its length prefix. The buffer grows as bytes arrive, not by the claimed length.
    pub fn receive(&mut self, deadline: Instant) -> Result<Vec<u8>, ClientError> {
        self.set_read_timeout(left(deadline))?;
        let frame = read_frame(&mut self.reader).map_err(|error| self.read_failed(&error))?;
        self.has_answered = true;
        Ok(frame)
    }

    /// After a refusal the connection is unusable, because the response is still in it.
    fn receive_metered(
        &mut self,
        meter: &dyn ResponseMeter,
        api: ApiKey,
        deadline: Instant,
    ) -> Result<Vec<u8>, ClientError> {
        self.set_read_timeout(left(deadline))?;
        let len = read_length(&mut self.reader).map_err(|error| self.read_failed(&error))? as usize;
        self.has_answered = true;
        meter.admit(api, len).map_err(ClientError::OverBudget)?;
        let mut frame = vec![0; len];
        self.reader.read_exact(&mut frame).map_err(|error| self.read_failed(&error))?;
        Ok(frame)
    }

    fn read_failed(&self, error: &std::io::Error) -> ClientError {
        match error.kind() {
            ErrorKind::WouldBlock | ErrorKind::TimedOut => ClientError::Network("the request timed out".to_owned()),
            ErrorKind::UnexpectedEof if !self.has_answered => ClientError::Network(
                "the other side closed the connection at its first request; does that listener require TLS or a login? \
                 (security.protocol)"
                    .to_owned(),
            ),
            _ => failed(error),
        }
    }

    fn set_read_timeout(&self, timeout: Duration) -> Result<(), ClientError> {
        self.reader.get_ref().socket().set_read_timeout(Some(timeout)).map_err(|error| failed(&error))
    }

    /// Waits up to `wait` and returns whether a response has begun to arrive.
    pub fn readable(&mut self, wait: Duration) -> Result<bool, ClientError> {
        self.set_read_timeout(wait.max(Duration::from_millis(1)))?;
        match self.reader.fill_buf() {
            Ok([]) => Err(ClientError::Network("the broker closed the connection".to_owned())),
            Ok(_) => Ok(true),
            Err(error) => match error.kind() {
                ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted => Ok(false),
                _ => Err(failed(&error)),
            },
        }
    }

    pub fn call<R: Request>(&mut self, request: &R, version: i16, timeout: Duration) -> Result<Answer<R>, ClientError> {
        self.send(version, request)?;
        let deadline = Instant::now() + timeout;
        let frame = match self.meter.as_ref().map(|(meter, _)| meter.clone()) {
            Some(meter) => self.receive_metered(&*meter, R::KEY, deadline)?,
            None => self.receive(deadline)?,
        };
        Answer::new(frame, version)
    }

    /// Splits the connection for callers that read in a separate thread.
    pub fn into_halves(self) -> (Reader, Writer, Versions) {
        (self.reader, self.writer, self.versions)
    }
}

/// Puts IPv4 first, as a JVM does, so that host ACLs see the same source address as with Kafka's tools.
pub(super) fn resolve(address: &Address) -> std::io::Result<Vec<SocketAddr>> {
    let mut sockets: Vec<SocketAddr> = (address.host.as_str(), address.port).to_socket_addrs()?.collect();
    sockets.sort_by_key(SocketAddr::is_ipv6);
    Ok(sockets)
}

pub fn dial(address: &Address, deadline: Instant) -> Result<TcpStream, ClientError> {
    let lost = |error: std::io::Error| ClientError::Network(format!("{address}: {error}"));
    let mut last = None;
    let sockets = resolve(address).map_err(lost)?;
    for (at, socket) in sockets.iter().enumerate() {
        // A silent address must leave time for the next one.
        let share = if at + 1 < sockets.len() { left(deadline) / 2 } else { left(deadline) };
        match TcpStream::connect_timeout(socket, share.min(CONNECT_TIMEOUT)) {
            Ok(connected) => return Ok(connected),
            Err(error) => last = Some(error),
        }
    }
    Err(last.map_or_else(|| ClientError::Network(format!("{address} has no address")), lost))
}

fn left(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now()).max(Duration::from_millis(1))
}

/// TLS errors are permanent, whereas network errors are retriable.
fn failed(error: &std::io::Error) -> ClientError {
    match error.kind() {
        ErrorKind::InvalidData => ClientError::Tls(error.to_string()),
        _ => ClientError::Network(error.to_string()),
    }
}

pub const HTTP_RESPONSE: &str =
    "that port speaks HTTP, like a node's web page; use the port of a listener for Kafka clients";

/// The first bytes of a TLS alert record.
const ALERT: [u8; 2] = [0x15, 3];

fn read_length(stream: &mut impl Read) -> std::io::Result<u32> {
    let mut len = [0; 4];
    stream.read_exact(&mut len)?;
    if len.starts_with(&ALERT) {
        let why = "that listener speaks TLS, and this client plain text; set security.protocol=SSL or SASL_SSL";
        return Err(std::io::Error::new(ErrorKind::InvalidData, why));
    }
    if len == *b"HTTP" {
        return Err(std::io::Error::other(HTTP_RESPONSE));
    }
    let len = u32::from_be_bytes(len);
    if len > ANSWER_BYTES_MAX {
        return Err(std::io::Error::other(format!("a frame of {len} bytes is no answer of a Kafka broker")));
    }
    Ok(len)
}

pub fn read_frame(stream: &mut impl Read) -> std::io::Result<Vec<u8>> {
    let len = read_length(stream)?;
    let mut frame = Vec::new();
    stream.take(u64::from(len)).read_to_end(&mut frame)?;
    if frame.len() < len as usize {
        return Err(std::io::ErrorKind::UnexpectedEof.into());
    }
    Ok(frame)
}

#[cfg(test)]
mod tests {
    use super::Address;

    #[test]
    fn addresses() {
        let parsed = |text| Address::parse(text).map(|a| a.to_string());
        assert_eq!(parsed("localhost:9092").as_deref(), Some("localhost:9092"));
        assert_eq!(parsed(" PLAINTEXT://h:1").as_deref(), Some("h:1"));
        assert_eq!(parsed("[::1]:9092").as_deref(), Some("[::1]:9092"));
        assert_eq!(parsed("localhost"), None);
        assert_eq!(parsed(":9092"), None);
        assert_eq!(parsed("h:99999"), None);
    }
}
