//! Identifies the client that holds memory or takes a turn.

use std::hash::BuildHasher;
use std::net::IpAddr;

use rustc_hash::FxBuildHasher;
use security::Principal;

/// A user at an address. Client ids do not count, because a client can have any number of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClientKey(u64);

impl ClientKey {
    /// All reads for dead letters share this client's turn.
    pub(crate) const DEAD_LETTERS: ClientKey = ClientKey(1);

    /// A share partition's read serves all members of its group, so it must not wait for the responses of the client that began it.
    pub(crate) fn for_share_reads(self) -> ClientKey {
        if self.is_internal() { self } else { ClientKey(!self.0) }
    }

    /// Whether this stands for the node's own work.
    pub(crate) fn is_internal(self) -> bool {
        self == ClientKey::default() || self == ClientKey::DEAD_LETTERS
    }

    /// Identifies the client for the crates below this one.
    pub(crate) fn number(self) -> u64 {
        self.0
    }

    pub(crate) fn from_number(number: u64) -> ClientKey {
        ClientKey(number)
    }

    pub fn of(principal: Option<&Principal>, peer: IpAddr) -> ClientKey {
        ClientKey(FxBuildHasher.hash_one((principal.map(|principal| &principal.name), peer)))
    }
}
