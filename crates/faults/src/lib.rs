//! The switch for a bug that a test plants on purpose, to prove that a checker notices it.

/// Without the feature `planted` the switch has no state, so the compiler removes the code of the bug.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Fault {
    #[cfg(feature = "planted")]
    is_on: bool,
}

#[cfg(feature = "planted")]
impl Fault {
    pub const ON: Fault = Fault { is_on: true };
    pub const OFF: Fault = Fault { is_on: false };

    #[inline]
    pub fn is_on(self) -> bool {
        self.is_on
    }
}

#[cfg(not(feature = "planted"))]
impl Fault {
    #[inline]
    pub fn is_on(self) -> bool {
        false
    }
}
