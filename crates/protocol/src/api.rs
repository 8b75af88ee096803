//! The APIs of Kafka 4.4: their versions, headers and listeners.

use std::ops::RangeInclusive;

pub use crate::messages::api_key::ApiKey;

/// One row of the generated API table.
#[derive(Debug)]
pub(crate) struct Api {
    pub name: &'static str,
    pub min: i16,
    /// Highest version that may be advertised.
    pub stable: i16,
    pub max: i16,
    pub flexible_from: i16,
    pub broker: bool,
    pub controller: bool,
    pub forwardable: bool,
    pub cluster_action: bool,
    /// First version whose response begins with the throttle time, or `i16::MAX` if none does.
    pub throttle_from: i16,
}

impl ApiKey {
    pub fn name(self) -> &'static str {
        self.api().name
    }

    /// The stable versions, which Kafka 4.4.0 advertises.
    pub fn versions(self) -> RangeInclusive<i16> {
        self.api().min..=self.api().stable
    }

    /// The lowest version that ApiVersions reports. For Produce it is 0, although versions 0 to 2 are rejected:
    /// librdkafka infers other broker features from this number (KAFKA-18659).
    pub fn advertised_min(self) -> i16 {
        if self == ApiKey::Produce { 0 } else { self.api().min }
    }

    /// The highest version that the codec knows. If it is unstable, Kafka may still change it and it is not advertised.
    pub fn latest_unstable(self) -> i16 {
        self.api().max
    }

    pub fn flexible_from(self) -> i16 {
        self.api().flexible_from
    }

    pub fn is_flexible(self, version: i16) -> bool {
        version >= self.flexible_from()
    }

    pub fn request_header_version(self, version: i16) -> i16 {
        if self.is_flexible(version) { 2 } else { 1 }
    }

    /// An ApiVersions response always uses header version 0, so that a client can read the error even if the broker
    /// does not support its request version (KIP-511).
    pub fn response_header_version(self, version: i16) -> i16 {
        i16::from(self != ApiKey::ApiVersions && self.is_flexible(version))
    }

    /// The position of the throttle time in a response frame, counted from the length prefix. Returns `None` unless the
    /// response begins with the throttle time.
    pub fn throttle_at(self, version: i16) -> Option<usize> {
        let header = 4 + usize::from(self.response_header_version(version) >= 1);
        (version >= self.api().throttle_from).then_some(4 + header)
    }

    pub fn on_broker(self) -> bool {
        self.api().broker
    }

    pub fn on_controller(self) -> bool {
        self.api().controller
    }

    /// A broker forwards this request to the active controller in an Envelope (KIP-590).
    pub fn is_forwardable(self) -> bool {
        self.api().forwardable
    }

    /// The API requires CLUSTER_ACTION, so only nodes use it.
    pub fn is_cluster_action(self) -> bool {
        self.api().cluster_action
    }
}
