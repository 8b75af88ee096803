//! The client's errors.

use std::fmt;

use protocol::error::ErrorCode;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientError {
    /// The bootstrap addresses or other client settings are invalid.
    Bootstrap(String),
    /// The connection could not be opened or was lost. A retry may succeed.
    Network(String),
    /// TLS failed: a certificate is not trusted, or the two sides have no protocol in common.
    Tls(String),
    /// The named call timed out.
    Timeout(String),
    /// The broker has no version in common with this client.
    Unsupported(String),
    /// The response could not be decoded.
    Malformed(String),
    /// The broker returned an error code.
    Server { code: ErrorCode, message: String },
    /// The request cannot be written in the version that the broker speaks.
    Encode(String),
    /// The client's meter has refused the response.
    OverBudget(String),
}

impl ClientError {
    pub fn server(code: ErrorCode, message: Option<&str>) -> ClientError {
        let message = match message {
            Some(text) if !text.is_empty() => text.to_owned(),
            _ => default_message(code),
        };
        ClientError::Server { code, message }
    }

    pub fn code(&self) -> Option<ErrorCode> {
        match self {
            ClientError::Server { code, .. } => Some(*code),
            _ => None,
        }
    }

    /// Whether the node lacks the API or its version, or the cluster lacks the feature level.
    pub fn is_unsupported_version(&self) -> bool {
        matches!(self, ClientError::Unsupported(_)) || self.code() == Some(ErrorCode::UnsupportedVersion)
    }

    /// The exception that a Java client would throw, class and message.
    pub fn exception(&self) -> String {
        match self {
            ClientError::Bootstrap(text) => format!("org.apache.kafka.common.config.ConfigException: {text}"),
            ClientError::Network(text) => format!("org.apache.kafka.common.errors.DisconnectException: {text}"),
            ClientError::Tls(text) => format!("org.apache.kafka.common.errors.SslAuthenticationException: {text}"),
            ClientError::Timeout(text) => format!("org.apache.kafka.common.errors.TimeoutException: {text}"),
            ClientError::Unsupported(text) => {
                format!("org.apache.kafka.common.errors.UnsupportedVersionException: {text}")
            }
            ClientError::Malformed(text) | ClientError::Encode(text) | ClientError::OverBudget(text) => {
                format!("org.apache.kafka.common.protocol.types.SchemaException: {text}")
            }
            ClientError::Server { code, message } => format!("{}: {message}", exception_class(*code)),
        }
    }

    /// The error is transient, because a proxy may answer with HTTP until its broker is up.
    pub fn is_http_response(&self) -> bool {
        matches!(self, ClientError::Network(why) if why.ends_with(super::HTTP_RESPONSE))
    }

    pub fn is_transient(&self) -> bool {
        match self {
            ClientError::Network(_) => true,
            ClientError::Server { code, .. } => code.is_retriable(),
            _ => false,
        }
    }
}

impl fmt::Display for ClientError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ClientError::Bootstrap(text)
            | ClientError::Network(text)
            | ClientError::Tls(text)
            | ClientError::Timeout(text)
            | ClientError::Unsupported(text)
            | ClientError::Malformed(text)
            | ClientError::OverBudget(text)
            | ClientError::Encode(text) => f.write_str(text),
            ClientError::Server { message, .. } => f.write_str(message),
        }
    }
}

impl std::error::Error for ClientError {}

/// The error for a broker-only API that was called on controllers.
pub fn not_of_controllers() -> ClientError {
    let why = "This Admin API is not yet supported when communicating directly with the controller quorum.";
    ClientError::server(ErrorCode::UnsupportedEndpointType, Some(why))
}

/// The error for a SASL mechanism that the broker has not enabled.
pub fn not_enabled<'a>(mechanism: &str, enabled: &[protocol::wire::Str<'a>]) -> ClientError {
    let enabled: Vec<&str> = enabled.iter().map(|name| &**name).collect();
    let why = format!(
        "Client SASL mechanism '{mechanism}' not enabled in the server, enabled mechanisms are [{}]",
        enabled.join(", ")
    );
    ClientError::server(ErrorCode::UnsupportedSaslMechanism, Some(&why))
}

/// The Java class with its package; a few live outside of `errors`.
pub fn exception_class(code: ErrorCode) -> String {
    match code {
        ErrorCode::InvalidRecord => "org.apache.kafka.common.InvalidRecordException".to_owned(),
        code => format!("org.apache.kafka.common.errors.{}", code.exception()),
    }
}

/// The message for an error code that arrived without one.
fn default_message(code: ErrorCode) -> String {
    match code {
        // Recorded from Kafka, as a user sees it when a topic is missing.
        ErrorCode::UnknownTopicOrPartition => "This server does not host this topic-partition.".to_owned(),
        ErrorCode::OffsetOutOfRange => {
            "The requested offset is not within the range of offsets maintained by the server.".to_owned()
        }
        ErrorCode::PreferredLeaderNotAvailable => "The preferred leader was not available.".to_owned(),
        ErrorCode::TopicAuthorizationFailed => "Topic authorization failed.".to_owned(),
        ErrorCode::GroupAuthorizationFailed => "Group authorization failed.".to_owned(),
        ErrorCode::ClusterAuthorizationFailed => "Cluster authorization failed.".to_owned(),
        ErrorCode::TransactionalIdAuthorizationFailed => "Transactional Id authorization failed.".to_owned(),
        ErrorCode::DelegationTokenAuthDisabled => "Delegation Token feature is not enabled.".to_owned(),
        ErrorCode::DelegationTokenNotFound => "Delegation Token is not found on server.".to_owned(),
        ErrorCode::DelegationTokenOwnerMismatch => "Specified Principal is not valid Owner/Renewer.".to_owned(),
        ErrorCode::DelegationTokenRequestNotAllowed => {
            "Delegation Token requests are not allowed on PLAINTEXT/1-way SSL \
             channels and on delegation token authenticated channels."
                .to_owned()
        }
        ErrorCode::DelegationTokenAuthorizationFailed => "Delegation Token authorization failed.".to_owned(),
        ErrorCode::DelegationTokenExpired => "Delegation Token is expired.".to_owned(),
        ErrorCode::GroupSubscribedToTopic => {
            "Deleting offsets of a topic is forbidden while the consumer group is actively subscribed to it.".to_owned()
        }
        code => format!("the broker answered {} ({})", code.name(), code as i16),
    }
}
