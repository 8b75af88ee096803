//! Kafka's ids of topics, directories and processes.

use std::cmp::Ordering;
use std::fmt;

use base64::Engine as _;
use base64::alphabet::URL_SAFE;
use base64::engine::general_purpose::{GeneralPurpose, NO_PAD};

/// A 16-byte id. It is printed as in Kafka: 22 characters of URL-safe base64 without padding.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Uuid(pub [u8; 16]);

/// This is the order of the bytes. The derived comparison calls `memcmp`, and ids are the keys of most maps.
impl Ord for Uuid {
    #[inline]
    fn cmp(&self, other: &Uuid) -> Ordering {
        u128::from_be_bytes(self.0).cmp(&u128::from_be_bytes(other.0))
    }
}

impl PartialOrd for Uuid {
    #[inline]
    fn partial_cmp(&self, other: &Uuid) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Uuid {
    pub const ZERO: Uuid = Uuid([0; 16]);
    /// The id of `__cluster_metadata`; as a directory id it means UNASSIGNED.
    pub const ONE: Uuid = Uuid::reserved(1);

    pub const fn reserved(low: u8) -> Uuid {
        let mut bytes = [0; 16];
        bytes[15] = low;
        Uuid(bytes)
    }

    /// A version 4 UUID from 16 random bytes.
    pub const fn from_random(mut bytes: [u8; 16]) -> Uuid {
        bytes[6] = (bytes[6] & 0x0f) | 0x40;
        bytes[8] = (bytes[8] & 0x3f) | 0x80;
        Uuid(bytes)
    }

    pub fn is_zero(&self) -> bool {
        *self == Self::ZERO
    }

    /// The first hundred ids have special meanings (lost, unassigned, …) and are never assigned to a directory.
    pub fn is_reserved(&self) -> bool {
        self.0[..15] == [0; 15] && self.0[15] < 100
    }

    /// Accepts the same text as Kafka's `Uuid.fromString`: at most 24 characters that decode to 16 bytes.
    pub fn parse(text: &str) -> Option<Uuid> {
        let text = text.strip_suffix("==").unwrap_or(text);
        if text.len() != 22 {
            return None;
        }
        UUID_BASE64.decode(text).ok()?.try_into().ok().map(Uuid)
    }
}

/// Java's decoder ignores the unused bits of the last character.
const UUID_BASE64: GeneralPurpose = GeneralPurpose::new(&URL_SAFE, NO_PAD.with_decode_allow_trailing_bits(true));

impl fmt::Display for Uuid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&UUID_BASE64.encode(self.0))
    }
}

impl fmt::Debug for Uuid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
