//! Offsets, leader epochs and node ids, as types that the compiler keeps apart from each other and from counts and times.
//!
//! Messages hold plain integers, so code converts where it reads or builds one. Each type prints as its number.

use std::fmt;
use std::num::ParseIntError;
use std::ops::{Add, AddAssign, Sub};
use std::str::FromStr;

macro_rules! number {
    ($(#[$doc:meta])* $name:ident($int:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub $int);

        impl $name {
            /// Kafka's value for "none" and "unknown".
            pub const NONE: $name = $name(-1);
            pub const MIN: $name = $name(<$int>::MIN);
            pub const MAX: $name = $name(<$int>::MAX);

            /// Every negative value means "none".
            #[inline]
            pub const fn is_known(self) -> bool {
                self.0 >= 0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(&self.0, f)
            }
        }

        impl FromStr for $name {
            type Err = ParseIntError;

            fn from_str(text: &str) -> Result<$name, ParseIntError> {
                text.parse().map($name)
            }
        }
    };
}

/// A count moves a position, and two positions differ by a count.
macro_rules! position {
    ($name:ident($int:ty)) => {
        impl $name {
            pub const ZERO: $name = $name(0);

            #[inline]
            pub fn checked_add(self, count: $int) -> Option<$name> {
                self.0.checked_add(count).map($name)
            }

            #[inline]
            pub const fn saturating_add(self, count: $int) -> $name {
                $name(self.0.saturating_add(count))
            }

            #[inline]
            pub const fn saturating_sub(self, count: $int) -> $name {
                $name(self.0.saturating_sub(count))
            }

            /// `self - earlier` for values that nobody has validated.
            #[inline]
            pub const fn saturating_since(self, earlier: $name) -> $int {
                self.0.saturating_sub(earlier.0)
            }
        }

        impl Add<$int> for $name {
            type Output = $name;

            #[inline]
            fn add(self, count: $int) -> $name {
                $name(self.0 + count)
            }
        }

        impl AddAssign<$int> for $name {
            #[inline]
            fn add_assign(&mut self, count: $int) {
                self.0 += count;
            }
        }

        impl Sub<$int> for $name {
            type Output = $name;

            #[inline]
            fn sub(self, count: $int) -> $name {
                $name(self.0 - count)
            }
        }

        impl Sub for $name {
            type Output = $int;

            #[inline]
            fn sub(self, earlier: $name) -> $int {
                self.0 - earlier.0
            }
        }
    };
}

number! {
    /// A record's position in the log of a partition or of the quorum.
    Offset(i64)
}
position!(Offset(i64));

number! {
    /// The term of a partition's or the quorum's leader. Partition, broker, producer and member epochs are other things.
    LeaderEpoch(i32)
}
position!(LeaderEpoch(i32));

number! {
    /// The `node.id` of a broker or a controller.
    NodeId(i32)
}

impl Offset {
    /// The offsets from this one up to, but without, `end`.
    #[inline]
    pub fn until(self, end: Offset) -> impl DoubleEndedIterator<Item = Offset> + Clone {
        (self.0..end.0).map(Offset)
    }
}

impl NodeId {
    pub fn from_wire(ids: &[i32]) -> Vec<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    pub fn to_wire(ids: &[NodeId]) -> Vec<i32> {
        ids.iter().map(|id| id.0).collect()
    }
}
